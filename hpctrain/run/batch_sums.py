"""Means and sums over the global batch for NumPy and CuPy. `torch_mean.py` has those with gradients."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from math import inf, nan
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, on_host, package_of
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError

SINGLE_NUMBER = (
    "run.mean() got a single number, which may be a mean already, and ranks can have different numbers of "
    'samples: pass a value for each sample, e.g. with reduction="none"; or a sum and its weight, '
    "run.mean(total, count)"
)


def invalid_weights(found: str) -> ModelError:
    """Return the error of `run.mean` for weights that are negative or not finite."""
    return ModelError(f"run.mean() got {found}: pass finite weights of at least 0")


def range_of_weights(weights: Any) -> str:
    """Describe weights of any library for a message."""
    return f"weights from {float(weights.min()):.6g} to {float(weights.max()):.6g}"


def as_numbers(values: Any) -> Any | None:
    """Return a CuPy array as it is, and other values as a NumPy array; None if they are no array of numbers."""
    if package_of(values) == "cupy":
        return values
    try:
        array = np.asarray(values)
    except (TypeError, ValueError):
        return None
    return array if array.dtype.kind in "biufc" else None


def without_masked(values: Any, weights: Any = None) -> tuple[Any, Any]:
    """Return the values and the weights for a mean in which masked elements, as netCDF4 gives them, do not count."""
    if np.ma.isMaskedArray(values):
        if weights is None:
            weights = values.count() if values.ndim else None
        elif np.shape(weights) == values.shape:
            weights = np.ma.array(weights, mask=np.ma.getmaskarray(values))
        values = values.filled(0)
    return values, weights.filled(0) if np.ma.isMaskedArray(weights) else weights


def array_mean(world: Group, values: Any, weights: Any, *, is_filler: bool) -> tuple[Any, Any]:
    """See `Run.mean`; also its divisor. Ranks of a replica count with the same values, which cancels. All ranks."""
    values = _as_real_numbers("mean", values)
    if weights is None and not values.ndim:
        raise ModelError(SINGLE_NUMBER)
    if weights is not None:
        weights = _as_real_numbers("mean", weights)
    dtype = np.float32 if values.dtype in (np.float16, np.float32) else np.float64
    if not isinstance(values, np.ndarray):
        with values.device:  # CuPy computes on the current GPU, and not on that of its arrays
            return _mean_on_gpu(world, values, weights, dtype, is_filler=is_filler)

    weight = values.size if weights is None else _sum_of_weights(on_host(weights))
    sums = np.array([0.0, 0.0] if is_filler else [np.add.reduce(values, None, np.float64), weight])
    total, divisor = world.all_reduce(sums, Op.SUM, STABLE).tolist()
    return dtype(total / (divisor or inf)), divisor or inf


def _mean_on_gpu(world: Group, values: Any, weights: Any, dtype: type, *, is_filler: bool) -> tuple[Any, Any]:
    """The host does not wait."""
    xp = namespace_of(values)
    weight = float(values.size) if weights is None else _sum_of_weights(weights)
    sums = xp.zeros(2, np.float64)
    if not is_filler:
        sums[0] = values.sum(dtype=np.float64)
        sums[1] = weight
    total, divisor = world.all_reduce(sums, Op.SUM, STABLE)
    divisor = xp.where(divisor == 0, inf, divisor)  # the mean is then 0
    return (total / divisor).astype(dtype), divisor


def _sum_of_weights(weights: Any) -> Any:
    """Raises ModelError if one is negative or not finite. On a GPU the sum is then NaN, which `run.step` reports."""
    total = weights.sum(dtype=np.float64)
    is_negative = (weights < 0).any()
    xp = namespace_of(weights)
    if xp is not np:
        return xp.where(xp.isfinite(total), xp.where(is_negative, nan, total), nan)
    if is_negative or not total < inf:
        raise invalid_weights(range_of_weights(weights))
    return total


def array_sum(world: Group, values: Any, num_copies: int, *, is_filler: bool) -> Any:
    """See `Run.sum`. `num_copies`: the ranks of a replica. All ranks."""
    values = _as_real_numbers("sum", values)
    is_float = values.dtype.kind == "f"
    dtype = np.float64 if is_float else np.int64

    with _on_device_of(values):
        total = namespace_of(values).zeros(values.shape[1:], dtype)
        if not is_filler:
            total[...] = values.sum(0, dtype) if values.ndim else values
        world.all_reduce(total, Op.SUM)
        return total / num_copies if is_float else total // num_copies


def _as_real_numbers(method: str, values: Any) -> Any:
    array = as_numbers(values)
    if array is None or array.dtype.kind == "c":
        raise ModelError(
            f"run.{method}() got a {type(values).__name__} that is no array of real numbers: pass each array by itself"
        )
    return array


def _on_device_of(array: Any) -> AbstractContextManager[Any]:
    """CuPy computes on the current GPU, and not on that of its arrays."""
    return array.device if package_of(array) == "cupy" else nullcontext()
