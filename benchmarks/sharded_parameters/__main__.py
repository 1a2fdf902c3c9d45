"""How long does a training step take if each rank keeps only a part of the weights?

The models of `step_time` in float32, trained by fused SGD with momentum on one thread a rank: with shard="parameters"
(hpctrain), and with torch's `fully_shard` on hpctrain's backend for torch.distributed, applied to each block and to the
model (fully_shard). For hpctrain each rank counts as a node of its own, as with GPUs; else ranks would share one copy
of the weights and gather nothing. `fully_shard` keeps freed memory; above 64 MiB, hpctrain keeps only a few buckets.

Milliseconds of one step after two that are not counted: by the clock on the slowest rank (wall), and processor time of
all threads, mean over ranks (cpu), which depends less on other load. Contenders take turns, launch by launch, and
ratios are taken inside a turn. Both have the same loss in the end to 1e-5: the run fails otherwise.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from functools import partial
from itertools import product
from math import isclose
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers, some_of
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.program import Program, launch_in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample

MODELS = ("cnn", "gpt", "mlp")
CONTENDERS = ("fully_shard", "hpctrain")
COMPARISONS = {"times fully_shard": {"hpctrain": ["fully_shard"]}}
LONGEST_SECONDS = 900.0  # of one launch: what takes longer hangs
LOSS_TOLERANCE = 1e-5


def main() -> None:
    """Measure each model on each number of ranks, and publish."""
    made = parser(__doc__, repeats=5)
    made.add_argument("--ranks", type=positive_numbers, default="2,4", help="comma-separated")
    made.add_argument("--models", type=some_of(MODELS), default=",".join(MODELS), help="comma-separated")
    asked = made.parse_args()
    report = Report("sharded_parameters", (__doc__ or "").strip(), "ms", COMPARISONS, CONTENDERS)
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    programs = [Program({name: name}) for name in CONTENDERS]
    for ranks, model in product(asked.ranks, asked.models):
        print(f"measuring {model} on {ranks} ranks", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            losses = Path(folder, "losses")
            yield from launch_in_turns(programs, asked.repeats, partial(launch, ranks, model, losses))
            last_losses = [*map(float, losses.read_text().split())]
            if not isclose(min(last_losses), max(last_losses), rel_tol=LOSS_TOLERANCE):
                raise SystemExit(f"contenders have different losses: {last_losses}")


def launch(ranks: int, model: str, losses: Path, program: Program, out: Path) -> None:
    """Run a contender once."""
    (contender,) = program.contenders
    command = [str(Path(__file__).with_name("rank.py")), "--model", model, "--contender", contender]
    command += ["--out", str(out), "--losses", str(losses)]
    finish(start(command, ranks, tuned(ranks) | {"OMP_NUM_THREADS": "1"}), LONGEST_SECONDS)


if __name__ == "__main__":
    main()
