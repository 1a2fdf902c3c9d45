"""Checks the arguments of a group's methods before anything is sent."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from operator import index
from typing import Any

import numpy as np

from hpctrain.arrays.library import ArrayLibrary, library_of
from hpctrain.base.notes import warn_caller, warning
from hpctrain.collectives.calls import PayloadInfo
from hpctrain.comm.call_site import is_in_package
from hpctrain.errors import CommunicationError

_MOST_COLOR = 2**31 - 1  # of MPI, as the largest key


def check_readable(call: str, array: Any) -> ArrayLibrary:
    """The library of an array that `call` can send; raises CommunicationError for any other."""
    library = library_of(array)
    if obstacle := library.obstacle(array):
        raise CommunicationError(f"{call} of an array of shape {tuple(array.shape)} that {obstacle}")
    return library


def check_writable(call: str, array: Any) -> ArrayLibrary:
    """The same for an array into which `call` writes its result."""
    library = check_readable(call, array)
    if isinstance(array, np.ndarray) and not array.flags.writeable:
        raise CommunicationError(f"{call} cannot write into a read-only array: pass a copy")
    if library.is_overlapping(array):
        raise CommunicationError(
            f"{call} cannot write into an array of shape {tuple(array.shape)} in which several elements share "
            "the same memory (expanded or overlapping strides): pass a copy"
        )
    library.mark_changed(array)
    return library


def warn_of_lost_gradient(call: str, *arrays: Any) -> None:
    """Warn the user who has called a method of a group, if autograd follows an array but cannot follow the result."""
    if not any(getattr(array, "requires_grad", False) for array in arrays):
        return
    if is_in_package(sys._getframe(2)) or not sys.modules["torch"].is_grad_enabled():  # ours have backward passes
        return
    remedy = "call it in a torch.autograd.Function whose backward() sends the gradients back"
    if call.startswith("all_gather"):
        remedy = (
            "use run.gather(x) of hpctrain.Run. Without a run, put x back in its rows, as in `whole = "
            "world.all_gather(x.detach()); whole[start : start + len(x)] = x`, and multiply a loss that every rank "
            "computes from `whole` by world.size, because gradients are averaged"
        )
    warn_caller(
        warning(
            "gradient-lost",
            f"{call}() got a tensor x that requires a gradient, but no gradient flows back from its result. If you "
            f"need none, pass x.detach(). Otherwise {remedy}",
        ),
        stacklevel=3,
    )


def any_length(call: str, array: Any) -> PayloadInfo:
    """Description of an input of all_gather: lengths of the first axis may differ."""
    check_readable(call, array)
    return PayloadInfo(array.dtype, array.nbytes, shape_but_length(array))


def shape_but_length(array: Any) -> str:
    """The part of the shape that must be the same on all ranks for a concatenation: "(any, 3)"."""
    return "(any" + "".join(f", {length}" for length in array.shape[1:]) + ")"


def one_for_each(call: str, arrays: Sequence[Any], size: int) -> PayloadInfo:
    """Description of the inputs of all_to_all: lengths may differ, and there is one array for each of `size` ranks."""
    if len(arrays) != size:
        raise CommunicationError(f"{call}: {len(arrays)} arrays for {size} ranks")
    for array in arrays:
        check_readable(call, array)
    return PayloadInfo(arrays[0].dtype, sum(array.nbytes for array in arrays))


def check_colors(gathered: Sequence[tuple[Any, Any]]) -> None:
    """Raise CommunicationError if the color and key of a rank, given in rank order, cannot be used for a split."""
    for rank, (color, key) in enumerate(gathered):
        if not (_is_between(0, color) and _is_between(-_MOST_COLOR - 1, key)):
            raise CommunicationError(
                f"split: rank {rank} passes color={color!r}, key={key!r}, but colors are whole numbers from 0 to "
                f"{_MOST_COLOR}, and keys from {-_MOST_COLOR - 1}. Each rank gets a group; one that needs none can "
                "pass a color of its own"
            )


def check_members(ranks: Sequence[int], own: int, size: int) -> None:
    """Raise CommunicationError if `ranks` are not different ranks of a group of `size`, including this one."""
    if own not in ranks or len({*ranks}) < len(ranks) or not all(0 <= rank < size for rank in ranks):
        raise CommunicationError(
            f"create_group({list(ranks)}) on rank {own} of {size}: pass different ranks from 0 to {size - 1}, and call "
            "it on these only"
        )


def _is_between(least: int, number: Any) -> bool:
    try:
        return least <= index(number) <= _MOST_COLOR
    except TypeError:
        return False
