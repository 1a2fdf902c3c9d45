"""The error for an input whose shape a layer does not take."""

from __future__ import annotations

from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, Module


def wrong_shape(layer: Module, x: Array, *axes: str | int) -> ModelError:
    """`axes` are the names or the lengths of the axes that the layer needs."""
    message = f"{type(layer).__name__} got an array of shape {x.shape}, but needs ({', '.join(map(str, axes))})"
    if axes[0] == "samples" and x.ndim == len(axes) - 1:
        message += ": for a single sample, pass x[None]"
    return ModelError(message)
