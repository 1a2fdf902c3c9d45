"""Lets a loop that compiles its whole model send gradients during the backward pass.

The backward pass of one graph returns all gradients at its end. torch cuts a graph into pieces of the size of a bucket,
but only inside the forward pass of a DistributedDataParallel. So the wrapper that `torch.compile(model)` returns is
called inside one that has a single rank, no parameter of the model, and never communicates. The model itself is not
changed, so an uncompiled step costs nothing.

Graph breaks in hooks are no alternative: `fullgraph=True` refuses them, and one in a loop over layers makes torch run
the whole `forward` uncompiled.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import torch

from hpctrain.parallel.registry import distributed_models
from hpctrain.torch_support import patches
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_eager import uncompiled

if TYPE_CHECKING:
    from hpctrain.parallel.synchronizer import Synchronizer

_MIB = 2**20
_COMPILE_BLOCKS = "compile each block instead, as in `for block in model.layers: block.compile()`"
_USE_WRAPPER = "write `model = torch.compile(model)` in place of `model.compile()`"
_ADVISED: WeakSet[torch.nn.Module] = WeakSet()


def watch_compilation(model: torch.nn.Module, synchronizer: Synchronizer) -> None:
    """`model` has just been distributed. It may be a wrapper of `torch.compile`, or get one later."""
    if not _overlaps(synchronizer):
        return
    patches.hook_submodules(_on_submodule)
    synchronizer.after_first_step = partial(_check_compiled_in_place, model)
    if uncompiled(model) is not model:
        _cut_graphs(model, model, synchronizer)


def _overlaps(synchronizer: Synchronizer) -> bool:
    """Whether whole replicas send some buckets while they compute others."""
    plan = synchronizer.plan
    has_replicas = plan.num_replicas > 1 and plan.num_replicas == plan.world.size
    return has_replicas and plan.gradient_sync.overlaps_backward and len(synchronizer.trainable.buckets) > 1


def _on_submodule(parent: torch.nn.Module, name: str, child: torch.nn.Module | None) -> None:
    if name != "_orig_mod" or child is None:
        return
    for model, synchronizer in distributed_models():
        if _overlaps(synchronizer) and any(module is model for module in child.modules()):
            _cut_graphs(parent, model, synchronizer)


def _cut_graphs(wrapper: torch.nn.Module, model: torch.nn.Module, synchronizer: Synchronizer) -> None:
    """It outlasts `close`, as torch's graphs do, because unfreezing a layer closes the model and distributes it."""
    if not _can_cut(synchronizer):
        _advise(model, synchronizer, _COMPILE_BLOCKS)
    elif "_call_impl" not in vars(wrapper):
        largest = max(bucket.weights.nbytes for bucket in synchronizer.trainable.buckets)
        vars(wrapper)["_call_impl"] = _CallInPieces(wrapper._call_impl, min(largest, synchronizer.plan.bucket_bytes))


def _can_cut(synchronizer: Synchronizer) -> bool:
    """Sharded parameters are gathered by block, and torch's pieces do not follow the blocks."""
    return torch.distributed.is_available() and not synchronizer.plan.weight_sync.on_demand


def _check_compiled_in_place(model: torch.nn.Module, synchronizer: Synchronizer) -> None:
    """No hook sees `Module.compile`, so it is found only when the graph exists."""
    if model._compiled_call_impl is not None:
        _advise(model, synchronizer, _USE_WRAPPER if _can_cut(synchronizer) else _COMPILE_BLOCKS)


def _advise(model: torch.nn.Module, synchronizer: Synchronizer, advice: str) -> None:
    if synchronizer.plan.world.rank == 0 and model not in _ADVISED:
        _ADVISED.add(model)
        warnings.warn(
            "the whole model is compiled into one graph, so no gradient is sent before backward() has computed all. "
            f"To overlap communication with backward(), {advice}",
            stacklevel=1,
        )


class _CallInPieces:
    """Calls a compiled module, whose new graphs torch then cuts after about `piece_bytes` of parameters."""

    def __init__(self, call: Callable[..., Any], piece_bytes: int) -> None:
        self._call = call
        with torch.inference_mode(False):
            self._ddp = torch.nn.parallel.DistributedDataParallel(
                _Caller(),
                process_group=torch.distributed.ProcessGroup(0, 1),  # type: ignore[call-arg,unused-ignore]
                bucket_cap_mb=max(piece_bytes // _MIB, 1),  # torch's first piece has 1 MiB, and none may be smaller
                init_sync=False,
            )

    @eager
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled() or torch.compiler.is_compiling():
            return self._call(*args, **kwargs)
        with self._ddp.no_sync():
            return self._ddp(partial(self._call, *args, **kwargs))


class _Caller(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.unused = torch.nn.Parameter(torch.zeros(1, device="cpu"))  # DistributedDataParallel needs one

    def forward(self, call: Callable[[], Any]) -> Any:
        return call()
