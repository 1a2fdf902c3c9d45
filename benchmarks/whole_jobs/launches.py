"""Launches one job of one contender, and measures it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.harness.launch import KEEPING_FREED_MEMORY, finish, free_port, start
from benchmarks.harness.machine import ROOT
from benchmarks.harness.node_memory import NodeMemory
from benchmarks.whole_jobs.cases import CASES

LONGEST_SECONDS = 1800.0
WORKERS = 2
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
UNITS = {"job": "s", "before the first step": "s", "step": "ms", "samples": "/s", "memory": "MiB", "accuracy": "%"}
JOB = """
run = {{dir = "run", curves = false}}
model = {{factory = "nets:{case.model}"}}
training = {{epochs = {case.epochs}, batch_size = {case.batch_size}}}
optimizer = {{name = "adam", lr = 0.001}}
data = {{source = "{case.source}", path = "{data}"}}
"""


def start_hpctrain(name: str, contender: str, data: Path, folder: Path, checkout: Path) -> subprocess.Popen[bytes]:
    case = CASES[name]
    (folder / "job.toml").write_text(JOB.format(case=case, data=data), encoding="utf-8")
    command = ["-m", "hpctrain.train", "job.toml"]
    if case.source == "images":  # measuring their mean would decode the files before the first step
        command += ["data.normalize=none", "data.scale=255"]
    if contender == "hpctrain_workers":
        command.append(f"data.workers={WORKERS}")
    options = ["--wdir", str(folder)]  # Python would prefer a package in the current folder to that of `checkout`
    if case.ranks == 1:
        options += ["--bind-to", "none"]  # or the workers would share the rank's core
    environment = ENVIRONMENT | {"PYTHONPATH": f"{checkout}{os.pathsep}{Path(__file__).parent}"}
    return start(command, case.ranks, environment, stdout=subprocess.DEVNULL, options=options)


def start_script(name: str, contender: str, data: Path, folder: Path) -> subprocess.Popen[bytes]:
    case = CASES[name]
    (folder / "run").mkdir()
    option = {
        "script": f"--workers={case.script_workers}",
        "script_workers": f"--workers={WORKERS}",
        "script_prepared": "--prepare-once",
    }[contender]
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={case.ranks}", f"--log-dir={folder}"]
    command += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    command += ["-m", "benchmarks.whole_jobs.script", name, str(data), str(folder / "run"), option]
    environment = os.environ | ENVIRONMENT | KEEPING_FREED_MEMORY
    return subprocess.Popen(command, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL)


def measure_job(name: str, contender: str, data: Path, checkout: Path) -> dict[str, float]:
    """Run the case `name` to its end, and return a figure for each key of `UNITS`."""
    is_script = contender.startswith("script")
    with tempfile.TemporaryDirectory() as temporary, NodeMemory() as memory:
        folder = Path(temporary)
        launched_at = time.time()
        if is_script:
            launched = start_script(name, contender, data, folder)
        else:
            launched = start_hpctrain(name, contender, data, folder, checkout)
        finish(launched, LONGEST_SECONDS)
        seconds = time.time() - launched_at

        file = folder / "run" / "summary.json"
        summary = json.loads(file.read_text())
        if is_script:
            first_step_at = summary["first_step_at"]
        else:  # counted back from the end, because a rank's own clock omits the launcher
            first_step_at = file.stat().st_mtime - summary["wall_seconds"] + summary["startup_seconds"]
    return {
        "job": seconds,
        "before the first step": first_step_at - launched_at,
        "step": summary["train_seconds"] / summary["steps"],
        "samples": summary["samples_per_second"],
        "memory": memory.peak_bytes,
        "accuracy": summary["final"]["test_accuracy"],
    }
