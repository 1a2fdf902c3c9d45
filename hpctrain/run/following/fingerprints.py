"""`Fingerprints`: a short digest of each number, array, table, generator and iterator that some variables lead to.

The work is bounded, so large values count by a sample. A digest has 16 bits: enough to see a change, and too few to
recover a value. No code of the script runs: objects are asked only for their type and their `__dict__`.
"""

from __future__ import annotations

import gc
import random
import re
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from enum import Enum
from functools import cache
from itertools import islice
from math import prod
from operator import length_hint
from types import BuiltinFunctionType, CellType, FunctionType, GeneratorType, SimpleNamespace
from typing import Any
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import on_host
from hpctrain.base.own_modules import is_of_script
from hpctrain.base.user_objects import attributes_of, closure_of, is_array, is_generator, package_of_class, walk
from hpctrain.run.following.script_stack import variables_of
from hpctrain.run.saving.stateful import stateful

LeftOut = Callable[[type], Collection[str] | None]
"""Returns the attributes of a class that hold no state of the script; None for all."""

_MOST_VALUES, _MOST_OF_ALL = 10_000, 100_000  # of one variable, and of all
_MOST_DEPTH = 16
_WHOLE, _SAMPLE = 2**16, 1024  # elements of an array
_MOST_PARTS = 32  # of a container of more than numbers
_SCALARS = {type(None), bool, int, float, str, bytes}
_WITHOUT_STATE = (
    *("hpctrain", "tqdm", "rich", "matplotlib", "wandb", "mlflow", "tensorboard", "tensorboardX", "torch.profiler"),
    *("torch.distributions", "torch.distributed", "torch.nn.parallel", "torch._dynamo", "torch.utils.data.dataloader"),
)
_OF_ONE_PROCESS = re.compile(r"(?i)^_hpctrain_|cache|memo$|^_computed$|timer$|stopwatch|progress_?(bar|meter)?$|mfu$")


