"""What a checkpoint holds of one `StateSlot`, and how the slot of a resumed script gets it back."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from enum import Enum
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import torch

from hpctrain.adopt.code_origin import functions_of
from hpctrain.adopt.torch_fingerprint import (
    MAPPINGS,
    SEQUENCES,
    Budget,
    Changes,
    Fingerprint,
    Mark,
    differs,
    is_named_tuple,
)
from hpctrain.adopt.torch_slots import Holder, StateSlot
from hpctrain.base.user_objects import package_of_class
from hpctrain.run.following.fingerprints import Fingerprints
from hpctrain.run.saving.stateful import stateful

_CLOCKS = {"time": time.time, "monotonic": time.monotonic}
# Each begins a tuple that `packed` has made.
_ON_GPU, _NAMED = "hpctrain: tensor of a GPU", "hpctrain: named tuple"
_LEFT_OUT = "hpctrain: a large entry that has not changed"
_MONTH = 30 * 24 * 3600
_MONOTONIC_CLOCKS = {"monotonic", "perf_counter", "default_timer"}
_CONTAINERS = (*MAPPINGS, list, deque, set)


def state_of(slot: StateSlot) -> Any:
    """Return the nest that is saved. It shares the memory of the slot's arrays."""
    value = slot.value
    if slot.kind == "weight":  # a trainer clears only the gradients of its model
        return [_local(value.detach()), None if value.grad is None else _local(value.grad.detach())]
    if isinstance(value, Enum):
        return value.name
    return stateful(slot.path, value).get() if slot.kind == "stateful" else value


def mark_of(slot: StateSlot, budget: Budget) -> Mark:
    """Return what changes with the slot."""
    value = slot.value
    if slot.content:
        return slot.content
    if slot.kind in ("weight", "stateful", "alias"):
        with suppress(Exception):  # the state_dict() of another package may need arguments, or a first step
            return budget.fingerprint(state_of(slot)) or ""
        return ""
    if type(value) in (FunctionType, MethodType, type):
        return str(getattr(value, "__qualname__", ""))
    if (
        type(value) in (list, deque) and value and _is_record(value[-1], budget)
    ):  # a full replay buffer keeps its length
        return f"{len(value)} entries, up to {id(value[-1])}"
    if type(value) in SEQUENCES:
        return f"{len(value)} entries"
    if slot.holder.data and package_of_class(type(value)) in ("numpy", "h5py", "pandas"):  # a shard, perhaps
        with suppress(Exception):  # a closed file has no name
            filename = getattr(getattr(value, "file", value), "filename", None)
            return str(filename) if isinstance(filename, str | Path) else str(Fingerprints({"": value}).digests)
    if package_of_class(type(value)) == "pandas":
        return f"a table of shape {getattr(value, 'shape', ())}"
    return type(value).__qualname__


def _is_record(entry: Any, budget: Budget) -> bool:
    return not isinstance(entry, torch.nn.Module | torch.Tensor) and budget.fingerprint(entry) is None


def without_large_constants(value: Any, mark: Fingerprint, changes: Changes) -> Any:
    """Return the nest without those unchanged entries that the search has not read.

    The small ones stay, for a resumed script that has not made the container yet.
    """
    if changes is True or mark.digest is not None:
        return value
    if not changes:
        return _LEFT_OUT
    if is_named_tuple(type(value)):  # `_like` does not pair its entries
        return value
    entries = _entries(value)
    for key, part in mark.parts.items():
        entries[key] = without_large_constants(entries[key], part, changes.get(key, {}))
    return _with_entries(value, entries)


def clock_of(holder: Holder, key: Any, value: Any, began: float) -> str:
    """Return the name of the clock of which this is a reading since `began`, by `time.monotonic()`; else empty."""
    if type(value) is not float:
        return ""
    if abs(value - time.time()) < _MONTH:
        return "time"
    if not began - 1 <= value <= time.monotonic():
        return ""
    # Many other numbers lie there too, on a node that has just booted.
    names = [{*method.__code__.co_names} for base in type(holder.thing).__mro__ for method in functions_of(base)]
    return "monotonic" if any(key in used and used & _MONOTONIC_CLOCKS for used in names) else ""


