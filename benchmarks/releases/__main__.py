"""Has a step become slower since earlier releases?

The cases are those of two other benchmarks: the GPT of `hosts_step_time` without MPI, on two hosts at 1 Gbit/s, and the
host's time for replicas and for a pipeline, of `host_overhead`. All commits run this checkout's programs, and their
launches take turns. `torch` is that case's baseline, from the launches of this checkout.

`--cases` can also name ready jobs, such as tune_gpt2, and the models of `kernels`, such as encoder.

Milliseconds of one step. A sample is the median of the three that a launch measures, or of the steps of a job.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from shutil import rmtree
from statistics import median

from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.hosts import Hosts, hosts
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.machine import ROOT
from benchmarks.harness.measure import in_turns
from benchmarks.harness.namespaces import enter_namespaces
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, append_samples, read_samples
from benchmarks.host_overhead.__main__ import PEERS
from benchmarks.hosts_step_time.__main__ import LONGEST_SECONDS, TURNS
from benchmarks.kernels.__main__ import MODELS

CASES = ("gpt-without-mpi", "replicas", "pipeline")
JOBS = (*sorted(file.stem for file in (ROOT / "jobs").glob("*.toml")), *MODELS)
SAMPLES = "3"  # of a launch


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=7)
    options.add_argument("--commits", type=lambda text: text.split(","), required=True, help="comma-separated")
    options.add_argument("--cases", type=some_of((*CASES, *JOBS)), default=",".join(CASES), help="comma-separated")
    options.add_argument("--layers", type=positive, default=32, help="of the model of `host_overhead`")
    options.add_argument("--steps", type=positive, default=20, help="of a job")
    options.add_argument("--ranks", type=positive, default=2, help="of a job")
    asked = options.parse_args()
    if "gpt-without-mpi" in asked.cases:
        enter_namespaces()
    comparisons = {f"times {commit}": {"hpctrain": [commit]} for commit in asked.commits}
    publish(measure(asked), Report("releases", (__doc__ or "").strip(), "ms", comparisons), asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    with tempfile.TemporaryDirectory() as top:
        search_paths = {"hpctrain": str(ROOT)}
        for number, commit in enumerate(asked.commits):
            search_paths[commit] = f"{_package_of(commit, Path(top, str(number)))}{os.pathsep}{ROOT}"

        for case in asked.cases:
            with ExitStack() as stack:
                launch = partial(_host_time, case, asked.layers)
                if case in JOBS:
                    launch = partial(_job, case, asked.steps, asked.ranks)
                elif case == "gpt-without-mpi":
                    launch = partial(_step_without_mpi, stack.enter_context(hosts("1gbit", 2)))
                for repeat, name in in_turns([*search_paths], asked.repeats):
                    folder = Path(tempfile.mkdtemp(dir=top))
                    launch(search_paths[name], folder)
                    samples = [*read_samples(folder / "samples.jsonl")]
                    ours = [sample.value for sample in samples if sample.contender == "hpctrain"]
                    yield Sample({"case": case}, name, repeat, median(ours))
                    theirs = [sample.value for sample in samples if sample.contender != "hpctrain"]
                    if name == "hpctrain" and theirs:
                        yield Sample({"case": case}, "torch", repeat, median(theirs))


def _package_of(commit: str, folder: Path) -> Path:
    folder.mkdir()
    archive = subprocess.run(["git", "archive", commit, "hpctrain"], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise SystemExit(f"git has no package hpctrain at {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


# Programs are started by their paths, or with -P: with -m alone, Python would prefer the package in the current folder.


def _host_time(mesh: str, layers: int, search_path: str, folder: Path) -> None:
    command = [str(ROOT / "benchmarks/host_overhead/rank.py"), mesh, PEERS[mesh], str(layers), SAMPLES, str(folder)]
    environment = tuned(2) | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": search_path}
    finish(start(command, 2, environment), LONGEST_SECONDS)


def _job(name: str, num_steps: int, num_ranks: int, search_path: str, folder: Path) -> None:
    settings = [str(ROOT / "jobs" / f"{name}.toml")]
    if name in MODELS:
        from benchmarks.kernels.models import settings_of_task

        settings = settings_of_task(name, num_steps, num_ranks)
    settings += [f"training.max_steps={num_steps}", "run.curves=false", f"run.dir={folder / 'run'}"]
    environment = {"OMP_NUM_THREADS": "1", "PYTHONPATH": search_path}
    command = ["-P", "-m", "hpctrain.train", *settings]
    finish(start(command, num_ranks, environment, stdout=subprocess.DEVNULL), LONGEST_SECONDS)
    seconds = json.loads((folder / "run/summary.json").read_text())["step_seconds"]["median"]
    rmtree(folder / "run")  # its checkpoint may have a gigabyte
    append_samples(folder / "samples.jsonl", [Sample({}, "hpctrain", 0, seconds)])


def _step_without_mpi(made: Hosts, search_path: str, folder: Path) -> None:
    command = [str(ROOT / "benchmarks/step_time/rank.py"), "--model", "gpt", "--contenders", "ddp_tuned,hpctrain"]
    command += ["--repeats", SAMPLES, *TURNS, "--address", made.first_address, "--out", str(folder / "samples.jsonl")]
    variables = ["HPCTRAIN_LAUNCHER=torch", f"HPCTRAIN_RENDEZVOUS={folder}", f"PYTHONPATH={search_path}"]
    made.launch(command, 1, LONGEST_SECONDS, [word for variable in variables for word in ("-x", variable)])


if __name__ == "__main__":
    main()
