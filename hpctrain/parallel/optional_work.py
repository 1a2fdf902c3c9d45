"""`OptionalWork`: the optional work of a step, chosen once from the components of a plan."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from hpctrain.base.composing import unless_idle
from hpctrain.parallel.checks.agreement import OptionAgreement
from hpctrain.parallel.checks.verify import Verification
from hpctrain.parallel.division import Division
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import LoopState, Notes, Trainable


@dataclass(frozen=True, slots=True)
class OptionalWork:
    """Methods of the components, in the order of a step. Each is None if it has no work for this model.

    For a job with plain replicas on one node, only `before_update` and `share_weights` have work, and with torch also
    `end_failed_pass` and `begin_update`.
    """

    # Backward passes
    start_bucket: Callable[[int], None] | None
    end_round: Callable[[], None] | None
    accumulate: Callable[[Trainable], None] | None
    waits_after_pass: bool  # whether a rank may wait for others at the end of a pass

    # The average
    add_stages: Callable[[Notes], None] | None
    keep_state_finite: Callable[[Sequence[Any]], None] | None
    reduced_gradients: Callable[[Sequence[Any]], Sequence[Any]] | None
    complete_gradients: Callable[[Sequence[Any]], None] | None

    # The update
    end_failed_pass: Callable[[], None] | None
    stepping: Callable[[str], AbstractContextManager[object]] | None
    sample_weights: Callable[[], None] | None
    before_update: Callable[[], None] | None
    begin_loop_step: Callable[[int], None] | None
    begin_update: Callable[[int, Sequence[Any]], None] | None

    # The new weights
    copy_updated: Callable[[], None] | None
    share_weights: Callable[[], None] | None
    verify: Callable[[], None] | None
    end_loop_step: Callable[[int], None] | None
    note_new_weights: Callable[[str], None] | None

    @classmethod
    def compose(
        cls,
        plan: Plan,
        trainable: Trainable,
        division: Division,
        options: OptionAgreement,
        verification: Verification,
        loop_state: LoopState | None,
        *,
        serves_loop: bool,
    ) -> OptionalWork:
        """Choose the parts that have work. This rank alone."""
        gradients, weights = plan.gradient_sync, plan.weight_sync
        end_round, accumulate = unless_idle(gradients.end_round), unless_idle(plan.accumulation.end_pass)
        sends_rest = serves_loop and gradients.device_queue is not None
        # Only a loop changes weights between steps, and a sample of them would cost launches on a device.
        samples_weights = options.compares_weights and (serves_loop or not plan.is_on_device)
        return cls(
            start_bucket=unless_idle(gradients.start),
            end_round=end_round,
            accumulate=accumulate,
            waits_after_pass=bool(gradients.read_gradients or end_round or accumulate or sends_rest),
            add_stages=unless_idle(division.add_stages),
            keep_state_finite=unless_idle(gradients.skip_step_unless_finite),
            reduced_gradients=unless_idle(gradients.reduced_gradients),
            complete_gradients=unless_idle(division.complete),
            end_failed_pass=unless_idle(trainable.end_failed_pass),
            stepping=unless_idle(division.stepping),
            sample_weights=options.sample_weights if samples_weights else None,
            before_update=unless_idle(weights.before_step),
            begin_loop_step=unless_idle(loop_state.begin_step) if loop_state else None,
            begin_update=unless_idle(trainable.begin_update),
            copy_updated=unless_idle(division.copy_updated),
            share_weights=unless_idle(weights.after_step),
            verify=verification.after_step if plan.verify_every else None,
            end_loop_step=unless_idle(loop_state.end_step) if loop_state else None,
            note_new_weights=unless_idle(division.note_new_weights),
        )