class Fingerprints:
    """The parts of a path are joined by spaces, as in "model .head .count".

    Attributes:
        digests: by their paths.
        values: all that were met, by their paths. They stay in memory as long as this object.
    """

    def __init__(
        self, variables: Mapping[str, Any], restored: Collection[int] = (), left_out: LeftOut = lambda kind: ()
    ) -> None:
        """`restored`: the ids of objects to pass over, because a checkpoint holds them."""
        torch = sys.modules.get("torch")
        global_generators = [np.random.rand.__self__, random.random.__self__, torch and torch.default_generator]  # type: ignore[attr-defined]
        self._restored = {*restored, *map(id, filter(None, global_generators))}
        self._left_out = left_out
        self.digests: dict[str, int] = {}
        self.values: dict[str, Any] = {}
        for name, value in variables.items():
            if len(self.values) > _MOST_OF_ALL:
                break
            self._num_left = _MOST_VALUES
            self._seen: set[int] = set()
            self.digests |= self._of(name, value, is_foreign=False)

    def _of(self, path: str, value: Any, *, is_foreign: bool) -> dict[str, int]:
        """`is_foreign`: whether it belongs to an object of another package, whose plain numbers count nothing."""
        self._num_left -= 1
        if self._num_left < 0 or path.count(" ") > _MOST_DEPTH or id(value) in self._restored:
            return {}
        self.values[path] = value
        try:
            return self._by_kind(path, value, is_foreign=is_foreign)
        except Exception:  # another thread may be changing it, and a tensor may have no values
            return {}

    def _by_kind(self, path: str, value: Any, *, is_foreign: bool) -> dict[str, int]:
        kind = type(value)
        if kind in _SCALARS or issubclass(kind, np.generic | Enum):
            if is_foreign or (kind is str and "/" in value):  # a path may name the time, or the node
                return {}
            return {path: _digest(vars(value)["_name_"] if issubclass(kind, Enum) else value)}
        if is_array(value):
            return {path: _of_array(value)}
        if package_of_class(kind) == "pandas" and kind.__name__ in ("DataFrame", "Series"):
            rows = value.iloc[_places(len(value))]
            columns = [rows] if rows.ndim == 1 else [column for _, column in islice(rows.items(), 4 * _MOST_PARTS)]
            return {path: _digest([value.shape, *(_of_array(column.to_numpy()) for column in columns)])}
        if is_generator(value):
            return self._joined(path, 0, [stateful(path, value).get()])
        if issubclass(kind, dict | list | tuple | deque | set):
            return self._of_container(path, value, is_foreign=is_foreign)
        if id(value) in self._seen:
            return {}
        self._seen.add(id(value))
        if issubclass(kind, Iterator):
            is_counted = kind is GeneratorType or not is_foreign
            return self._of_iterator(path, value) if is_counted and not is_fed_by_run(value) else {}
        is_own = _is_own(kind) or issubclass(kind, type | FunctionType)
        digests = self._named(path, self._parts_of(path, value), is_foreign=not is_own)
        if not is_foreign and (code := _code_of(value)):
            digests[path] = _digest(code)
        return digests

    def _named(self, path: str, parts: Mapping[str, Any], *, is_foreign: bool) -> dict[str, int]:
        digests: dict[str, int] = {}
        for name in sorted(parts):
            digests |= self._of(f"{path} {name}", parts[name], is_foreign=is_foreign)
        return digests

    def _joined(self, path: str, fact: object, parts: Iterable[Any]) -> dict[str, int]:
        """One digest for all parts."""
        digests = [[*self._of(f"{path} *", part, is_foreign=False).values()] for part in parts]
        return {path: _digest([fact, digests])}

    def _of_container(self, path: str, container: Any, *, is_foreign: bool) -> dict[str, int]:
        base: Any = next(base for base in (dict, list, tuple, deque, set) if issubclass(type(container), base))
        length = base.__len__(container)  # a subclass may have methods of its own
        if base is dict:
            if 0 < length <= 4 * _MOST_PARTS and {*map(type, dict.keys(container))} == {str}:
                entries = {key_name(key): entry for key, entry in dict.items(container)}
                return self._named(path, entries, is_foreign=is_foreign)
            values = dict.values(container)
            parts = [*islice(values, _SAMPLE), *islice(reversed(values), _MOST_PARTS * (length > _SAMPLE))]
        elif base is set:  # its order differs between processes
            parts = (
                sorted(repr(part) for part in set.__iter__(container) if type(part) in _SCALARS)
                if length < _WHOLE
                else []
            )
        else:
            parts = [base.__getitem__(container, place) for place in _places(length, _SAMPLE).tolist()]
        are_scalars = {*map(type, parts)} <= _SCALARS
        if not are_scalars and length <= _MOST_PARTS:
            return self._named(path, {f"[#{index}]": part for index, part in enumerate(parts)}, is_foreign=is_foreign)
        if is_foreign and not (parts and type(parts[0]) is float):  # such as the curve of a logger
            return {}
        if are_scalars:
            return {path: _digest([length, parts])}
        return self._joined(path, length, parts[:: -(len(parts) // _MOST_PARTS)])

    def _of_iterator(self, path: str, iterator: Any) -> dict[str, int]:
        """Its position shows in its variables, and in the iterators that it reads."""
        inner = [part for part in gc.get_referents(iterator) if issubclass(type(part), Iterator)]
        if type(iterator) is GeneratorType:
            frame = iterator.gi_frame
            return self._joined(path, bool(frame), [*(variables_of(frame).values() if frame else ()), *inner])
        module = type(iterator).__module__
        if module == "builtins":
            return self._joined(path, length_hint(iterator), inner)
        if module == "itertools":
            return self._joined(path, repr(iterator).partition(" at ")[0], gc.get_referents(iterator))
        attributes = {} if module in sys.stdlib_module_names else attributes_of(iterator, inherited=False)
        return self._joined(path, 0, [attributes.get("_num_yielded", attributes)])  # that of a DataLoader

    def _parts_of(self, path: str, thing: Any) -> dict[str, Any]:
        kind = type(thing)
        if kind is FunctionType:
            return closure_of(thing) if is_of_script(str(thing.__module__)) else {}
        if issubclass(kind, type):
            variables = vars(thing) if is_of_script(str(thing.__module__)) else {}
            return {f".{name}": value for name, value in variables.items() if not name.startswith("_")}
        attributes = attributes_of(thing, inherited="*" not in path.split())  # stored joint digests lack these slots
        left_out = self._left_out(kind) if _has_state(kind) else None
        names = [] if left_out is None else attributes.keys() - left_out
        parts = {name: attributes[name] for name in names}
        if "_step_count" in parts and _counts_only_for_torch(kind):
            del parts["_step_count"]
        if "_modules" in attributes and "torch" in sys.modules:
            parts = {name: value for name, value in parts.items() if name not in _names_of_every_module()}
            if kind.__module__.startswith("torch.nn."):  # a hook may keep a weight there that it computes for each pass
                parts = {name: value for name, value in parts.items() if not is_array(value)}
            parts |= attributes["_modules"] | attributes["_parameters"] | attributes["_buffers"]
        return {f".{name}": value for name, value in parts.items() if not _OF_ONE_PROCESS.search(name)}


def key_name(key: str) -> str:
    """Return the spelling of a key. It may be a sample, such as a word, so it is not kept."""
    return f"[{crc32(ascii(key).encode()) % 2**16}]"


def digest_of_batch(batch: Any) -> int:
    """Return one digest for all that it holds."""
    return _digest([*Fingerprints({"*": batch}).digests.values()])


def weights_in(module: Any) -> Iterator[Any]:
    """Yield the tensors in the `state_dict()` of a model, which itself may communicate."""
    attributes = attributes_of(module)
    yield from attributes.get("_parameters", {}).values()
    for name, buffer in attributes.get("_buffers", {}).items():
        if name not in attributes.get("_non_persistent_buffers_set", ()):
            yield buffer
    for layer in attributes.get("_modules", {}).values():
        yield from weights_in(layer)


def is_fed_by_run(iterator: Any) -> bool:
    """Return whether it reads a `run.loader`, whose position the run restores in a way of its own."""

    def sources_of(thing: Any) -> list[Any]:
        if type(thing) in (dict, tuple, list) and len(thing) > _MOST_PARTS:
            return []
        return gc.get_referents(thing) if issubclass(type(thing), Iterator | dict | tuple | list | CellType) else []

    sources = walk([iterator], sources_of, depth=8)
    names = (source.__qualname__ if type(source) is GeneratorType else type(source).__name__ for source in sources)
    return any(name.partition(".")[0] == "RunLoader" for name in names)


def has_state_dict(kind: type) -> bool:
    """Return whether the class, and not its `__getattr__`, has that method."""
    return any("state_dict" in vars(base) for base in kind.__mro__)


def _code_of(thing: Any) -> object:
    """Return what tells a function or a layer from one that takes its place, such as another loss; else None."""
    kind = type(thing)
    if kind is FunctionType:
        return thing.__name__, thing.__code__.co_code
    if kind is BuiltinFunctionType:
        return thing.__name__
    return kind.__name__ if "_modules" in attributes_of(thing) else None


def _counts_only_for_torch(kind: type) -> bool:
    """Whether it is a scheduler whose rates do not follow from `_step_count`, which `last_epoch=` does not restore."""
    added = [base for base in kind.__mro__ if base.__module__ != "torch.optim.lr_scheduler"]
    methods = [member for base in added for member in vars(base).values() if type(member) is FunctionType]
    return len(added) < len(kind.__mro__) and not any("_step_count" in method.__code__.co_names for method in methods)


def _is_own(kind: type) -> bool:
    if any(base.__module__ == "hpctrain.train.task" for base in kind.__mro__):  # a user's task may be installed
        return True
    return is_of_script(str(kind.__module__)) or has_state_dict(kind) or kind in (Namespace, SimpleNamespace)


def _has_state(kind: type) -> bool:
    module = f"{kind.__module__}."
    if module.partition(".")[0] in sys.stdlib_module_names:
        return kind in (Namespace, SimpleNamespace)
    if any(base.__name__ == "DataLoader" for base in kind.__mro__):  # its first batch shows what it holds
        return False
    return not (
        module.startswith(tuple(f"{name}." for name in _WITHOUT_STATE)) or _OF_ONE_PROCESS.search(kind.__name__)
    )


@cache
def _names_of_every_module() -> Collection[str]:
    return {*vars(sys.modules["torch"].nn.Module())}


def _of_array(array: Any) -> int:
    shape = tuple(array.shape)
    if hasattr(array, "detach"):
        if array.numel() and not array.untyped_storage().nbytes():
            raise ValueError("FSDP has freed its memory")
        array = array.detach()
    if prod(shape) > _WHOLE:
        array = array[np.unravel_index(_places(prod(shape)), shape)]
    elements = array if isinstance(array, np.ndarray) else on_host(array.reshape(-1))
    if elements.dtype.hasobject:
        sample = elements.reshape(-1)[_places(elements.size, _SAMPLE)]
        return _digest([shape, [element for element in sample if type(element) in _SCALARS]])
    return _digest([shape, crc32(elements.tobytes())])


def _places(length: int, most_whole: int = _WHOLE) -> np.ndarray:
    if length <= most_whole:
        return np.arange(length)
    # Multiples of the golden ratio cover all rows and columns evenly, unlike a stride. A list grows at its end.
    fractions = np.arange(_SAMPLE) * 0.6180339887498949 % 1
    return np.append(np.sort((fractions * length).astype(np.int64)), length - 1)


def _digest(value: object) -> int:
    return crc32(ascii(value).encode()) % 2**16
