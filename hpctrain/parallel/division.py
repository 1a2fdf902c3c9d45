"""`Division`: all that the core asks of a model whose stages, layers, experts or samples are on several ranks.

This class stands for a whole model, and does nothing. `model_parallel/` has its subclasses. Their methods communicate,
so all ranks call each of them, and in the same order, unless its docstring says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from hpctrain.base.composing import idle

if TYPE_CHECKING:
    from hpctrain.parallel.meetings import Meetings
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.state import Segment
    from hpctrain.parallel.trainable import Notes, Trainable

WholeCopy = Callable[..., AbstractContextManager[None]]
"""Takes an action for messages, and `rank0_only`. Returns a context in which a copy of a model has all stages."""


def divides_model(degrees: Mapping[str, int]) -> bool:
    """Whether a mesh with so many ranks on each axis has more than replicas."""
    return any(degree_of_axis > 1 for axis, degree_of_axis in degrees.items() if axis != "data")


def divides_weights(plan: Plan) -> bool:
    """Whether some ranks lack some weights of the model, other than by sharding."""
    return divides_model({axis: plan.axes[axis].size for axis in ("pipeline", "tensor", "experts")})


class Division:
    """A model of which each replica is one rank.

    Attributes:
        tied_elsewhere: names of parameters that an earlier stage has too, and updates.
        counted_elsewhere: the same, and those that an earlier rank of the tensor axis has too.
        has_stage: whether this rank has only a stage of a user's module.
    """

    tied_elsewhere: Set[str] = frozenset()
    counted_elsewhere: Set[str] = frozenset()
    has_stage = False

    def __init__(self, plan: Plan, model: Any, trainable: Trainable) -> None:
        """`model`: the part that this rank has."""
        assert not divides_weights(plan), "gradients would be incomplete: pass the division of model_parallel/"

    # Before training

    def check_weights(self) -> None:
        """Raise ModelError if the parts of the ranks cannot be trained as one model."""

    def serve_loop(self, meetings: Meetings | None) -> None:
        """A user's code has the model. In a pipeline, its ranks tell each other of refusals at these `meetings`."""

    # Passes

    def before_batch(self) -> None:
        """Raise ModelError unless all ranks are about to make the passes of a batch."""

    def batch(self) -> AbstractContextManager[object]:
        """Context of these passes, which explains why ranks got out of step in them."""
        return nullcontext()

    def note_failed_pass(self) -> None:
        """A backward pass has raised an exception. This rank alone."""

    def check_losses(self, losses: Any) -> None:
        """Raise ModelError if ranks that compute the same samples have different losses."""

    # The step

    @idle
    def add_stages(self, notes: Notes) -> None:
        """After the mean over replicas, add the gradients of weights that several stages use."""

    @idle
    def complete(self, gradients: Sequence[Any]) -> None:
        """Combine the gradients of each bucket over the ranks that compute layers together, in place."""

    @idle
    def counted(self, gradients: Sequence[Any]) -> Sequence[Any]:
        """The gradients of each bucket without those that are `counted_elsewhere`. This rank alone."""
        return gradients

    @idle
    def stepping(self, action: str) -> AbstractContextManager[object]:
        """Context in which parameters are the plain parts of this rank. Raises ModelError if `action` differs."""
        return nullcontext()

    def announce_refusal(self, message: str) -> None:
        """Let the other ranks learn of an error that only this one may raise. This rank alone."""

    @idle
    def copy_updated(self) -> None:
        """Copy updated weights to the other stages that use them."""

    @idle
    def note_new_weights(self, action: str) -> None:
        """This action may have changed weights."""

    # Between steps

    def meet(self, action: str) -> None:
        """Raise ModelError unless all ranks have come for this action, after the same refusals."""

    def whole_layers(self) -> AbstractContextManager[object]:
        """Context in which each rank has the whole layers of its stage."""
        return nullcontext()

    def fits_everywhere(self) -> bool:
        """Whether each rank is to get all stages, unless the user says otherwise."""
        return True

    def whole_stages(self, *, is_wanted: bool) -> AbstractContextManager[object]:
        """Context in which this rank has all stages, if it `is_wanted` here."""
        return nullcontext()

    def copies_in(self, model: Any) -> Sequence[WholeCopy]:
        """One for each deep copy of the divided model among `model` and its submodules. This rank alone."""
        return ()

    def with_tied(self, segments: Iterable[Segment]) -> Iterable[Segment]:
        """This state, and that of the weights that are `tied_elsewhere`."""
        return segments

    def check_tied(self) -> None:
        """Raise CommunicationError if stages have different copies of weights that they share."""

    # Closing, in this order

    def stop_meeting(self) -> None:
        """End the meetings; also after a refusal on some ranks."""

    def restore(self, optimizers: Sequence[Any]) -> None:
        """Make layers and optimizer state whole again for good."""

    def close(self) -> None:
        """Release what is left after the plan is closed."""
