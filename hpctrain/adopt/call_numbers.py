"""Which of its stored calls of `fit` or `train` a resumed script is making: it may leave out finished folds."""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256

from hpctrain.errors import SettingsError
from hpctrain.run.run_state import RunState
from hpctrain.run.start.recognize import TIME


def call_label(*facts: object) -> str:
    """A digest of what tells calls apart, without the parts of names that change at each start."""
    return sha256(re.sub(r"version_\d+", "", TIME.sub("", repr([*facts]))).encode()).hexdigest()


def call_number(run: RunState, label: str, previous: int, labels: Mapping[int, str], *, are_finished: bool) -> int:
    """`labels`: of the stored calls, which may all be finished. Raises SettingsError rather than swap two results."""
    if matches := [number for number in labels if number > previous and labels[number] == label]:
        return min(matches)
    # The same command would have reached its unfinished call again, so only the label has changed, as with a random
    # name. With other arguments it may be a new experiment, which must not get these weights and learning rates.
    may_be_new = are_finished or run.loaded.has_other_arguments
    if previous + 1 in labels and may_be_new and not run.settings.run.match_by_order:
        state = "is finished" if are_finished else "was begun with other arguments"
        raise SettingsError(
            f"training {previous + 1} of this run {state}, and the script now begins one with other folders or "
            "hyperparameters. If it is a new one, use another run.dir. If it is the same, such as under a random "
            "name, set run.match_by_order=true"
        )
    return previous + 1
