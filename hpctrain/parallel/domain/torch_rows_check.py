"""Checks before training that a user's module computes the same by rows, on several ranks, as in one process.

First each rank determines where images may be cut: at multiples of all strides, if the model combines activations of
different sizes. Then all ranks compute the same images, complete and by rows, forward and backward.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.rank_group import RankGroup
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import without_communication
from hpctrain.parallel.domain.torch_functions import HANDLERS
from hpctrain.parallel.domain.torch_images import DividedInputs, SharedImages, compute_rows
from hpctrain.parallel.domain.torch_rows import Rows, RowsMode, rows_of
from hpctrain.tracing.torch_pytree import call_with, tensors_in
from hpctrain.tracing.torch_recorded_pass import (
    RecordedPass,
    condensed,
    in_64_bits,
    in_general_position,
    is_same,
    record_pass,
    typical,
    widened,
)


class _Refusal(Exception):
    """A ModelError before the name of the layer is known."""


def _refusing(forward: Callable[[], torch.Tensor]) -> Callable[[], torch.Tensor]:
    def compute_or_refuse() -> torch.Tensor:
        try:
            return forward()
        except ModelError as error:
            raise _Refusal(str(error)) from error

    return compute_or_refuse


def find_cut(model: torch.nn.Module, inputs: Any) -> DividedInputs:
    """Find the dim of the inputs that contains rows, and the multiple at which they may be cut.

    The result holds for any number of ranks and any image size. Rows follow the channels, (n, channels, rows, ...), or
    only one more dim follows them: columns, as in (n, rows, columns), or the vector of a token. Raises ModelError, with
    the name of a layer, if neither works.
    """
    dims = next(tensors_in(inputs)).dim()
    refusals: list[tuple[int, ModelError]] = []
    for dim in dict.fromkeys([min(2 - dims, -1), max(1 - dims, -2)]):
        calls: list[RecordedPass] = []
        try:
            return _find_grain(model, inputs, DividedInputs.of(inputs, dim), calls)
        except ModelError as refusal:
            refusals.append((len(calls[-1].ended) if calls else 0, refusal))
    raise max(refusals, key=lambda its: its[0])[1]  # the error of the attempt that got farther


def _find_grain(model: torch.nn.Module, inputs: Any, cut: DividedInputs, calls: list[RecordedPass]) -> DividedInputs:
    """The possible positions of cuts in these rows. `calls` gets each pass.

    The first of two ranks computes its rows of these images alone, cut at the most difficult position: an odd multiple.
    """
    axis, *_ = without_communication(DomainAxis(0, 2), TensorAxis(), ExpertAxis(), lambda exchange: None)
    height, why = cut.height(inputs), ""
    while True:
        middle = height // (2 * cut.grain)
        border = cut.grain * max(middle - (middle % 2 == 0), 1)
        if border >= height:
            raise ModelError(
                f"example_inputs: images of {height} rows are too small to be cut at multiples of {cut.grain}, and "
                f"elsewhere {why}: use larger ones"
            )
        ranks, rows = RowsMode(axis, HANDLERS), Rows((range(border), range(border, height)), cut.dim)
        with torch.no_grad():
            seen = record_pass(model, _refusing(partial(compute_rows, model, ranks, rows, cut, inputs)))
        calls.append(seen)
        if not seen.error:
            return cut
        why = _in_words(model, seen, str(seen.error))
        if not ranks.uneven:
            raise ModelError(why) from seen.error
        cut = replace(cut, grain=cut.grain * min(ranks.uneven))


def check(shared: SharedImages, inputs: Any, axis: Group) -> None:
    """Raise ModelError, on every rank of the axis, if the ranks together do not compute the same as one process.

    `inputs` must be the same on all of them.
    """
    model, number = shared.model, len(next(tensors_in(inputs)))
    own = shared.part.samples(number)
    ranks = RankGroup(axis.rank, axis.size, axis.comm.gather_objects)
    with in_64_bits(model), in_general_position(model):
        inputs = widened(inputs)

        def keep(_: str, gradient: torch.Tensor) -> torch.Tensor:
            return condensed(gradient)

        whole = record_pass(model, lambda: call_with(model, inputs), keep=keep)
        alone = record_pass(model, _refusing(lambda: shared.compute_alone(inputs)), keep=keep)

        def refuse() -> None:
            if whole.error:
                raise ModelError(f"example_inputs: the model cannot compute them: {whole.error}") from whole.error
            _check_error(model, alone)

        ranks.each(refuse)

        def directions(_: int, output: torch.Tensor) -> torch.Tensor:
            return torch.randn_like(output.new_empty((number, *output.shape[1:])))[own]

        found = record_pass(model, _refusing(lambda: shared.compute(inputs)), directions, keep)

        def look() -> int:
            """Number of layers, in the order in which they end, whose results equal those of one process."""
            _check_error(model, found)
            same = all(is_same(its, expected[own]) for its, expected in zip(found.outputs, whole.outputs, strict=False))
            return len(found.ended) if same else _num_same(found, whole, axis.rank)

        if (first := min(ranks.collect(look))) < len(found.ended):
            raise ModelError(_in_words(model, found, _OTHER_NUMBERS, found.ended[first]))
        ranks.each(lambda: _check_buffers(model, found, whole, axis.size))
        smallest = _SMALLEST * max(map(typical, whole.gradients.values()), default=0.0)
        for name, expected in whole.gradients.items():
            gradient = found.gradients.get(name)
            total = axis.all_reduce(torch.zeros_like(expected) if gradient is None else gradient)
            if not is_same(total, expected, smallest):
                layer = name.rpartition(".")[0]
                raise ModelError(f'domain={axis.size}: of "{layer}" {_OTHER_GRADIENT}')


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
        raise ModelError(_in_words(model, seen, str(seen.error))) from seen.error


def _check_buffers(model: torch.nn.Module, found: RecordedPass, whole: RecordedPass, size: int) -> None:
    """For buffers that a pass changes."""
    before = dict(model.named_buffers())
    changed = {name: its for name, its in whole.buffers.items() if not torch.equal(its, before[name])}
    smallest = _SMALLEST * max(map(typical, changed.values()), default=0.0)
    for name, expected in changed.items():
        if not is_same(found.buffers[name], expected, smallest):
            raise ModelError(
                f'domain={size}: the buffer "{name}" differs from that of one process, because it combines several '
                "rows of an image, or positions of a sequence: compute it from means or sums over them, or use "
                "domain=1"
            )


def _num_same(found: RecordedPass, whole: RecordedPass, rank: int) -> int:
    """Number of layers before the first whose outputs are neither those of one process nor this rank's rows of them."""
    for position, number in enumerate(found.ended):
        own, expected = found.calls[number].outputs, whole.calls[number].outputs
        if own is None or expected is None:
            continue
        if rows := rows_of(own):
            its = rows.ranges[rank]
            own, expected = own.movedim(rows.dim, 0), expected.movedim(rows.dim, 0)[its.start : its.stop]
        if not is_same(own, expected):
            return position
    return len(found.ended) - 1


def _in_words(model: torch.nn.Module, seen: RecordedPass, why: str, number: int | None = None) -> str:
    """The name of the layer that ranks cannot divide; by default the one that has raised."""
    if number is None:
        number = max(set(range(len(seen.calls))) - {*seen.ended}, default=0)
    name = seen.calls[number].name if seen.calls else ""
    layer = f'"{name}", a {type(model.get_submodule(name)).__qualname__},' if name else type(model).__qualname__
    return f"{layer} cannot be computed by rows on several ranks: {why}"
