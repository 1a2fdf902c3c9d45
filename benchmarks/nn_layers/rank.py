"""The process of `nn_layers`: `OUT MEASURED REPEATS LAYERS SIZES`."""

from __future__ import annotations

import sys
import time
from contextlib import AbstractContextManager
from itertools import product
from pathlib import Path

from benchmarks.harness.measure import SAMPLE_SECONDS, in_turns
from benchmarks.harness.peak_memory import high_water, reset_high_water
from benchmarks.harness.samples import Sample, append_samples
from benchmarks.nn_layers.sizes import LAYERS, SIZES
from benchmarks.nn_layers.twins import TORCH_LOSSES, Call, layer_calls, loss_calls
from hpctrain.arrays.freed_memory import give_back_freed_memory
from hpctrain.torch_support import kernels

TOLERANCE = 1e-4  # of the largest element of a gradient


def seconds_of(call: Call) -> float:
    """The mean of as many calls as fill `SAMPLE_SECONDS`."""
    start, num_calls = time.process_time(), 0
    while (seconds := time.process_time() - start) < SAMPLE_SECONDS:
        call()
        num_calls += 1
    return seconds / num_calls


def peak_bytes_of(call: Call) -> float:
    """How far the memory of the process rises in a call."""
    give_back_freed_memory()
    reset_high_water()
    before = high_water()
    call()
    return high_water() - before


def products_of(contender: str) -> AbstractContextManager[object]:
    """The context in which a contender runs."""
    return kernels.using("auto" if contender == "tuned" else "torch")


def warm_up(name: str, calls: dict[str, Call]) -> int:
    """Make each call once, and exit if their gradients differ. Returns the bytes of NumPy's gradients of weights."""
    expected = calls["numpy"]()
    for contender in calls.keys() - {"numpy"}:
        with products_of(contender):
            found = calls[contender]()
        for ours, theirs in zip(expected, found, strict=True):
            if name != "Dropout" and not abs(ours - theirs.numpy()).max() <= TOLERANCE * abs(ours).max():
                sys.exit(f"{name}: the gradients of numpy and {contender} differ by more than {TOLERANCE}")
    return sum(gradient.nbytes for gradient in (expected if name == "Embedding" else expected[1:]))


def main(out: str, measured: str, repeats: str, names: str, sizes: str) -> None:
    """Append the samples to the file."""
    for name, size in product(names.split(","), sizes.split(",")):
        if (measured, size) == ("memory", "small"):  # less than the system can measure
            continue
        shape = LAYERS[name][SIZES.index(size)]
        calls = loss_calls(name, shape) if name in TORCH_LOSSES else layer_calls(name, shape)
        gradient_bytes = warm_up(name, calls)
        case = {"measured": measured, "layer": name, "size": size, "shape": " x ".join(map(str, shape))}
        for turn, contender in in_turns(calls, int(repeats) if measured == "time" else 1):
            with products_of(contender):
                value = seconds_of(calls[contender]) if measured == "time" else peak_bytes_of(calls[contender])
            if (measured, contender) == ("memory", "numpy"):  # it has them before the call, and torch allocates them
                value += gradient_bytes
            append_samples(Path(out), [Sample(case, contender, turn, value)])


if __name__ == "__main__":
    main(*sys.argv[1:])
