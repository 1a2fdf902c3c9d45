"""`SetUpEdits`: tells a number that a resumed script sets anew, such as a rate, from set-up that it merely repeats.

A change of the script or its arguments does not settle that: with `--epochs 20`, a new warm-up scheduler still divides
the loaded rate by ten. So checkpoints record what the set-up did to each number.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from copy import copy
from math import isclose
from typing import Any, NamedTuple

from hpctrain.run.saving.tracked import TrackedState
from hpctrain.run.saving.tracked_format import LOOP

_MOST_PLACES = 32  # a script may have thousands of loops
_MOST_ENTRIES = 256  # a longer dict or list holds results, not options


class _Option(NamedTuple):
    tracked_name: str
    holder: MutableMapping[Any, Any]
    key: Any
    is_of_optimizer: bool

    def get(self) -> Any:
        value = self.holder[self.key]
        return value.item() if is_scalar_tensor(value) else copy(value)

    def set(self, value: Any) -> None:
        if is_scalar_tensor(self.holder[self.key]):
            self.holder[self.key].detach().fill_(value)
        else:
            self.holder[self.key] = value


class SetUpEdits:
    """Set-up is the code from `run.track`, or from the end of a loop, to the next `run.track` or loop."""

    def __init__(self, tracked: TrackedState, note: Callable[[str], None], program: int) -> None:
        self._tracked = tracked
        self._note = note
        self._program = program
        self.is_same_program = False
        self._recorded: dict[str, dict[str, tuple[Any, Any]]] = {}  # values before and after, by place and label
        self._before: dict[str, Any] = {}
        self._set_anew: set[str] = set()

    def state_dict(self) -> dict[str, Any]:
        return {"program": self._program, "recorded": self._recorded}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.is_same_program = state["program"] == self._program
        self._recorded = state["recorded"]

    @property
    def has_new_values(self) -> bool:
        """Whether the script has set one anew."""
        return bool(self._set_anew)

    def is_set_anew(self, thing: Any, key: str) -> bool:
        """Return whether the script has set this option of an optimizer or a scheduler anew, such as "lr"."""
        holders = [*getattr(thing, "param_groups", ()), getattr(thing, "__dict__", None)]
        options = [option for label, option in self._options().items() if label in self._set_anew]
        return any(option.key == key and option.holder is holder for option in options for holder in holders)

    def begin(self) -> None:
        """Set-up begins."""
        self._before = self._values()

    def end(self) -> None:
        self._before = {}

    def record(self, place: str, *, goes_on: bool = False) -> None:
        """Set-up that the run makes for the first time ends at this place. It `goes_on` if that is an evaluation."""
        edits = self._edits()
        if not goes_on:
            self.end()
        if edits and (place in self._recorded or len(self._recorded) < _MOST_PLACES):
            self._recorded[place] = edits

    def compare(self, place: str, *, is_before_loops: bool, ends_with_track: bool) -> None:
        """Set-up that the checkpoint has behind it ends at this place."""
        options = self._options()
        edits = self._edits()
        self.end()
        for label, edit in edits.items():
            if edit[0] == edit[1] or not self._may_be_set(options[label], is_before_loops=is_before_loops):
                continue
            if self.is_same_program and self._was_made_anywhere(label, edit):
                continue
            earlier = self._recorded.get(place, {}).get(label)
            # An edited script may go back to the first rate. Before `track`, that is rather a new scheduler's doing.
            may_be_new_line = options[label].is_of_optimizer and not (self.is_same_program or ends_with_track)
            if not earlier or not _is_same_edit(edit, earlier) or (may_be_new_line and earlier[0] == earlier[1]):
                self._set_anew.add(label)
                self._recorded.setdefault(place, {})[label] = edit

    def _was_made_anywhere(self, label: str, edit: tuple[Any, Any]) -> bool:
        """If the script itself leaves out a finished loop, the set-up before that ends at another place."""
        earlier = [edits[label] for edits in self._recorded.values() if label in edits]
        return any(before != after and _is_same_edit(edit, (before, after)) for before, after in earlier)

    def _may_be_set(self, option: _Option, *, is_before_loops: bool) -> bool:
        """Whether another value is more likely meant than computed from the weights of a later step."""
        if option.is_of_optimizer:  # an unchanged script may have it from the environment
            return is_before_loops or not self.is_same_program
        may_be_result = isinstance(self._tracked.objects[option.tracked_name], dict)
        return is_before_loops and not (may_be_result and self.is_same_program)

    def note_loaded(self, names: Collection[str]) -> None:
        """These objects have the values of the checkpoint again."""
        self._set_anew -= {label for label, option in self._options().items() if option.tracked_name in names}

    @contextmanager
    def keeping_new_values(self, *, is_quiet: bool = False) -> Iterator[None]:
        """Context in which the checkpoint is loaded again, or `is_quiet`, the state of an earlier loop."""
        of_script = self._values()
        yield
        for label, option in self._options().items():
            saved = option.get()
            value = of_script.get(label, saved)
            if value == saved or value != value:
                continue
            if label in self._set_anew:
                option.set(value)
            if is_quiet:
                continue
            if label in self._set_anew:
                self._note(f"{label} is {shown(value)}, as the script has set it; the checkpoint had {shown(saved)}")
            elif option.is_of_optimizer:
                self._note(
                    f"{label} is {shown(saved)}, as in the checkpoint; repeating the script's set-up gave "
                    f"{shown(value)}"
                )

    def _edits(self) -> dict[str, tuple[Any, Any]]:
        before = self._before
        if not before:
            return {}
        return {label: (before[label], value) for label, value in self._values().items() if label in before}

    def _values(self) -> dict[str, Any]:
        return {label: option.get() for label, option in self._options().items()}

    def _options(self) -> dict[str, _Option]:
        """By labels such as "lr of model's group 0"."""
        options = {}
        for name, thing in self._tracked.objects.items():
            groups = [
                group
                for optimizer in self._tracked.optimizers_of(name)
                for group in getattr(optimizer, "param_groups", [vars(optimizer)])
            ]
            holders = {f"{name}'s group {number}": group for number, group in enumerate(groups)}
            if isinstance(thing, dict):
                holders[name] = thing
            elif not (groups or hasattr(thing, "named_parameters") or name == LOOP):
                holders[name] = getattr(thing, "__dict__", {})
            for title, holder in holders.items():
                if len(holder) > _MOST_ENTRIES:
                    continue
                for key, value in holder.items():
                    if is_option(value) or (groups and is_scalar_tensor(value)):
                        options[f"{key} of {title}"] = _Option(name, holder, key, bool(groups))
        return options


def is_scalar_tensor(value: Any) -> bool:
    """Whether it is a tensor with one element, as a rate may be."""
    return hasattr(value, "fill_") and value.numel() == 1


def is_option(value: Any) -> bool:
    """Whether it is a number, a text, or a short list of numbers."""
    if isinstance(value, Counter):  # the milestones of a scheduler
        return len(value) <= _MOST_ENTRIES and all(isinstance(key, int) for key in value)
    if type(value) in (list, tuple):
        return 0 < len(value) <= _MOST_ENTRIES and all(isinstance(item, int | float) for item in value)
    return isinstance(value, int | float | str)


def _is_same_edit(edit: tuple[Any, Any], earlier: tuple[Any, Any]) -> bool:
    """Whether both set the same value, multiply by the same factor, add the same amount, or append to a list."""
    before, after = edit
    earlier_before, earlier_after = earlier
    if after == earlier_after:
        return True
    if all(isinstance(value, list | tuple) for value in (*edit, *earlier)):
        items = zip(zip(*edit, strict=False), zip(*earlier, strict=False), strict=False)
        return all(_is_same_edit(*pair) for pair in items)
    if any(isinstance(value, list | tuple | str | Counter) for value in (*edit, *earlier)):
        return False
    has_same_factor = bool(earlier_before) and isclose(after * earlier_before, earlier_after * before)
    return has_same_factor or isclose(after - before, earlier_after - earlier_before)


def shown(value: Any) -> str:
    """An option as a short text."""
    return f"{value:.6g}" if isinstance(value, float) else f"{value!s:.60}"
