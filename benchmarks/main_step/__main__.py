"""How long does a step of the default job take, beside a plain loop with DDP?

The job trains a small CNN on 64 digits a step, with Adam. Its arithmetic takes little time, so this shows what hooks,
checks, metrics and meetings cost. The loops have the same layers, channels_last and fused Adam, and random data:
with DistributedDataParallel over Gloo and gradient_as_bucket_view (ddp), also with static_graph (ddp_tuned), and with
ZeroRedundancyOptimizer on top (ddp_zero); without any communication (alone); and with nothing but the four barriers in
which the ranks of the job meet (barriers). All keep freed memory. Losses are not compared.

Milliseconds. A sample is the median step of a new model, for the job that of its summary; alone, the mean step.
Contenders take turns in the same processes, with one thread each.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from subprocess import DEVNULL

from benchmarks.harness.arguments import parser, positive, positive_numbers
from benchmarks.harness.launch import finish, start, tuned
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=5)
    options.add_argument("--ranks", type=positive_numbers, default="1,8", help="world sizes, comma-separated")
    options.add_argument("--steps", type=positive, default=100, help="of each sample")
    asked = options.parse_args()
    comparisons = {"times ddp": {name: ["ddp", "ddp_tuned", "ddp_zero"] for name in ("hpctrain", "barriers", "alone")}}
    samples = (sample for ranks in asked.ranks for sample in measure(ranks, asked.steps, asked.repeats))
    publish(samples, Report("main_step", (__doc__ or "").strip(), "ms", comparisons), asked)


def measure(ranks: int, steps: int, repeats: int) -> Iterator[Sample]:
    """The samples of one launch."""
    variables = tuned(ranks) | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory() as folder:
        command = ["-m", "benchmarks.main_step.rank", str(steps), str(repeats), folder]
        finish(start(command, ranks, variables, stdout=DEVNULL), 1800)
        yield from read_samples(Path(folder, "samples.jsonl"))


if __name__ == "__main__":
    main()
