"""hpctrain: deep-learning training across the ranks of an MPI job.

    import hpctrain

    world = hpctrain.init()
    model, optimizer = hpctrain.distribute(model, optimizer)

Names are loaded when they are first used, so that importing the package costs next to nothing.

README.md in this folder is the map of the code: it lists every folder and module, by layer.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

from hpctrain.base.import_hooks import after_import

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group as Group
    from hpctrain.comm.operation import Op as Op
    from hpctrain.errors import CheckpointError as CheckpointError
    from hpctrain.errors import CommunicationError as CommunicationError
    from hpctrain.errors import DataError as DataError
    from hpctrain.errors import DivergenceError as DivergenceError
    from hpctrain.errors import EnvironmentProblem as EnvironmentProblem
    from hpctrain.errors import HpctrainError as HpctrainError
    from hpctrain.errors import InputError as InputError
    from hpctrain.errors import MeshError as MeshError
    from hpctrain.errors import ModelError as ModelError
    from hpctrain.errors import NonFiniteLossError as NonFiniteLossError
    from hpctrain.errors import Preempted as Preempted
    from hpctrain.errors import SettingsError as SettingsError
    from hpctrain.errors import SignatureError as SignatureError
    from hpctrain.fields.torch_windows import FieldWindows as FieldWindows
    from hpctrain.job.load import load_job as load_job
    from hpctrain.job.settings import Job as Job
    from hpctrain.launch.user_key import open_encrypted as open_encrypted
    from hpctrain.launch.world import init as init
    from hpctrain.model_parallel.forward_backward.calls import forward_backward as forward_backward
    from hpctrain.model_parallel.forward_backward.calls import predict as predict
    from hpctrain.model_parallel.forward_backward.calls import replica as replica
    from hpctrain.model_parallel.placements import classes as classes
    from hpctrain.model_parallel.placements import column as column
    from hpctrain.model_parallel.placements import divided as divided
    from hpctrain.model_parallel.placements import replicated as replicated
    from hpctrain.model_parallel.placements import row as row
    from hpctrain.model_parallel.placements import split as split
    from hpctrain.model_parallel.tensor.check_placements import check_placements as check_placements
    from hpctrain.model_parallel.tensor.torch_split_classes import cross_entropy as cross_entropy
    from hpctrain.parallel.distribute import close as close
    from hpctrain.parallel.distribute import consensus as consensus
    from hpctrain.parallel.distribute import distribute as distribute
    from hpctrain.parallel.distribute import gradient_norm as gradient_norm
    from hpctrain.parallel.loop_state.state_dict import load_state_dict as load_state_dict
    from hpctrain.parallel.loop_state.state_dict import state_dict as state_dict
    from hpctrain.parallel.plan import Plan as Plan
    from hpctrain.parallel.uneven import uneven as uneven
    from hpctrain.run.loading.stream_reader_id import stream_part as stream_part
    from hpctrain.run.run import Run as Run
    from hpctrain.security.signing import verify_signature as verify_signature
    from hpctrain.torch_support.tracing.torch_deferred_init import deferred_init as deferred_init
    from hpctrain.train.fit import fit as fit
    from hpctrain.train.initial_weights import load_weights as load_weights
    from hpctrain.train.task import Callback as Callback
    from hpctrain.train.task import Task as Task
    from hpctrain.train.trained_model import load_model as load_model
    from hpctrain.version import __version__ as __version__

_HOMES = {
    "Group": "hpctrain.collectives.group",
    "Op": "hpctrain.comm.operation",
    "CheckpointError": "hpctrain.errors",
    "CommunicationError": "hpctrain.errors",
    "DataError": "hpctrain.errors",
    "DivergenceError": "hpctrain.errors",
    "EnvironmentProblem": "hpctrain.errors",
    "HpctrainError": "hpctrain.errors",
    "InputError": "hpctrain.errors",
    "MeshError": "hpctrain.errors",
    "ModelError": "hpctrain.errors",
    "NonFiniteLossError": "hpctrain.errors",
    "Preempted": "hpctrain.errors",
    "SettingsError": "hpctrain.errors",
    "SignatureError": "hpctrain.errors",
    "FieldWindows": "hpctrain.fields.torch_windows",
    "load_job": "hpctrain.job.load",
    "Job": "hpctrain.job.settings",
    "open_encrypted": "hpctrain.launch.user_key",
    "init": "hpctrain.launch.world",
    "classes": "hpctrain.model_parallel.placements",
    "column": "hpctrain.model_parallel.placements",
    "divided": "hpctrain.model_parallel.placements",
    "replicated": "hpctrain.model_parallel.placements",
    "row": "hpctrain.model_parallel.placements",
    "split": "hpctrain.model_parallel.placements",
    "cross_entropy": "hpctrain.model_parallel.tensor.torch_split_classes",
    "deferred_init": "hpctrain.torch_support.tracing.torch_deferred_init",
    "close": "hpctrain.parallel.distribute",
    "consensus": "hpctrain.parallel.distribute",
    "distribute": "hpctrain.parallel.distribute",
    "gradient_norm": "hpctrain.parallel.distribute",
    "state_dict": "hpctrain.parallel.loop_state.state_dict",
    "load_state_dict": "hpctrain.parallel.loop_state.state_dict",
    "check_placements": "hpctrain.model_parallel.tensor.check_placements",
    "forward_backward": "hpctrain.model_parallel.forward_backward.calls",
    "replica": "hpctrain.model_parallel.forward_backward.calls",
    "predict": "hpctrain.model_parallel.forward_backward.calls",
    "Plan": "hpctrain.parallel.plan",
    "uneven": "hpctrain.parallel.uneven",
    "Run": "hpctrain.run.run",
    "stream_part": "hpctrain.run.loading.stream_reader_id",
    "Task": "hpctrain.train.task",
    "Callback": "hpctrain.train.task",
    "fit": "hpctrain.train.fit",
    "load_weights": "hpctrain.train.initial_weights",
    "load_model": "hpctrain.train.trained_model",
    "verify_signature": "hpctrain.security.signing",
    "__version__": "hpctrain.version",
}

__all__ = sorted(_HOMES)


def __getattr__(name: str) -> Any:
    if name in ("nn", "optim"):
        return import_module(f"{__name__}.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module 'hpctrain' has no attribute {name!r}")
    return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return __all__


def _adapt_pdb(pdb: ModuleType) -> None:
    import_module("hpctrain.launch.breakpoints").adapt_pdb(pdb)


def _check_mpi(mpi: ModuleType) -> None:
    import_module("hpctrain.launch.lone_mpi").check_import(mpi)


def _protect_workers(_: ModuleType) -> None:
    import_module("hpctrain.launch.workers").protect_workers_of_rank()


after_import("mpi4py.MPI", _check_mpi)
after_import("multiprocessing.util", _protect_workers)
after_import("pdb", _adapt_pdb)  # here, because a script may have a breakpoint before it joins the other ranks
if "hpctrain_journal" in sys._xoptions:  # a run of a study or a sweep
    import_module("hpctrain.launch.write_watch").watch_if_asked()
