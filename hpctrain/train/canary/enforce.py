"""How `evaluate`, `predict` and exports act on their canary."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from hpctrain.base.formatting import listed
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.job.describe import facts_of
from hpctrain.job.sections.facts import Trait
from hpctrain.train.canary.canary import ENTRY, Canary
from hpctrain.train.canary.verdicts import CanaryVerdict


def enforce_canary(
    canary: Canary,
    state: CheckpointState,
    settings: Sequence[str],
    note: Callable[[str], None],
    *,
    has_ema: bool,
    is_accepted: bool,
) -> None:
    """Raise ModelError for a difference, unless it `is_accepted`, or the `settings` of the command ask for it.

    Training may have changed numbers that the task's `state_dict()` lacks, such as the weight of a loss term. The task
    gets the real ones back, and all others only if the model then agrees.
    """
    probe, entry = canary.probe, state.get(ENTRY, {})
    before = entry.get("arguments", {})
    repeated = {f"task.options.{name}" for name, value in probe.arguments.items() if before.get(name) == value}
    given = {setting.partition("=")[0].strip() for setting in settings} - repeated
    is_accepted = is_accepted or any(Trait.OTHER_OUTPUTS in facts.traits for facts in map(facts_of, given) if facts)

    lost = [] if is_accepted else probe.ranks.once(canary.verdicts(state).changed_attributes)

    def check_with(names: Collection[str]) -> CanaryVerdict | None:
        for name in names:
            setattr(probe.task, name, entry["attributes"][name])
        return canary.check(state, has_ema=has_ema)

    restored = [name for name in lost if name in entry.get("annealed", ())]
    verdict = check_with(restored)
    if verdict and verdict.remedy and restored != lost and check_with(lost) is None:
        verdict, restored = None, lost
    if verdict:
        verdict.enforce(note, is_accepted=is_accepted)
    if restored:
        values = listed([f"{name}={entry['attributes'][name]:.6g}" for name in restored])
        note(f"the task gets {values}, as at step {state['step']:,}, although its state_dict() lacks that")