def shared_containers(slots: Sequence[StateSlot]) -> dict[str, list[Any]]:
    """Return where else a slot's container lies, as in `self.current = self.by_epoch[-1]`: a path, and maybe a key."""
    containers = [slot for slot in slots if type(slot.value) in _CONTAINERS and slot.kind == "value"]
    places: dict[int, list[Any]] = {}
    for slot in containers:
        entries = _entries(slot.value).items()
        places |= {id(item): [slot.path, key] for key, item in entries if type(item) in _CONTAINERS}
    for slot in containers:
        places.setdefault(id(slot.value), [slot.path])
    return {slot.path: places[id(slot.value)] for slot in containers if places[id(slot.value)] != [slot.path]}


def share_again(slots: Mapping[str, StateSlot], places: Mapping[str, list[Any]]) -> None:
    """Undo the copying of those containers. `slots` have been loaded."""
    for path, (outer, *keys) in places.items():
        with suppress(LookupError, TypeError, ValueError):  # one of the two could not be loaded
            value = slots[outer].value[keys[0]] if keys else slots[outer].value
            put(slots[path].holder, slots[path].key, value)


def packed(value: Any) -> Any:
    """Return the nest of a value, with what a checkpoint would not give back: devices, and the classes of tuples."""
    kind = type(value)
    if isinstance(value, torch.Tensor):
        return value if value.is_cpu else (_ON_GPU, value)
    if is_named_tuple(kind):
        return _NAMED, kind.__module__, kind.__name__, [*map(packed, value)]
    if kind in MAPPINGS:
        mapping = copy(value)
        for key, item in value.items():
            mapping[key] = packed(item)
        return mapping
    if kind is deque:
        return deque(map(packed, value), value.maxlen)
    return kind(map(packed, value)) if kind in SEQUENCES else value


def copied(state: Any, copy_tensor: Callable[[torch.Tensor], Any]) -> Any:
    """Return a deep copy, with the result of `copy_tensor` for each tensor."""
    if isinstance(state, torch.Tensor):
        return copy_tensor(state)
    if isinstance(state, dict):
        mapping = copy(state)
        for key, item in state.items():
            mapping[key] = copied(item, copy_tensor)
        return mapping
    if type(state) not in SEQUENCES:
        return deepcopy(state)
    items = [copied(item, copy_tensor) for item in state]
    return deque(items, state.maxlen) if isinstance(state, deque) else type(state)(items)


def load_object(slot: StateSlot, state: Any) -> None:
    """Load a weight or a stateful object."""
    value = slot.value
    if slot.kind == "weight":
        _load_weight(value, *state)
    elif isinstance(value, Enum):
        put(slot.holder, slot.key, type(value)[state])
    elif isinstance(value, torch.optim.Optimizer):
        groups = value.param_groups  # which a wrapper, such as SAM, shares with it
        value.load_state_dict(state)
        for group, loaded in zip(groups, value.param_groups, strict=True):
            group.update(loaded)
        value.param_groups = groups
    else:
        stateful(slot.path, value).set(state)


def load_clock(holder: Holder, key: Any, present: Any, clock: str, began: float) -> None:
    """A time of the earlier start would count the wait in the queue, and a timer of the script would end this one."""
    if not clock_of(holder, key, present, began):
        put(holder, key, _CLOCKS[clock]())


def load_value(holder: Holder, present: Any, entry: Mapping[str, Any], device: Any) -> bool:
    """Load the changed parts of what `packed` has returned. Returns whether the script has edited the others."""
    saved = _like(entry["state"], present, device)
    value = _merged(present, saved, entry.get("changes", True))  # formats 1 and 2 have none
    is_edited = value is not saved and differs(Budget().fingerprint(saved), Budget().fingerprint(value))
    # In place, if training has not replaced the value.
    if not (entry["in_place"] and type(present) is type(value) and _refill(present, value)):
        put(holder, entry["key"], value)
    return is_edited


