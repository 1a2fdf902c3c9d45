"""`Trainable`, the protocol that connects a model and its optimizers, of any library, to the strategies."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

import numpy as np

from hpctrain.errors import ModelError
from hpctrain.parallel.state import State, StateSource

if TYPE_CHECKING:
    from hpctrain.parallel.meetings import Meetings

Places = Sequence[tuple[int, Sequence[int]]]
"""First element and shape of each parameter in a bucket."""

Notes = np.ndarray
"""1-D float64 numbers that a rank sends with its gradients; every rank gets their sums over ranks."""

NUM_AGREEMENT_NOTES = 7
"""The last notes are those with which ranks check that they step together; the others are about the model."""

GRADIENT_OBSERVERS: set[Callable[[Any], None]] = set()
"""They get each parameter of a distributed torch module while its `grad` is still that of this rank alone."""


@dataclass(frozen=True)
class Bucket:
    """Parameters of one dtype and device that are sent together.

    Attributes:
        weights: 1-D array of the model's library; the model's own weights are views of it.
        gradient_buffer: 1-D array of the same length, for gradients and their mean over ranks; with a reduce-scatter
            during backward, only for the part that this rank owns.
        places: start and shape of each parameter.
        names: of each parameter.
        orders: of the dims of each parameter in memory, the outermost first; () for C order.
    """

    weights: Any
    gradient_buffer: Any
    places: Places = ()
    names: Sequence[str] = ()
    orders: Sequence[tuple[int, ...]] = ()


class PrivatePasses(Protocol):
    """Makes the passes of a step in the place of the schedule, for differential privacy; see `DpSgd`."""

    def begin_batch(self, num_samples: int) -> None: ...

    def backward(self, micro_batches: Sequence[Any], loss_of: Callable[[Any], Any]) -> Any: ...

    def end_batch(self) -> None: ...


STEP = "calls optimizer.step()"
"""An action of `LoopGradients`."""


class LoopGradients(Protocol):
    """The gradients that a user's loop sees if no rank has the whole mean. All ranks call each method."""

    meetings: Meetings | None
    """In stages, where these ranks meet."""

    steps_next: bool
    """Whether no code of the user runs between the present average and the step. Afterwards: on any rank."""

    is_unsettled: bool
    """Whether ranks have yet to `settle` the last batch."""

    def end_pass(self) -> None:
        """A backward pass has ended on this rank."""

    def meet(self, action: str) -> object:
        """Raise ModelError unless all ranks have come for this action."""

    def before_batch(self) -> None:
        """Average the gradients of earlier passes, because `forward_backward` makes all passes of the schedule."""

    def begin_batch(self) -> None:
        """These passes begin."""

    def end_batch(self, *, steps_next: bool, settles: bool) -> None:
        """They have ended on all ranks: average their gradients, and show them. See `Synchronizer.batch`."""

    def flags(self) -> list[bool]:
        """What the other ranks must learn of this one's batch before the step; as many on each. This rank alone."""

    def settle(self, sums: Sequence[float]) -> None:
        """Take the sums of `flags` over all ranks."""

    def forget(self) -> None:
        """Remove all gradients on this rank, because a pass has raised an exception."""

    def means(self, action: str, are_new: Callable[[], bool]) -> Sequence[Any]:
        """For each bucket, this rank's part of the gradients as the loop has left them: 1-D.

        `action`: what they are needed for, in messages. `are_new`: whether the last average can still be used.
        """

    def begin_step(self) -> None:
        """Give these to the optimizers."""

    def end_step(self, *, is_last: bool) -> None:
        """Show them to the loop again; `is_last`: whether all optimizers have used them."""

    def close(self) -> None:
        """Remove all gradients."""


def one_or_more(optimizer: Any) -> tuple[Any, ...]:
    """The optimizers of a model, of which there may be one or a sequence."""
    return tuple(optimizer) if isinstance(optimizer, (list, tuple)) else (optimizer,)


