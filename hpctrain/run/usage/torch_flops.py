"""Counts the FLOPs of matrix products, convolutions and attention with torch's profiler.

The profiler only watches. Under torch's `FlopCounterMode` operators take other paths and compiled code is not used,
which would change results.
"""

from __future__ import annotations

import re
from math import nan, prod
from typing import Any

from hpctrain.run.usage.torch_profiler import GuestProfiler
from hpctrain.torch_support.torch_autograd import PROFILED_ATTENTION, PROFILED_MATMUL

_PRODUCT = re.compile(r"aten::(add|badd)?(mm|bmm|mv)_?$")
_ATTENTION = re.compile(r"aten::_scaled_dot_product_(flash|efficient|cudnn)_attention")
_UNKNOWN = re.compile(  # compiled code, extensions, and products that are not counted here
    r"Torch-Compiled|CompiledFunction|(?!aten|autograd|torch::|c10d|prim|profiler|detail|hpctrain)\w+::"
    r"|aten::\w*(_rnn|sparse|trilinear|grouped_mm|scaled_mm|int_mm|pack_mm|fft|_layer_fwd|multi_head|overrideable)"
)


class FlopCounter(GuestProfiler):
    """Counts from its creation until `stop`."""

    def __init__(self) -> None:
        super().__init__(with_shapes=True)

    def flops(self) -> float:
        """Without the optimizer and recomputed activations; NaN if some are not known."""
        try:
            return sum(_count(event) for event in self.profile.function_events if event.cpu_parent is None)
        except (AttributeError, LookupError, TypeError, ValueError):  # no profile, or tensors without plain shapes
            return nan


def _count(event: Any, *, in_backward: bool = False, is_recomputed: bool = False) -> float:
    name = event.name
    if name.startswith("Optimizer.step") and not any(map(_is_backward, event.cpu_children)):  # else it has a closure
        return 0.0
    if name.startswith(PROFILED_ATTENTION):
        return 0.0 if in_backward else 2.0 * int(name.removeprefix(PROFILED_ATTENTION))
    if name == "torch_attn::_varlen_attn_backward":  # its forward pass has counted it, or is unknown
        return 0.0
    if _UNKNOWN.match(name):
        return nan
    if _is_backward(event):
        in_backward, is_recomputed = True, False
    elif in_backward and event.sequence_nr >= 0:  # recorded by autograd, as is a backward pass with create_graph
        is_recomputed |= name not in ("aten::mm", "aten::bmm") and "backward" not in name.lower()
    if (products := _multiplications(event)) is not None:
        return 0.0 if is_recomputed else 2.0 * products
    return sum(_count(child, in_backward=in_backward, is_recomputed=is_recomputed) for child in event.cpu_children)


def _is_backward(event: Any) -> bool:
    return bool(event.name.startswith("autograd::engine"))


def _multiplications(event: Any) -> int | None:
    name, values = event.name, event.concrete_inputs
    shapes: list[list[int]] = event.input_shapes
    if name.startswith(PROFILED_MATMUL):
        return prod(map(int, name.removeprefix(PROFILED_MATMUL).split("x")))
    if found := _PRODUCT.match(name):
        left, right = shapes[1:3] if found[1] else shapes[:2]
        return prod(left) * (1 if found[2] == "mv" else right[-1])
    if _ATTENTION.match(name):
        is_backward = name.endswith("backward")
        query, key, value = shapes[1:4] if is_backward else shapes[:3]
        return (2 if is_backward else 1) * prod(query[:-1]) * key[-2] * (query[-1] + value[-1])
    if name == "aten::convolution":
        (batch, _, *sizes), weight = shapes[:2]
        if not values[6]:  # not transposed
            steps = zip(sizes, weight[2:], *(value * len(sizes) for value in values[3:6]), strict=False)
            sizes = [
                (size + 2 * pad - gap * (kernel - 1) - 1) // stride + 1 for size, kernel, stride, pad, gap in steps
            ]
        return batch * prod(sizes) * prod(weight)
    if name == "aten::convolution_backward":
        batch, _, *sizes = shapes[1 if values[7] else 0]
        return batch * prod(sizes) * prod(shapes[2]) * int(sum(values[10][:2]))
    return None
