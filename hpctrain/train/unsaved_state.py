"""`UnsavedState`: names the numbers and generators of a task or a callback that a resume has not restored."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

from hpctrain.base.formatting import listed
from hpctrain.base.own_modules import file_of
from hpctrain.base.user_objects import attributes_of, is_array, is_generator
from hpctrain.run.comparing.fingerprints import Fingerprints
from hpctrain.run.comparing.source_names import SourceNames
from hpctrain.run.run_state import RunState
from hpctrain.train.task import Task

_BETWEEN_STEPS = {"on_step", "on_evaluate"}
_SET_UP = {"", "__init__", "model", "datasets", "callbacks", "on_start", "load_state_dict"}


class UnsavedState:
    """All ranks call each method. Rank 0 looks, and in a pipeline also the last rank, which computes the loss.

    With DP-SGD it records nothing, because a number may depend on the data.
    """

    def __init__(self, run: RunState, objects: Iterable[Any], *, has_stages: bool) -> None:
        """`objects`: the task and its callbacks, which are loaded."""
        self._run, self._has_stages = run, has_stages
        is_last_stage = has_stages and run.world.rank == run.world.size - 1
        self._key = f"changed_attributes_of_rank_{run.world.rank}" if run.world.rank else "changed_attributes"
        own = [thing for thing in objects if type(thing).__module__.partition(".")[0] not in ("hpctrain", "builtins")]
        self._objects = own if (run.world.rank == 0 or is_last_stage) and not run.privacy else []
        kinds = {kind for thing in self._objects for kind in type(thing).__mro__}
        other_tasks = _names_of_subclasses(Task) - {kind.__name__ for kind in kinds}  # they may use the same names
        self._sources = [SourceNames(file, other_tasks) for file in {file_of(kind.__module__) for kind in kinds}]
        self._at_start = self._digests()

    def check(self) -> None:
        """Call it after `on_start`, in which a callback may either restore a value or count on from it."""
        loaded, self._at_start = self._at_start, self._digests()
        saved = self._run.checkpoint.state.get(self._key, {}) if self._run.checkpoint else {}
        differing = [name for name, digest in self._at_start.items() if saved.get(name, digest) != digest]
        of_ranks = self._of_ranks([name for name in differing if saved[name] != loaded.get(name)])
        if lost := [*dict.fromkeys(name for names in of_ranks for name in names)]:
            self._run.note(
                f"the resume does not restore {listed(lost)}, which training had changed. If results depend on that, "
                "keep it with state_dict() and load_state_dict() in its class"
            )

    def state(self) -> dict[str, Any]:
        """For a checkpoint or a snapshot: digests of the attributes that training has changed."""
        changed = {name: digest for name, digest in self._digests().items() if digest != self._at_start.get(name)}
        return dict(entry for entry in self._of_ranks((self._key, changed) if changed else None) if entry)

    def _of_ranks(self, value: Any) -> list[Any]:
        return self._run.world.comm.gather_objects(value) if self._has_stages else [value]

    def _digests(self) -> dict[str, int]:
        values = {}
        for thing in self._objects:
            for name, value in (vars(type(thing)) | attributes_of(thing)).items():
                if self._is_state(thing, f".{name}", value):
                    values[f"{type(thing).__name__}.{name}"] = _plain(value)
        return Fingerprints(values).digests

    def _is_state(self, thing: Any, name: str, value: Any) -> bool:
        """Whether the source shows that a step may use the value that an earlier one has left."""
        setters = {function for source in self._sources for function in source.setters.get(name, ())}
        if is_generator(value):  # a sampler or a stream may share it, and gets its state back later
            return setters <= _SET_UP and not {"sampler", "stream"} & self._run.tracked.objects.keys()
        if any(name in source.timers for source in self._sources):
            return False
        is_carried = type(value) is not bool and any(name in source.carried for source in self._sources)
        is_set_by_callback = isinstance(thing, Task) and bool(setters & _BETWEEN_STEPS)
        return (is_carried or is_set_by_callback) and isinstance(_plain(value), int | float | None)


def _names_of_subclasses(kind: type) -> set[str]:
    return {kind.__name__}.union(*map(_names_of_subclasses, kind.__subclasses__()))


def _plain(value: Any) -> Any:
    """A `state_dict()` may give a number back in another type."""
    if isinstance(value, np.number) or (is_array(value) and value.ndim == 0):
        value = value.item()
    return int(value) if isinstance(value, float) and value.is_integer() else value
