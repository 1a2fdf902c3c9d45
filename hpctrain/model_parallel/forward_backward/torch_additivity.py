"""Tests whether a loss is additive: whether that of two groups of samples together is the sum of their losses."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Any

import torch

from hpctrain.errors import CommunicationError, is_out_of_memory
from hpctrain.layout.blocks import block
from hpctrain.torch_support.torch_part import plain

Evaluate = Callable[[Sequence[torch.Tensor], int], tuple[torch.Tensor, Sequence[torch.Tensor]]]
"""From the tensors of some samples, and their number, to the loss and the tensors on the way: at least itself."""

_Cut = tuple[int, bool] | None
"""The dim of a tensor that has the samples, and whether they take turns in it; None: it has none."""

_ROUNDING = {2: 0.05, 4: 1e-4, 8: 1e-9}  # relative tolerance of a sum, by the bytes of the shortest floating-point type


@dataclass(frozen=True)
class AdditivityResult:
    """The result of a test.

    Attributes:
        mismatch: the numbers that show that the loss is no sum, as text; empty if they agree.
        is_conclusive: whether the losses were finite, and not 0.
        is_linear: whether for twice the samples each tensor on the way had twice the size or twice the value. Then no
            other samples can make a difference, as padding does for a mean over tokens.
        grows_with_samples: despite a mismatch, twice the samples had twice the loss, so it is not a plain mean.
    """

    mismatch: str = ""
    is_conclusive: bool = True
    is_linear: bool = False
    grows_with_samples: bool = False


@torch.no_grad()
def check_additivity(
    evaluate: Evaluate, tensors: Sequence[torch.Tensor | None], targets: range, num_samples: int
) -> AdditivityResult | None:
    """Compare the losses of two groups of samples with that of both. None if `evaluate` raises an exception.

    `tensors`: with `num_samples` samples each; None for those that the loss does not use. Those numbered `targets` have
    samples on the first axis. For the others this is only likely, so the loss passes if it does for any of their dims.
    """
    layouts = dict.fromkeys(
        tuple(
            None if tensor is None else (0, False) if number in targets else cut_of(tensor.shape, num_samples)
            for number, tensor in enumerate(tensors)
        )
        for cut_of in (_samples_first, _samples_second, _samples_in_turn, _samples_exactly)
    )
    gpus = {tensor.device for tensor in tensors if tensor is not None and tensor.is_cuda}
    first = None
    with warnings.catch_warnings(), torch.random.fork_rng(gpus):
        warnings.simplefilter("ignore")
        for cuts in layouts:
            found = _Groups(evaluate, tensors, cuts, targets, num_samples).test()
            if found and not found.mismatch:
                return found
            first = first or found
    return first


def _samples_first(shape: Sequence[int], number: int) -> _Cut:
    """Also if positions are in the same dim: (samples * positions, ...)."""
    if shape and shape[0] % number and number in shape:
        return shape.index(number), False
    return (0, False) if shape and shape[0] >= number else None


def _samples_second(shape: Sequence[int], number: int) -> _Cut:
    """(positions, samples, ...)"""
    return (1, False) if len(shape) > 1 and shape[1] == number != shape[0] else _samples_first(shape, number)


def _samples_in_turn(shape: Sequence[int], number: int) -> _Cut:
    """(positions * samples, ...)"""
    return (0, True) if shape and shape[0] > number and not shape[0] % number else _samples_first(shape, number)


def _samples_exactly(shape: Sequence[int], number: int) -> _Cut:
    """Other tensors are the same for all samples, such as weights."""
    return (0, False) if shape and shape[0] == number else None


class _Groups:
    """The losses of groups of samples, for one assumption of where tensors have them."""

    def __init__(
        self,
        evaluate: Evaluate,
        tensors: Sequence[torch.Tensor | None],
        cuts: Sequence[_Cut],
        targets: range,
        num_samples: int,
    ) -> None:
        self._evaluate, self._tensors, self._cuts = evaluate, tensors, cuts
        self._targets, self._num_samples = targets, num_samples

    def test(self) -> AdditivityResult | None:
        size = (self._num_samples + 1) // 2  # so two groups need no more memory than the loss itself
        first, last = [*range(size)], [*range(self._num_samples - size, self._num_samples)]
        alone, doubled = self._compute(first), self._compute(first, first)
        if alone is None or doubled is None:
            return None
        used = (*alone[1], *(tensor for tensor in self._tensors if tensor is not None))
        rounding = max((_ROUNDING.get(x.itemsize, 0.05) for x in used if x.is_floating_point()), default=1e-9)
        once, twice = alone[0], doubled[0]
        if _differ(once, once, twice, rounding):
            return AdditivityResult(f"{once:.6g} for some samples, and {twice:.6g} when each was used twice")
        is_linear = len(alone[1]) > 1 and all(
            _has_doubled(*x, rounding) for x in zip(alone[1], doubled[1], strict=False)
        )
        del alone, doubled, used
        # One sample, or samples with the same padding, show too little: so some groups are made up.
        changes = [None] if last != first else []
        for change in (*changes, *(() if is_linear and changes else (_some_lowest, _highest_lowest))):
            other, both = self._compute([], last, change), self._compute(first, last, change)
            if other and both and _differ(once, other[0], both[0], rounding):
                return AdditivityResult(
                    f"{once:.6g} and {other[0]:.6g} for two groups of samples, and {both[0]:.6g} for both",
                    grows_with_samples=True,
                )
        return AdditivityResult(is_conclusive=bool(once) and isfinite(once), is_linear=is_linear)

    def _compute(
        self, first: Sequence[int], second: Sequence[int] = (), change: _Change | None = None
    ) -> tuple[float, Sequence[torch.Tensor]] | None:
        """The loss of two groups together; None after an exception. With a `change`, the second group is made up."""
        try:
            loss, on_the_way = self._evaluate(
                [*self._selected([*first, *second], len(first), change)], len([*first, *second])
            )
            return float(loss.sum()), on_the_way
        except Exception as error:
            if is_out_of_memory(error) or isinstance(error, CommunicationError):
                raise
            return None

    def _selected(self, samples: Sequence[int], num_kept: int, change: _Change | None) -> Iterator[torch.Tensor]:
        for number, (tensor, cut) in enumerate(zip(self._tensors, self._cuts, strict=True)):
            if tensor is None or cut is None:
                yield tensor  # type: ignore[misc]
                continue
            dim, in_turn = cut
            length, before = tensor.shape[dim], (slice(None),) * dim
            if in_turn:
                rows = [(start + s, k) for start in range(0, length, self._num_samples) for k, s in enumerate(samples)]
            else:
                blocks = [range(length)[block(length, self._num_samples, sample)] for sample in samples]
                rows = [(row, k) for k, of_sample in enumerate(blocks) for row in of_sample]
            # An index, because ranks may have the logits of some classes only.
            index: Any = (*before, [row for row, _ in rows])
            selected = tensor[index]
            if change and type(selected) is torch.Tensor:
                second: Any = (*before, [place for place, (_, k) in enumerate(rows) if k >= num_kept])
                if number in self._targets and not tensor.is_complex():
                    selected[second] = change(selected[second], tensor)
                elif tensor.is_floating_point():
                    selected[second] *= 0.75
            yield selected


_Change = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""From the targets of a group, and of all samples, to other targets. These have other padding if any sample has some.

Values only become smaller, so that class numbers stay valid.
"""


def _some_lowest(some: torch.Tensor, every: torch.Tensor) -> torch.Tensor:
    is_other = some != every.min()
    is_second = is_other.flatten().cumsum(0).view(some.shape) % 2 == 0
    return torch.where(is_other & is_second, every.min(), some)


def _highest_lowest(some: torch.Tensor, every: torch.Tensor) -> torch.Tensor:
    return torch.where(some == every.max(), every.min(), some)


def _differ(first: float, second: float, both: float, rounding: float) -> bool:
    return isfinite(first + second + both) and abs(both - first - second) > rounding * (abs(first) + abs(second))


def _has_doubled(once: torch.Tensor, twice: torch.Tensor, rounding: float) -> bool:
    with plain():
        if once.shape != twice.shape:
            return twice.numel() == 2 * once.numel()
        return bool(((twice * 0.5 - once * 1.0).abs() <= rounding * (once * 1.0).abs()).all())
