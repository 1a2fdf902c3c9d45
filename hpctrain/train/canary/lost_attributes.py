"""Numbers that training has changed in a task, but that its `state_dict()` lacks, such as the weight of a loss term.

A canary records them. So a later command can go on with the task as it was, where it would otherwise have to refuse.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.train.canary.canary import ENTRY, Canary
from hpctrain.train.task import Task


def restore_attributes(canary: Canary, task: Task, state: Mapping[str, Any], *, has_ema: bool) -> str:
    """Set those with which the canary agrees, and return a note. If there are none, the task stays as it is."""
    recorded = state.get(ENTRY, {}).get("attributes", {})
    present = {name: getattr(task, name) for name in recorded if isinstance(getattr(task, name, None), int | float)}
    changed = canary.ranks.once(lambda: [name for name in present if present[name] != recorded[name]])

    def give(names: Collection[str]) -> None:
        for name in present.keys() & changed:
            setattr(task, name, recorded[name] if name in names else present[name])

    def agrees_with(names: Collection[str]) -> bool:
        give(names)
        return canary.check(state, has_ema=has_ema) is None

    if not (changed and agrees_with(changed)):
        give([])
        return ""
    needed = changed
    for name in changed:  # the others may describe this process, as its rank does
        fewer = [other for other in needed if other != name]
        if fewer and agrees_with(fewer):
            needed = fewer
    give(needed)
    values = listed([f"{name}={recorded[name]:.6g}" for name in needed])
    return f"the task gets {values}, as at step {state['step']:,}, although its state_dict() lacks that"
