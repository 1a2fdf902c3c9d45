"""A `state_dict()` as JSON and arrays, without pickle.

None, bools, whole numbers, finite floats, strings and lists stand for themselves. Any other value is an object with
one key that names its type, such as {"tuple": [1, 2]} or {"tensor": ["float32", "state/0/exp_avg"]}.
"""

from __future__ import annotations

import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from math import isfinite
from pathlib import Path, PurePath
from typing import Any

import numpy as np

from hpctrain.arrays.library import OnHost, package_of
from hpctrain.checkpoint.tensor_file import Values
from hpctrain.errors import CheckpointError, ModelError

Arrays = dict[str, Values]

TREE = "tree.json"  # the array with the bytes of the JSON
_SEQUENCES: Mapping[str, Callable[[Any], Any]] = {"tuple": tuple, "set": set, "frozenset": frozenset}
_MAPPINGS: Mapping[str, Callable[[Any], Any]] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_DEFAULTS: Mapping[str, Any] = {"dict": dict, "list": list, "int": int, "float": float}  # of a defaultdict


def encode(state: Any, name: str) -> Arrays:
    """Arrays for `state`, which share its memory: those of a GPU come to the host only as they are read.

    Raises ModelError, with `name`, for a value of another type.
    """
    arrays: Arrays = {}
    try:
        tree = _Encoder(name, arrays).encode(state, ())
    except RecursionError:
        raise ModelError(f"{name} cannot be saved, because its state contains itself") from None
    return {**arrays, TREE: np.frombuffer(json.dumps(tree).encode(), np.uint8)}


def decode(read: Callable[[str], np.ndarray], *, below: tuple[Any, ...] = (), on_host: bool = False) -> Any:
    """The state whose arrays `read` returns by their names. Raises CheckpointError if they are damaged.

    `below`: keys of nested dicts, to read only that entry. `on_host`: whether arrays of a GPU stay in host memory.
    """
    try:
        tree = json.loads(read(TREE).tobytes(), object_hook=_moved_to_host if on_host else None)
        for key in below:
            tree = dict(tree["dict"])[key]
        return _decoded(tree, read)
    except (ValueError, LookupError, TypeError, AttributeError, RuntimeError, OverflowError) as error:
        raise CheckpointError(f"the state of a tracked object is damaged: {type(error).__name__}: {error}") from None


def keys_below(read: Callable[[str], np.ndarray], below: tuple[Any, ...]) -> list[Any]:
    """Return the keys of a dict in a state, without reading its values. The arguments are those of `decode`."""
    tree = json.loads(read(TREE).tobytes())
    for key in below:
        tree = dict(tree["dict"])[key]
    return [key for key, _ in tree["dict"]]


def _moved_to_host(tree: dict[str, Any]) -> dict[str, Any]:
    if "cupy" in tree:
        return {"array": tree["cupy"]}
    return {"tensor": [*tree["tensor"][:-1], "cpu"]} if "tensor" in tree else tree


