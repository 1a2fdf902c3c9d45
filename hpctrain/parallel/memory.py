"""Memory for buckets: private, or shared by the ranks of a node if the model allows it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np

from hpctrain.arrays.library import dtype_name, gpu_arrays_of, library_of
from hpctrain.collectives.group import Group
from hpctrain.comm.copy_on_write import CopyOnWrite
from hpctrain.comm.shared_memory import View, claim_at_once, joined, shared_segments, whole_pages
from hpctrain.parallel.data.weight_partition import NodeSlices
from hpctrain.parallel.trainable import one_or_more


def private(like: Any, length: int) -> Any:
    """Private memory: a 1-D array of zeros, with the library, dtype and device of `like`."""
    array = library_of(like).empty(like, length)
    array[...] = 0
    return array


def private_arrays(like: Any, lengths: Sequence[int]) -> Iterator[Any]:
    """Each is allocated when it is taken, so it can have the memory of an array that the previous one has replaced."""
    return (private(like, length) for length in lengths)


class NodeMemory:
    """Arrays that all ranks of a node read and write. All ranks of the group call each method, in the same order.

    Raises SharedMemoryError on all of them if a node does not have enough memory.
    """

    def __init__(self, group: Group, slices: NodeSlices) -> None:
        self._group = group
        self._slices = slices

    def per_node(self, like: Any, lengths: Sequence[int], view: View | None = None) -> list[Any]:
        """1-D arrays for the node, with the dtype of `like`; a page is claimed by the owner of its first byte.

        They lie in one file, because ranks meet several times for each. `view`: of `shared_segments`.
        """
        dtype = host_dtype(like)
        starts = [0, *accumulate(whole_pages(length * dtype.itemsize) for length in lengths)][:-1]
        own_pages = []
        for start, length in zip(starts, lengths, strict=True):
            owned = self._slices.all_owned(length, dtype.itemsize)[self._group.local_rank]
            first, end = (start + whole_pages(edge * dtype.itemsize) for edge in (owned.start, owned.stop))
            own_pages.append((first, end))

        def claim(descriptor: int, _start: int, _stop: int, mapped: np.ndarray) -> str:
            failures = (claim_at_once(descriptor, first, end, mapped) for first, end in own_pages)
            return next(filter(None, failures), "")

        num_bytes = sum(end - first for first, end in own_pages)
        node, purpose = self._group.node_comm, "weights and optimizer state"
        share = partial(shared_segments, node, num_bytes, purpose, view=view, claim=claim)
        memory = joined(self._group.nodes.on_all_nodes(share))
        arrays = (memory[start:].view(dtype)[:length] for start, length in zip(starts, lengths, strict=True))
        return [wrap_like(like, array) for array in arrays]

    def per_rank(self, like: Any, length: int) -> tuple[Any, list[np.ndarray]]:
        """A 1-D array for each rank of the node, with the dtype of `like`.

        Returns this rank's own, of the library of `like`, and all of them as NumPy arrays in rank order.
        """
        dtype = host_dtype(like)
        segments = self._group.nodes.shared_memory(length * dtype.itemsize, "gradients")
        arrays = [segment.view(dtype) for segment in segments]
        return wrap_like(like, arrays[self._group.local_rank]), arrays


class StateViews:
    """Copy-on-write views of a node's optimizer state. Without them, `momentum.mul_(0.5)` acts once for each rank.

    Attributes:
        shown: the views that an optimizer shows, each with the node's bytes.
        num_edits: how often changes were copied from them; the same on all ranks of the node.
    """

    def __init__(self) -> None:
        self._files: dict[CopyOnWrite, np.ndarray] = {}
        self.shown: dict[CopyOnWrite, np.ndarray] = {}
        self.num_edits = 0

    def map(self, descriptor: int, shared: np.ndarray) -> np.ndarray:
        """Implements `View`: it returns the shared mapping, and keeps a second one."""
        if len(shared):  # a bucket may hold only an empty parameter, and an empty file cannot be mapped
            self._files[CopyOnWrite(descriptor, len(shared))] = shared
        return shared

    def view_of(self, flat: Any) -> Any:
        """Return this rank's view of a 1-D tensor, or the tensor itself if it is private."""
        for view, shared in self._files.items():
            start = flat.data_ptr() - shared.ctypes.data
            if 0 <= start < len(shared):
                self.shown[view] = shared
                return wrap_like(flat, view.array[start : start + flat.nbytes].view(host_dtype(flat)))
        return flat


