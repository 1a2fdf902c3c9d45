"""`python -m hpctrain.sweep.bind PART NUM_PARTS COMMAND ...`: run a command on a part of this node's cores and GPUs.

It runs on the node itself, because only there is it known which of them the job has. The command may enter a
container, which keeps both.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from hpctrain.launch.cores import usable_cores
from hpctrain.launch.environment import RUNS_ON_NODE, for_launcher, visible_gpus

T = TypeVar("T")

_CONTAINER_PREFIXES = ("APPTAINERENV_", "SINGULARITYENV_")  # with these a variable survives --cleanenv


def share(items: Sequence[T], part: int, num_parts: int) -> Sequence[T]:
    """Equally many for each part. If there are too few, parts have one in common."""
    first = part * len(items) // num_parts
    return items[first : first + max(1, len(items) // num_parts)]


def gpu_variables(visible: Mapping[str, str], part: int, num_parts: int) -> dict[str, str]:
    """The variables that leave a part its share of the GPUs which those in `visible` leave to this process."""
    # The other variables count within the list of ROCR, which must then stay whole.
    lists = {name: text for name, text in visible.items() if not name.startswith("ROCR")} or dict(visible)
    if not lists and (num_gpus := _count_gpus()):
        lists = {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(num_gpus)))}  # HIP reads it too
    if "ROCR_VISIBLE_DEVICES" in visible and "CUDA_VISIBLE_DEVICES" in lists:
        # Slurm sets both by default. torch for ROCm then counts the GPUs of ROCR, unless HIP has a list of its own.
        lists.setdefault("HIP_VISIBLE_DEVICES", lists["CUDA_VISIBLE_DEVICES"])
    return {name: ",".join(share(text.split(","), part, num_parts)) for name, text in lists.items()}


def _count_gpus() -> int:
    import pynvml

    try:
        pynvml.nvmlInit()
        return int(pynvml.nvmlDeviceGetCount())
    except pynvml.NVMLError:
        return sum(_number_in(path) > 0 for path in Path("/sys/class/kfd/kfd/topology/nodes").glob("*/gpu_id"))  # AMD


def _position(core: int) -> tuple[int, ...]:
    """Sorted by this, the hardware threads of a core are neighbours, and so are the cores of a socket."""
    topology = Path(f"/sys/devices/system/cpu/cpu{core}/topology")
    return _number_in(topology / "physical_package_id"), _number_in(topology / "core_id"), core


def _number_in(path: Path) -> int:
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return 0


def _main(part: int, num_parts: int, command: list[str]) -> None:
    os.sched_setaffinity(0, share(sorted(usable_cores(), key=_position), part, num_parts))
    variables = {**gpu_variables(visible_gpus(), part, num_parts), RUNS_ON_NODE: str(num_parts)}
    for_containers = {prefix + name: text for prefix in _CONTAINER_PREFIXES for name, text in variables.items()}
    os.execvpe(command[0], command, for_launcher() | variables | for_containers)


if __name__ == "__main__":
    _main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
