"""How much of what a core can multiply does a step reach?

Usual models train with Adam, in float32, in one process with one thread. `torch` is a plain loop with a fused optimizer
that keeps freed memory. `tuned` is that loop with hpctrain's kernels and channels_last. `hpctrain` is the job of a task
with the same model and batch, and `numpy` the job of the built-in model with the same layers, on the NumPy engine.

`product` is the limit: the time that the FLOPs of a step would take at the rate of a product of 2048 x 512 x 512, by
the fastest of MKL, oneDNN and NumPy's library. These FLOPs are those of products and convolutions. They include the
masked half of causal attention.

Milliseconds of one step. Contenders take turns, and ratios are taken inside a turn.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, positive, some_of
from benchmarks.harness.launch import finish, start
from benchmarks.harness.page import digits
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples
from benchmarks.harness.summary import Row
from hpctrain.run.products import describe_products

MODELS = ("mlp", "cnn", "resnet", "lstm", "gpt", "encoder", "vit", "bert", "llama")
CONTENDERS = ("torch", "tuned", "hpctrain", "numpy")
COMPARISONS = {
    "times product": dict.fromkeys(CONTENDERS, ("product",)),
    "times torch": dict.fromkeys(CONTENDERS[1:], ("torch",)),
    "times tuned": {"hpctrain": ["tuned"]},
}


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=5)
    options.add_argument("--models", type=some_of(MODELS), default=",".join(MODELS), help="comma-separated")
    options.add_argument("--contenders", type=some_of(CONTENDERS), default=",".join(CONTENDERS), help="comma-separated")
    options.add_argument("--steps", type=positive, default=3, help="of which a sample is the median")
    asked = options.parse_args()
    columns = {"GFLOP/s": lambda row: digits(gflops(row))}
    environment = {"NumPy's products": describe_products("numpy", on_gpu=False)}
    report = Report("kernels", (__doc__ or "").strip(), "ms", COMPARISONS, columns=columns, environment=environment)
    publish(measure(asked), report, asked)


def gflops(row: Row) -> float:
    """The median rate."""
    return int(row.case["MFLOP"]) / 1000 / row.value.median


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """Each model gets a new process."""
    for model in asked.models:
        with tempfile.TemporaryDirectory() as folder:
            arguments = model, str(asked.steps), str(asked.repeats), folder, *asked.contenders
            command = ["-m", "benchmarks.kernels.rank", *arguments]
            finish(start(command, 1, {"OMP_NUM_THREADS": "1"}, stdout=subprocess.DEVNULL), 3600)
            yield from read_samples(Path(folder, "samples.jsonl"))


if __name__ == "__main__":
    main()
