"""How `forward_backward` fails on all ranks, for any library: before its passes, and after those of stages."""

from __future__ import annotations

import numpy as np

from hpctrain.errors import CommunicationError, ModelError
from hpctrain.parallel.synchronizer import Synchronizer

_MESSAGE = np.dtype("S500")  # of an exception


def check_call(synchronizer: Synchronizer) -> None:
    """Raise ModelError if this model cannot make a step now. This rank alone."""
    plan = synchronizer.plan
    if not plan.execution_mode.together:
        raise ModelError("forward_backward() needs ranks that step together: use another strategy, or call backward()")
    if synchronizer.join_hooks:
        raise ModelError(
            "all ranks must call forward_backward(), but in hpctrain.uneven() some have no more batches: omit "
            "that context, and keep calling forward_backward() on these ranks without samples, inputs[:0], "
            "targets[:0]"
        )
    in_stages = plan.placement.num_stages > 1
    if in_stages and plan.stage_messages.is_under_way:  # on all stages: none returns before the others
        raise ModelError(
            "the last forward_backward() raised an exception between its messages, and stages may have got only some "
            "of them: create the model again, load the state_dict() of every stage, and call distribute()"
        )


def sum_of_stages(synchronizer: Synchronizer, mine: np.ndarray, failure: Exception | None) -> np.ndarray:
    """The sum over all ranks, which all call this at the end of a step, also those where it ended with a `failure`.

    These raise it without waiting for the others, which raise CommunicationError with the cause.
    """
    plan = synchronizer.plan
    world, stage = plan.world, plan.axes["pipeline"].rank
    summed = world.all_reduce_async(np.append(mine, failure is not None))
    is_cause = failure is not None and not isinstance(failure, CommunicationError)  # raised when others have cancelled
    if not is_cause:
        *sums, num_failures = summed.wait()
        if not num_failures:
            return np.array(sums)
    plan.stage_messages.is_under_way = True  # also on ranks that have finished
    synchronizer.drop_pass()
    message = f"rank {world.world_rank}, stage {stage}: {type(failure).__name__}: {failure}"
    gathered = world.all_gather_async(np.array([message.encode()] if failure else [], _MESSAGE))
    if failure is not None and is_cause:
        raise failure
    failures = [sent.decode(errors="replace") for sent in gathered.wait()]
    causes = [text for text in failures if f" {CommunicationError.__name__}: " not in text] or failures
    error = CommunicationError(f"a stage raised an exception in forward_backward(): {'; '.join(causes)}")
    error.is_consequence = True
    raise error from failure
