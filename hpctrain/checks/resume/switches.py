"""`Switches`: which layers of a script are in training mode, and which weights are frozen.

No `state_dict()` holds that, so a resume loses what the script has switched once, in an earlier round. Scripts also
switch back and forth, as for an evaluation or for the two players of a GAN. So they are read at the end of each step,
and only those count that have changed exactly once.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import repeat
from operator import call
from typing import Any

from hpctrain.base.user_objects import attributes_of


class Switches:
    """It keeps no model alive."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        """`values`: those of `Fingerprints`, before the first step."""
        torch, found = sys.modules.get("torch"), dict[int, tuple[str, Any, str]]()
        for path, value in values.items():
            if torch and issubclass(type(value), torch.nn.Module):
                found.setdefault(id(value), (path, value, "training"))
                for weight in attributes_of(value).get("_parameters", {}).values():
                    if type(weight) is torch.nn.Parameter:
                        found.setdefault(id(weight), (path, weight, "requires_grad"))
        self.paths = [f"{path} .{flag}" for path, _, flag in found.values()]
        self._references = [weakref.ref(thing) for _, thing, _ in found.values()]
        self._attributes = [flag for _, _, flag in found.values()]
        self._flags = self._read()
        self._num_changes: Counter[int] = Counter()

    def _read(self) -> list[bool | None]:
        return [*map(getattr, map(call, self._references), self._attributes, repeat(None))]

    def look(self) -> None:
        """A step has ended."""
        if (flags := self._read()) != self._flags:
            self._num_changes.update(at for at, flag in enumerate(flags) if flag != self._flags[at])
            self._flags = flags

    def switched(self) -> dict[str, bool]:
        """Those that have changed once and are still so, by their paths."""
        once = (at for at, number in self._num_changes.items() if number == 1)
        flags = self._read()
        return {self.paths[at]: bool(flags[at]) for at in once if flags[at] == self._flags[at] is not None}

    def others_than(self, switched: Mapping[str, bool]) -> Iterator[str]:
        """Yield the paths of which no flag had that value at the last step. The weights of a layer share a path."""
        present = {*zip(self.paths, self._flags, strict=True)}
        for path, flag in switched.items():
            if (path, not flag) in present and (path, flag) not in present:
                yield path
