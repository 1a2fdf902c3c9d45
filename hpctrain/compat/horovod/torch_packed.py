"""Nested values of a script as a checkpoint has them: arrays by name, and the rest as JSON. No pickle, which runs code.

{"lr": 0.1, "seen": {3}}  <->  {"dict": [["lr", 0.1], ["seen", {"set": [3]}]]}
"""

from __future__ import annotations

import math
from collections.abc import Callable, MutableMapping
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.library import dtype_name
from hpctrain.compat.horovod.torch_handles import host_array

_SEQUENCES: dict[str, type] = {"tuple": tuple, "set": set}


def pack(value: Any, name: str, arrays: MutableMapping[str, np.ndarray]) -> Any:
    """The JSON form of `value`; its tensors are stored in `arrays` with names that begin with `name`.

    Raises TypeError, with the position, for anything except tensors, NumPy arrays, numbers, strings, None, and lists,
    tuples, sets and dicts of them.
    """
    match value:
        case None | bool() | int() | str():
            return value
        case float():
            return float(value) if math.isfinite(value) else {"float": str(value)}
        case np.generic():
            return pack(value.item(), name, arrays)
        case torch.Tensor():
            arrays[name] = host_array(value.detach().contiguous())
            return {"tensor": name, "dtype": dtype_name(value.dtype)}
        case np.ndarray():
            arrays[name] = value
            return {"array": name}
        case list():
            return [pack(each, f"{name}/{place}", arrays) for place, each in enumerate(value)]
        case dict():
            return {
                "dict": [[pack(key, name, arrays), pack(its, f"{name}/{key}", arrays)] for key, its in value.items()]
            }
        case tuple() | set():
            kind = "set" if isinstance(value, set) else "tuple"
            return {kind: pack(list(value), name, arrays)}
    raise TypeError(
        f"{name} is a {type(value).__name__}, which cannot be committed. Supported are tensors, arrays, "
        "numbers, strings, lists, tuples, sets and dicts of these, and objects with state_dict() and "
        "load_state_dict()"
    )


def unpack(packed: Any, read: Callable[[str], np.ndarray]) -> Any:
    """The value from the result of `pack`; `read` returns the arrays by name."""
    match packed:
        case list():
            return [unpack(each, read) for each in packed]
        case {"float": word}:
            return float(word)
        case {"tensor": name, "dtype": dtype}:
            return torch.from_numpy(read(name)).to(getattr(torch, dtype))
        case {"array": name}:
            return read(name)
        case {"dict": pairs}:
            return {unpack(key, read): unpack(its, read) for key, its in pairs}
        case {"tuple": entries}:
            return tuple(unpack(entries, read))
        case {"set": entries}:
            return set(unpack(entries, read))
    return packed
