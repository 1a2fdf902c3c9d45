"""Hands the collectives of tensors on GPUs to torch's process group for NCCL, whose works and futures callers get."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import HashStore, ProcessGroup, ReduceOp, Work  # type: ignore[attr-defined]

from hpctrain.arrays.library import dtype_name
from hpctrain.collectives.device.backend import connect
from hpctrain.collectives.group import Group
from hpctrain.torch_support import internals

NUM_COMPARED = 256
"""NCCL hangs or corrupts data if calls differ. Hosts compare only the first ones, because they must meet for it."""

_DTYPES = "bool", "uint8", "int8", "int32", "int64", "float16", "bfloat16", "float32", "float64"
_BITWISE = ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR
_ANY_LENGTHS = "allgather", "reduce_scatter", "gather", "gather_single", "scatter", "alltoall", "all_to_all_single"

OLD_NAMES = {
    "all_gather_single": "_allgather_base",
    "all_gather_single_coalesced": "allgather_into_tensor_coalesced",
    "gather_single": "gather_into_tensor",
    "reduce_scatter_single": "_reduce_scatter_base",
    "reduce_scatter_single_coalesced": "reduce_scatter_tensor_coalesced",
    "all_to_all_single": "alltoall_base",
}
"""The names of methods before torch renamed them."""


class DeviceGroup:
    """The communicator of one process group, which its first collective on a GPU creates."""

    def __init__(self, group: Group, timeout: timedelta, compare: Callable[[str, str], Work]) -> None:
        """`compare` starts to compare a call, given its name and description, on all ranks."""
        self._group = group
        self._timeout = timeout
        self._compare = compare
        self._comparisons: deque[Work] = deque()
        self._num_calls = 0
        self._backend: Any = None
        self._process_group: Any = None

    def accepts(self, name: str, arguments: list[Any]) -> bool:
        """Whether `start` can make this call; else it goes through the host. All ranks get the same answer.

        Raises DistBackendError if the calls of ranks differ.
        """
        if not torch.cuda.is_initialized() and self._group.device_path != "gloo":  # type: ignore[no-untyped-call]
            return False
        tensors = [leaf for leaf in internals.tree_leaves(arguments) if isinstance(leaf, torch.Tensor)]
        op = getattr(arguments[-1], "reduceOp", arguments[-1])
        op = getattr(op, "op", op) if isinstance(op, ReduceOp) else None  # a RedOpType counts as an instance
        if not tensors or op in _BITWISE or not all(map(self._is_supported, tensors)):
            return False
        self._check(name, tensors, op, arguments[-1])
        return self._backend is not None or self._open(tensors[0])

    def start(self, name: str, arguments: list[Any]) -> Any:
        """Call this method of NCCL's group, which writes to its first argument. Returns its work, if it has one."""
        method = getattr(self._process_group, name, None) or getattr(self._process_group, OLD_NAMES[name])
        plain = internals.tree_map_only(torch.Tensor, _contiguous, arguments)
        work = method(*plain)
        for target, copy in zip(internals.tree_leaves(arguments[0]), internals.tree_leaves(plain[0]), strict=True):
            if copy is not target:
                if work is not None:
                    work.wait()
                target.data.copy_(copy)
        return work

    def set_timeout(self, timeout: timedelta) -> None:
        """Applies to operations that are started later."""
        self._timeout = timeout
        if self._backend is not None:
            self._backend.process_group.set_timeout(timeout)

    def abort(self) -> None:
        """Give up all operations."""
        if self._backend is not None:
            self._backend.abort()

    def _is_supported(self, tensor: torch.Tensor) -> bool:
        is_plain = tensor.layout == torch.strided and dtype_name(tensor.dtype) in _DTYPES
        return is_plain and self._group.may_transport(tensor)

    def _check(self, name: str, tensors: list[torch.Tensor], op: Any, options: Any) -> None:
        """An asynchronous call must not wait for other ranks, so a later call raises its error."""
        self._num_calls += 1
        is_checked = self._group.calls.checked
        if self._num_calls <= NUM_COMPARED or is_checked:
            description = name + ("" if op is None else f" ({op.name})")
            description += f" with root {options.rootRank}" if hasattr(options, "rootRank") else ""
            lengths = "" if name in _ANY_LENGTHS else f"{[tensor.numel() for tensor in tensors]} "
            description += f" of {lengths}{dtype_name(tensors[0].dtype)} on {tensors[0].device.type}"
            self._comparisons.append(self._compare(name, description))
        may_wait = is_checked or self._backend is None or not getattr(options, "asyncOp", True)
        while self._comparisons and (may_wait or self._comparisons[0].is_completed()):
            self._comparisons.popleft().wait()

    def _open(self, like: torch.Tensor) -> bool:
        transport = self._group.transport(like)
        if transport is None:
            return False
        if self._group.size == 1:  # its transport needs no communicator
            connect(transport.backend, self._group.comm, "nccl")
        self._backend = transport.backend
        self.set_timeout(self._timeout)
        # As in init_process_group: a backend has only some of the methods of a group.
        kind = ProcessGroup.BackendType.NCCL if like.is_cuda else ProcessGroup.BackendType.GLOO
        self._process_group = ProcessGroup(HashStore(), self._group.rank, self._group.size)
        self._process_group._set_default_backend(kind)
        self._process_group._register_backend(torch.device(like.device.type), kind, self._backend.process_group)
        return True


def _contiguous(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if tensor.is_contiguous() else tensor.detach().contiguous()
