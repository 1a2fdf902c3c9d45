"""What a step moves between the host and a GPU: inputs without a wait of the host, and its few results with one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.arrays.library import gpu_arrays_of, library_of, namespace_of, package_of

if TYPE_CHECKING:
    import torch


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """The same as `tensor.to(device)`, through pinned memory, which torch keeps until the GPU has read it."""
    if device.type != "cuda" or not tensor.is_cpu:
        return tensor.to(device)
    torch = namespace_of(tensor)
    if tensor.layout != torch.strided or tensor.is_nested:
        return tensor.to(device)
    if not tensor.is_pinned():
        tensor = torch.empty_like(tensor, pin_memory=True).copy_(tensor)  # pin_memory() refuses expanded tensors
    return tensor.to(device, non_blocking=True)


def array_like(array: Any, values: np.ndarray) -> Any:
    """1-D `values` with the library, dtype and device of `array`."""
    library = library_of(array)
    if package_of(array) == "torch":
        return to_device(library.wrap(values).to(array.dtype), array.device)
    library.from_host(values, made := library.empty(array, len(values)))
    return made


def as_scalar(value: Any) -> Any:
    """A number, or an array with one, as a float; on a GPU it stays there, as a 0-D float64 array."""
    if type(value) is float:
        return value
    if isinstance(value, np.generic) or getattr(value, "is_cpu", False) or gpu_arrays_of(value) is None:
        return float(value.item() if hasattr(value, "item") else value)
    return (value.detach().double() if package_of(value) == "torch" else value.astype("float64", copy=False)).reshape(
        ()
    )


def read_scalars(values: Iterable[Any]) -> list[float]:
    """Numbers, or arrays with one each, as floats. The host waits once for all that are on a GPU."""
    scalars = [value if type(value) is float else as_scalar(value) for value in values]
    places: dict[tuple[str, int], list[int]] = {}  # by library and GPU
    for place, scalar in enumerate(scalars):
        if type(scalar) is not float and (arrays := gpu_arrays_of(scalar)):
            places.setdefault((package_of(scalar), arrays.device(scalar)), []).append(place)
    for (package, _), together in places.items():
        stacked = namespace_of(scalars[together[0]]).stack([scalars[place] for place in together])
        on_host = stacked.cpu() if package == "torch" else stacked.get()
        for place, number in zip(together, on_host.tolist(), strict=True):
            scalars[place] = number
    return scalars
