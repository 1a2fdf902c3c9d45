"""A cheap description of the data of a call, by which folds differ.

It reads no stream and calls no `__getitem__` of the script, which may draw random numbers or open files that the
loader's workers must not inherit. It looks at what the objects hold: indices, arrays, lists and settings.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping
from hashlib import sha256
from numbers import Real
from pathlib import PurePath
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from hpctrain.arrays.excerpts import excerpt, spread

_DEPTH = 8  # enough for a data module, a loader, a Subset, a dataset, its list, and a sample
_MOST_NUMBERS = 2**20  # of an array that is read whole
_NUM_SAMPLES = 16
# These may change while the call stays the same.
_OF_ONE_START = re.compile(
    r"batch|worker|rank|world|device|gpu|node|epoch|step|cache|prefetch|pid$|time$", re.IGNORECASE
)

# Training changes the attributes of a module, and a fit that is only loaded does not. So those at its first fit count.
_of_first_fit: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()


def describe_data(value: Any, lasting: Callable[[Any], Any], depth: int = _DEPTH) -> Any:
    """Return plain values; None for what is no data. `lasting` gives a text or path a form that survives a move."""
    if isinstance(value, str | PurePath):
        return lasting(value)
    if isinstance(value, Real):
        return None if isinstance(value, bool) else str(value)
    try:
        if depth and hasattr(type(value), "train_dataloader"):
            if value not in _of_first_fit:
                public = {name: item for name, item in vars(value).items() if not name.startswith("_")}
                _of_first_fit[value] = describe_data(public, lasting, depth)
            return _of_first_fit[value]
        parts = _parts_of(value) if depth else {}
    except Exception:  # a script's object may raise anything
        return None
    if not isinstance(parts, Mapping):
        return parts
    names = [name for name in parts if isinstance(name, int) or not _OF_ONE_START.search(str(name))]
    described = [describe_data(parts[name], lasting, depth - 1) for name in names]
    return [part for part in described if part is not None] or None


def _parts_of(value: Any) -> Mapping[Any, Any] | str:
    """Return what to describe in its place, or a digest."""
    torch = sys.modules["torch"]
    if isinstance(value, np.ndarray | torch.Tensor):
        return _digest_of_array(value)
    if isinstance(value, list | tuple | range):
        if 0 < len(value) <= _MOST_NUMBERS and all(type(item) is int for item in value):  # indices
            return _digest_of_array(np.array(value))
        return {"length": len(value), **{index: value[index] for index in spread(len(value), _NUM_SAMPLES)}}
    if isinstance(value, Mapping):
        names = [*value]
        return {names[index]: value[names[index]] for index in spread(len(names), 4 * _NUM_SAMPLES)}
    if isinstance(value, torch.utils.data.DataLoader):
        return {"dataset": value.dataset, "indices": getattr(value.sampler, "indices", None)}
    library = type(value).__module__.partition(".")[0]
    if library == "pandas":
        return {"length": len(value), "rows": value.iloc[spread(len(value), _NUM_SAMPLES)].to_numpy().tolist()}
    if library == "datasets":  # its own fingerprint may be random, and its format may be a function of the script
        return {"length": len(value), "rows": value.with_format(None)[spread(len(value), _NUM_SAMPLES)]}
    if hasattr(type(value), "__getitem__") and not isinstance(value, torch.nn.Module):
        return dict(vars(value))
    return {}


def _digest_of_array(array: Any) -> str:
    shape = tuple(array.shape)
    if np.prod(shape) > _MOST_NUMBERS:
        array = excerpt(array, _NUM_SAMPLES**2)
    if not isinstance(array, np.ndarray):
        array = array.detach().cpu().double().numpy()
    if array.dtype == object:  # its bytes are addresses
        array = np.array([item for item in array.flat if isinstance(item, str | int | float)])
    return sha256(repr(shape).encode() + array.tobytes()).hexdigest()
