"""`ModelDivision`: completes the gradients of a model whose weights are divided, and keeps shared weights equal."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from hpctrain.errors import CommunicationError
from hpctrain.model_parallel.shared_gradients import TensorGradients
from hpctrain.model_parallel.tied_weights import TiedWeights
from hpctrain.parallel.division import Division
from hpctrain.parallel.partial_state import is_of
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import Segment, WholeState
from hpctrain.parallel.trainable import Notes, Trainable


class ModelDivision(Division):
    """It suffices for built-in models. `Division` describes the methods."""

    def __init__(self, plan: Plan, model: Any, trainable: Trainable) -> None:
        self._plan, self._trainable = plan, trainable
        self._tensor = TensorGradients(plan.axes[plan.parts_axis], trainable, plan.parts, plan.parts_axis)
        self._tied = TiedWeights(plan.world, plan.axes, [name for name, _ in model.named_parameters()], trainable)
        self._adds_before_mean = plan.accumulation.add_stages(self._tied.buckets, self._tied.add_up)
        self.tied_elsewhere = self._tied.counted_elsewhere
        self.counted_elsewhere = self._tied.counted_elsewhere | self._tensor.counted_elsewhere

    def check_weights(self) -> None:
        if self._tied.names:
            with self._plan.weight_sync.materialized():
                self._tied.check(has_replicas=self._plan.weight_sync.has_replicas)

    def add_stages(self, notes: Notes) -> None:
        if not self._tied.names:
            return
        if not self._adds_before_mean:
            buffers = self._trainable.owned_buffers()
            self._tied.add_up({number: buffers[number] for number in self._tied.buckets})
        self._tied.share_marks(notes)

    def complete(self, gradients: Sequence[Any]) -> None:
        self._tensor.complete(gradients)

    def counted(self, gradients: Sequence[Any]) -> Sequence[Any]:
        return self._tied.without(self.counted_elsewhere, gradients)

    def copy_updated(self) -> None:
        if self._tied.names:
            self._tied.copy_updated()

    def with_tied(self, segments: Iterable[Segment]) -> Iterable[Segment]:
        if not self._tied.names:
            return segments
        own, names = [*segments], {*self._tied.names}
        earlier = WholeState(self._plan.world, [segment for segment in own if is_of(names, segment.name)])
        for name, array in earlier.arrays.items():
            if is_of(self.tied_elsewhere, name):
                own.append(Segment(name, array.shape, 0, earlier.read(name)))
        return own

    def check_tied(self) -> None:
        if name := self._tied.differing():
            raise CommunicationError(f'stages have different copies of the shared weights "{name}" at the end')
