"""`DrawWatch`: finds out whether a step has drawn random numbers, from the states of the generators."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from traceback import walk_stack
from types import ModuleType
from typing import Any
from zlib import crc32

from hpctrain.arrays.global_generators import SEED_WATCHERS, Stateful, global_generators
from hpctrain.base.user_objects import attributes_of, is_generator
from hpctrain.run.following.script_stack import variables_of
from hpctrain.run.saving.state_tree import encode
from hpctrain.run.saving.stateful import stateful

_MOST_MEMBERS = 200


class DrawWatch:
    """Watches the global generators and those in some variables, from its creation until `close`.

    It implements `SeedWatcher`, because a job seeds the generators for each pass, which is no draw.
    """

    def __init__(self, variables: Callable[[], Mapping[str, Any]]) -> None:
        self._variables = variables
        self._generators = self._find()
        self._checksums = {name: _checksum(generator) for name, generator in self._generators.items()}
        self._drawn: set[str] = set()
        SEED_WATCHERS.append(self)

    def _find(self) -> dict[str, Stateful]:
        generators = {f"the global generator of {name}": state for name, state in global_generators().items()}
        seen = set()
        for name, thing in _with_members(self._variables()):
            if is_generator(thing) and id(thing) not in seen:
                seen.add(id(thing))
                generators[f"the generator {name}"] = stateful(name, thing)
        return generators

    def before_seed(self, name: str) -> None:
        """See `SeedWatcher`."""
        self._look(f"the global generator of {name}")

    def after_seed(self, name: str) -> None:
        """See `SeedWatcher`."""
        key = f"the global generator of {name}"
        if key in self._checksums and key not in self._drawn:
            self._checksums[key] = _checksum(self._generators[key])

    def _look(self, name: str) -> None:
        if name not in self._checksums or name in self._drawn:
            return
        if self._checksums[name] != _checksum(self._generators[name]):
            self._drawn.add(name)

    def close(self) -> dict[str, tuple[int, int]]:
        """Returns checksums of the states before and after, for each generator that has been used."""
        SEED_WATCHERS.remove(self)
        self._generators |= self._find()  # a loop may make a new one in each step
        for name in self._generators:
            self._look(name)
        return {name: (self._checksums[name], _checksum(self._generators[name])) for name in self._drawn}


def script_variables() -> dict[str, Any]:
    """Those of the functions outside hpctrain that have led to this call."""
    variables: dict[str, Any] = {}
    for frame, _ in walk_stack(None):
        if not frame.f_globals.get("__name__", "").startswith("hpctrain."):
            variables = {**variables_of(frame), **variables}
    return variables


def _with_members(variables: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """The variables, and then their items or attributes. No code of the script is called for that."""
    yield from variables.items()
    for name, thing in variables.items():
        if issubclass(type(thing), ModuleType):
            continue
        members = thing if issubclass(type(thing), dict) else attributes_of(thing)
        for key, member in list(islice(dict.items(members), _MOST_MEMBERS)):
            if isinstance(key, str):
                yield f"{name}.{key}", member


def _checksum(generator: Stateful) -> int:
    state = generator.get()
    if isinstance(state, tuple) and isinstance(state[1], tuple):  # Python's 625 numbers are slow to encode
        return hash(state[1])
    return crc32(b"".join(array[...].tobytes() for array in encode(state, "a generator").values()))
