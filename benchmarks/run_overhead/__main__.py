"""How much does `hpctrain.Run` add to a training step of about 50 ms?

The same loop over the same samples in memory, with `distribute`, on one thread a rank: with torch's DataLoader and a
DistributedSampler (plain), and with `run.loader`, `run.mean` and `run.step` at their default settings (run). The width
of the model is chosen for steps of about 50 ms. With the model "tiny" a step computes almost nothing, so the difference
of the two is the time that `Run` itself takes.

Milliseconds of one step on the slowest rank. Contenders take turns, and ratios are taken inside a turn.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples

LONGEST_SECONDS = 1800.0  # of one world: what takes longer hangs


def main() -> None:
    """Start a world for each size, and publish what its ranks measured."""
    made = parser(__doc__, repeats=60)
    made.add_argument("--ranks", type=positive_numbers, default="2", help="world sizes")
    asked = made.parse_args()
    report = Report("run_overhead", (__doc__ or "").strip(), "ms", {"times plain": {"run": ["plain"]}})
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """All samples."""
    script = str(Path(__file__).with_name("rank.py"))
    for ranks in asked.ranks:
        print(f"measuring on {ranks} ranks", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder) / "samples.jsonl"
            command = [script, "--repeats", str(asked.repeats), "--out", str(out)]
            finish(start(command, ranks, tuned(ranks) | {"OMP_NUM_THREADS": "1"}), LONGEST_SECONDS)
            yield from read_samples(out)


if __name__ == "__main__":
    main()
