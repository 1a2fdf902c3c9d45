"""`Assignments`: notices what the passes of a user's layer keep in the layer, where another pass may replace it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import Any

Place = tuple[str, object]
"""An attribute of a layer, and None or the key of something in it, as in `self.cache["x"]` or `self.layer.x`."""

_MOST_ITEMS = 64  # a longer container holds no state of a pass


class Assignments:
    """Counts how often the passes of a layer have assigned each place."""

    def __init__(self) -> None:
        self._counts: dict[Place, int] = {}

    def call(self, layer: Any, method: Callable[..., Any], *arguments: Any) -> tuple[Any, dict[Place, int]]:
        """Return the result of the method, and the counts of the places that it has assigned."""
        before = dict(places_of(layer))
        result = method(*arguments)
        assigned = {}
        for place, value in places_of(layer):
            if place not in before or not _is_same(value, before[place]):
                assigned[place] = self._counts[place] = self._counts.get(place, 0) + 1
        return result, assigned

    def replaced(self, assigned: Mapping[Place, int]) -> set[Place]:
        """Those of these places that a later call has assigned again."""
        return {place for place, count in assigned.items() if self._counts[place] != count}


def places_of(layer: Any) -> Iterator[tuple[Place, Any]]:
    """Each attribute of a layer, and what the small containers and the objects among them hold."""
    for name, value in vars(layer).items():
        yield (name, None), value
        if isinstance(value, list):
            inner = dict(enumerate(value)) if len(value) <= _MOST_ITEMS else {}
        elif isinstance(value, dict):
            inner = value
        elif isinstance(value, ModuleType) or hasattr(value, "forward_pass") or hasattr(value, "gradient"):
            continue  # layers watch themselves, and training moves the arrays of parameters
        else:
            inner = getattr(value, "__dict__", {}) if name != "own_passes" else {}
        if len(inner) <= _MOST_ITEMS:
            yield from (((name, key), item) for key, item in inner.items())


def _is_same(value: Any, other: Any) -> bool:
    """Numbers and shapes are the same if they are equal."""
    if value is other:
        return True
    if type(value) is tuple and type(other) is tuple:
        return len(value) == len(other) and all(map(_is_same, value, other))
    return type(value) in (int, float) and type(other) is type(value) and bool(value == other)
