"""Domain parallelism for a user's torch module: whole samples go in, whole outputs for some of them come out.

The module is called with this rank's rows of all images, or positions of all sequences; both are called rows here. At
the end ranks exchange rows for samples, as in built-in models: each gets the whole outputs of some samples, and calls
the loss function with them. So the gradients of all ranks can be summed.

The other axes do not depend on this one. The ranks that split a layer have the same rows, and a pipeline stage sends
its rows to the rank that has the same ones in the next stage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, count, pairwise
from typing import TYPE_CHECKING, Any, NoReturn

import numpy as np
import torch

from hpctrain.assembly.divisible import Stage
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.slabs import DomainPart, slabs
from hpctrain.model_parallel.checks.torch_same_samples import SampleCheck
from hpctrain.model_parallel.domain.torch_activation_hooks import require_same_hooks
from hpctrain.model_parallel.domain.torch_functions import HANDLERS
from hpctrain.model_parallel.domain.torch_hooked_rows import compute_hooked, hiding_rows
from hpctrain.model_parallel.domain.torch_layers import to_samples
from hpctrain.model_parallel.domain.torch_rows import Rows, rows_of, whole_shape
from hpctrain.model_parallel.domain.torch_slabs import RowsMode
from hpctrain.model_parallel.domain.torch_unseen_calls import computing_rows
from hpctrain.model_parallel.parts.torch_kept_activations import KeptActivations
from hpctrain.model_parallel.parts.torch_user_hooks import ShownTensors, refuse_pickle
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.tensor_axis import Operator
from hpctrain.nn.torch_encoder_padding import encoders_among, zero_padding
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_kept_tensors import has_users_code
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in

if TYPE_CHECKING:
    from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers


@dataclass(frozen=True)
class RowLayout:
    """Where the inputs of a module and of its layers have their rows, for samples of any size.

    Attributes:
        dim: of the input tensors, counted from the end, that contains the rows.
        which: numbers of the tensors that have rows; others are whole on each rank, such as a time for each sample.
        grain: the part of each rank begins at a multiple of this number of rows.
        layer_dims: for each layer, by name, the dims of the rows in the inputs of its calls; None: an input is whole.
    """

    dim: int
    which: Sequence[int]
    grain: int = 1
    layer_dims: Mapping[str, set[int | None]] = field(default_factory=dict)

    @classmethod
    def of(cls, inputs: Any, dim: int) -> RowLayout:
        """The first tensor has rows, and so do those with the same length in this dim."""
        tensors = [*tensors_in(inputs)]
        has_rows = (x.dim() > -dim and x.shape[dim] == tensors[0].shape[dim] for x in tensors)
        return cls(dim, tuple(number for number, has in enumerate(has_rows) if has))

    def height(self, inputs: Any) -> int:
        """Number of rows. Raises ModelError if it differs between tensors."""
        heights = {
            x.shape[self.dim] if x.dim() > -self.dim else 0
            for number, x in enumerate(tensors_in(inputs))
            if number in self.which
        }
        if len(heights) != 1:
            raise ModelError(
                f"with domain=..., {len(self.which)} inputs of the model must have the same number of rows or "
                f"positions, as in example_inputs, but they have {' and '.join(map(str, sorted(heights)))}"
            )
        return heights.pop()

    def rows(self, inputs: Any, size: int) -> Rows:
        """The rows of each of `size` ranks. Raises ModelError if there are too few."""
        height = self.height(inputs)
        if height < size:
            raise ModelError(
                f"domain={size}: samples of {height} rows or positions are too small for {size} ranks: use "
                f"domain={max(height, 1)}, or larger samples"
            )
        grain = self.grain if height >= size * self.grain else 1  # layers that cannot follow then gather
        return Rows(tuple(slabs(height, size, grain)), self.dim)


class SplitSamples:
    """A module whose images or sequences are split among the ranks of the domain axis, which have the same weights.

    Attributes:
        model: the module, which is not changed; or this rank's stage of it.
        layout: of its rows.
        axis: the ranks.
        layers: the layers of the module that are split among the ranks of the tensor axis, if any.
        part: which samples' outputs this rank gets.
        chunks: functions that compute this rank's chunks of the module, by their numbers. All ranks of both axes.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        layout: RowLayout,
        axis: DomainAxis,
        layers: PlacedLayers | None = None,
        groups: Sequence[Group] = (),
    ) -> None:
        """`groups`: the ranks of this axis and of the tensor axis, to check that they get the same samples."""
        self.model, self.layout, self.axis, self.layers, self._groups = model, layout, axis, layers, groups
        self.part = DomainPart(axis.rank, axis.size, takes_whole=True)
        self.chunks: Mapping[int, Callable[[Any], Any]] = {0: self.compute}
        like = layers.like_functions if layers else {}
        self._handlers = {**HANDLERS, **{own: HANDLERS[of_torch] for own, of_torch in like.items()}}
        self._encoders = encoders_among(model.modules())
        self._samples = SampleCheck(groups)
        self._may_call = False
        self._hook: Any = None
        self._warn: Callable[[str], None] | None = None
        self._reported: set[str] = set()
        self._shows_wholes = False  # whether hooks get whole images
        self._kept = KeptActivations(())
        self._hooked = model  # in stages too: a chunk calls the modules around its blocks

    def __deepcopy__(self, memo: object) -> SplitSamples:
        """Itself: a copy of the module, for example with averaged weights, refuses the same calls."""
        return self

    def __reduce__(self) -> NoReturn:
        """Raises ModelError."""
        refuse_pickle()

    def mode(self) -> RowsMode:
        """A new mode for one pass."""
        return RowsMode(self.axis, self._handlers)

    def compute(self, inputs: Any) -> Any:
        """From whole samples, the same on all ranks of the axis, to this rank's block of the outputs.

        All ranks of the axis. Raises ModelError, on all of them, for samples that cannot be split.
        """
        self.agree(inputs)
        is_short = self.layout.height(inputs) < self.axis.size  # one short text must not end a run
        return self.compute_rows(self.mode(), None if is_short else self.layout.rows(inputs, self.axis.size), inputs)

    def compute_rows(self, mode: RowsMode, rows: Rows | None, inputs: Any) -> Any:
        """As `compute`, with these `rows` of the inputs. For None, every rank computes all."""
        own = self._own_rows(mode, inputs, rows)
        with self._calls(), self._pass(mode):
            outputs = self._with_hooks(mode, partial(call_with, self.model, own))
        return self._own_samples(mode, outputs, len(next(tensors_in(inputs))))

    @contextmanager
    def _pass(self, mode: RowsMode) -> Iterator[None]:
        """Context of a forward pass, after which the user learns of operations that gathered for the first time."""
        with computing_rows(mode):
            yield
        if self._groups and torch.is_grad_enabled():
            require_same_hooks(self._groups[0], mode.num_hooks)
        names = sorted({*mode.gathered} - self._reported)
        if names and self._warn:
            self._reported.update(names)
            self._warn(
                f"domain={self.axis.size}: every rank gathers all rows or positions for {', '.join(names)}. The "
                "results are right, but this part saves neither memory nor time: see docs/domain.md"
            )

    def _with_hooks(self, mode: RowsMode, forward: Callable[[], Any]) -> Any:
        """In the user's own loop, hooks get whole images."""
        with ExitStack() as hooks:
            for encoder in self._encoders:
                hooks.enter_context(zero_padding(encoder))
            if not self._shows_wholes:
                return forward()
            with hiding_rows(self._kept):
                shown = self.layers.shown if self.layers else ShownTensors()
                return compute_hooked(self._hooked, self._groups, mode, forward, shown)

    def check_cut(self, chunks: Mapping[int, range], names: Sequence[str]) -> None:
        """Raise ModelError if one of these `chunks`, ranges of the blocks with these `names`, cannot find its rows."""
        borders = {border for blocks in chunks.values() for border in (blocks.start, blocks.stop)}
        for name in (names[border] for border in sorted(borders - {0, len(names)})):
            if len(self.layout.layer_dims[name]) != 1:
                raise ModelError(
                    f'domain={self.axis.size}: a stage begins with "{name}", which the model calls for activations of '
                    "different kinds: use a separate layer for each call, or another parallel.cut"
                )

    def keep(self, stage: Stage, chunks: Mapping[int, range], names: Sequence[str]) -> None:
        """Restrict this to the stage on this rank. After `check_cut`."""
        computing = {}
        for number, blocks in chunks.items():
            is_first, is_last = blocks.start == 0, blocks.stop == len(names)
            (dim,) = {None} if is_first else self.layout.layer_dims[names[blocks.start]]
            (next_dim,) = {None} if is_last else self.layout.layer_dims[names[blocks.stop]]
            chunk = stage.chunks[number]
            computing[number] = partial(self._compute_chunk, chunk, dim, next_dim, is_first=is_first, is_last=is_last)
        self.model, self.chunks = stage.model, computing
        self._hooked = getattr(chunk, "module", stage.model)

    def _compute_chunk(
        self, chunk: Any, dim: int | None, next_dim: int | None, x: Any, *, is_first: bool, is_last: bool
    ) -> Any:
        """From whole samples, or from the result of the previous chunk, which has its rows in `dim`."""
        mode, num_samples = self.mode(), len(next(tensors_in(x)))
        if is_first:
            x = self._own_rows(mode, x, self.layout.rows(x, self.axis.size))
        elif dim is not None:
            mode.mark(x, self._rows_of_ranks(x.shape[dim], dim))
        if not is_first and getattr(chunk, "inputs", None) is not None:  # it runs the `forward` of the whole module
            num_samples = len(next(tensors_in(chunk.inputs)))
            chunk.inputs = self._own_rows(mode, chunk.inputs, self.layout.rows(chunk.inputs, self.axis.size))
        with self._pass(mode):
            outputs = self._with_hooks(mode, partial(chunk, x))
        if is_last:
            return self._own_samples(mode, outputs, num_samples)
        return each_tensor(outputs, partial(self._for_next_stage, mode, next_dim))

    def _for_next_stage(self, mode: RowsMode, dim: int | None, x: torch.Tensor) -> torch.Tensor:
        """The next stage expects rows in `dim`, as for the example, whatever has gathered them in this pass."""
        rows = rows_of(x)
        if rows and rows.dim == dim and rows.merged == 1:
            return x
        whole = mode.complete(x)
        if dim is None:
            return whole
        if whole.shape[dim] < self.axis.size:
            raise ModelError(
                f"domain={self.axis.size}: a stage ends with {whole.shape[dim]} rows or positions, too few for its "
                "ranks: use larger samples, or another parallel.cut"
            )
        return mode.divide(whole, dim)

    def _rows_of_ranks(self, num_own: int, dim: int) -> Rows:
        """The rows of an activation from another stage, of which each rank only knows its own number."""
        numbers = np.zeros(self.axis.size, np.int64)
        numbers[self.axis.rank] = num_own
        of_ranks = [number or num_own for number in self.axis.sum(numbers).tolist()]  # 0 if a rank is timed alone
        return Rows(tuple(range(start, stop) for start, stop in pairwise([0, *accumulate(of_ranks)])), dim)

    def _own_rows(self, mode: RowsMode, inputs: Any, rows: Rows | None) -> Any:
        """This rank's part of whole inputs."""
        numbers = count()

        def take(whole: torch.Tensor) -> torch.Tensor:
            if whole.requires_grad:
                whole = apply_operator(Operator(backward=self._complete_gradient), whole)
            if next(numbers) not in self.layout.which or rows is None:
                return whole
            own = mode.own(rows)
            return mode.mark(
                whole.narrow(self.layout.dim, own.start, len(own)).clone(memory_format=torch.contiguous_format), rows
            )

        return each_tensor(inputs, take)

    def _complete_gradient(self, gradient: torch.Tensor) -> torch.Tensor:
        """That of a whole input: as for the weights, the mean over the ranks."""
        if not internals.is_checkpoint_valid():  # in `autograd.grad`
            raise ModelError(
                "with domain=..., loss_fn gets the outputs of only some samples, so it cannot differentiate them by "
                "the inputs: call torch.autograd.grad in the forward() of the model, and return the derivative"
            )
        return self.mode().mean_of(gradient)

    def _own_samples(self, mode: RowsMode, outputs: Any, num_samples: int) -> Any:
        """Exchange the rows of outputs for samples."""
        shapes = [tuple(whole_shape(x)) for x in tensors_in(outputs)]
        if not shapes or any(shape[:1] != (num_samples,) for shape in shapes):
            raise ModelError(
                f"with domain=..., a model must return tensors of shape (samples, ...), but for {num_samples} samples "
                f"it returns {', '.join(map(str, shapes)) or 'none'}: return only results for each sample"
            )

        def exchange(rows: Rows | None, x: torch.Tensor) -> torch.Tensor:
            return to_samples(x, self.axis, rows.ranges, rows.dim) if rows else x[self.part.samples(num_samples)]

        def of_output(x: torch.Tensor) -> torch.Tensor:
            rows = rows_of(x)
            if rows and (rows.merged > 1 or rows.dim == -x.dim()):
                x = mode.complete(x)
            change = partial(exchange, rows_of(x))
            return self.layers.change_samples(x, change) if self.layers else change(x)

        return each_tensor(outputs, of_output)

    def agree(self, *samples: Any) -> None:
        """See `SampleCheck.agree`. All ranks of both axes."""
        if self._groups:
            self._samples.agree(self.model, *samples)

    def take_over(self, *, warn: Callable[[str], None] | None = None) -> None:
        """From now on refuse calls of the module that would compute the gradients of whole samples on each rank."""
        self._hook = self.model.register_forward_pre_hook(self._refuse_call)
        self._shows_wholes = True
        self._warn = warn
        self._kept = KeptActivations(filter(has_users_code, self.model.modules()))
        self._groups[0].calls.recorder.divides_model = True

    def _refuse_call(self, *_: Any) -> None:
        if torch.is_grad_enabled() and not self._may_call:
            raise ModelError(
                "several ranks compute the samples of this model together: call hpctrain.forward_backward(model, "
                "loss_fn, inputs, targets) instead of forward, loss and backward. In torch.no_grad() a rank "
                "computes whole samples"
            )

    @contextmanager
    def _calls(self) -> Iterator[None]:
        before, self._may_call = self._may_call, True
        try:
            yield
        finally:
            self._may_call = before

    def stepping(self, action: str) -> AbstractContextManager[None]:
        """See `SplitLayers`."""
        return self.layers.stepping(action) if self.layers else nullcontext()

    @contextmanager
    def whole(self) -> Iterator[None]:
        """Context in which a rank may compute whole samples alone, with whole layers. All ranks of the tensor axis."""
        with self._calls(), self.layers.whole() if self.layers else nullcontext():
            yield

    def restore(self, optimizers: Sequence[Any] = ()) -> None:
        """Let the module compute as before. All ranks of the tensor axis."""
        self._hook.remove()
        if self.layers:
            self.layers.restore(optimizers)
