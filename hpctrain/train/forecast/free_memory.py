"""The memory that is available to a rank for its part of a model."""

from __future__ import annotations

import resource
from pathlib import Path

from hpctrain.comm.available_memory import free_memory
from hpctrain.job.settings import Job

_COUNTED_SHARE = 0.8
"""Fraction of memory for weights, gradients, optimizer state and activations.

Gradients of single layers, messages and memory kept by the allocator need the rest: `benchmarks/sharded_memory.py`
measures how much.
"""


def free_bytes(job: Job, ranks_per_node: int) -> float:
    """Free memory for one rank: its equal share of the device that the job computes on; inf if unknown."""
    if not (num_gpus := num_gpus_of(job)):
        return _COUNTED_SHARE * min(free_memory() / ranks_per_node, _left_by_limits())
    if job.model.engine == "cupy":
        import cupy

        return _of_gpu(cupy.cuda.runtime.memGetInfo()[0], num_gpus, ranks_per_node)
    import torch

    return _of_gpu(torch.cuda.mem_get_info()[0], num_gpus, ranks_per_node)


def num_gpus_of(job: Job) -> int:
    """Number of GPUs of this node that the job uses; 0 if it computes on the CPU."""
    if job.model.engine == "cupy":
        import cupy

        num_gpus: int = cupy.cuda.runtime.getDeviceCount()
        return num_gpus
    if job.model.engine == "torch" and job.run.device != "cpu":
        import torch

        return torch.cuda.device_count() if torch.cuda.is_available() else 0
    return 0


def _of_gpu(num_bytes: int, num_gpus: int, ranks_per_node: int) -> float:
    return _COUNTED_SHARE * num_bytes / -(-ranks_per_node // num_gpus)


def _left_by_limits() -> float:
    """The memory that the shell's `ulimit -v` and `ulimit -d` still allow to this process."""
    pages = Path("/proc/self/statm").read_text().split()
    taken = {resource.RLIMIT_AS: int(pages[0]), resource.RLIMIT_DATA: int(pages[5])}
    limits = {kind: resource.getrlimit(kind)[0] for kind in taken}
    left = (its - taken[kind] * resource.getpagesize() for kind, its in limits.items() if its != resource.RLIM_INFINITY)
    return min(left, default=float("inf"))
