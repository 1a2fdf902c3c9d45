"""How fast are the layers and losses of `hpctrain.nn` on NumPy, beside their namesakes in torch?

A call clears the gradients, and makes a forward and a backward pass, in float32 with one thread. `torch` has torch's
defaults. `tuned` has hpctrain's matrix products, and images in channels_last. `numpy` gets images in the memory order
that its convolutions return. The benchmark fails unless all contenders compute the same gradients; dropout is exempt.

Time is the CPU time of a call, in a process that keeps freed memory. Memory is the peak of a call at the large size,
beyond the inputs and the weights, in a process that returns freed memory. It includes the gradients of the weights,
and is measured once, because it hardly varies.

Contenders take turns, and ratios are taken inside a turn, to the better one of `torch` and `tuned`.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.harness.arguments import parser, some_of
from benchmarks.harness.launch import KEEPING_FREED_MEMORY, finish, start
from benchmarks.harness.result import Report, publish
from benchmarks.harness.samples import Sample, read_samples
from benchmarks.nn_layers.sizes import LAYERS, SIZES
from hpctrain.run.products import describe_products

# What is measured -> its unit, and what glibc does with freed memory.
UNITS = {"time": "ms", "memory": "MiB"}
ALLOCATION = {"time": KEEPING_FREED_MEMORY, "memory": {"MALLOC_MMAP_THRESHOLD_": str(2**16)}}


def main() -> None:
    """Measure and publish."""
    options = parser(__doc__, repeats=5)
    options.add_argument("--layers", type=some_of(LAYERS), default=",".join(LAYERS), help="comma-separated")
    options.add_argument("--sizes", type=some_of(SIZES), default="small,large", help="odd: large, and no powers of 2")
    options.add_argument("--measured", type=some_of(UNITS), default=",".join(UNITS), help="comma-separated")
    asked = options.parse_args()
    comparisons = {"times torch": {"numpy": ["torch", "tuned"]}}
    environment = {"NumPy's products": describe_products("numpy", on_gpu=False)}
    report = Report("nn_layers", (__doc__ or "").strip(), UNITS, comparisons, environment=environment)
    publish(measure(asked), report, asked)


def measure(asked: argparse.Namespace) -> Iterator[Sample]:
    """Time and memory each get a new process."""
    for measured in asked.measured:
        with tempfile.TemporaryDirectory() as folder:
            out = Path(folder, "samples.jsonl")
            out.touch()
            arguments = str(out), measured, str(asked.repeats), ",".join(asked.layers), ",".join(asked.sizes)
            environment = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", **ALLOCATION[measured]}
            finish(start(["-m", "benchmarks.nn_layers.rank", *arguments], 1, environment), 1800)
            yield from read_samples(out)


if __name__ == "__main__":
    main()
