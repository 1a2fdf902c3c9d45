"""What does synchronised BatchNorm cost?

A task of 10 steps on images of 32 x 32 pixels, with `model.sync_batch_norm` true (synchronised) and false (local),
on one thread a rank. `mlp` has 3 narrow layers with BatchNorm. `resnet` has 17, between convolutions with 32 channels.
torch's own SyncBatchNorm does not run on CPUs, so it is no baseline here.

Milliseconds of the median step on the slowest rank. Contenders take turns, and ratios are taken inside a turn.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from subprocess import DEVNULL

from benchmarks.harness.arguments import parser, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples


def main() -> None:
    """Publish the result."""
    options = parser(__doc__, repeats=5)
    options.add_argument("--ranks", type=positive_numbers, default="2", help="world sizes")
    options.add_argument("--samples", type=positive_numbers, default="4,16", help="of a rank in a step")
    asked = options.parse_args()
    report = Report("batch_norm", (__doc__ or "").strip(), "ms", {"times local": {"synchronised": ["local"]}})
    samples = (sample for ranks in asked.ranks for sample in measure(ranks, asked.samples, asked.repeats))
    publish(samples, report, asked)


def measure(ranks: int, sizes: list[int], repeats: int) -> Iterator[Sample]:
    """The samples of one world."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "samples.jsonl")
        command = ["-m", "benchmarks.batch_norm.rank", str(out), str(repeats), *map(str, sizes)]
        finish(start(command, ranks, tuned(ranks), stdout=DEVNULL), 1800)
        yield from read_samples(out)


if __name__ == "__main__":
    main()
