"""Lets one of several ranks compute its part of a model alone, to measure its cost without the others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from math import prod
from typing import Any

from hpctrain.arrays.parts import new_array
from hpctrain.layout.layer_exchanges import AllToAll, Borders, LayerExchange, Sum
from hpctrain.nn.domain_axis import DomainAxis, Pair
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import Change, TensorAxis

Axes = tuple[DomainAxis, TensorAxis, ExpertAxis]
"""The ranks that divide images, layers and experts."""

Note = Callable[[LayerExchange], object]
"""Called with each communication that would take place."""


def without_communication(domain: DomainAxis, tensor: TensorAxis, experts: ExpertAxis, note: Note) -> Axes:
    """The same places on the same axes, without communication: arrays of other ranks have the right shapes and
    arbitrary numbers.
    """

    def sum_on(axis: str) -> Change:
        def add_up(array: Any) -> Any:
            note(Sum(axis, array.nbytes))
            return array

        return add_up

    def all_to_all_on(axis: str) -> Callable[..., list[Any]]:
        def exchange(arrays: Sequence[Any], lengths: Sequence[int] = ()) -> list[Any]:
            """The first rank has the largest part, and its own array has the same length as those of others for it."""
            note(AllToAll(axis, len(arrays) * arrays[0].nbytes))
            received = [new_array(arrays[0], (length,)) for length in lengths or [prod(its.shape) for its in arrays]]
            for array in received:
                array[...] = 0
            return received

        return exchange

    def swap(before: Any | None, after: Any | None) -> Callable[[], Pair]:
        given = [its.nbytes for its in (before, after) if its is not None]
        if given:  # otherwise this rank has whole images
            note(Borders("domain", max(given)))
        received = tuple(None if its is None else its + 0 for its in (before, after))
        return lambda: (received[0], received[1])

    return (
        replace(domain, sum=sum_on("domain"), swap=swap, all_to_all=all_to_all_on("domain")),
        replace(tensor, sum=sum_on("tensor"), start_sum=None, stack=None, all_to_all=all_to_all_on("tensor")),
        replace(experts, all_to_all=all_to_all_on("experts")),
    )
