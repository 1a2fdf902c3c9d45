"""Registers the backend with torch."""

from __future__ import annotations

from functools import wraps
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.distributed import ProcessGroup, Work, distributed_c10d
from torch.distributed.algorithms.join import Join, Joinable

from hpctrain.compat.torch_distributed.torch_callbacks import follow_futures
from hpctrain.compat.torch_distributed.torch_process_group import HpctrainProcessGroup
from hpctrain.compat.torch_distributed.torch_rendezvous import MpiBackend, MpiStore, create, env_rendezvous
from hpctrain.compat.torch_distributed.torch_work import BackgroundWork
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import correct_slurm_variables, detect_launcher, set_torchrun_variables
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.internals import NEWEST, OLDEST
from hpctrain.torch_support.torch_autograd import skip_frames


def register() -> None:
    """Register the backend, once in a process.

    Raises EnvironmentProblem for a version of torch that is not supported.
    """
    check_version(torch.__version__)
    internals.require(internals.BACKEND)
    patches.register_backend(create, env_rendezvous)
    if not distributed_c10d.is_mpi_available():
        patches.replace(patches.MPI_BACKEND, lambda _: True, lambda _: MpiBackend, lambda _: MpiStore)
    follow_futures()
    keep_works_of_join()
    keep_from_flight_recorder()
    for called in (HpctrainProcessGroup, BackgroundWork):
        keep_from_compiler(called)
    launcher = detect_launcher()
    set_torchrun_variables(launcher)
    correct_slurm_variables(launcher)


def keep_from_compiler(methods_of: type) -> None:
    """Exclude these methods, and everything that they call, from `torch.compile`.

    It would compile them when a compiled model calls them, and fail. `torch.compiler.disable` does the same, but also
    loads the compiler in scripts that do not use it.
    """
    for attribute in vars(methods_of).values():
        if isinstance(attribute, FunctionType):
            skip_frames(attribute, with_callees=True)


def keep_works_of_join() -> None:
    """Keep the last work of each model and optimizer in a `Join`.

    DistributedDataParallel passes it to C++, which asks it in the backward pass how many ranks still have batches, but
    does not keep its Python object.
    """
    notify = Join.notify_join_context
    works: WeakKeyDictionary[Joinable, Work | None] = WeakKeyDictionary()

    @wraps(notify)
    def notify_and_keep(joinable: Joinable) -> Work | None:
        work: Work | None = notify(joinable)
        works[joinable] = work
        return work

    patches.replace(patches.JOIN, lambda _: staticmethod(notify_and_keep))


def keep_from_flight_recorder() -> None:
    """Exclude our process groups from the flight recorder, where torch attaches one to every group.

    It needs a backend written in C++. Torch recognizes other groups by their lack of device types, but ours state them.
    """
    if not internals.has("attach_flight_recorder"):
        return
    attach = internals.attach_flight_recorder

    @wraps(attach)
    def attach_to_others(pg: ProcessGroup, *args: Any, **kwargs: Any) -> None:
        if not isinstance(pg, HpctrainProcessGroup):
            attach(pg, *args, **kwargs)

    patches.replace(patches.FLIGHT_RECORDER, lambda _: attach_to_others)


def check_version(version: str) -> None:
    """Raise EnvironmentProblem where torch of that version is not supported."""
    oldest, newest = (f"{major}.{minor}" for major, minor in (OLDEST, NEWEST))
    if not OLDEST <= tuple(map(int, version.split(".")[:2])) <= NEWEST:
        raise EnvironmentProblem(
            f"hpctrain.compat.torch_distributed works with torch {oldest} to {newest}, and this is torch {version}: "
            f'pip install "torch>={oldest},<{NEWEST[0]}.{NEWEST[1] + 1}"'
        )