def _merged(present: Any, saved: Any, changes: Changes) -> Any:
    """Return a copy of the present container with the changed entries of the saved one. Raises ValueError."""
    if changes is True or type(present) is not type(saved):
        return saved
    entries, saved_entries = _entries(present), _entries(saved)
    for key in changes.keys() - saved_entries.keys():
        entries.pop(key, None)
    for key, item in saved_entries.items():
        if key in changes:
            entries[key] = _merged(entries.get(key), item, changes[key])
    if not isinstance(present, dict) and len(entries) > len(present):
        raise ValueError("the list has become shorter")
    return _with_entries(present, entries)


def _entries(container: Any) -> dict[Any, Any]:
    return dict(container.items() if isinstance(container, dict) else enumerate(container))


def _with_entries(container: Any, entries: Mapping[Any, Any]) -> Any:
    """Return another container of the same type."""
    if isinstance(container, tuple):
        return tuple.__new__(type(container), entries.values())
    other = copy(container)
    _refill(other, entries if isinstance(container, dict) else [*entries.values()])
    return other


def put(holder: Holder, key: Any, value: Any) -> None:
    """Raises ValueError for an entry of a tuple."""
    if holder.put is None:
        raise ValueError("it cannot be replaced")
    holder.put(key, value)


def _local(tensor: Any) -> Any:
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _load_weight(weight: torch.Tensor, values: torch.Tensor, gradient: torch.Tensor | None) -> None:
    local = _local(weight.detach())
    if local.shape != values.shape:
        raise ValueError(f"its shape was {[*values.shape]}, and is {[*local.shape]}")
    local.copy_(values)
    weight.grad = None
    if gradient is not None:
        weight.grad = torch.empty_like(weight)
        _local(weight.grad).copy_(gradient)


def _like(saved: Any, present: Any, device: Any) -> Any:
    """Return new containers, with the factories of the present ones, and with tensors on the devices of theirs."""
    if isinstance(saved, torch.Tensor):
        return saved.to(present.device if isinstance(present, torch.Tensor) else "cpu")
    if type(saved) is str and saved == _LEFT_OUT:
        if present is None:
            raise ValueError("the script lacks an entry that was too large to be saved")
        return present
    tag = saved[0] if type(saved) is tuple and saved and type(saved[0]) is str else ""
    if tag == _ON_GPU:
        return saved[1].to(present.device if isinstance(present, torch.Tensor) else device)
    if tag == _NAMED:
        return tuple.__new__(_named_tuple(*saved[1:3]), _like(saved[3], None, device))
    if type(saved) in MAPPINGS:
        counterparts = present if type(present) in MAPPINGS else {}
        mapping = copy(present if type(present) in MAPPINGS else saved)
        mapping.clear()
        for key, item in saved.items():
            mapping[key] = _like(item, counterparts.get(key), device)
        return mapping
    if type(saved) in SEQUENCES:
        others = dict(enumerate(present)) if type(present) in SEQUENCES else {}
        items = [_like(item, others.get(index), device) for index, item in enumerate(saved)]
        return deque(items, saved.maxlen) if type(saved) is deque else type(saved)(items)
    return saved


def _named_tuple(module: str, name: str) -> Any:
    """Return the class, which the script must have loaded. Raises KeyError."""
    variables = vars(sys.modules[module])
    kind: Any
    for kind in (variables.get(name), *variables.values()):
        if is_named_tuple(kind) and kind.__name__ == name:
            return kind
    raise KeyError(name)


def _refill(present: Any, value: Any) -> bool:
    """Return whether the present value has taken the content of the other: the script may hold it elsewhere too."""
    if isinstance(present, torch.Tensor | np.ndarray):
        if (present.shape, present.dtype) != (value.shape, value.dtype):
            return False
        with torch.inference_mode(isinstance(present, torch.Tensor) and present.is_inference()), torch.no_grad():
            present[...] = value
    elif isinstance(present, dict):
        present.clear()
        for key, item in value.items():  # the `update` of a Counter would add
            present[key] = item
    elif isinstance(present, set):
        present.clear()
        present.update(value)
    elif isinstance(present, list | deque):
        present.clear()
        present.extend(value)
    else:
        return False
    return True
