"""Which of its stored calls of `fit` or `train` a resumed script is making: by what it states, never by its turn.

A script may skip calls, add some, or make them in another order. It may also state the same call in another way, with
a random name or an unseeded split. Such a difference is accepted only at the same place of the script.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError

Label = dict[str, str]
"""Digests by name: see `call_labels.py`. Records of format 1 have one digest in its place."""

STATED = ("model", "hyperparameters", "statistics", "folders", "data", "seed")
"""The parts of a label that a result depends on, or that name it. The others tell where the script stands."""

_MOST_ABANDONED = 3  # then a requeued job would probably begin again for ever


@dataclass(frozen=True)
class CallHistory:
    """What is known of a start when the script makes a call.

    Attributes:
        labels: of the stored calls, by their numbers.
        finished: the numbers of those that have ended.
        made: the numbers of the calls of this start, in their order.
        is_repeatable: whether one of those has stated exactly what a stored call did, so that chance has no part.
        is_completed: whether the script has run to its end before.
    """

    labels: Mapping[int, Label | str]
    finished: Collection[int] = ()
    made: Sequence[int] = ()
    is_repeatable: bool = False
    is_completed: bool = False
    has_other_arguments: bool = False
    match_by_order: bool = False


class CallNumbers:
    """Numbers the calls of one start. All ranks."""

    def __init__(self, run: AdoptedRun, note: Callable[[str], None]) -> None:
        self._run = run
        self._note = note
        self._made: list[int] = []
        self._is_repeatable = False

    def begin(self, label: Label, records: Mapping[int, dict[str, Any]], finished: Collection[int]) -> int:
        """Return the number of the call that begins. Each of `records` has a "label". Raises SettingsError."""
        loaded = self._run.loaded
        history = CallHistory(
            labels={number: record.get("label", "") for number, record in records.items()},
            finished=finished,
            made=self._made,
            is_repeatable=self._is_repeatable,
            is_completed=self._run.was_completed,
            has_other_arguments=loaded.has_other_arguments,
            match_by_order=self._run.settings.run.match_by_order,
        )
        number = call_number(label, history)
        stored = history.labels.get(number)
        self._is_repeatable |= isinstance(stored, dict) and not _differences(label, stored)
        if isinstance(stored, str):  # it holds absolute paths, and would not survive a further move
            records[number]["label"] = label
        elif stored and stored["data"] != label["data"] and label["items"]:
            text = (
                f"training {number} has other data than at an earlier start, and its loop has only a counter. "
                "If the loop now counts other folds, this one continues from the weights of another fold. Seed your "
                "split, and loop over the names or numbers of all folds"
            )
            self._note(warning("training-may-be-another", text))
        elif stored and stored["data"] != label["data"]:
            self._note(f"training {number} has other data than at an earlier start, or other paths to them")
        elif stored and stored["hyperparameters"] != label["hyperparameters"]:
            text = f"training {number} has other hyperparameters, but gets the learning rates of the checkpoint"
            self._note(warning("resume-other-arguments", text))
        elif not stored and (unfinished := {*records} - {*finished, *self._made}):
            text = f"the script begins a new training, and not the unfinished training {min(unfinished)}"
            self._note(warning("training-left-unfinished", text))
        self._made.append(number)
        return number

    def withdraw(self) -> None:
        """The last call has failed, and the script may make it again."""
        self._made.pop()


def call_number(label: Label, history: CallHistory) -> int:
    """Return the number of a stored call, or a new one. Raises SettingsError rather than swap two results."""
    previous = history.made[-1] if history.made else 0
    # The calls after the previous one come first, since calls may state the same.
    free = sorted({*history.labels} - {*history.made}, key=lambda number: (number < previous, number))
    labels = {number: stored for number in free if not isinstance(stored := history.labels[number], str)}
    alike = [number for number in labels if not _differences(label, labels[number])]
    at_place = [number for number in labels if _is_same_place(label, labels[number])]
    for number in free:
        is_of_format_1 = history.labels[number] in (label["format_1"], label["format_1_before_move"])
        if is_of_format_1 or (number in alike and number in at_place):
            return number

    new = max([*history.labels, *history.made], default=0) + 1
    if history.match_by_order:
        return previous + 1 if previous + 1 in free else new
    if len(alike) == 1 and at_place and label["items"]:  # the script counts only the folds that are left
        return alike[0]
    if not label["loop"]:
        at_place = [number for number in at_place if number > previous]
    for number in at_place:
        if _is_stated_otherwise(label, labels[number], history):
            return number

    of_format_1 = [number for number in free if number not in labels and number > previous]
    is_only_call = len(history.labels) == 1 and not (label["loop"] or label["repeats"])
    if of_format_1 and is_only_call and not (history.finished or history.has_other_arguments):
        return of_format_1[0]
    if history.is_repeatable and not history.has_other_arguments:  # the script has skipped the finished ones
        at_place = [number for number in at_place if number in alike or number not in history.finished]
    doubtful = [*at_place, *of_format_1, *(number for number in alike if number not in history.finished)]
    latest = range(new - _MOST_ABANDONED, new)
    if not doubtful and all(number in free and number not in history.finished for number in latest):
        doubtful = [new - 1]
    if doubtful:
        raise _refusal(label, doubtful[0], history)
    return new


def _differences(label: Label, stored: Label) -> list[str]:
    return [part for part in STATED if label[part] != stored[part]]


def _is_same_place(label: Label, stored: Label) -> bool:
    """The lines of an edited script say nothing."""
    return label["loop"] == stored["loop"] and (label["lines"] == stored["lines"] or label["code"] != stored["code"])


def _is_stated_otherwise(label: Label, stored: Label, history: CallHistory) -> bool:
    """Return whether chance explains all that differs from a stored call at the same place."""
    differences = {*_differences(label, stored)}
    others = [other for other in history.labels.values() if not isinstance(other, str)]
    # A call may get the seed and the split of one that is skipped, so those count only if no loop names the call.
    telling = {"folders"} if label["loop"] and not label["items"] else {"folders", "data"}
    if any(label[part] == other[part] for part in differences & telling for other in others):
        return False
    if label["repeats"] == "unknown" or label["items"] != stored["items"]:
        return False
    is_edited = label["code"] != stored["code"]
    if is_edited and (label["items"] or label["texts"] != stored["texts"]):
        return False  # the edit may have put another call first
    if history.has_other_arguments and label["arguments"] != stored["arguments"]:
        return False
    # After its end, a script that chooses its fold by its files begins the next one at the same place.
    are_finished = len(history.finished) == len(history.labels)
    may_be_new = are_finished and (history.is_completed or (is_edited and not label["loop"]))
    if may_be_new and label["length"] == stored["length"]:
        return False

    by_chance = {"data", "seed"}
    if "data" in differences and not (label["loop"] or label["repeats"]):
        by_chance.add("statistics")
    if label["ranks"] != stored["ranks"]:
        by_chance |= {"hyperparameters", "statistics"}
    if (label["loop"] or differences == {"folders"}) and not (may_be_new or history.has_other_arguments):
        by_chance.add("folders")
    return differences <= by_chance


def _refusal(label: Label, number: int, history: CallHistory) -> SettingsError:
    state = "is unfinished"
    if number in history.finished:
        state = "is finished"
    elif history.has_other_arguments:
        state = "was begun with other arguments"
    stored = history.labels[number]
    parts = ["folders or hyperparameters"]
    if not isinstance(stored, str):
        names = ("hyperparameters" if part == "statistics" else part for part in _differences(label, stored))
        parts = [*dict.fromkeys(names)] or ["place in the script, or its loop variables"]
    earlier = " To resume it, use its earlier arguments." if history.has_other_arguments else ""
    return SettingsError(
        f"training {number} of this run {state}, and the script now begins one that differs in its {listed(parts)}."
        f"{earlier} If it is a new one, use another run.dir. If it is the same, such as under a random name or with an "
        "unseeded split, and the script skips no training, set run.match_by_order=true"
    )
