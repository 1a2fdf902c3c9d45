"""`LoopDivision`: keeps the ranks that divide a user's model at the same point of the user's code."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from hpctrain.assembly.lockstep import left_behind, note_failure, require_in_step
from hpctrain.collectives.agreement import DifferentCallsError
from hpctrain.model_parallel.model_division import ModelDivision
from hpctrain.parallel.division import Division, WholeCopy
from hpctrain.parallel.meetings import Meetings
from hpctrain.parallel.memory import is_torch

if TYPE_CHECKING:
    from hpctrain.model_parallel.domain.torch_split_samples import SplitSamples
    from hpctrain.model_parallel.pipeline.nn_stage import NnStage
    from hpctrain.model_parallel.pipeline.torch_stage import LoopStage


class SplitLayers(Protocol):
    """Layers of a user's model that are divided among ranks. All ranks of the tensor axis call each method."""

    def agree(self, *samples: Any) -> None:
        """Raise ModelError, on all of them, if ranks have different samples."""

    def stepping(self, action: str) -> AbstractContextManager[None]:
        """Context in which parameters are the plain parts of this rank. Raises ModelError if `action` differs."""

    def whole(self) -> AbstractContextManager[None]:
        """Context in which the model is whole on each rank."""

    def restore(self, optimizers: Sequence[Any]) -> None:
        """Make model and optimizer state whole again permanently."""


class LoopDivision(ModelDivision):
    """`Division` describes the methods.

    Attributes:
        layers: those that ranks compute together.
        samples: the same object, if ranks divide the samples of a torch module.
        stage: of a torch module in a pipeline.
        meetings: of the ranks of a pipeline.
    """

    layers: SplitLayers | None = None
    samples: SplitSamples | None = None
    stage: LoopStage | None = None
    meetings: Meetings | None = None

    def serve_loop(self, meetings: Meetings | None) -> None:
        self.meetings = meetings

    def connect(self, stage: LoopStage, *, was_whole: bool) -> None:
        """Give the division its stage, after `serve_loop`; see `LoopStage.connect`."""
        self.stage, self.has_stage = stage, True
        if self.meetings:
            stage.connect(self._plan, self.meetings, was_whole=was_whole)

    def before_batch(self) -> None:
        if self.layers and not self.meetings:  # a pipeline meets anyway
            require_in_step(self._plan.axes["domain"], "the start of forward_backward()")

    @contextmanager
    def batch(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self.layers and isinstance(error, DifferentCallsError):
                raise left_behind(self._plan.world, "forward_backward()") from error
            if self.layers:
                note_failure(self._plan.world, "forward_backward()", error)
            raise

    def note_failed_pass(self) -> None:
        if self.layers:
            note_failure(self._plan.world, "backward()")

    def check_losses(self, losses: Any) -> None:
        """Split layers compare their inputs, but only the losses show whether the targets differ."""
        from hpctrain.model_parallel.checks.torch_same_values import check_same_values

        check_same_values(self._plan, losses, "passed different losses to run.mean()")

    def stepping(self, action: str) -> AbstractContextManager[object]:
        return self.layers.stepping(action) if self.layers else nullcontext()

    def announce_refusal(self, message: str) -> None:
        if self.meetings:
            self.meetings.refuse(message)

    def note_new_weights(self, action: str) -> None:
        if self.stage and self.stage.finite:
            self.stage.finite.exchange(action)

    def meet(self, action: str) -> None:
        if self.meetings:
            self.meetings.require(action)

    def whole_layers(self) -> AbstractContextManager[object]:
        return self.layers.whole() if self.layers else nullcontext()

    def fits_everywhere(self) -> bool:
        return self.stage is None or self.stage.fits_everywhere()

    def whole_stages(self, *, is_wanted: bool) -> AbstractContextManager[object]:
        return self.stage.whole(is_wanted=is_wanted) if self.stage else nullcontext()

    def copies_in(self, model: Any) -> Sequence[WholeCopy]:
        if self.stage is None or not is_torch(model):
            return ()
        return [partial(self.stage.whole_copy, copy) for copy in self.stage.copies_in(model)]

    def stop_meeting(self) -> None:
        if self.meetings:
            self.meetings.close()

    def restore(self, optimizers: Sequence[Any]) -> None:
        if self.layers:
            self.layers.restore(optimizers)

    def close(self) -> None:
        if self.stage:
            self.stage.close()


class NnLoopDivision(LoopDivision):
    """That of a model of `hpctrain.nn`. `nn_stage`: this rank's, in a pipeline."""

    nn_stage: NnStage | None = None

    def whole_stages(self, *, is_wanted: bool) -> AbstractContextManager[object]:
        return self.nn_stage.whole(is_wanted=is_wanted) if self.nn_stage else nullcontext()

    def restore(self, optimizers: Sequence[Any]) -> None:
        super().restore(optimizers)
        if self.nn_stage:
            self.nn_stage.restore(optimizers)


def loop_stage(division: Division) -> LoopStage | None:
    """This rank's stage of a user's module; None without a pipeline."""
    return division.stage if isinstance(division, LoopDivision) else None


def split_samples(division: Division) -> SplitSamples | None:
    """What divides the samples of a user's module; None without the axis `domain`."""
    return division.samples if isinstance(division, LoopDivision) else None