def check_cleared(num_left: int, num_ranks: int, are_used_up: bool) -> None:
    """Raise ModelError if `num_left` ranks still have gradients of the last step, and cannot add the new ones to them.

    `are_used_up`: whether steps use up the gradients, because ranks do not get all means.
    """
    if 0 < num_left < num_ranks or (num_left and are_used_up):
        why = "with read_gradients=False they are used up" if are_used_up else "others have new ones"
        raise ModelError(
            f"{num_left} of {num_ranks} ranks still have the gradients of the last step, but {why}: call "
            "optimizer.zero_grad() for every step, also on ranks without a batch"
        )


def refuse_pass(number: int, last: int, *, can_read: bool) -> NoReturn:
    """Raise ModelError for a backward pass with this `number`, if gradients were averaged in the `last` one of a step.

    `can_read`: whether ranks could get all means, with `read_gradients=True`.
    """
    instead = (
        ". Or omit read_gradients=False: then a step may have any number of passes, and be left out after them"
        if can_read
        else ""
    )
    raise ModelError(
        f"this is backward pass {number} since the last step(), but gradients were already averaged in pass {last}: "
        "set accumulate_batches to the number of passes in a step. To leave out a step, decide on all ranks before "
        f"backward(): if not world.all_reduce(loss.detach().clone()).isfinite(): continue{instead}"
    )


@dataclass(frozen=True)
class BackwardHooks:
    """Functions that are called during each backward pass.

    Attributes:
        begin: called before the first gradient of a pass is moved.
        filled: called with the number of a bucket when all its gradients are complete, if that is known during the
            pass; returns whether they are being sent.
        end: called at the end of the pass.
        raised: called instead of `end` if the pass raises an exception.
    """

    begin: Callable[[], None]
    filled: Callable[[int], bool]
    end: Callable[[], None]
    raised: Callable[[], None]


class FrozenParameters(Protocol):
    """Watches the parameters that were frozen in `distribute`; see `Unfreezing`."""

    def catch_up(self) -> bool: ...

    def remove(self) -> None: ...


class LoopState(Protocol):
    """Makes the state of a model and its optimizers look like that of one process to the user's loop."""

    def begin_step(self, number: int) -> None:
        """Make this optimizer have only what this rank has."""

    def end_step(self, number: int) -> None:
        """Undo `begin_step`."""

    def stored(self) -> AbstractContextManager[object]:
        """Same as `local`, and all tensors are plain ones, as checkpoints read and write them."""

    def count_samples(self, *, counts: bool) -> None:
        """Whether the samples of this rank count in statistics over all replicas."""

    def local(self) -> AbstractContextManager[object]:
        """Context in which all optimizers have only what this rank has."""

    def with_master_weights(self, *, rank0_only: bool) -> AbstractContextManager[object]:
        """Context in which `model.state_dict()` can have the float32 weights of mixed precision. All ranks."""

    def serving(self) -> AbstractContextManager[object]:
        """Context in which any rank may call `optimizer.state_dict()`, and gets the whole. All ranks."""

    def close(self) -> None:
        """Leave model and optimizers with what this rank has."""

    def join_stages(self) -> None:
        """After `close`, give each stage of a pipeline the others too, if it had them before. All ranks."""


