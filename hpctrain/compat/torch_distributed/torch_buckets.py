"""Gradient buckets of DistributedDataParallel in memory that the ranks of a node share.

DistributedDataParallel fills the same buckets in each step and passes them to `allreduce`. From the second time on they
are summed in place, by `NodeCollectives`. Other tensors are not moved, because NumPy and other libraries may hold their
address.

Forcing `gradient_as_bucket_view=True` would save DDP's own copies too, but a gradient that a script keeps would change.
"""

from __future__ import annotations

import os
import resource
import sys
from contextlib import suppress

import torch
from torch.utils.weak import WeakTensorKeyDictionary

from hpctrain.collectives import node_collectives
from hpctrain.collectives.node_collectives import NOT_OPEN, OpenArray
from hpctrain.comm.shared_memory import SHM

_AUTOGRAD = "torch.autograd.graph"  # autograd runs hooks written in C++


class Buckets:
    """The buckets of one process group, on one node."""

    def __init__(self) -> None:
        self._seen = WeakTensorKeyDictionary()

    def find(self, tensor: torch.Tensor) -> OpenArray:
        """The position of `tensor` in shared memory.

        Must be called by the decorated method that torch calls, for a complete tensor.
        """
        caller = sys._getframe(2).f_back  # None in the threads that autograd has for GPUs
        if caller is None or caller.f_globals.get("__name__") != _AUTOGRAD:
            return NOT_OPEN
        if tensor not in self._seen:  # after the first step there are others
            self._seen[tensor] = None
            return NOT_OPEN
        if self._seen[tensor] is None:
            self._seen[tensor] = _shared(tensor)
        found: OpenArray = self._seen[tensor]
        return found


def _shared(tensor: torch.Tensor) -> OpenArray:
    """Move a tensor, with all its views, into shared memory, if possible."""
    storage = tensor.untyped_storage()
    is_whole = tensor.is_cpu and tensor.is_contiguous() and storage.nbytes() == tensor.nbytes
    is_movable = is_whole and storage.resizable()  # no NumPy array uses it
    is_long = tensor.nbytes > node_collectives.PIECE_BYTES  # shorter ones are copied anyway
    if is_movable and is_long and _has_room(2 * tensor.nbytes) and _has_descriptors():
        with suppress(RuntimeError):  # there is no room for it any more
            descriptor, _ = storage._share_fd_cpu_()
            return OpenArray(f"/proc/{os.getpid()}/fd/{descriptor}")
    return NOT_OPEN


def _has_room(num_bytes: int) -> bool:
    """Whether shared memory is large enough; containers often have only 64 MiB."""
    system = os.statvfs(SHM)
    return system.f_bavail * system.f_frsize > num_bytes


def _has_descriptors() -> bool:
    """Whether less than half of the limit of open files is used: torch keeps one open for each shared tensor."""
    return 2 * len(os.listdir("/proc/self/fd")) < resource.getrlimit(resource.RLIMIT_NOFILE)[0]
