"""Tries the `_update` of a user's optimizer on made-up numbers, for mistakes that training would not show.

A step gives `_update` flat blocks, whose ends depend on the buckets and on the ranks, and a checkpoint has only the
slots. So the trial compares one call on a whole array with calls on its pieces, each by a new copy of the optimizer.
"""

from __future__ import annotations

import copy
from typing import Any

import numpy as np

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.arrays.library import library_of

_LENGTH = 24
_WHOLE = (slice(0, _LENGTH),)
_PIECES = slice(0, 1), slice(1, 8), slice(8, _LENGTH)
_STEPS = (*range(1, 9), 100_800)  # the last one is after any warm-up, and a multiple of the usual periods
_LR = 0.5
_TOLERANCE = 1e-3  # relative to the change in a step


def mistake_in_update(optimizer: Any, like: Any) -> str:
    """What is wrong with `_update`, as the end of a sentence; else empty. `like`: has the library and the dtype."""
    random = np.random.RandomState(0)
    start = np.zeros((1 + len(optimizer.slots), _LENGTH), like.dtype)  # the weights, and then each slot
    start[0] = random.normal(size=_LENGTH)
    sizes = np.logspace(-3, 2, len(_STEPS))  # a clipping may begin only at a large norm
    gradients = (random.normal(size=(len(_STEPS), _LENGTH)) * sizes[:, None]).astype(like.dtype)

    with generators_kept(), np.errstate(all="ignore"):
        try:
            whole = _history(optimizer, like, start, gradients, _WHOLE)
        except Exception:  # the optimizer may have a schedule that ends before the last of these steps
            gradients = gradients[:-1]
            whole = _history(optimizer, like, start, gradients, _WHOLE)
        if not _are_alike(whole, _history(optimizer, like, start, gradients, _PIECES), start):
            return (
                "gives another result if _update gets the same weights in several pieces, as it does in training. The "
                "update of a weight may depend only on that weight, its gradient, its slots and self.num_steps: so use "
                "no norms, means or random numbers, and keep no counters or arrays in self. To clip, set clip_norm"
            )

        # An assignment such as `value = value - step` changes only a local name.
        with_other_gradients = _history(optimizer, like, start, gradients * -2, _WHOLE)
        if np.array_equal(whole[:, 0], with_other_gradients[:, 0]):
            return (
                "does not move the weights by their gradient: _update must change them in place, as in value -= step, "
                "and not by value = value - step"
            )
        if np.array_equal(whole[:, 0], _history(optimizer, like, start, gradients, _WHOLE, _LR / 2)[:, 0]):
            return "ignores the argument lr of _update, which has the schedule and lr_factors: multiply the step by it"
        for row, name in enumerate(optimizer.slots, start=1):
            if whole[:, row].any():
                continue
            # The options may leave a slot unused. It is a mistake only if the weights depend on the slot.
            filled = start.copy()
            filled[row] = 100
            with_filled_slot = _history(optimizer, like, filled, gradients, _WHOLE)
            if not np.array_equal(whole[:, 0], with_filled_slot[:, 0], equal_nan=True):
                return (
                    f'reads its slot "{name}", but never changes it: _update must do that in place, as in '
                    f"{name}[...] = new, and not by {name} = new"
                )
    return ""


def _history(
    optimizer: Any, like: Any, start: np.ndarray, gradients: np.ndarray, pieces: tuple[slice, ...], lr: float = _LR
) -> np.ndarray:
    """The weights and the slots after each step, (steps, *start.shape)."""
    library = library_of(like)

    def upload(values: np.ndarray) -> Any:
        array = np.empty_like(like, shape=values.shape)
        library.from_host(values, array)
        return array

    arrays, history = upload(start), []
    tried = _copy_for_trial(optimizer)
    for num_steps, gradient in zip(_STEPS, upload(gradients), strict=False):
        for piece in pieces:
            if len(pieces) > 1:  # as on another rank, or after a resume
                tried = _copy_for_trial(optimizer)
            tried.num_steps = num_steps
            value, *slots = (arrays[row, piece] for row in range(len(start)))
            try:
                tried._update(value, gradient[piece], slots, np.empty_like(value), lr)
            except Exception as error:
                error.add_note(f"in a trial of _update, whose arrays have one dimension and here {len(value)} numbers")
                raise
        history.append(library.to_host(arrays))
    return np.stack(history)


def _copy_for_trial(optimizer: Any) -> Any:
    """Its attributes may be changed. A deep copy would include the model, and fail for an attribute such as `xp`."""
    other = copy.copy(optimizer)
    for name, value in vars(optimizer).items():
        if isinstance(value, list | dict | set):
            vars(other)[name] = copy.copy(value)
    other.lr = _LR
    return other


def _are_alike(history: np.ndarray, other: np.ndarray, start: np.ndarray) -> bool:
    """Vector instructions may round the last numbers of an array differently."""
    changes = np.abs(np.diff(history, axis=0, prepend=start[None]))
    allowed = _TOLERANCE * np.cumsum(changes, axis=0) + 8 * np.finfo(start.dtype).eps * np.abs(history)
    return not (np.abs(history - other) > allowed).any()
