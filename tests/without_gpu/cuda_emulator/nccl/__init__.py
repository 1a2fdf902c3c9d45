"""A stand-in for torch's ProcessGroupNCCL. It moves real numbers, and raises where NCCL would hang or corrupt data.

backend.cpp -> process_group.py -> communicator.py -> links.py
torch's API    its calls as        their order and    sockets, and
               operations.py       their stream       deadlocks
"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist

from cuda_emulator import build, library
from cuda_emulator.nccl.communicator import Communicator, Started
from cuda_emulator.nccl.process_group import DEFAULT_TIMEOUT, Options


def install() -> None:
    spec = importlib.util.spec_from_file_location("backend", build.nccl_library())
    backend = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(backend)
    group = backend.ProcessGroupNCCL
    group.Options, group._set_default_timeout = Options, group.set_timeout
    for module in (torch._C._distributed_c10d, dist, dist.distributed_c10d):
        module.ProcessGroupNCCL = group
    dist.distributed_c10d._NCCL_AVAILABLE = True
    dist.constants.default_pg_nccl_timeout = dist.distributed_c10d.default_pg_nccl_timeout = DEFAULT_TIMEOUT
    library.shared.finish_communication = _finish_communication


@contextmanager
def logged() -> Iterator[list[Started]]:
    """A list that grows with each operation that this rank starts inside the block."""
    Communicator.logs.append([])
    try:
        yield Communicator.logs[-1]
    finally:
        Communicator.logs.pop()


@contextmanager
def failing_connect() -> Iterator[None]:
    """Creating a communicator raises on this rank. As with NCCL, the other ranks wait for it."""
    Communicator.connects = False
    try:
        yield
    finally:
        Communicator.connects = True


@contextmanager
def blocking_launches(block: bool = True) -> Iterator[None]:
    """Each launch waits until the hosts of its peers have made it too. All ranks."""
    before, Communicator.launches_block = Communicator.launches_block, block
    try:
        yield
    finally:
        Communicator.launches_block = before


def inject_error(error: str = "COMM_ERROR", newest_only: bool = False) -> None:
    """Break the communicators of this rank: `get_error()` has this name, and later operations never end."""
    for communicator in Communicator.open[-1 if newest_only else 0 :]:
        communicator.links.stall(error)


@library.FinishCommunication
def _finish_communication() -> None:
    for communicator in list(Communicator.open):
        communicator.finish()
