"""`ReplacedObjects`: notices that a script has bound the name of a tracked object to a new one.

After `run.track(params=params)`, the line `params = [...]` leaves the first list in every checkpoint. A new object that
leads to the tracked one, or shares its memory, is no replacement: a compiled model, a wrapper, a view.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import ref

from hpctrain.arrays.library import package_of
from hpctrain.base.own_modules import is_of_script
from hpctrain.base.user_objects import attributes_of, is_array
from hpctrain.checks.resume.memory_ranges import MemoryRanges
from hpctrain.run.following.fingerprints import Fingerprints
from hpctrain.torch_support.reachable import MOST_NEAR, SCALARS, reached_from

_MOST_ITEMS = 100  # a longer container holds data


@dataclass(frozen=True)
class _Binding:
    """An object that is tracked as `name`, or an array in it.

    Attributes:
        get: returns it; None once the container has dropped such an array.
        digests: of such an array, or of an object with several names, when it was tracked.
    """

    name: str
    get: Callable[[], Any]
    digests: Mapping[str, int] | None = None


class ReplacedObjects:
    """`variables` are those of the script, by names that may begin with that of their function and a colon."""

    def __init__(self) -> None:
        self._bindings: dict[str, _Binding] = {}  # by the expression that gave the object

    def on_track(self, named: Mapping[str, Any], variables: Mapping[str, Any]) -> None:
        """Note by which expressions the script knows these objects, and the arrays in them."""
        self._bindings = {place: its for place, its in self._bindings.items() if its.name not in named}
        self.add_places(named, variables)

    def add_places(self, named: Mapping[str, Any], variables: Mapping[str, Any]) -> None:
        """Note further expressions: the script may have passed the objects to a function, or returned them."""
        wholes = {id(thing): name for name, thing in named.items()}
        items = {id(item): name for name, thing in named.items() for _, item in _items(thing) if is_array(item)}
        places = [*_places(variables)]
        num_names = Counter(id(value) for _, value in places)
        containers = {place for place, value in places if id(value) in wholes}  # a new item in them is saved
        for place, value in places:
            if place in self._bindings or (id(value) in items and place.rpartition("[")[0] in containers):
                continue
            if name := wholes.get(id(value)):
                # Of several names, one may be free for other uses: then the object goes on changing under another.
                digests = _digests(value) if num_names[id(value)] > 1 and place.rpartition(":")[2] != name else None
                self._bindings[place] = _Binding(name, partial(named.get, name), digests)
            elif id(value) in items:
                self._bindings[place] = _Binding(items[id(value)], ref(value), _digests(value))

    def findings(self, tracked: Mapping[str, Any], variables: Mapping[str, Any]) -> list[str]:
        """Return a sentence for each tracked object that has been replaced, once."""
        replaced = {
            place: value
            for place, value in _places(variables)
            if place in self._bindings
            and _may_replace(value, self._bindings[place])
            and not _was_second_name(place, self._bindings[place], variables)
        }
        held = reached_from(tracked.values(), most=MOST_NEAR) if replaced else []
        sentences: dict[str, str] = {}
        for place, value in replaced.items():
            binding = self._bindings[place]
            if not _is_saved(value, binding.get(), held):
                del self._bindings[place]
                sentences.setdefault(binding.name, _sentence(place.rpartition(":")[2], binding))
        return [*sentences.values()]


def _places(variables: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Each variable, and what a container or an object of the script holds directly."""
    for name, value in variables.items():
        if type(value) in SCALARS:
            continue
        yield name, value
        yield from ((f"{name}[{key!r}]", item) for key, item in _items(value))
        if is_of_script(type(value).__module__):
            yield from ((f"{name}.{key}", item) for key, item in attributes_of(value).items())


def _items(thing: Any) -> list[tuple[Any, Any]]:
    if type(thing) not in (dict, list) or len(thing) > _MOST_ITEMS:
        return []
    pairs = thing.items() if type(thing) is dict else enumerate(thing)
    return [(key, item) for key, item in pairs if type(key) in (str, int)]


def _digests(thing: Any) -> Mapping[str, int]:
    return Fingerprints({"": thing}).digests


def _may_replace(value: Any, binding: _Binding) -> bool:
    """A name may also be used again for something else, above all one that has only served to fill a container."""
    old = binding.get()
    if old is None or value is old:
        return False
    if is_array(old):
        is_alike = is_array(value) and value.shape == old.shape
    else:
        is_alike = type(value) is type(old) or {type(value), type(old)} == {list, tuple}
    return is_alike and (binding.digests is None or binding.digests == _digests(old))


def _was_second_name(place: str, binding: _Binding, variables: Mapping[str, Any]) -> bool:
    """Whether this variable was only another name of an object that its function still knows.

    After `for net in (model, teacher)`, the name `net` is free, even though a frozen `teacher` never changes.
    """
    function, _, name = place.rpartition(":")
    if place not in variables or name == binding.name:
        return False
    old = binding.get()
    own_variables = {other: value for other, value in variables.items() if other.rpartition(":")[0] == function}
    endings = f".{binding.name}", f"[{binding.name!r}]"
    return any(
        value is old and (other in own_variables or other.endswith(endings)) for other, value in _places(own_variables)
    )


def _is_saved(value: Any, old: Any, held: list[Any]) -> bool:
    """Whether the run tracks it too, it wraps the old object, or all its arrays are among the tracked ones."""
    ids = {*map(id, held)}
    reached = reached_from([value], most=MOST_NEAR)
    if id(value) in ids or any(thing is old for thing in reached):
        return True
    if hasattr(value, "step") and hasattr(value, "state_dict") and not hasattr(value, "forward"):
        return False  # an optimizer or a scheduler: the weights that it leads to are not its state
    memory, addresses = MemoryRanges(held), {*map(_address, filter(is_array, held))} - {0}
    arrays = [*filter(is_array, reached)]
    return bool(arrays) and all(id(x) in ids or memory.covers(x) or _address(x) in addresses for x in arrays)


def _address(array: Any) -> int:
    """Of a plain tensor; else 0."""
    is_plain = package_of(array) == "torch" and not array.is_sparse
    return int(array.data_ptr()) if is_plain else 0


def _sentence(place: str, binding: _Binding) -> str:
    old = binding.get()
    if is_array(old):
        line = f"write `{place}{'.data' * (package_of(old) == 'torch')}[...] = ...`"
    elif isinstance(old, list):
        line = f"write `{place}[:] = ...`"
    elif isinstance(old, dict):
        line = f"write `{place}.update(...)`"
    else:
        line = f"write `run.track({binding.name}={place})` after it"
    return (
        f"`{place} = ...` has replaced what run.track() got as {binding.name}, so checkpoints hold the old one, and a "
        f"resume loses its training: {line}"
    )
