"""How `Run.track` gets and sets the state of an object."""

from __future__ import annotations

import random
import sys
from collections.abc import Mapping, MutableMapping, MutableSequence
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import Stateful, generator_state
from hpctrain.arrays.library import namespace_of, package_of
from hpctrain.errors import ModelError
from hpctrain.run.saving.nested_objects import is_array_or_tensor, replace_content

_GENERATORS = random.Random, np.random.Generator, np.random.RandomState


def stateful(name: str, thing: Any) -> Stateful:
    """For objects with `state_dict`, random generators, and what can be changed in place. Raises ModelError."""
    torch = sys.modules.get("torch")
    if hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict") and not isinstance(thing, type):
        return Stateful(thing.state_dict, thing.load_state_dict)
    if isinstance(thing, _GENERATORS) or (torch and isinstance(thing, torch.Generator)):
        return generator_state(thing)
    if isinstance(thing, MutableMapping | MutableSequence) or is_array_or_tensor(thing):
        return Stateful(lambda: thing, partial(replace_content, thing))
    raise ModelError(
        f"{name} cannot be tracked, because a {type(thing).__name__} has no state_dict() and load_state_dict(): add "
        f'them, or keep its values in a dict, and track that: state = {{"{name}": ...}}; run.track(state=state)'
    )


def on_present_devices(saved: Any, present: Any) -> Any:
    """`saved` with each array on the device of the one that it replaces: a run may move between CPUs and GPUs."""
    if package_of(saved) == package_of(present) == "torch" and hasattr(saved, "to") and hasattr(present, "to"):
        return saved.to(present.device)
    if is_array_or_tensor(saved) and is_array_or_tensor(present):
        if (package_of(saved), package_of(present)) == ("cupy", "numpy"):
            return saved.get()
        if (package_of(saved), package_of(present)) == ("numpy", "cupy"):
            return namespace_of(present).asarray(saved)
    if isinstance(saved, dict) and isinstance(present, Mapping):
        for key in saved.keys() & present.keys():
            saved[key] = on_present_devices(saved[key], present[key])
    elif isinstance(saved, list | tuple) and isinstance(present, list | tuple):
        return type(saved)([*map(on_present_devices, saved, present), *saved[len(present) :]])
    return saved
