"""Checks before training that a user's module computes the same by rows, on several ranks, as in one process.

First each rank determines where images may be cut: at multiples of all strides, if the model combines activations of
different sizes. Then all ranks compute the same images, complete and by rows, forward and backward. If ranks
split layers too, both passes use the split layers, which have been compared with whole ones before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import without_communication
from hpctrain.parallel.checks.same_samples import check_same_samples
from hpctrain.parallel.checks.torch_same_samples import checksum
from hpctrain.parallel.domain.torch_slabs import Rows, RowsMode, rows_of
from hpctrain.parallel.domain.torch_split_samples import RowLayout, SplitSamples
from hpctrain.torch_support.tracing.torch_deferred_init import standing_in
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_recorded_pass import (
    RecordedPass,
    condensed,
    in_64_bits,
    in_general_position,
    is_same,
    record_pass,
    typical,
    widened,
)

if TYPE_CHECKING:
    from hpctrain.parallel.tensor.torch_placed import PlacedLayers


class _Refusal(Exception):
    """A ModelError before the name of the layer is known."""


def _refusing(forward: Callable[[], torch.Tensor]) -> Callable[[], torch.Tensor]:
    def compute_or_refuse() -> torch.Tensor:
        try:
            return forward()
        except ModelError as error:
            raise _Refusal(str(error)) from error

    return compute_or_refuse


def checked_split(
    model: torch.nn.Module,
    inputs: Any,
    axis: DomainAxis,
    ranks: RankGroup,
    layers: PlacedLayers | None = None,
    groups: Sequence[Group] = (),
) -> SplitSamples:
    """Find how the samples of a module can be split among the ranks of `axis`, and check it with these `inputs`.

    All of `ranks`, with the same weights; one process that stands for several ranks checks nothing. `layers`, before
    their `place`, and `groups`: see `SplitSamples`. The module is not changed. Raises ModelError, on all ranks, if they
    would not compute the same as one process.
    """
    if groups:
        ranks.each(lambda: check_same_samples(groups[0], checksum(inputs), across=groups[1:]))
    with standing_in(model):
        copy = ranks.each(layers.placed_copy) if layers else None
        tried = copy.model if copy else model
        with in_64_bits(tried):
            layout = ranks.each(lambda: _find_layout(tried, widened(inputs), copy))
            if ranks.size >= axis.size:
                _check(SplitSamples(tried, layout, axis, copy), widened(inputs), ranks)
    return SplitSamples(model, layout, axis, layers, groups)


def _alone(axis: DomainAxis) -> DomainAxis:
    """Without the other ranks: results have the right shapes, but arbitrary values."""
    return without_communication(axis, TensorAxis(), ExpertAxis(), lambda exchange: None)[0]


def _find_layout(model: torch.nn.Module, inputs: Any, layers: PlacedLayers | None) -> RowLayout:
    """Find the dim of the inputs that contains rows, and the multiple at which they may be cut.

    The result holds for any number of ranks and any image size. Rows follow the channels, (n, channels, rows, ...), or
    only one more dim follows them: columns, as in (n, rows, columns), or the vector of a token. Raises ModelError, with
    the name of a layer, if neither works.
    """
    dims = next(tensors_in(inputs)).dim()
    refusals: list[tuple[int, ModelError]] = []
    for dim in dict.fromkeys([min(2 - dims, -1), max(1 - dims, -2)]):
        passes: list[RecordedPass] = []
        first_of_two = SplitSamples(model, RowLayout.of(inputs, dim), _alone(DomainAxis(0, 2)), layers)
        try:
            grain = _find_grain(first_of_two, inputs, passes)
        except ModelError as refusal:
            refusals.append((len(passes[-1].ended) if passes else 0, refusal))
        else:
            return replace(first_of_two.layout, grain=grain, layer_dims=_layer_dims(model, passes[-1]))
    raise max(refusals, key=itemgetter(0))[1]  # the error of the attempt that got farther


def _find_grain(first_of_two: SplitSamples, inputs: Any, passes: list[RecordedPass]) -> int:
    """The multiple at which rows may be cut. `passes` gets each pass.

    The first of two ranks computes its rows of these images alone, cut at the most difficult position: an odd multiple.
    """
    model, layout = first_of_two.model, first_of_two.layout
    height, grain, why = layout.height(inputs), 1, ""
    while True:
        middle = height // (2 * grain)
        border = grain * max(middle - (middle % 2 == 0), 1)
        if border >= height:
            raise ModelError(
                f"example_inputs: images of {height} rows are too small to be cut at multiples of {grain}, and "
                f"elsewhere {why}: use larger ones"
            )
        mode, rows = first_of_two.mode(), Rows((range(border), range(border, height)), layout.dim)
        seen = record_pass(model, _refusing(partial(_without_backward, first_of_two, mode, rows, inputs)))
        passes.append(seen)
        if not seen.error:
            return grain
        why = _message(model, seen, str(seen.error))
        if not mode.uneven:
            raise ModelError(why) from seen.error
        grain *= min(mode.uneven)


def _without_backward(split: SplitSamples, mode: RowsMode, rows: Rows, inputs: Any) -> Any:
    """Not in `no_grad`: the module may compute derivatives itself."""
    return each_tensor(split.compute_rows(mode, rows, inputs), torch.Tensor.detach)


def _layer_dims(model: torch.nn.Module, seen: RecordedPass) -> dict[str, set[int | None]]:
    """See `RowLayout`. A layer may have several names."""
    dims: defaultdict[torch.nn.Module, set[int | None]] = defaultdict(set)
    for call in seen.calls:
        rows = rows_of(call.inputs)
        dims[model.get_submodule(call.name)].add(rows.dim if rows else None)
    return {name: dims[layer] for name, layer in model.named_modules(remove_duplicate=False)}


def _check(split: SplitSamples, inputs: Any, ranks: RankGroup) -> None:
    """Raise ModelError, on all of `ranks`, if rows give other results than whole samples."""
    model, axis, number = split.model, split.axis, len(next(tensors_in(inputs)))
    own = split.part.samples(number)
    with in_general_position(model):

        def keep(_: str, gradient: torch.Tensor) -> torch.Tensor:
            return condensed(gradient)

        whole = record_pass(model, lambda: call_with(model, inputs), keep=keep)
        without_others = SplitSamples(model, split.layout, _alone(axis), split.layers)
        alone = record_pass(model, _refusing(lambda: without_others.compute(inputs)), keep=keep)

        def refuse() -> None:
            if whole.error:
                raise ModelError(f"example_inputs: the model cannot compute them: {whole.error}") from whole.error
            _check_error(model, alone)

        ranks.each(refuse)

        def directions(_: int, output: torch.Tensor) -> torch.Tensor:
            return torch.randn_like(output.new_empty((number, *output.shape[1:])))[own]

        found = record_pass(model, _refusing(lambda: split.compute(inputs)), directions, keep)

        def look() -> int:
            """Number of layers, in the order in which they end, whose results equal those of one process."""
            _check_error(model, found)
            same = all(is_same(x, expected[own]) for x, expected in zip(found.outputs, whole.outputs, strict=False))
            return len(found.ended) if same else _num_same(found, whole, axis.rank)

        if (first := min(ranks.collect(look))) < len(found.ended):
            raise ModelError(_message(model, found, _OTHER_NUMBERS, found.ended[first]))
        ranks.each(lambda: _check_buffers(model, found, whole, axis.size))
        ranks.each(lambda: _check_gradients(found, whole, axis))


_SMALLEST = 0.01  # fraction of the norm of all gradients below which one may be only rounding
_OTHER_NUMBERS = (
    "its result differs from that of one process, because it combines several rows of an image, or positions of a "
    "sequence (use torch's scaled_dot_product_attention for attention)"
)
_OTHER_GRADIENT = (
    "the gradient differs from that of one process: a later layer combines several rows of an image, "
    "or recomputes its activations in the backward pass (torch.utils.checkpoint)"
)


def _check_error(model: torch.nn.Module, seen: RecordedPass) -> None:
    if seen.error:
        raise ModelError(_message(model, seen, str(seen.error))) from seen.error


def _check_buffers(model: torch.nn.Module, found: RecordedPass, whole: RecordedPass, size: int) -> None:
    """For buffers that a pass changes."""
    before = dict(model.named_buffers())
    changed = {name: x for name, x in whole.buffers.items() if not torch.equal(x, before[name])}
    smallest = _SMALLEST * max(map(typical, changed.values()), default=0.0)
    for name, expected in changed.items():
        if not is_same(found.buffers[name], expected, smallest):
            raise ModelError(
                f'domain={size}: the buffer "{name}" differs from that of one process, because it combines several '
                "rows of an image, or positions of a sequence: compute it from means or sums over them, or use "
                "domain=1"
            )


def _check_gradients(found: RecordedPass, whole: RecordedPass, axis: DomainAxis) -> None:
    """All ranks of the axis."""
    smallest = _SMALLEST * max(map(typical, whole.gradients.values()), default=0.0)
    for name, expected in whole.gradients.items():
        gradient = found.gradients.get(name)
        total = axis.sum(torch.zeros_like(expected) if gradient is None else gradient)
        if not is_same(total, expected, smallest):
            raise ModelError(f'domain={axis.size}: of "{name.rpartition(".")[0]}" {_OTHER_GRADIENT}')


def _num_same(found: RecordedPass, whole: RecordedPass, rank: int) -> int:
    """Number of layers before the first whose outputs are neither those of one process nor this rank's rows of them."""
    for position, number in enumerate(found.ended):
        own, expected = found.calls[number].outputs, whole.calls[number].outputs
        if own is None or expected is None:
            continue
        if rows := rows_of(own):
            slab = rows.ranges[rank]
            own, expected = own.movedim(rows.dim, 0), expected.movedim(rows.dim, 0)[slab.start : slab.stop]
        if not is_same(own, expected):
            return position
    return len(found.ended) - 1


def _message(model: torch.nn.Module, seen: RecordedPass, why: str, number: int | None = None) -> str:
    """The name of the layer that ranks cannot divide; by default the one that has raised."""
    if number is None:
        number = max(set(range(len(seen.calls))) - {*seen.ended}, default=0)
    name = seen.calls[number].name if seen.calls else ""
    layer = f'"{name}", a {type(model.get_submodule(name)).__qualname__},' if name else type(model).__qualname__
    return f"{layer} cannot be computed by rows on several ranks: {why}"
