"""What a job is told if it pays for GPUs, and computes on none."""

from __future__ import annotations

import ctypes
import sys
from pathlib import Path

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import is_set, job_has_gpus, visible_gpus

# A script may use torch only for its data, and one of these on the GPU.
_OTHER_GPU_LIBRARIES = ("cupy", "jax", "tensorflow")
_CONTAINER_VARIABLES = ("APPTAINER_CONTAINER", "SINGULARITY_CONTAINER")


def refuse_cpu(asked: str) -> None:
    """Raise EnvironmentProblem if `run.device`, or the job, needs a GPU. Call it if torch finds none."""
    if asked == "cuda":
        raise EnvironmentProblem(
            f'run.device is "cuda", but torch does not find a GPU: {likely_cause()}. To compute on CPUs, set '
            "run.device=cpu"
        )
    if asked == "auto" and _has_idle_gpus():
        raise EnvironmentProblem(
            f"this Slurm job holds GPUs, but torch does not find one: {likely_cause()}. To compute on CPUs, ask for no "
            "GPUs, or set run.device=cpu"
        )


def notes_on_idle_gpus(asked: str, *, is_adopted: bool) -> list[str]:
    """For a run that computes on no GPU, and has not been refused. `asked`: its `run.device`."""
    if asked == "cpu" or not _has_idle_gpus():
        return []
    torch = sys.modules.get("torch")
    cause = "it computes with NumPy, or with another library that uses only CPUs"
    if torch and not torch.cuda.is_available() and is_adopted:
        cause = f"torch does not find one: {likely_cause()}"
    elif torch and is_adopted:
        cause = "the script has put nothing on one"
    return [f"warning: this Slurm job holds GPUs that stay idle, because {cause}"]


def _has_idle_gpus() -> bool:
    return job_has_gpus() and not any(map(sys.modules.get, _OTHER_GPU_LIBRARIES))


def likely_cause() -> str:
    """Why torch finds no GPU, and what to do about it."""
    import torch

    is_for_amd = bool(torch.version.hip)
    has_nvidia, has_amd = Path("/dev/nvidiactl").exists(), Path("/dev/kfd").exists()
    if not (torch.version.cuda or is_for_amd):
        return f"torch {torch.__version__} in {sys.executable} is built for CPUs only, so install one for these GPUs"
    if has_nvidia != has_amd and has_amd != is_for_amd:
        maker, platform = ("AMD", "ROCm") if has_amd else ("NVIDIA", "CUDA")
        return (
            f"this node has {maker}'s GPUs, and torch {torch.__version__} is for others, so install one for {platform}"
        )
    for name, value in visible_gpus().items():
        if value in ("", "-1", "NoDevFiles"):
            return f"{name}={value!r} hides all, so check the set-up, and the launcher's options for GPUs"
    if any(map(is_set, _CONTAINER_VARIABLES)) and not (has_amd if is_for_amd else _has_cuda_driver()):
        return f"the container lacks the host's driver, so add {'--rocm' if is_for_amd else '--nv'} to its command"
    try:
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (RuntimeError, AssertionError) as error:  # it names a driver that is missing or too old
        return f"it says: {' '.join(str(error).split()).rstrip('.')}"
    return "check this node with `hpctrain doctor --gpu`"


def _has_cuda_driver() -> bool:
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return True
