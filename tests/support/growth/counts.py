"""Runs the simulation, and compares what it has counted with what each phase needs."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np

from support.growth.communicator import PER_NODE

SIZES = (64, 1024, 16384)
WORLDS = [f"{case}:{size}" for case in ("replicas", "shards", "stall") for size in SIZES]
ROLES = {"rank 0": 0, "leader": 2, "ordinary": 3}  # their real ranks
MEASURES = ("messages", "bytes", "files", "memory")
_RSS_NOISE = 3 * 2**20  # more than a huge page

Counts = dict[tuple[str, str, str, str], dict[int, dict[str, int]]]
"""By case, phase, role and measure; then by the number of ranks, and by cause."""

PER_RANK: dict[tuple[str, str], tuple[float, float]] = {
    # The node of each rank; on rank 0 also environment.json.
    **{(phase, "bytes"): (300, 60) for phase in ("start-up", "resume")},
    **{(phase, "memory"): (1500, 400) for phase in ("start-up", "resume")},
    # Who writes which kind of file; on rank 0 also the manifest.
    ("save", "bytes"): (400, 20),
    ("save", "memory"): (2000, 200),
    # Memory and traffic of each rank for the summary; on rank 0 also the times of its steps.
    ("end", "bytes"): (100, 40),
    ("end", "memory"): (600, 300),
    # The status of each rank, in a bundle from each relay.
    ("stall report", "messages"): (0.05, 0),
    ("stall report", "bytes"): (100, 0),
    ("stall report", "memory"): (5000, 0),
}
"""What a phase needs for each rank of the world, on rank 0 and on others. All else may grow with log(nodes) alone."""


def count(folder: Path, worlds: Sequence[str]) -> Counts:
    """Simulate these worlds, each "case:ranks", in an empty folder."""
    inputs = np.random.default_rng(0).random((2 * SIZES[-1] + 100, 2), np.float32)
    np.savez(folder / "data.npz", x=inputs, y=(inputs[:, 0] > 0.5).astype(np.int64))
    command = [sys.executable, "-m", "hpctrain.local", "-n", "4", "-m", "support.growth.phases", str(folder), *worlds]
    env = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), "OMP_NUM_THREADS": "1", "PYTHONMALLOC": "malloc"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    counts: Counts = {}
    for role, rank in ROLES.items():
        counted = json.loads((folder / f"counts-{rank}.json").read_text())
        for world in worlds:
            case, size = world.split(":")
            for phase, measures in counted[world].items():
                for measure in MEASURES:
                    counts.setdefault((case, phase, role, measure), {})[int(size)] = measures.get(measure, {})
    return counts


def excesses(counts: Counts) -> Iterator[tuple[tuple[str, str, str, str], str]]:
    """What grows too fast, with the numbers and the main causes."""
    for key, by_size in counts.items():
        _, phase, role, measure = key
        per_rank = PER_RANK.get((phase, measure), (0, 0))[role != "rank 0"]
        for (few, before), (many, causes) in pairwise(sorted(by_size.items())):
            allowed = sum(before.values()) * math.log(many / PER_NODE, few / PER_NODE) + per_rank * many
            allowed += _RSS_NOISE if measure == "memory" else 0
            if (used := sum(causes.values())) > allowed:
                main = {cause: causes[cause] for cause in sorted(causes, key=causes.__getitem__)[:-7:-1]}
                yield key, f"{used:,} on {many:,} ranks, and at most {allowed:,.0f} are needed: {main}"
