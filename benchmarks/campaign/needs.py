"""What the campaign needs, so that it can say so at once and not after an hour."""

from __future__ import annotations

import os
import runpy
import shutil
from collections.abc import Collection
from importlib.util import find_spec

from benchmarks.harness import delay
from benchmarks.harness.machine import ROOT
from benchmarks.harness.namespaces import PROGRAMS
from benchmarks.harness.peers import MPIS, TITLES, pythons

EMULATOR_BUILD = ROOT / "tests" / "without_gpu" / "cuda_emulator" / "build.py"
WITH_HOSTS = ("drop_ins", "hosts_all_reduce", "hosts_step_time", "latency", "pipeline", "tensor")
PACKAGE_OF = {
    "finetune": "trl",
    "fixed_cost": "lightning",
    "goodput": "lightning",
    "privacy": "opacus",
    "reproduce": "opacus",
    "unchanged": "lightning",
}
# Without these environments, a benchmark would go on and compare with a slower baseline.
PEERS_OF: dict[str, Collection[str]] = {"all_reduce": MPIS, "latency": ["horovod"], "trainers": TITLES.keys() - MPIS}


def missing(benchmarks: Collection[str]) -> list[str]:
    """Each thing that is lacking for these benchmarks, with how to get it."""
    lacking = []
    if any(benchmark in WITH_HOSTS for benchmark in benchmarks):
        if os.geteuid() != 0:
            lacking.append("root, to make hosts out of network namespaces")
        if programs := [name for name in PROGRAMS if not shutil.which(name)]:
            lacking.append(f"{', '.join(programs)}: install iproute2 and util-linux")
    if "latency" in benchmarks and (programs := [name for name in delay.PROGRAMS if not shutil.which(name)]):
        lacking.append(f"{', '.join(programs)}: install vde-switch, vde-wirefilter and iputils-ping")
    packages = sorted({PACKAGE_OF[benchmark] for benchmark in benchmarks if benchmark in PACKAGE_OF})
    if absent := [name for name in packages if not find_spec(name)]:
        lacking.append(f"{', '.join(absent)}, which `make campaign` installs")
    peers = {peer for benchmark in benchmarks for peer in PEERS_OF.get(benchmark, ())}
    if len(pythons(peers, ())) < len(peers):
        lacking.append("the other MPIs and trainers, which `make campaign` installs")
    if "gpu_memory" in benchmarks and not _can_emulate_gpus():
        lacking.append('g++ and a CPU build of torch, to emulate GPUs: see "The campaign" in benchmarks/README.md')
    return lacking


def _can_emulate_gpus() -> bool:
    try:
        runpy.run_path(str(EMULATOR_BUILD))["torch_folder"]()
    except ImportError:
        return False
    return shutil.which("g++") is not None