class _Encoder:
    def __init__(self, name: str, arrays: Arrays) -> None:
        self._name, self._arrays = name, arrays
        self._torch = sys.modules.get("torch")

    def encode(self, value: Any, path: tuple[Any, ...]) -> Any:
        if type(value) is int:  # first for speed: the state of Python's generator has 625
            return value
        if isinstance(value, np.ndarray | np.generic):  # before float: float64 is one too
            return self._of_numpy(value, path)
        if value is None or isinstance(value, bool | int | str):
            return value
        if isinstance(value, float):
            return value if isfinite(value) else {"float": repr(value)}
        if isinstance(value, Mapping):
            return self._of_mapping(value, path)
        if isinstance(value, list | tuple | set | frozenset | deque):
            in_order = sorted(value, key=repr) if isinstance(value, set | frozenset) else value
            items = [self.encode(item, (*path, number)) for number, item in enumerate(in_order)]
            if isinstance(value, deque):
                return {"deque": [items, value.maxlen]}
            kind = next((kind for kind in (tuple, set, frozenset) if isinstance(value, kind)), None)
            return {kind.__name__: items} if kind else items
        if isinstance(value, bytes):
            return {"bytes": self._add(np.frombuffer(value, np.uint8), path)}
        if isinstance(value, PurePath):
            return {"path": str(value)}
        if package_of(value) == "cupy" and hasattr(value, "dtype"):
            return self._of_cupy(value, path)
        return self._of_torch(value, path)

    def _of_numpy(self, value: np.ndarray | np.generic, path: tuple[Any, ...]) -> Any:
        if value.dtype.kind not in "biufc":
            raise self._refusal(f"an array of {value.dtype}", path)
        content = np.asarray(value, value.dtype.newbyteorder("="))  # the name of a dtype has no byte order
        stored = content.reshape(-1).view(np.float64) if content.dtype == np.complex128 else content
        kind = "array" if isinstance(value, np.ndarray) else "scalar"
        return {kind: [content.dtype.name, [*content.shape], self._add(stored, path)]}

    def _of_cupy(self, value: Any, path: tuple[Any, ...]) -> Any:
        stored = value
        if value.dtype == np.complex128:
            stored = value.reshape(-1).view(np.float64)
        elif value.dtype == np.float16:  # `OnHost` would widen it
            stored = value.reshape(-1).view(np.int16)
        return {"cupy": [value.dtype.name, [*value.shape], self._add(OnHost(stored), path)]}

    def _of_mapping(self, value: Mapping[Any, Any], path: tuple[Any, ...]) -> Any:
        pairs = [[self.encode(key, path), self.encode(item, (*path, key))] for key, item in value.items()]
        if isinstance(value, defaultdict) and value.default_factory in _DEFAULTS.values():
            return {"defaultdict": [getattr(value.default_factory, "__name__", ""), pairs]}
        if metadata := getattr(value, "_metadata", None):  # the versions of torch's layers
            return {"module": [pairs, self.encode(metadata, path)]}
        return {next((kind.__name__ for kind in (OrderedDict, Counter) if isinstance(value, kind)), "dict"): pairs}

    def _of_torch(self, value: Any, path: tuple[Any, ...]) -> Any:
        torch = self._torch
        if torch and isinstance(value, torch.dtype | torch.device):
            return {type(value).__name__: str(value).removeprefix("torch.")}
        if not (torch and torch.is_tensor(value)):
            raise self._refusal(f"a {type(value).__name__}", path)
        if value.layout != torch.strided or value.is_quantized or torch.nn.parameter.is_lazy(value) or value.is_meta:
            raise self._refusal("a tensor that is sparse, quantized, or has no values yet", path)
        from hpctrain.run.saving.torch_tensor_values import stored_values

        dtype = str(value.dtype).removeprefix("torch.")
        return {"tensor": [dtype, [*value.shape], self._add(stored_values(value), path), value.device.type]}

    def _add(self, array: Values, path: tuple[Any, ...]) -> str:
        name = "/".join(map(str, path)) or "value"
        while name in self._arrays or name == TREE:
            name += "'"
        self._arrays[name] = array
        return name

    def _refusal(self, what: str, path: tuple[Any, ...]) -> ModelError:
        place = "its state" + "".join(f"[{key!r}]" for key in path)
        return ModelError(
            f"{self._name} cannot be saved, because {place} is {what}: checkpoints use no pickle, so let state_dict() "
            "return only tensors, arrays, numbers and strings, in dicts, lists and tuples"
        )


def _decoded(tree: Any, read: Callable[[str], np.ndarray]) -> Any:
    if isinstance(tree, list):
        return [_decoded(item, read) for item in tree]
    if not isinstance(tree, dict):
        return tree
    ((kind, content),) = tree.items()
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](_decoded(content, read))
    if kind in _MAPPINGS:
        return _MAPPINGS[kind](dict(_decoded(content, read)))
    match kind:
        case "float":
            return float(content)
        case "bytes":
            return read(content).tobytes()
        case "path":
            return Path(content)
        case "deque":
            return deque(_decoded(content[0], read), content[1])
        case "defaultdict":
            return defaultdict(_DEFAULTS[content[0]], _decoded(content[1], read))
        case "module":
            state: Any = OrderedDict(_decoded(content[0], read))
            state._metadata = _decoded(content[1], read)
            return state
        case "array" | "scalar":
            array = read(content[2]).reshape(-1).view(content[0]).reshape(content[1])
            return array if kind == "array" else array[()]
        case "cupy":
            array = _decoded({"array": content}, read)
            cupy = sys.modules.get("cupy")  # the run may go on with NumPy
            return cupy.asarray(array) if cupy else array
    return _of_torch(kind, content, read)


def _of_torch(kind: str, content: Any, read: Callable[[str], np.ndarray]) -> Any:
    import torch

    if kind == "device":
        return torch.device(content)
    dtype = getattr(torch, content if kind == "dtype" else content[0])
    if not isinstance(dtype, torch.dtype) or kind not in ("dtype", "tensor"):
        raise ValueError(f"{kind} {content}")
    if kind == "dtype":
        return dtype
    _, shape, name, device = content
    stored = torch.from_numpy(read(name)).reshape(-1)
    tensor = (stored.view(dtype) if stored.numel() else torch.empty(0, dtype=dtype)).reshape(shape)
    is_in_use = torch.cuda.is_initialized()  # type: ignore[no-untyped-call] # else all ranks would take GPU 0
    return tensor.to("cuda") if device == "cuda" and is_in_use else tensor