@dataclass(frozen=True)
class StateMemory:
    """Memory for optimizer state: for each kind, such as a momentum, one 1-D array per bucket.

    Attributes:
        kept: for each bucket, the elements whose state this rank can access.
        is_whole: whether this is the state of all parameters; an optimizer then shows it.
        allocate: (like, lengths) yields 1-D zeros like `like`. All ranks that access them.
        gather: collects a value from each of these ranks.
        views: through which the loop sees the state.
    """

    kept: Sequence[slice]
    is_whole: bool
    allocate: Callable[[Any, Sequence[int]], Iterator[Any]]
    gather: Callable[[Any], list[Any]]
    views: StateViews = field(default_factory=StateViews)

    @classmethod
    def of_rank(cls, kept: Sequence[slice]) -> StateMemory:
        """Memory for this rank alone."""
        return cls(kept, False, private_arrays, lambda value: [value])


def host_dtype(like: Any) -> np.dtype[Any]:
    """The NumPy dtype for data in host memory that need no conversion; uint16 for the bits of bfloat16."""
    if like.itemsize == 2:
        return np.dtype(np.uint16 if dtype_name(like.dtype) == "bfloat16" else np.float16)
    view = library_of(like).view(library_of(like).empty(like, 0))
    assert view is not None, "see Plan.build: such a model does not share memory"
    return view.dtype


def wrap_like(like: Any, memory: np.ndarray) -> Any:
    """An array with the library and dtype of `like` that uses `memory`, which has its `host_dtype`."""
    array = library_of(like).wrap(memory)
    return array if array.dtype == like.dtype else array.view(like.dtype)


# Optimizers of torch that update each element independently, so that each rank can update any part.
ELEMENT_BY_ELEMENT = {
    "ASGD",
    "Adadelta",
    "Adagrad",
    "Adam",
    "AdamW",
    "Adamax",
    "NAdam",
    "RAdam",
    "RMSprop",
    "Rprop",
    "SGD",
}


def is_torch(model: Any) -> bool:
    """Whether it is a torch module, which can only exist where torch is imported."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(model, torch.nn.Module)


def is_on_gpu(model: Any) -> bool:
    """Whether some of its parameters are."""
    named = model.named_parameters() if hasattr(model, "named_parameters") else ()
    return any(gpu_arrays_of(getattr(parameter, "value", parameter)) is not None for _, parameter in named)


def like_weights(model: Any) -> Any:
    """An empty array with the library and device of its parameters; None if it has none, or on several devices."""
    named = model.named_parameters() if hasattr(model, "named_parameters") else ()
    arrays = [getattr(parameter, "value", parameter) for _, parameter in named]
    arrays = [array for array in arrays if getattr(array, "requires_grad", True)] or arrays
    if not arrays or any(getattr(array, "device", None) != getattr(arrays[0], "device", None) for array in arrays):
        return None
    return library_of(arrays[0]).empty(arrays[0], 0)


def has_complex_weights(model: Any) -> bool:
    """Whether it is a torch module that trains complex numbers."""
    return is_torch(model) and any(p.requires_grad and p.is_complex() for p in model.parameters())


def why_not_shared(model: Any, optimizer: Any) -> str:
    """The reason why the ranks of a node cannot share weights and gradients; empty if they can."""
    if not is_torch(model):
        return "they lie on a GPU" if is_on_gpu(model) else ""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if devices := {p.device.type for p in trained} - {"cpu"}:
        return f"they lie on {', '.join(sorted(devices))}"
    if has_complex_weights(model):
        return "some weights are complex"
    if types := {str(p.dtype) for p in trained} - {"torch.float32", "torch.float64"}:
        return f"sums of {', '.join(sorted(types))} need float32"
    return why_not_standard(model, optimizer)


def is_standard(optimizer: Any) -> bool:
    """Whether a torch optimizer is known by its class to update parts, with state that can live in flat arrays."""
    known = {getattr(sys.modules["torch"].optim, name, None) for name in ELEMENT_BY_ELEMENT}
    return type(optimizer) in known or hasattr(optimizer, "over_matrices")  # Muon, which gets whole matrices


def why_not_standard(model: Any, optimizer: Any) -> str:
    """The reason why the state of an optimizer, or of one of several, must stay with it; empty if it need not."""
    if not is_torch(model):
        return ""
    others = [type(one).__qualname__ for one in one_or_more(optimizer) if not is_standard(one)]
    return f"the optimizer {others[0]} may not update every element independently" if others else ""
