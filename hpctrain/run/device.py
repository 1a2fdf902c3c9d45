"""The device of a rank: the CPU, or one of the GPUs of its node."""

from __future__ import annotations

from typing import Any

from hpctrain.collectives.group import Group
from hpctrain.errors import EnvironmentProblem
from hpctrain.run.missing_gpu import refuse_cpu


def use_torch_device(asked: str, group: Group) -> str:
    """The device of this rank for torch, e.g. "cuda:1", by `run.device`; "cuda" then also means this GPU."""
    import torch

    if asked != "cpu" and not torch.cuda.is_available():
        refuse_cpu(asked)
    return "cpu" if asked == "cpu" else str(group.device)


def describe_device(device: Any) -> str:
    """E.g. "cpu" or "cuda:0 (NVIDIA H100)", for a device of torch."""
    if not str(device).startswith("cuda"):
        return str(device)
    import torch

    return f"{device} ({torch.cuda.get_device_name(device)})"


def use_cupy_gpu(group: Group) -> None:
    """Let CuPy use the GPU of this rank. Raises EnvironmentProblem if there is none."""
    import cupy

    try:
        num_gpus = cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError as error:
        raise EnvironmentProblem(f'model.engine is "cupy", but CuPy does not find a GPU ({error})') from error
    cupy.cuda.Device(group.own_gpu(num_gpus)).use()
