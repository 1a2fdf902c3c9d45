"""Checks before training that a user's module computes the same by rows, on several ranks, as in one process.

First each rank determines where images may be cut: at multiples of all strides, if the model combines activations of
different sizes. Then all ranks compute the same images, complete and by rows, forward and backward. If ranks
split layers too, both passes use the split layers, which have been compared with whole ones before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.model_parallel.checks.same_samples import check_same_samples
from hpctrain.model_parallel.checks.torch_recorded_pass import (
    RecordedPass,
    condensed,
    in_general_position,
    is_same,
    record_pass,
    typical,
)
from hpctrain.model_parallel.checks.torch_trial_precision import (
    Trial,
    WholeModelError,
    in_64_bits,
    in_training_precision,
    may_widen,
    with_more_bits,
)
from hpctrain.model_parallel.domain.torch_rows import Rows, rows_of
from hpctrain.model_parallel.domain.torch_slabs import RowsMode
from hpctrain.model_parallel.domain.torch_split_samples import RowLayout, SplitSamples
from hpctrain.model_parallel.domain.torch_unseen_calls import computing_rows
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import without_communication
from hpctrain.torch_support.torch_checksums import checksum
from hpctrain.torch_support.tracing.torch_deferred_init import standing_in
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in

if TYPE_CHECKING:
    from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers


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
    *,
    compare: bool = True,
) -> SplitSamples:
    """Find how the samples of a module can be split among the ranks of `axis`, and check it with these `inputs`.

    All of `ranks`, with the same weights; one process that stands for several ranks checks nothing. `layers`, before
    their `place`, and `groups`: see `SplitSamples`. The module is not changed. Raises ModelError, on all ranks, if they
    would not compute the same as one process. Without `compare` it only finds the layout.

    The passes use float64 if `may_widen` and the module allow it, and otherwise the precision of training.
    """
    if groups:
        ranks.each(lambda: check_same_samples(groups[0], checksum(inputs), across=groups[1:]))
    with standing_in(model):
        copy = ranks.each(layers.placed_copy) if layers else None
        tried = copy.model if copy else model

        def find_layout(example: Any, rounding: float) -> RowLayout:
            return ranks.each(lambda: _find_layout(tried, example, copy, rounding))

        layout = None
        if compare and may_widen(tried):
            with suppress(ModelError):  # some kernels take no float64, such as those for experts
                layout = in_64_bits(tried, inputs, find_layout)
        is_wide = layout is not None
        layout = layout or in_training_precision(tried, inputs, find_layout)
        if compare and ranks.size >= axis.size:
            trial = partial(_check, SplitSamples(tried, layout, axis, copy), ranks)
            if is_wide:
                in_64_bits(tried, inputs, trial)
            else:
                _check_as_in_training(tried, inputs, trial)
    return SplitSamples(model, layout, axis, layers, groups)


def _check_as_in_training(model: torch.nn.Module, inputs: Any, trial: Trial[None]) -> None:
    """With few bits, rounding alone can choose another expert or maximum: so more bits may overrule a refusal."""
    try:
        in_training_precision(model, inputs, trial)
    except ModelError:
        with suppress(ModelError):
            with_more_bits(model, inputs, trial)
            return
        raise


def _alone(axis: DomainAxis) -> DomainAxis:
    """Without the other ranks: results have the right shapes, but arbitrary values."""
    return without_communication(axis, TensorAxis(), ExpertAxis(), lambda exchange: None)[0]


def _find_layout(model: torch.nn.Module, inputs: Any, layers: PlacedLayers | None, rounding: float) -> RowLayout:
    """Find the dim of the inputs that contains rows, and the multiple at which they are best cut.

    Rows follow the channels, (n, channels, rows, ...), or only one more dim follows them: columns, as in (n, rows,
    columns), or the vector of a token. The first layout that never gathers wins, or else the one that divides the most
    layers. Raises ModelError, with the name of a layer, if none works.
    """
    shape = tuple(next(tensors_in(inputs)).shape)
    too_small = f"example_inputs: the shape {shape} has no two rows or positions to divide: use larger samples"
    refusals: list[tuple[int, str, Exception | None]] = [(-1, too_small, None)]
    scored: list[tuple[int, RowLayout]] = []
    for dim in dict.fromkeys([min(2 - len(shape), -1), max(1 - len(shape), -2)]):
        first_of_two = SplitSamples(model, RowLayout.of(inputs, dim), _alone(DomainAxis(0, 2)), layers)
        for grain, mode, seen in _try_grains(first_of_two, inputs, rounding):
            if seen.error:
                refusals.append((len(seen.ended), _message(model, seen, str(seen.error)), seen.error))
                continue
            layout = replace(first_of_two.layout, grain=grain, layer_dims=_layer_dims(model, seen))
            if not mode.gathered:
                return layout
            num_divided = sum(rows_of(call.outputs) is not None for call in seen.calls)
            scored.append((num_divided - len(mode.gathered), layout))
    if scored:
        return max(scored, key=itemgetter(0))[1]
    _, message, error = max(refusals, key=itemgetter(0))  # the error of the attempt that got farther
    raise ModelError(message) from error


def _try_grains(
    first_of_two: SplitSamples, inputs: Any, rounding: float
) -> Iterator[tuple[int, RowsMode, RecordedPass]]:
    """Yield growing multiples at which rows may be cut, each with a pass, until they suit all strides.

    The first of two ranks computes its rows of these images alone, cut at the most difficult position: an odd multiple.
    """
    height, grain = first_of_two.layout.height(inputs), 1
    while grain < height:
        middle = height // (2 * grain)
        border = grain * max(middle - (middle % 2 == 0), 1)
        mode, rows = first_of_two.mode(), Rows((range(border), range(border, height)), first_of_two.layout.dim)
        forward = _refusing(partial(_without_backward, first_of_two, mode, rows, inputs))
        yield grain, mode, record_pass(first_of_two.model, forward, rounding=rounding)
        if not mode.uneven:
            return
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


def _check(split: SplitSamples, ranks: RankGroup, inputs: Any, rounding: float) -> None:
    """Raise ModelError, on all of `ranks`, if rows give other results than whole samples."""
    model, axis, number = split.model, split.axis, len(next(tensors_in(inputs)))
    own = split.part.samples(number)
    rows = split.layout.rows(inputs, axis.size)
    with in_general_position(model):

        def keep(_: str, gradient: torch.Tensor) -> torch.Tensor:
            return condensed(gradient)

        def compute_whole() -> Any:
            # Outside of a mode, `record_pass` could not differentiate a reentrant checkpoint.
            with computing_rows(RowsMode(DomainAxis(), {})):
                return call_with(model, each_tensor(inputs, torch.clone))

        whole = record_pass(model, compute_whole, keep=keep, rounding=rounding)
        without_others = SplitSamples(model, split.layout, _alone(axis), split.layers)
        alone = record_pass(model, _refusing(lambda: without_others.compute(inputs)), keep=keep, rounding=rounding)

        def refuse() -> None:
            if whole.error:
                raise WholeModelError(f"example_inputs: the model cannot compute them: {whole.error}") from whole.error
            _check_error(model, alone)

        ranks.each(refuse)

        def directions(_: int, output: torch.Tensor) -> torch.Tensor:
            """Scaled like the loss in training, which matters to a backward pass that is not linear."""
            return split.mode().scaled(torch.randn_like(output.new_empty((number, *output.shape[1:])))[own])

        def compute_rows() -> Any:
            """A logger may be on one rank. Only in training does it get whole activations, without the others."""
            mode = split.mode()
            outputs = split.compute_rows(mode, rows, inputs)
            mode.calls_hooks = len({*ranks.collect(lambda: mode.num_hooks)}) == 1
            return outputs

        found = record_pass(model, _refusing(compute_rows), directions, keep, rounding=rounding)

        def look() -> int:
            """Number of layers, in the order in which they end, whose results equal those of one process."""
            _check_error(model, found)
            same = all(
                is_same(x, expected[own], rounding=whole.rounding)
                for x, expected in zip(found.outputs, whole.outputs, strict=False)
            )
            return len(found.ended) if same else _num_same(found, whole, split.mode())

        if (first := min(ranks.collect(look))) < len(found.ended):
            raise ModelError(_message(model, found, f"its result {_DIFFERS}", found.ended[first]))
        ranks.each(lambda: _check_buffers(model, found, whole, axis.size))
        ranks.each(lambda: _check_gradients(found, whole, split.mode()))


_SMALLEST = 0.01  # fraction of the norm of all gradients below which one may be only rounding
_DIFFERS = (
    "differs from that of one process. Code that torch does not see, such as a compiled extension, gets only one "
    "rank's rows or positions: call it in a torch.autograd.Function, which gets all, or use domain=1"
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
        if not is_same(found.buffers[name], expected, smallest, rounding=whole.rounding):
            raise ModelError(f'domain={size}: the buffer "{name}" {_DIFFERS}')


def _check_gradients(found: RecordedPass, whole: RecordedPass, mode: RowsMode) -> None:
    """All ranks of the axis."""
    smallest = _SMALLEST * max(map(typical, whole.gradients.values()), default=0.0)
    for name, expected in whole.gradients.items():
        gradient = found.gradients.get(name)
        mean = mode.axis.sum(torch.zeros_like(expected) if gradient is None else mode.unscaled(gradient))
        if not is_same(mean, expected, smallest, rounding=whole.rounding):
            raise ModelError(f'domain={mode.axis.size}: the gradient of "{name}" {_DIFFERS}')


def _num_same(found: RecordedPass, whole: RecordedPass, mode: RowsMode) -> int:
    """Number of layers before the first whose outputs are neither those of one process nor this rank's rows of them."""
    for position, number in enumerate(found.ended):
        own, expected = found.calls[number].outputs, whole.calls[number].outputs
        if own is None or expected is None:
            continue
        if rows := rows_of(own):
            expected = mode.own_part(rows, expected)
        if not is_same(own, expected, rounding=whole.rounding):
            return position
    return len(found.ended) - 1


def _message(model: torch.nn.Module, seen: RecordedPass, why: str, number: int | None = None) -> str:
    """The name of the layer that ranks cannot divide; by default the one that has raised."""
    if number is None:
        number = max(set(range(len(seen.calls))) - {*seen.ended}, default=0)
    name = seen.calls[number].name if seen.calls else ""
    layer = f'"{name}", a {type(model.get_submodule(name)).__qualname__},' if name else type(model).__qualname__
    if seen.error and not isinstance(seen.error, _Refusal):
        why = f'it raised "{type(seen.error).__name__}: {why}". If one process has no such error, use domain=1'
    return f"{layer} cannot be computed by rows or positions on several ranks: {why}"
