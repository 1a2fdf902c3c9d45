"""Finds arrays that a user's layer learns without listing them, such as running statistics. No checkpoint has them.

A layer may also keep the input of its last pass, or a work space. Those are overwritten before they are read. So two
copies of the layer are evaluated: one from before its first training pass, and one with what that pass has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import deepcopy
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.arrays.library import on_host, package_of
from hpctrain.errors import ModelError
from hpctrain.nn.assignments import Place, places_of
from hpctrain.nn.module import Array, Module, Saved
from hpctrain.nn.own_model import named_modules
from hpctrain.nn.own_passes import title
from hpctrain.nn.ties import reached_parameters


def refuse_hidden_state(model: Module) -> None:
    """Let the first training pass of each of the user's layers raise ModelError if the layer has such arrays."""
    for _, layer in named_modules(model):
        if layer.own_passes:
            layer.own_passes.first_training = _checked_forward


def _checked_forward(layer: Module, forward: Callable[[Array], Saved], x: Array) -> Saved:
    try:
        before = _copy(layer)
    except Exception:  # such as for an open file
        return forward(x)
    result = forward(x)
    listed = {id(array) for _, array in layer.named_buffers()}
    earlier = dict(places_of(before))
    changed = {
        place: value
        for place, value in places_of(layer)
        if package_of(value) in ("numpy", "cupy") and id(value) not in listed and place[0] != "_saved"
        if not _are_equal(value, earlier.get(place))
    }
    if not changed or _are_equal(_evaluated(before, {}, x), outputs := _evaluated(before, changed, x)):
        return result

    def matters(place: Place) -> bool:
        others = {other: value for other, value in changed.items() if other != place}
        return not _are_equal(_evaluated(before, others, x), outputs)

    path = layer.own_passes.path if layer.own_passes else ""
    names = _named(filter(matters, changed)) or _named(changed)
    raise ModelError(
        f"{title(layer, path)} changes {names} in training, and needs that for evaluations, but no checkpoint would "
        "have it: create such arrays in __init__, change them in place, and return them from a method "
        'named_buffers(), as pairs such as ("mean", self.mean)'
    )


def _copy(layer: Module) -> Module:
    """It shares the weights, which may be large."""
    return deepcopy(layer, {id(parameter): parameter for parameter in reached_parameters(layer)})


def _evaluated(layer: Module, arrays: dict[Place, Any], x: Array) -> Array | None:
    """The outputs of a copy that has these arrays; None if it fails, as one whose statistics are still None does."""
    layer = _copy(layer).eval()
    try:
        for (name, key), array in arrays.items():
            holder = layer if key is None else getattr(layer, name)
            items = holder if isinstance(holder, dict | list) else vars(holder)
            items[name if key is None else key] = array.copy()  # type: ignore[index,call-overload]
        with generators_kept(), np.errstate(all="ignore"):
            return layer.forward_pass(x.copy())[0]
    except Exception:
        return None


def _are_equal(array: Any, other: Any) -> bool:
    if not (package_of(array) and package_of(other)):
        return array is other
    return bool(np.array_equal(on_host(array), on_host(other), equal_nan=array.dtype.kind == other.dtype.kind == "f"))


def _named(places: Iterable[Place]) -> str:
    return " and ".join(f"self.{name}" if key is None else f"{key} in self.{name}" for name, key in places)
