"""The API of `horovod.torch` 0.28, implemented by hpctrain: `import hpctrain.compat.horovod as hvd`.

The API of `horovod.tensorflow` and `horovod.keras` is in `tensorflow.py` and `keras.py`, which are imported in the same
way.

Names are loaded when they are first used. docs/from_horovod.md lists the differences.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

_NAMES = {
    "negotiation": "HorovodInternalError",
    "operations": "barrier join",
    "process_sets": """
        ProcessSet add_process_set cross_rank cross_size global_process_set init is_homogeneous is_initialized
        local_rank local_size mpi_built mpi_enabled mpi_threads_supported nccl_built rank remove_process_set shutdown
        size start_timeline stop_timeline cuda_built rocm_built""",
    "torch_allreduce": """
        allreduce allreduce_ allreduce_async allreduce_async_
        grouped_allreduce grouped_allreduce_ grouped_allreduce_async grouped_allreduce_async_""",
    "torch_batch_norm": "SyncBatchNorm",
    "torch_compression": "Compression",
    "torch_gather_broadcast": """
        allgather allgather_async alltoall alltoall_async broadcast broadcast_ broadcast_async broadcast_async_
        grouped_allgather grouped_allgather_async""",
    "torch_handles": "poll synchronize",
    "torch_optimizer": "DistributedOptimizer",
    "torch_reducescatter": "grouped_reducescatter grouped_reducescatter_async reducescatter reducescatter_async",
    "torch_sparse": "sparse_allreduce_async",
    "torch_state": "allgather_object broadcast_object broadcast_optimizer_state broadcast_parameters",
}
_HOMES = {name: home for home, names in _NAMES.items() for name in names.split()}
_MODULES = {  # of `horovod.torch`, from which scripts also import
    "mpi_ops": "",
    "compression": ".torch_compression",
    "elastic": ".torch_elastic",
    "elastic.sampler": ".torch_sampler",
    "elastic.state": ".torch_elastic",
    "functions": ".torch_state",
    "optimizer": ".torch_optimizer",
    "sync_batch_norm": ".torch_batch_norm",
}
_OPS = "Average", "Sum", "Adasum", "Min", "Max", "Product"
_NOT_BUILT = "gloo_built", "gloo_enabled", "ddl_built", "ccl_built"

_WRAP = (
    "write optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters()) and "
    "hvd.broadcast_parameters(model.state_dict(), root_rank=0)"
)
_TENSORFLOW = "write import hpctrain.compat.horovod.tensorflow as hvd"
_KERAS = "write import hpctrain.compat.horovod.keras as hvd"
_INSTEAD = {
    "DistributedModel": f"Horovod never had it: {_WRAP}",
    "DistributedDataParallel": f"Horovod never had it: {_WRAP}",
    "DistributedGradientTape": _TENSORFLOW,
    "broadcast_variables": _TENSORFLOW,
    "callbacks": _KERAS,
    "keras": _KERAS,
    "tensorflow": _TENSORFLOW,
    "DistributedTrainer": "MXNet is not supported: train a torch model",
    "State": "write hvd.elastic.TorchState(model, optimizer, epoch=0)",
    "StateHandler": "give hvd.elastic.TorchState an object with state_dict() and load_state_dict()",
    "run": "start the script by mpirun -n 4 python SCRIPT.py, or python -m hpctrain.local -n 4 SCRIPT.py",
}

__all__ = sorted([*_HOMES, *_OPS, *_NOT_BUILT, "elastic"])


def __getattr__(name: str) -> Any:
    here = "hpctrain.compat.horovod"
    if name in _HOMES:
        return getattr(import_module(f"{here}.{_HOMES[name]}"), name)
    if name in _OPS:
        return import_module(f"{here}.reduce_op").ReduceOp[name]
    if name in _NOT_BUILT:
        return import_module(f"{here}.process_sets").not_built
    what_to_do = (
        f": {_INSTEAD[name]}" if name in _INSTEAD else f", and neither has horovod.torch: it has {', '.join(__all__)}"
    )
    raise AttributeError(f"{here} has no {name}{what_to_do}")


def __dir__() -> list[str]:
    return __all__


class _ModuleOfHorovod(ModuleType):
    """A module with the name that it has in Horovod. It imports the one with its contents when a script uses them."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # a library looks for the files of all modules
            raise AttributeError(name)
        home = import_module(__name__ + _MODULES[self.__name__.removeprefix(f"{__name__}.")])
        return getattr(home, name) if hasattr(home, name) else getattr(sys.modules[__name__], name)


for _name in _MODULES:
    _module = _ModuleOfHorovod(f"{__name__}.{_name}")
    _parent, _, _last = _module.__name__.rpartition(".")
    sys.modules[_module.__name__] = _module
    setattr(sys.modules[_parent], _last, _module)