class Trainable(Protocol):
    """A model whose gradients can be collected in buckets, and optimizers that can update a part of them."""

    @property
    def buckets(self) -> Sequence[Bucket]:
        """The buckets; every trained weight is in exactly one."""

    @property
    def owned(self) -> Sequence[slice]:
        """For each bucket, the part that this rank's optimizers update."""

    @property
    def state(self) -> State:
        """The part of model and optimizer state on this rank."""

    def optimizer_state(self) -> Mapping[str, Mapping[str, Any]]:
        """By the name of a parameter, the arrays in its optimizer state, by their names. Copies nothing."""

    def untrained(self) -> Sequence[Any]:
        """Arrays of the model outside the buckets, which must initially be the same on all ranks."""

    def statistics(self) -> Sequence[Any]:
        """Running means and variances of normalisation layers, which forward passes change."""

    def agreed_buffers(self) -> AbstractContextManager[object]:
        """Context in which arrays of the model that are not trained are the same on all ranks. All ranks.

        Afterwards each has its own again, if ranks also have their own weights.
        """

    @property
    def marked(self) -> Sequence[str]:
        """Names of the parameters to which the first notes refer: whether each has a gradient."""

    @property
    def learns_parts(self) -> bool:
        """Whether the next pass sends no bucket before its end, to find gradients that come in several parts."""

    def is_in_pass(self) -> bool:
        """Whether this thread is in a backward pass of the model, which may differ from those of other ranks."""

    def middle_pass(self) -> AbstractContextManager[object]:
        """Context of exactly one backward pass that is neither the first nor the last before an average.

        Of the `BackwardHooks`, such a pass needs to call only `end` or `raised`.
        """

    def before_send(self, number: int) -> bool:
        """Complete the gradient buffer of a full bucket. Returns whether it may be sent before the pass ends."""

    def complete_buffers(self) -> None:
        """Complete all gradient buffers, which the next `collect` then leaves alone. Only with `LoopGradients`."""

    def end_failed_pass(self) -> None:
        """If a pass has raised an exception, make sure that `BackwardHooks.raised` is not called later."""

    def collect(self, *, adds_to_means: bool = False) -> Notes:
        """Copy this rank's gradients to the gradient buffers.

        Returns its notes: numbers that are summed over all ranks together with the gradients, and passed to
        `hand_back`. `adds_to_means`: whether the model has the means of earlier passes of this step, not old ones.
        """

    def hand_back(self, notes: Notes) -> None:
        """Set the model's gradients to the contents of the gradient buffers, and use the sums of all ranks' notes."""

    def take_changes(self) -> None:
        """Copy changes made to the model's gradients since `hand_back` to the buffers, including replaced arrays."""

    def serve_loop(self, model: Any, synchronizer: Any, *, are_whole: bool) -> LoopGradients | None:
        """Let a user's loop use the gradients of `model`, of which this is a stage or all. All ranks.

        Returns what it sees instead of them, unless they `are_whole` after each pass, or its library has no such type.
        """

    def num_gradient_changes(self) -> int:
        """A number that changes if gradients are overwritten in place, other than by an average."""

    def expect_passes(self, number: int) -> None:
        """From now on, this number of backward passes stands for one of a single process."""

    def owned_buffers(self) -> Sequence[Any]:
        """For each gradient buffer, the part of the weights that this rank updates: 1-D, in place."""

    def owned_gradients(self) -> Sequence[Any]:
        """For each bucket, the mean gradient of the weights that this rank updates: 1-D, to be scaled in place before
        the step.

        It has the dtype in which this rank updates weights.
        """

    def owned_weights(self) -> Sequence[Any]:
        """For each bucket, the weights that this rank updates, if they are kept between steps: 1-D."""

    def seen_weights(self, name: str) -> Any:
        """A parameter as the model sees it; whole in `WeightSync.materialized`."""

    def restore_weights(self) -> None:
        """Make the model's weights views of its buckets again, if the training loop has replaced their arrays.

        Raises ModelError for one that does not fit.
        """

    def take_in_weights(self) -> None:
        """Copy changes that the training loop made to the weights since the last step to all stored copies.

        Raises ModelError for one that does not fit.
        """

    def before_step(self, number: int, gradients: Sequence[Any]) -> None:
        """Make an optimizer update only the weights that this rank owns, with these gradients.

        All ranks, just before its step.

        `number` is its place among the optimizers of the model.
        """

    def begin_update(self, number: int, gradients: Sequence[Any]) -> None:
        """Called after `before_step`, as a part of the step: `after_step` follows also if it raises."""

    def after_step(self, number: int, raised: bool) -> None:
        """Undo `before_step`, and copy the updated weights to this rank's part of the buckets.

        All ranks, just after the step.

        `raised`: whether the step raised an exception on this rank. The others learn this from the next notes.
        """

    def forget_gradients(self) -> None:
        """Delete the gradients."""

    def use_up_gradients(self) -> None:
        """Delete the gradients after a step; if the loop does not clear them before the next one, `hand_back` raises
        ModelError.
        """

    def watch_backward(self, hooks: BackwardHooks) -> None:
        """Call `hooks` in each backward pass from now on."""

    def close(self, state: StateSource) -> None:
        """Give model and optimizers their own memory, with the values in `state`, and remove all hooks.

        Raises ModelError, with nothing changed, if `state` does not fit the optimizers.
        """
