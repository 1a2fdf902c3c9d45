"""Computes a user's torch module on several ranks: complete images go in, complete outputs for some samples come out.

The module is called with this rank's rows of all samples. At the end ranks exchange rows for samples, as in built-in
models: each gets the complete outputs of some samples, and calls the loss function with them. So the gradients of all
ranks can be summed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.slabs import DomainPart, slabs
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import without_communication
from hpctrain.parallel.domain.torch_functions import HANDLERS
from hpctrain.parallel.domain.torch_layers import to_samples
from hpctrain.parallel.domain.torch_rows import Rows, RowsMode, rows_of
from hpctrain.parallel.torch_same_samples import agree_on
from hpctrain.tracing.torch_pytree import call_with, each_tensor, tensors_in


@dataclass(frozen=True)
class DividedInputs:
    """How the inputs of a module are divided.

    Attributes:
        dim: of its tensors, counted from the end, that contains the rows.
        which: numbers of the tensors that have rows; others are complete on each rank, such as a time for each sample.
        grain: the part of each rank begins at a multiple of this number of rows.
    """

    dim: int
    which: Sequence[int]
    grain: int = 1

    @classmethod
    def of(cls, inputs: Any, dim: int) -> DividedInputs:
        """The first tensor has rows, and so do those with the same length in this dim."""
        tensors = [*tensors_in(inputs)]
        has_rows = (its.dim() > -dim and its.shape[dim] == tensors[0].shape[dim] for its in tensors)
        return cls(dim, tuple(number for number, its in enumerate(has_rows) if its))

    def height(self, inputs: Any) -> int:
        """Number of rows. Raises ModelError if it differs between tensors."""
        heights = {
            its.shape[self.dim] if its.dim() > -self.dim else 0
            for number, its in enumerate(tensors_in(inputs))
            if number in self.which
        }
        if len(heights) != 1:
            raise ModelError(
                f"with domain=..., {len(self.which)} inputs of the model must have the same number of rows or "
                f"positions, as in example_inputs, but they have {' and '.join(map(str, sorted(heights)))}"
            )
        return heights.pop()

    def own(self, ranks: RowsMode, rows: Rows, inputs: Any) -> Any:
        """This rank's part of complete inputs."""
        numbers, its = count(), ranks.own(rows)

        def take(whole: torch.Tensor) -> torch.Tensor:
            if next(numbers) not in self.which:
                return whole
            return ranks.mark(whole.narrow(self.dim, its.start, len(its)).contiguous(), rows)

        return each_tensor(inputs, take)


class SharedImages:
    """A module whose images are divided among the ranks of the domain axis. Each rank has all its weights.

    Attributes:
        model: the module, which is not changed.
        part: which samples' outputs this rank gets.
        cut: of the inputs.
        chunks: functions that compute this rank's chunks of the module, by their numbers.
    """

    def __init__(self, model: torch.nn.Module, cut: DividedInputs, axis: DomainAxis, group: Group) -> None:
        """`group`: the ranks of the axis."""
        self.model, self.cut = model, cut
        self.part = DomainPart(group.rank, group.size, takes_whole=True)
        self.chunks: Mapping[int, Callable[[Any], Any]] = {0: self.compute}
        self._group, self._axis = group, axis
        self._may_call = False
        self._hook: Any = None

    def __deepcopy__(self, memo: object) -> SharedImages:
        """Itself: a copy of the module, for example with averaged weights, refuses the same calls."""
        return self

    def compute(self, inputs: Any) -> Any:
        """From whole samples, the same on all ranks of the axis, to this rank's block of the outputs.

        All ranks of the axis. Raises ModelError, on all of them, for images that cannot be divided.
        """
        self.agree(inputs)
        return self._compute(inputs, self._axis)

    def compute_alone(self, inputs: Any) -> Any:
        """Compute without the other ranks: outputs have the right shapes, but arbitrary values."""
        axis, *_ = without_communication(self._axis, TensorAxis(), ExpertAxis(), lambda exchange: None)
        return self._compute(inputs, axis)

    def _compute(self, inputs: Any, axis: DomainAxis) -> Any:
        height, size, grain = self.cut.height(inputs), self._group.size, self.cut.grain
        if height < size * grain:
            cells = f", which the model reduces by a factor of up to {grain}," * (grain > 1)
            raise ModelError(
                f"domain={size}: images of {height} rows{cells} are too small for {size} ranks: use "
                f"domain={max(height // grain, 1)} or less, or larger images"
            )
        rows = Rows(tuple(slabs(height, size, grain)), self.cut.dim)
        with self._calls():
            return compute_rows(self.model, RowsMode(axis, HANDLERS), rows, self.cut, inputs)

    def agree(self, *samples: Any) -> None:
        """See `agree_on`. All ranks of the axis."""
        agree_on(self.model, self._group, *samples)

    def take_over(self) -> None:
        """From now on refuse calls of the module that would compute the gradients of whole images on each rank."""
        self._hook = self.model.register_forward_pre_hook(self._refuse_call)

    def _refuse_call(self, *_: Any) -> None:
        if torch.is_grad_enabled() and not self._may_call:
            raise ModelError(
                "several ranks compute the images of this model together: call hpctrain.forward_backward(model, "
                "loss_fn, inputs, targets) instead of forward, loss and backward. In torch.no_grad() a rank "
                "computes complete images"
            )

    @contextmanager
    def _calls(self) -> Iterator[None]:
        before, self._may_call = self._may_call, True
        try:
            yield
        finally:
            self._may_call = before

    def whole(self) -> Any:
        """Context in which a rank may compute whole images alone."""
        return self._calls()

    def restore(self, optimizers: Sequence[Any] = ()) -> None:
        """Let the module compute as before."""
        self._hook.remove()


def compute_rows(model: torch.nn.Module, ranks: RowsMode, rows: Rows, cut: DividedInputs, inputs: Any) -> Any:
    """Compute complete inputs, each rank its rows; returns this rank's block of the outputs.

    All ranks of the mode's axis.
    """
    own, number = cut.own(ranks, rows, inputs), len(next(tensors_in(inputs)))
    with ranks:
        outputs = call_with(model, own)
    samples = DomainPart(ranks.axis.rank, ranks.axis.size).samples(number)

    def own_samples(output: torch.Tensor) -> torch.Tensor:
        if made := rows_of(output):
            return to_samples(output, ranks.axis, made.ranges, made.dim)
        return output[samples]

    found = [*tensors_in(outputs)]
    has_rows_first = any((made := rows_of(its)) and made.dim == -its.dim() for its in found)
    if not found or has_rows_first or any(its.shape[:1] != (number,) for its in found):
        raise ModelError("with domain=..., a model must return tensors of shape (samples, ...)")
    return each_tensor(outputs, own_samples)
