"""Finds out how ranks may divide the work of an optimizer, by steps on whole parameters against steps on parts."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout, suppress
from io import StringIO
from itertools import product
from typing import NamedTuple

import torch
from torch.optim import Optimizer

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.optim.options import OptionsChecksum
from hpctrain.parallel.adapters.torch_parameters import NUMBERS, options_of
from hpctrain.parallel.optimizers.torch_custom_optimizer import with_inner
from hpctrain.parallel.optimizers.torch_miniature import Miniature, MiniatureSteps, Selection
from hpctrain.parallel.optimizers.torch_outside_parameters import same_as_in_groups, without_gradient

_TOLERANCE = 1e-5  # of the distance that weights have moved; an optimizer may compute in float32


class TrialFailure(NamedTuple):
    """Why a division is not known to be right, and whether the trial has shown that it is wrong."""

    reason: str
    is_certain: bool = True


def _everything(number: int, tensor: torch.Tensor) -> torch.Tensor:
    return tensor


def _nothing(number: int, tensor: torch.Tensor) -> None:
    return None


def _even_parameters(number: int, tensor: torch.Tensor) -> torch.Tensor | None:
    return None if number % 2 else tensor


def _odd_parameters(number: int, tensor: torch.Tensor) -> torch.Tensor | None:
    return tensor if number % 2 else None


def _rows(number: int, tensor: torch.Tensor) -> torch.Tensor:
    return tensor[len(tensor) // 2 :] if tensor.dim() else tensor


def _columns(number: int, tensor: torch.Tensor) -> torch.Tensor:
    return tensor[:, tensor.shape[1] // 2 :] if tensor.dim() > 1 else tensor


def _elements(number: int, tensor: torch.Tensor) -> torch.Tensor:
    return tensor.flatten()[tensor.numel() // 2 :]


# For each division, what some of its ranks have.
_RANKS: dict[str, tuple[Selection, ...]] = {
    "central": (_nothing,),
    "pipeline": (_even_parameters, _odd_parameters),
    "tensor": (_rows, _columns),
    "shard": (_elements, _odd_parameters, _nothing),
}


def try_division(optimizer: Optimizer, division: str, *, shards_gradients: bool = False) -> TrialFailure | None:
    """Return None if ranks compute the updates of one process. `division`: central, pipeline, tensor or shard.

    `shards_gradients`: the parameters of the model have no gradients during a step.
    """
    if division in ("shard", "tensor") and len(with_inner([optimizer])) > 1:
        return TrialFailure("it wraps another optimizer")
    if division == "shard" and _keeps_ids(optimizer):
        return TrialFailure("it knows parameters by their id()")
    # State from the constructor may be needed, while that of earlier steps may not fit the stand-ins.
    for dtype, keeps_state in product((torch.float64, torch.float32), (True, False)):
        with _without_side_effects():
            try:
                miniature = Miniature(optimizer, dtype, keeps_state=keeps_state)
                whole = miniature.run(_everything)
            except Exception as error:
                reason = f"a trial on small tensors on the CPU raised {error!r}"
                continue
            failure = _try_parts(optimizer, miniature, whole, division)
            # Each further step moves what the optimizer keeps in globals, such as the counter of a warm-up.
            if failure or not miniature.has_used_model:
                return failure
            if division in ("pipeline", "tensor"):
                return _try_with_model(optimizer, division)
            return _try_without_gradients(optimizer) if shards_gradients else None
    return TrialFailure(reason, is_certain=False)


def _try_without_gradients(optimizer: Optimizer) -> TrialFailure | None:
    """Return a failure if its `step` gives other weights when the model has no gradients."""
    with suppress(Exception):  # such a trial shows nothing
        expected, repeated, found = (
            Miniature(optimizer, torch.float64, keeps_state=True, view=view).run(_everything)
            for view in (same_as_in_groups, same_as_in_groups, without_gradient)
        )
        is_random = not _has_same_weights(expected, repeated, _everything)
        if not is_random and not _has_same_weights(expected, found, _everything):
            return TrialFailure(
                "its step() takes gradients from the model, and not from self.param_groups; to clip, set clip_norm"
            )
    return None


def _try_with_model(optimizer: Optimizer, division: str) -> TrialFailure | None:
    """Return a certain failure of a trial in which the model, too, has only the parts of a rank."""
    with suppress(Exception):  # such as for masks with the real shapes of the weights
        miniature = Miniature(optimizer, torch.float64, keeps_state=True, view=same_as_in_groups)
        failure = _try_parts(optimizer, miniature, miniature.run(_everything), division)
        if failure and failure.is_certain:
            return failure
    return None


@contextmanager
def _without_side_effects() -> Iterator[None]:
    with generators_kept(), warnings.catch_warnings(), redirect_stdout(StringIO()):
        warnings.simplefilter("ignore")
        yield


def _try_parts(optimizer: Optimizer, miniature: Miniature, whole: MiniatureSteps, division: str) -> TrialFailure | None:
    first, *_, last = whole.history
    if first and all(torch.equal(first[number], last[number]) for number in first):
        return TrialFailure("it changed no weight in a trial", is_certain=False)
    for select in _RANKS[division]:
        try:
            part = miniature.run(select, as_pieces=division == "shard")
        except Exception as error:
            # Real stages have other parameters than those of the trial, and may not raise.
            return TrialFailure(f"a trial on a part of the weights raised {error!r}", division != "pipeline")
        if not _has_same_weights(whole, part, select):
            if not _has_same_weights(whole, miniature.run(_everything), _everything):
                return TrialFailure("its updates are random", is_certain=False)
            return TrialFailure("in a trial, it updated a part of the weights differently from the whole")
        if division != "pipeline" and OptionsChecksum().of([part.optimizer]) != OptionsChecksum().of([whole.optimizer]):
            return TrialFailure("it keeps numbers in param_groups that depend on all weights")
    if division in ("shard", "tensor"):
        for kind in _indivisible_state(optimizer, whole.optimizer):
            return TrialFailure(f'its state "{kind}" is neither a count of a parameter nor a tensor like it')
    return None


def _has_same_weights(whole: MiniatureSteps, part: MiniatureSteps, select: Selection) -> bool:
    for of_whole, of_part in zip(whole.history, part.history, strict=True):
        for number, weights in of_part.items():
            expected = select(number, of_whole[number])
            assert expected is not None
            if torch.equal(weights, expected):
                continue
            distance = float((expected - part.history[0][number]).nan_to_num(0, 0, 0).abs().max())
            rounding = 4 * torch.finfo(weights.dtype).eps
            if not torch.allclose(weights, expected, rtol=rounding, atol=_TOLERANCE * distance, equal_nan=True):
                return False
    return True


def _indivisible_state(optimizer: Optimizer, twin: Optimizer) -> Iterator[str]:
    """Yield the kinds of state that could not be saved from parts, and loaded into other parts."""
    dtypes = {parameter.dtype for parameter in options_of(optimizer)}
    for key, state in twin.state.items():
        if not torch.is_tensor(key):
            yield str(key)
            continue
        if not isinstance(state, Mapping):
            yield "state[parameter]"
            continue
        for kind, value in state.items():
            if not torch.is_tensor(value):
                fits = isinstance(value, int | float | str | None)
            elif kind in NUMBERS:
                fits = value.dim() == 0
            else:
                fits = value.shape == key.shape and value.dtype in (key.dtype, *dtypes)
            if not fits:
                yield kind


def _keeps_ids(optimizer: Optimizer) -> bool:
    """Whether it has a collection of `id(parameter)`, in which it would find neither stand-ins nor pieces."""
    ids = {*map(id, options_of(optimizer))}
    collections = (value for value in vars(optimizer).values() if isinstance(value, set | frozenset | dict | list))
    return any(isinstance(key, int) and key in ids for collection in collections for key in collection)
