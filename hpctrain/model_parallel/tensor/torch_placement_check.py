"""Checks before training that a module with divided layers computes the same as in one process.

One process computes some samples with the complete module, and then as simulated ranks with their parts of it, forward
and backward. Layers may contain any code: whether their outputs are whole, split or partial on the tensor axis is found
by comparison. For the check, special values are replaced, which could hide an error: equal weights, such as zeros,
become different, and small matrices become larger. On a CPU it uses 64 bits if the model can, because a missing sum far
from the outputs may change them by a millionth only.

On a device and in 16 bits it uses the precision of training. There each summed output is compared at once, and then
replaced by that of one process, so that rounding neither grows with the depth nor makes a router choose other experts.
A missing sum of gradients shows between the ranks, which round alike. More bits decide any difference, if they can.

Weights that `deferred_init` has left without memory have stand-ins, and of gradients a few sums are kept: so a model
can be checked that is larger than the memory of this process.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, combinations, count, cycle
from typing import Any

import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.parts import take_part
from hpctrain.base.notes import warn_caller, warning
from hpctrain.errors import ModelError
from hpctrain.layout.blocks import block
from hpctrain.layout.parts import Part
from hpctrain.model_parallel.checks.torch_recorded_pass import (
    LayerCall,
    RecordedPass,
    condensed,
    in_general_position,
    is_same,
    record_pass,
    typical,
)
from hpctrain.model_parallel.checks.torch_trial_precision import (
    FLOAT64,
    WholeModelError,
    in_64_bits,
    in_training_precision,
    keeping_precision,
    may_widen,
    with_more_bits,
)
from hpctrain.model_parallel.parts.torch_user_hooks import has_hooks, without_hooks
from hpctrain.model_parallel.placements import (
    Column,
    Divided,
    LayerPlacement,
    Row,
    StackedExperts,
    as_pattern,
    replicated,
)
from hpctrain.model_parallel.tensor.torch_layouts import Activations, readers_of
from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers, PlacementFindings, copy_structure
from hpctrain.model_parallel.tensor.torch_simulated_ranks import SimulatedRanks, UnmatchedSumError
from hpctrain.model_parallel.tensor.torch_split_dropout import Cuts
from hpctrain.model_parallel.tensor.torch_split_linear import Matrix
from hpctrain.model_parallel.tensor.torch_split_norm import num_features
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_dropout import KeyedDropout, key_dropout
from hpctrain.torch_support.torch_autograd import is_transformed
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged

_SMALLEST = 0.01  # fraction of the norm of all gradients below which one may be only rounding


def check(
    model: torch.nn.Module,
    placements: Mapping[str, LayerPlacement],
    example_inputs: Any,
    num_ranks: int,
    *,
    in_loop: bool = False,
    compare: bool = True,
) -> PlacementFindings:
    """Raise ModelError if this number of ranks would not compute the same as the complete module. One process.

    Returns which dropout layers and gradients are divided among ranks. The module is not changed.
    `in_loop`: in the user's own loop hooks will get whole activations, so they only run here if the module needs them.
    `compare`: if False, only errors of the passes are raised, and none for values that differ.
    """
    if in_loop and any(map(has_hooks, model.modules())):
        with suppress(ModelError), without_hooks(model.modules()):
            return _check_in_some_precision(model, placements, example_inputs, num_ranks, compare)
    return _check_in_some_precision(model, placements, example_inputs, num_ranks, compare)


@returning_freed_memory()
def _check_in_some_precision(
    model: torch.nn.Module, placements: Mapping[str, LayerPlacement], example_inputs: Any, num_ranks: int, compare: bool
) -> PlacementFindings:
    trial = partial(_check_in_dtype_of_weights, model, placements, num_ranks, compare)
    if may_widen(model):
        with suppress(WholeModelError):  # a kernel may lack float64
            return in_64_bits(model, example_inputs, trial)[0]
        return in_training_precision(model, example_inputs, trial)[0]

    try:
        findings, is_doubtful = in_training_precision(model, example_inputs, trial)
    except ModelError as refusal:
        with suppress(WholeModelError):  # rounding alone can dominate a gradient whose terms cancel
            return with_more_bits(model, example_inputs, trial)[0]
        if isinstance(refusal, WholeModelError) or not compare:
            raise
        raise ModelError(f"{refusal}. If this is only rounding, set parallel.check=false, or check=False") from refusal
    if is_doubtful and compare:
        with suppress(WholeModelError):
            return with_more_bits(model, example_inputs, trial)[0]
        warn_caller(
            warning(
                "placements-inexact",
                "placements: the outputs of a divided layer differ a little from those of one process, and the model "
                "cannot use more bits to show that this is only rounding. Look for a norm or a softmax over divided "
                "features, between a column() and a row()",
            ),
            stacklevel=2,
        )
    return findings


def _check_in_dtype_of_weights(
    model: torch.nn.Module,
    placements: Mapping[str, LayerPlacement],
    num_ranks: int,
    compare: bool,
    inputs: Any,
    rounding: float,
) -> tuple[PlacementFindings, bool]:
    """Converts the inputs if the model fails for them: the loop may convert its batches, but not the example."""
    dtype = next(model.parameters()).dtype
    has_other_dtype = any(x.is_floating_point() and x.dtype != dtype for x in tensors_in(inputs))
    if has_other_dtype and rounding > FLOAT64.typical:
        with suppress(WholeModelError):
            return _check(model, placements, inputs, num_ranks, compare, rounding)
        inputs = each_tensor(inputs, lambda x: x.to(dtype) if x.is_floating_point() else x)
    return _check(model, placements, inputs, num_ranks, compare, rounding)


def _check(
    model: torch.nn.Module,
    placements: Mapping[str, LayerPlacement],
    example_inputs: Any,
    num_ranks: int,
    compare: bool,
    rounding: float,
) -> tuple[PlacementFindings, bool]:
    """Also returns whether a sum over ranks has passed, but differs by more than rounding usually explains."""
    with in_general_position(model), unchanged(model):
        key_dropout(model, 0, torch.arange(next(tensors_in(example_inputs)).shape[:1].numel()))
        layers = [PlacedLayers(model, placements, TensorAxis(rank, num_ranks)) for rank in range(num_ranks)]
        parts = [of_rank.parts for of_rank in layers]
        of_parts: list[dict[str, torch.Tensor]] = [{} for _ in parts]

        def keep(name: str, gradient: torch.Tensor) -> torch.Tensor:
            """Keep a gradient, and the part of each rank."""
            for its, expected in zip(parts, of_parts, strict=True):
                if name in its:
                    expected[name] = condensed(take_part(gradient, its[name]))
            return condensed(gradient)

        derived = [number for number, x in enumerate(tensors_in(example_inputs)) if x.is_floating_point()]
        of_whole, of_last_rank = Activations(), Activations()
        record = partial(
            _record,
            model,
            example_inputs,
            activations=of_whole,
            keep=keep,
            rounding=rounding,
            unrecorded=layers[0].inside_experts,
        )
        with readers_of(model, parts[0]) as readers:
            whole = record(derived)
            if whole.error and derived:  # the model need not be differentiable with respect to its inputs
                derived, whole = [], record([])
        if whole.error:
            raise WholeModelError(f"example_inputs: the model raises an error for them: {whole.error}") from whole.error
        smallest = _SMALLEST * max(map(typical, whole.gradients.values()), default=0.0)
        if compare:
            # Experts sum all their gradients themselves, and a router may have none for some samples.
            placed = [name for name, how in layers[0].placements.items() if not isinstance(how, StackedExperts)]
            _refuse_blind(whole, smallest, placed)

        def compute(placements: Mapping[str, LayerPlacement]) -> tuple[Sequence[_Explanation], PlacementFindings]:
            of_ranks = partial(_compute, model, placements, example_inputs, derived, num_ranks, whole, of_last_rank)
            ranks = of_ranks(PlacementFindings())
            if dropouts := _split_dropouts(model, whole, ranks[-1][1]):
                ranks = of_ranks(PlacementFindings(dropouts))
            explanations = [
                _Explanation(placed, whole, own, expected, smallest)
                for (placed, own), expected in zip(ranks, of_parts, strict=True)
            ]
            return explanations, PlacementFindings(dropouts)

        ranks, found = compute(placements)
        # first the rank that made the others fail
        for its in sorted(ranks, key=lambda its: isinstance(its.own.error, UnmatchedSumError)):
            if compare or its.own.error:
                its.outputs()
        wrong, in_parts = _gradients(whole, ranks, smallest, compare=compare)
        if wrong and compare:
            used = ranks[0].used_in_parts(in_parts)
            for some in chain.from_iterable(combinations(used, number) for number in (1, 2)):
                changed, _ = compute({**placements, **dict.fromkeys(some, replicated())})
                if not _gradients(whole, changed, smallest)[0]:
                    used = some
                    break
            raise ModelError(
                f'placements: the gradient of "{wrong[-1]}" differs from that of one process, because each rank '
                "uses only some outputs of an undivided layer, whose gradients must be summed. Place "
                f"{' and '.join(map(_quoted, used)) or 'that layer'} by replicated()"
            )
        differing = {place for rank in ranks for place in rank.differing_inputs()}
        side_by_side = {1, *(placed.side_by_side for placed in placements.values() if isinstance(placed, Column))}
        layouts = of_last_rank.layouts(of_whole, TensorAxis(num_ranks - 1, num_ranks), side_by_side, rounding)
        inputs = [derived[place] for place in sorted(differing)]
        return PlacementFindings(found.dropouts, in_parts, inputs, layouts, readers), ranks[0].has_doubtful_sums()


def _record(
    model: torch.nn.Module,
    inputs: Any,
    derived: Sequence[int],
    activations: Activations | None,
    summed: Mapping[str, Sequence[torch.Tensor]] | None = None,
    **how: Any,
) -> RecordedPass:
    """A pass with the gradients of the input tensors that have these numbers. `how`: see `record_pass`.

    `summed`: for layers that sum over ranks, the outputs of their calls in one process.
    """
    leaves = {number: x.detach().requires_grad_() for number, x in enumerate(tensors_in(inputs)) if number in derived}

    def forward() -> Any:
        numbers = count()  # of copies, which the model may change in place
        call = partial(call_with, model, each_tensor(inputs, lambda x: leaves.get(next(numbers), x).clone()))
        for name, outputs in (summed or {}).items():  # after the hooks that record
            model.get_submodule(name).register_forward_hook(partial(_undo_rounding, cycle(outputs), how["rounding"]))
        return activations.record(model, call) if activations else call()

    return record_pass(model, forward, leaves=[*leaves.values()], **how)


def _undo_rounding(expected: Iterator[torch.Tensor], rounding: float, _: Any, __: Any, output: torch.Tensor) -> None:
    """A forward hook that gives an output the values of one process, if it only differs by rounding."""
    values = next(expected)
    if not is_transformed() and is_same(output.detach().cpu(), values, rounding=rounding):
        output.data.copy_(values)


def _compute(
    model: torch.nn.Module,
    placements: Mapping[str, LayerPlacement],
    inputs: Any,
    derived: Sequence[int],
    num_ranks: int,
    whole: RecordedPass,
    of_last_rank: Activations,
    found: PlacementFindings,
) -> list[tuple[PlacedLayers, RecordedPass]]:
    """The module parts and passes of this number of simulated ranks."""
    ranks = SimulatedRanks(num_ranks, next(model.parameters()).device)
    placed = [PlacedLayers(copy_structure(model), placements, axis) for axis in ranks.axes]
    for its in placed:
        its.expect(found)
        its.place()
    summed: dict[str, list[torch.Tensor]] = {}
    for call in whole.calls:
        if whole.rounding > FLOAT64.typical and placed[0].has_whole_outputs(call.name) and call.outputs is not None:
            summed.setdefault(call.name, []).append(call.outputs)

    def directions(rank: int, number: int, output: torch.Tensor) -> torch.Tensor:
        """For outputs that are split for the loss, the part of this rank."""
        like = whole.outputs[number] if number < len(whole.outputs) else output
        of_whole = torch.randn_like(like, memory_format=torch.contiguous_format)
        own = of_whole if of_whole.shape == output.shape else _of_rank(of_whole, placed[rank].axis)
        return own if own.shape == output.shape else output  # a wrong shape is refused later

    def compute(rank: int) -> RecordedPass:
        own, of_rank = placed[rank].model, partial(directions, rank)
        activations = of_last_rank if rank == num_ranks - 1 else None
        return _record(
            own,
            inputs,
            derived,
            activations,
            summed,
            directions=of_rank,
            keep=lambda _, gradient: condensed(gradient),
            rounding=whole.rounding,
            unrecorded=placed[rank].inside_experts,
        )

    run = ranks.run_in_forward_mode if whole.has_forward_mode else ranks.run
    # torch has one flag of dispatch modes for all threads, which the last rank would leave set.
    with keeping_precision(whole.rounding):
        return [*zip(placed, run(compute), strict=True)]


def _of_rank(whole: torch.Tensor, axis: TensorAxis) -> torch.Tensor:
    """The block of a rank in the last dim."""
    own = block(whole.shape[-1], axis.size, axis.rank)
    return whole[..., own.start : own.stop]


def _refuse_blind(whole: RecordedPass, smallest: float, placed: Collection[str]) -> None:
    """Raise ModelError for samples that would not reveal errors in the `placed` layers, or beside them."""
    if not whole.gradients:
        raise ModelError(
            "example_inputs: no output of the model depends on its weights, so nothing can be compared "
            "(outputs must be tensors, or tuples, lists or mappings of them)"
        )
    for name, gradient in whole.gradients.items():
        if (
            gradient.dim() > 1
            and gradient.numel()
            and is_same(gradient, torch.zeros_like(gradient), smallest)
            and _is_near(name, placed)
        ):
            raise ModelError(
                f'example_inputs: the gradient of "{name}" is 0 for these samples, so errors on several ranks would '
                "not be detected: use random numbers, several positions, or more samples; freeze unused parameters "
                "with requires_grad_(False)"
            )


def _is_near(name: str, placed: Collection[str]) -> bool:
    """Whether the innermost module that has both this parameter and a placed layer is that layer, or its parent."""
    while name:
        name = name.rpartition(".")[0]
        inside = [layer for layer in placed if not name or f"{layer}.".startswith(f"{name}.")]
        if inside:
            return any(name in (layer, layer.rpartition(".")[0]) for layer in inside)
    return False


def _gradients(
    whole: RecordedPass, ranks: Sequence[_Explanation], smallest: float, *, compare: bool = True
) -> tuple[list[str], list[str]]:
    """Parameters with wrong gradients, in the order of the layers, and those of which each rank computes a part."""
    differing = {*chain.from_iterable(its.differing() for its in ranks)}
    wrong, partial = list[str](), list[str]()
    for name, expected in whole.gradients.items():
        made = [rank.own.gradients[name] for rank in ranks if name in rank.own.gradients]
        if not ranks[0].has_part(name):
            are_alike = all(is_same(other, made[0], _SMALLEST * smallest, whole.rounding) for other in made[1:])
            if not are_alike and whole.rounding > FLOAT64.typical:
                differing.add(name)
            total = sum(made, torch.zeros_like(expected))
            is_nearer = all(typical((total - expected).abs()) < typical((term - expected).abs()) for term in made)
            if name in differing and (ranks[0].is_same_gradient(total, expected) or (is_nearer and not compare)):
                partial.append(name)
                continue
        if name in differing:
            wrong.append(name)
    order = {call.name: number for number, call in enumerate(whole.calls)}
    return sorted(wrong, key=lambda name: order.get(name.rpartition(".")[0], 0)), partial


def _quoted(name: str) -> str:
    return f'"{name}"'


class _Explanation:
    """Explains an error by comparison: the layer, its actual and expected inputs, and a placement that would fit."""

    def __init__(
        self,
        placed: PlacedLayers,
        whole: RecordedPass,
        own: RecordedPass,
        of_parts: Mapping[str, torch.Tensor],
        smallest: float,
    ) -> None:
        """For one rank with the model `placed` and its recorded pass `own`.

        `of_parts`: for parameters of which this rank has a part, the gradients of these parts in one process.
        `smallest`: see `is_same`, for gradients.
        """
        self._placed, self._whole, self.own, self._smallest = placed, whole, own, smallest
        self._of_parts = of_parts
        self._arrangements = {1, *(its.side_by_side for its in placed.placements.values() if isinstance(its, Column))}
        self._smallest_output = _SMALLEST * max(map(typical, whole.outputs), default=0.0)

    def outputs(self) -> None:
        """Raise ModelError if outputs differ."""
        whole, own = self._whole, self.own
        if own.error:
            running = max(set(range(len(own.calls))) - {*own.ended}, default=0)
            raise ModelError(self._of_layer(running)) from own.error
        are_right = len(own.outputs) == len(whole.outputs) and all(map(self._is_right, own.outputs, whole.outputs))
        if are_right and (whole.rounding == FLOAT64.typical or self._has_right_sums()):
            self._buffers()
            return
        for number in own.ended:
            call, its = own.calls[number], whole.calls[number]
            if self._kind(call.outputs, its.outputs) == "other" != self._kind(call.inputs, its.inputs):
                raise ModelError(self._of_layer(number))
        last = [call.name for call in own.calls if isinstance(self._placed.placements.get(call.name), Column)]
        raise ModelError(
            "placements: each rank only has some outputs of the model, but the loss needs all: end with "
            f'column(gather=True) for "{last[-1] if last else "the last layer"}", with row(), or with classes() '
            "and hpctrain.cross_entropy as the loss"
        )

    def has_doubtful_sums(self) -> bool:
        """Whether one is off by a little, as after a norm over a rank's half of many features."""
        usual = self._whole.rounding / 16  # in bfloat16, about twice the rounding of a sum of two terms
        for call, expected in zip(self.own.calls, self._whole.calls, strict=False):
            if call.outputs is None or expected.outputs is None or not self._placed.has_whole_outputs(call.name):
                continue
            if not is_same(call.outputs, expected.outputs, rounding=usual):
                return True
        return False

    def _has_right_sums(self) -> bool:
        """With few bits, the error of one layer may vanish in the outputs of the model."""
        calls = zip(self.own.calls, self._whole.calls, strict=False)
        return all(
            self._kind(call.outputs, expected.outputs) == "whole"
            for call, expected in calls
            if self._placed.has_whole_outputs(call.name)
        )

    def _is_right(self, own: torch.Tensor, whole: torch.Tensor) -> bool:
        """Whether an output is correct; it may be split if a layer has `classes()`, because the loss supports that."""
        placed = self._placed
        if any(isinstance(its, Column) and its.for_loss for its in placed.placements.values()) and own.dim():
            whole = whole if own.shape == whole.shape else _of_rank(whole, placed.axis)
        return self._is_same(own, whole)

    def _buffers(self) -> None:
        """Raise ModelError if buffers differ from those of one process."""
        for name, whole in self._whole.buffers.items():
            expected = take_part(whole, self._placed.parts[name]) if self.has_part(name) else whole
            if name not in self.own.buffers or not is_same(
                self.own.buffers[name], expected, rounding=self._whole.rounding
            ):
                layer, _, buffer = name.rpartition(".")
                raise ModelError(
                    f'placements: "{layer or "the model"}" needs complete activations, but gets divided ones, which '
                    f'changes its buffer "{buffer}": complete them before it, with row() or column(gather=True)'
                )

    def _of_layer(self, number: int) -> str:
        call, whole = self.own.calls[number], self._whole.calls[number]
        placement = self._placed.placements.get(call.name)
        given = self._kind(call.inputs, whole.inputs)
        name = f'placements: "{call.name or "the model"}"'
        if call.name in self._whole.drawing and not isinstance(self._placed.layer(call.name), torch.nn.Dropout):
            return (
                f"{name} draws random numbers in one of its functions, which would differ from those of one process: "
                "use torch.nn.Dropout in it, or set the dropout of this layer to 0"
            )
        if given == "split":
            gets = f"gets divided ones, {_shape(call.inputs)} of {_shape(whole.inputs)}"
            if isinstance(placement, Row):
                return (
                    f"{name} is row(), and its result differs from that of one process: its input must be the "
                    "output of a layer with column(), not parts of several matrices"
                )
            if isinstance(placement, Column):
                return f"{name} is {placement}, which needs complete activations, but it {gets}: use row()"
            layer, advice = self._placed.layer(call.name), "complete them before it, with row() or column(gather=True)"
            if Matrix.of(layer) or num_features(layer):
                advice = "place it row()" if Matrix.of(layer) else "place it split()"
            return f"{name} needs complete activations, but {gets}: {advice}"
        if isinstance(placement, Row):
            return (
                f"{name} is row(), which needs divided activations, but it gets complete ones: use column() for the "
                "layer before it, or here"
            )
        inner = [its for its in self._placed.placements if its.startswith(f"{call.name}." if call.name else "")]
        if inner and isinstance(placement, Divided):
            return (
                f"{name}: its result from the parts of {', '.join(inner)} differs from that of one process: if a "
                "layer contains several matrices, give their number, such as column(3) for query, key and value"
            )
        if pair := self._unlike(number):
            split, apart = pair
            return (
                f'{name} combines divided activations of "{split}" with complete ones of "{apart}": use the same '
                f'placement for "{as_pattern(apart)}"'
            )
        if inner:
            numbers = [its for its, value in vars(self._placed.layer(call.name)).items() if type(value) is int]
            if not (counts := [its for its in numbers if "head" in its and "dim" not in its and "size" not in its]):
                if pair := self._whole_parameter(number):
                    split, apart = pair
                    return (
                        f'{name} combines divided activations of "{split}" with "{apart}", which has numbers for all '
                        f'of them: complete them before, with column(gather=True) for "{as_pattern(split)}"'
                    )
                return (
                    f"{name} needs complete activations of {', '.join(inner)}, but gets divided ones. For a mean or "
                    "softmax of them, use column(gather=True). In attention each rank must have whole heads: use a "
                    "tensor=... that divides their number, also that of keys and values. Keys and values that all "
                    "heads share are replicated()"
                )
            return (
                f"{name} needs complete activations of {', '.join(inner)}, but gets divided ones: divide its number of "
                f'heads by "{as_pattern(call.name)}": divided("{counts[0]}"), and let it compute other sizes from its '
                "input"
            )
        return f"{name}: its result on several ranks differs from that of one process: omit the placements before it"

    def _unlike(self, number: int) -> tuple[str, str] | None:
        """The split and the whole linear layer with equal outputs in a call that failed."""
        split, whole = dict[tuple[int, ...], str](), dict[tuple[int, ...], str]()
        for own, its in self._inside(number):
            if own.outputs is not None and isinstance(self._placed.layer(own.name), torch.nn.Linear):
                if self._kind(own.outputs, its.outputs) == "split":
                    split[_shape(its.outputs)] = own.name
                elif own.name not in self._placed.placements:
                    whole[_shape(own.outputs)] = own.name
        return next(((split[shape], whole[shape]) for shape in split if shape in whole), None)

    def _whole_parameter(self, number: int) -> tuple[str, str] | None:
        """A split layer in a call that failed, and a parameter of the called layer that is as long as its outputs."""
        prefix, used = f"{self.own.calls[number].name}.".lstrip("."), self._whole.gradients | self._whole.buffers
        beside = self._placed.layer(prefix[:-1])._parameters | self._placed.layer(prefix[:-1])._buffers
        own = {length: name for name, its in beside.items() if prefix + name in used for length in _shape(its)}
        split = ((call.name, its, _cut_dim(call.outputs, its.outputs)) for call, its in self._inside(number))
        found = ((name, own.get(_shape(its.outputs)[dim])) for name, its, dim in split if dim is not None)
        return next(((name, beside) for name, beside in found if beside), None)

    def _inside(self, number: int) -> Iterator[tuple[LayerCall, LayerCall]]:
        """The calls of layers inside this one, here and in the whole model."""
        outer = self.own.calls[number].name
        for own, its in zip(self.own.calls, self._whole.calls, strict=False):
            if own.name.startswith(f"{outer}." if outer else "") and own.name != outer:
                yield own, its

    def _kind(self, own: torch.Tensor | None, whole: torch.Tensor | None) -> str:
        """The state of a tensor on the tensor axis: "whole", "split" or "other"."""
        if own is None or whole is None or self._is_same(own, whole):
            return "whole"
        dim = _cut_dim(own, whole)
        if dim is None:
            return "other"
        length, size, rank = whole.shape[dim], self._placed.axis.size, self._placed.axis.rank
        for side_by_side in self._arrangements:
            part = Part.of(length, size, rank, side_by_side) if length % side_by_side == 0 else Part.whole(length)
            if part.size == own.shape[dim]:
                parts = [part if its == dim else Part.whole(number) for its, number in enumerate(whole.shape)]
                if self._is_same(own, take_part(whole, tuple(parts))):
                    return "split"
        return "other"

    def differing(self) -> list[str]:
        """Parameters whose gradient is neither that of one process nor this rank's part of it."""
        found = []
        for name, gradient in self._whole.gradients.items():
            expected = self._of_parts.get(name, gradient)
            if name not in self.own.gradients or not self.is_same_gradient(self.own.gradients[name], expected):
                found.append(name)
        return found

    def is_same_gradient(self, gradient: torch.Tensor, expected: torch.Tensor) -> bool:
        """Whether they agree. With fewer bits, more remains of a gradient that cancels, as that of a key's bias."""
        rounding = self._whole.rounding
        return is_same(gradient, expected, self._smallest * max(1.0, rounding / _SMALLEST), rounding)

    def differing_inputs(self) -> list[int]:
        """The places of those recorded gradients of inputs that are not the ones of one process."""
        pairs = zip(self.own.input_gradients, self._whole.input_gradients, strict=True)
        return [
            place
            for place, (own, expected) in enumerate(pairs)
            if expected is not None
            and (own is None or not is_same(own, expected, self._smallest, self._whole.rounding))
        ]

    def has_part(self, name: str) -> bool:
        """Whether this rank has only a part of that parameter."""
        return name in self._placed.parts

    def used_in_parts(self, partial: Sequence[str]) -> Sequence[str]:
        """Layers whose whole outputs each rank may use only partly in another layer: then gradients must be summed."""
        owners = {its.rpartition(".")[0] for its in partial} - self._placed.placements.keys()
        calls = [its for its in zip(self.own.calls, self._whole.calls, strict=False) if its[0].name in owners]
        whole = [own.name for own, its in calls if self._kind(own.outputs, its.outputs) == "whole"]
        return [*dict.fromkeys(map(as_pattern, whole))]

    def _is_same(self, own: torch.Tensor, expected: torch.Tensor) -> bool:
        return is_same(own, expected, self._smallest_output, self._whole.rounding)


def _split_dropouts(model: torch.nn.Module, whole: RecordedPass, own: RecordedPass) -> Mapping[str, Cuts]:
    """Dropout layers whose inputs are split here."""
    found: dict[str, list[tuple[int, int] | None]] = {}
    for call, its in zip(own.calls, whole.calls, strict=False):
        if type(model.get_submodule(call.name)) in (torch.nn.Dropout, KeyedDropout):
            dim = _cut_dim(call.inputs, its.inputs)
            found.setdefault(call.name, []).append(None if dim is None else (dim, _shape(its.inputs)[dim]))
    return {name: tuple(cuts) for name, cuts in found.items() if any(cuts)}


def _cut_dim(own: torch.Tensor | None, whole: torch.Tensor | None) -> int | None:
    """The only dim with a smaller length."""
    if own is None or whole is None or own.dim() != whole.dim():
        return None
    dims = [dim for dim, length in enumerate(whole.shape) if own.shape[dim] != length]
    return dims[0] if len(dims) == 1 and own.shape[dims[0]] < whole.shape[dims[0]] else None


def _shape(tensor: torch.Tensor | None) -> tuple[int, ...]:
    return () if tensor is None else tuple(tensor.shape)
