"""The private names of torch that the package uses, and what happens if a version of torch lacks one.

Other files write `internals.graph_task_id()`. The first use looks the name up, probes it and stores it in this module,
so later uses cost no further call. Importing this file imports nothing of torch.

A feature calls `require` before it changes anything. A missing name refuses the features that it is `needed_by`; all
others get its substitute, and the user gets one note. A file may use a name while it is imported, for a base class or a
decorator, only if the name has a fallback.
"""

from __future__ import annotations

import platform
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache, partial
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from hpctrain.errors import EnvironmentProblem
from hpctrain.torch_support import pass_end, substitutes

if TYPE_CHECKING:
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode

OLDEST, NEWEST = (2, 8), (2, 16)
"""The range of the tested versions of torch."""

TENSOR = "tensor parallelism"
PIPELINE = "pipeline parallelism"
DOMAIN = "domain parallelism"
EXPERTS = "expert parallelism"
SHARDS = "shard=parameters"
DEFERRED = "deferred_init"
DRAWS = "drawing random numbers by sample"
LOSS_CHECK = "the check of a loss function"
PRETRAINED = "reading pretrained weights"
WORKERS = "a loader with worker processes"
COMPILE = "training.compile"
NCCL = "communication through torch's NCCL"
BACKEND = "hpctrain.compat.torch_distributed"
HOROVOD = "hpctrain.compat.horovod on a GPU"
_SPLIT = TENSOR, DOMAIN, EXPERTS
_DIVIDED = TENSOR, PIPELINE, DOMAIN, SHARDS


@dataclass(frozen=True)
class PrivateName:
    """Something of torch or Python that may change in any version.

    Attributes:
        path: "module:attribute".
        needed_by: the features that are refused without it.
        substitute: what all other features then use; None if they never ask for it.
        effect: of the substitute, for the note.
        probe: the function of `torch_probes` that tries its behaviour. Without one it only has to exist.
        in_place: whether code spells the attribute out, because its value changes or belongs to an instance.
            `internals` then gives its owner.
    """

    path: str
    needed_by: tuple[str, ...] = ()
    substitute: Any = None
    effect: str = "a substitute gives the same results"
    probe: str = ""
    in_place: bool = False


_attribute = partial(PrivateName, in_place=True)
_count = partial(PrivateName, substitute=substitutes.unknown_count, effect="gradients are copied more often")
_of_frames = partial(PrivateName, needed_by=(BACKEND,), effect="the slower torch.compiler.disable is used")
_of_constructors = partial(
    PrivateName,
    substitute=substitutes.do_nothing,
    effect="torch.compile, torch.jit or `with torch.device()` may not recognize torch.tensor until hpctrain.close()",
)
_of_foreach = partial(PrivateName, effect="torch handles parts of tensors one by one")

NAMES = {
    # Autograd
    "queue_callback": PrivateName(
        "torch.autograd:Variable._execution_engine.queue_callback",
        _DIVIDED,
        pass_end.queue_callback,
        "torch.autograd.backward is wrapped, and only one thread at a time may call it",
    ),
    "graph_task_id": PrivateName("torch._C:_current_graph_task_id", _DIVIDED, substitutes.graph_task_id),
    "will_execute": PrivateName(
        "torch._C:_will_engine_execute_node",
        substitute=lambda _: False,
        effect="on GPUs, ranks must use the same parameters if backward() contains other collectives",
    ),
    "is_checkpoint_valid": PrivateName(
        "torch.autograd:_is_checkpoint_valid",
        (PIPELINE, DOMAIN),
        lambda: False,
        "autograd adds the gradients of micro-batches, which may round differently",
    ),
    "is_fwd_grad_enabled": PrivateName("torch._C:_is_fwd_grad_enabled", (PIPELINE,)),
    "forward_ad": _attribute(
        "torch.autograd.forward_ad:_current_level",
        _SPLIT,
        SimpleNamespace(_current_level=-1),
        "built-in layers may refuse forward-mode differentiation",
    ),
    "profiler_enabled": PrivateName(
        "torch._C._autograd:_profiler_enabled", (BACKEND,), lambda: True, "the operations of a step are not counted"
    ),
    "prepare_trace": PrivateName("torch.autograd.profiler:profile._prepare_trace", effect="no steps are profiled"),
    "apply_function": PrivateName("torch.autograd.function:_SingleLevelFunction.apply", (DOMAIN,)),
    "set_creation_meta": PrivateName("torch._C._autograd:_set_creation_meta", (DOMAIN,)),
    "CreationMeta": PrivateName("torch._C._autograd:CreationMeta", (DOMAIN,)),
    "begin_checkpoint": PrivateName("torch.utils.checkpoint:_checkpoint_without_reentrant_generator", (DOMAIN,)),
    # Transforms of torch.func
    "are_transforms_active": PrivateName("torch._C:_are_functorch_transforms_active", (), substitutes.has_interpreter),
    "DisableFuncTorch": PrivateName(
        "torch._C:_DisableFuncTorch", _SPLIT, nullcontext, "built-in dropout may fail inside torch.func"
    ),
    "is_legacy_batchedtensor": PrivateName(
        "torch._C._functorch:is_legacy_batchedtensor",
        (*_SPLIT, PIPELINE),
        lambda _: False,
        "built-in layers may fail with is_grads_batched=True",
    ),
    "add_batch_dim": PrivateName("torch:_add_batch_dim", _SPLIT),
    "remove_batch_dim": PrivateName("torch:_remove_batch_dim", _SPLIT),
    "is_wrapped": PrivateName("torch._C._functorch:is_functorch_wrapped_tensor", (DOMAIN,)),
    "get_unwrapped": PrivateName("torch._C._functorch:get_unwrapped", (DOMAIN,)),
    "is_batchedtensor": PrivateName("torch._C._functorch:is_batchedtensor", (DOMAIN,)),
    "maybe_get_bdim": PrivateName("torch._C._functorch:maybe_get_bdim", (DOMAIN,)),
    "wrap_tensor_for_grad": PrivateName("torch._functorch.eager_transforms:_wrap_tensor_for_grad", (TENSOR,)),
    "current_interpreter": PrivateName(
        "torch._functorch.pyfunctorch:retrieve_current_functorch_interpreter", (TENSOR,)
    ),
    # Subclasses of tensors, and modes
    "DisableTorchFunction": PrivateName(
        "torch._C:DisableTorchFunction", (*_DIVIDED, DEFERRED), substitutes.without_subclasses
    ),
    "DisableTorchFunctionSubclass": PrivateName(
        "torch._C:DisableTorchFunctionSubclass", _DIVIDED, substitutes.without_overrides
    ),
    "EnableTorchFunction": PrivateName(
        "torch._C:_EnableTorchFunction", _DIVIDED, nullcontext, "hooks of gradients may go unchecked"
    ),
    "is_torch_function_enabled": PrivateName(
        "torch._C:_is_torch_function_enabled", _DIVIDED, substitutes.are_subclasses_asked
    ),
    "is_function_mode_enabled": PrivateName("torch._C:_is_torch_function_mode_enabled", (TENSOR,)),
    "TorchDispatchMode": PrivateName(
        "torch.utils._python_dispatch:TorchDispatchMode",
        (TENSOR, PIPELINE, DOMAIN, DEFERRED, DRAWS),
        object,  # so that its subclasses can be defined
        "operators cannot be recorded",
    ),
    "disable_current_modes": PrivateName("torch.utils._python_dispatch:_disable_current_modes", (SHARDS,)),
    "make_wrapper_subclass": PrivateName("torch:Tensor._make_wrapper_subclass", (SHARDS, PRETRAINED)),
    "swap_tensor_impl": PrivateName("torch._C:_swap_tensor_impl", (SHARDS, PIPELINE, DEFERRED, PRETRAINED)),
    "DisableAutocast": PrivateName("torch._C:_DisableAutocast", (HOROVOD,)),
    # Memory
    "storage_use_count": _count("torch._C:_storage_Use_Count", probe="counts_tensors_of_storage"),
    "tensor_use_count": _count("torch:Tensor._use_count", probe="counts_uses_in_torch"),
    "reference_count": _count("sys:getrefcount", probe="counts_references"),
    "swap_data_ptr": PrivateName(
        "torch:UntypedStorage._swap_data_ptr_",
        effect="a loop that keeps p.grad.detach() of an earlier pass gets a warning (before torch 2.12)",
    ),
    "is_alias_of": PrivateName("torch._C:_is_alias_of", _DIVIDED, substitutes.is_alias_of),
    # Operators
    "operator_name": _attribute("torch:ops.aten.add.Tensor._opname", (SHARDS, PIPELINE, DRAWS)),
    "operator_schema": _attribute("torch:ops.aten.add.Tensor._schema", (*_DIVIDED, DEFERRED, DRAWS, PRETRAINED)),
    "shallow_copy_check": PrivateName(
        "torch:ops.aten._has_compatible_shallow_copy_type.default", (TENSOR, PIPELINE, SHARDS)
    ),
    "safe_softmax": PrivateName("torch:_safe_softmax", (TENSOR, DOMAIN)),
    "foreach_copy": PrivateName("torch:_foreach_copy_", (), substitutes.copy_each, "tensors are copied one by one"),
    "foreach_norm": PrivateName("torch:_foreach_norm", (), substitutes.norm_of_each, "norms are computed one by one"),
    "onednn_linear": PrivateName(
        "torch:ops.mkldnn._linear_pointwise.default",
        effect="matrix products keep torch's own kernels",
        probe="multiplies_matrices",
    ),
    "types_of_clipping": _of_foreach("torch.utils._foreach_utils:_foreach_supported_types", substitute=[]),
    "types_of_optimizers": _of_foreach("torch.optim.optimizer:_foreach_supported_types", substitute=[]),
    # Modules, scalers and loaders
    "WrappedHook": PrivateName("torch.nn.modules.module:_WrappedHook", (TENSOR, DOMAIN), partial),
    "SpectralNorm": PrivateName("torch.nn.utils.parametrizations:_SpectralNorm", (PIPELINE,)),
    "state_dict_hook": _attribute("torch.nn:Module._register_state_dict_hook", (PIPELINE,)),
    "conv_forward": _attribute("torch.nn:Conv2d._conv_forward", (TENSOR,)),
    "check_scale": PrivateName("torch.amp:GradScaler._check_scale_growth_tracker", (PIPELINE,)),
    "create_scale": PrivateName(
        "torch.amp:GradScaler._lazy_init_scale_growth_tracker", (PIPELINE,), probe="creates_scale"
    ),
    "loader_worker": _attribute("torch.utils.data._utils.worker:_worker_info", (WORKERS,)),
    "loader_next": PrivateName(
        "torch.utils.data.dataloader:_BaseDataLoaderIter.__next__",
        (),
        next,
        "studies of unchanged scripts do not time their loaders",
    ),
    "pin_memory": PrivateName(
        "torch.utils.data._utils.pin_memory:pin_memory", (), lambda data: data, "batches of streams are not pinned"
    ),
    "set_initial_seed": PrivateName(
        "hpctrain.torch_support.torch_generator:set_initial_seed",
        substitute=substitutes.reseed,
        effect="in the model of model.factory, random layers after a Dropout get other numbers",
        probe="keeps_next_numbers",
    ),
    # The compiler
    "FrameAction": _of_frames("torch._C._dynamo.eval_frame:_FrameAction", probe="has_frame_actions"),
    "FrameExecStrategy": _of_frames("torch._C._dynamo.eval_frame:_FrameExecStrategy"),
    "frame_compiler": PrivateName(
        "torch._C._dynamo.eval_frame:get_eval_frame_callback",
        (),
        substitutes.do_nothing,
        "torch.compile(model) skips divided layers",
    ),
    "set_code_exec_strategy": _of_frames("torch._C._dynamo.eval_frame:set_code_exec_strategy"),
    "compile_context": PrivateName(
        "torch._guards:CompileContext.try_get",
        (),
        substitutes.is_compiling,
        "torch.compile may refuse a part of a gradient",
    ),
    "UnsupportedOperator": PrivateName("torch._subclasses.fake_tensor:UnsupportedOperatorException", (SHARDS,)),
    "default_cache_dir": PrivateName("torch._inductor.runtime.cache_dir_utils:default_cache_dir", (COMPILE,)),
    "lookup_backend": PrivateName("torch._dynamo:lookup_backend", (COMPILE,)),
    "dynamo_config": _attribute("torch._dynamo.config:accumulated_recompile_limit", needed_by=(COMPILE,)),
    "checkpoint_side_effects": _attribute(
        "torch._dynamo.config:skip_fwd_side_effects_in_bwd_under_checkpoint",
        effect="with activation checkpointing, blocks that set attributes are not compiled",
    ),
    "functorch_config": _attribute(
        "torch._functorch.config:force_non_lazy_backward_lowering",
        effect="each rank compiles the backward pass itself (as with torch 2.8)",
    ),
    "device_constructors": _of_constructors("torch.utils._device:_device_constructors"),
    "compiler_rules": _of_constructors("torch._dynamo.trace_rules:get_torch_obj_rule_map"),
    "compiler_handlers": _of_constructors("torch._dynamo.variables:TorchInGraphFunctionVariable._get_handlers"),
    "skip_code": _of_constructors("torch._dynamo.eval_frame:skip_code"),
    "find_builtin": _of_constructors("torch.jit._builtins:_find_builtin"),
    "register_builtin": _of_constructors("torch.jit._builtins:_register_builtin"),
    # torch.distributed
    "nccl_group": PrivateName(
        "torch.distributed:ProcessGroupNCCL", effect="ProcessGroupNCCL2 is used", probe="has_nccl_interface"
    ),
    "nccl2_group": PrivateName(  # the backend "nccl" of torch 2.15, which is to replace the older class
        "torch.distributed:ProcessGroupNCCL2",
        effect="ProcessGroupNCCL is used; without both, NCCL is refused",
        probe="has_nccl_interface",
    ),
    "all_gather_base": _attribute("torch._C._distributed_c10d:Backend._allgather_base", (NCCL,)),
    "reduce_scatter_base": _attribute("torch._C._distributed_c10d:Backend._reduce_scatter_base", (NCCL,)),
    "start_coalescing": _attribute("torch._C._distributed_c10d:Backend._start_coalescing", (NCCL,)),
    "end_coalescing": _attribute("torch._C._distributed_c10d:Backend._end_coalescing", (NCCL,)),
    "set_default_backend": _attribute("torch.distributed:ProcessGroup._set_default_backend", (BACKEND,)),
    "register_backend": _attribute("torch.distributed:ProcessGroup._register_backend", (BACKEND,)),
    "rendezvous_handlers": PrivateName("torch.distributed.rendezvous:_rendezvous_handlers", (BACKEND,)),
    "mpi_available": PrivateName("torch.distributed.distributed_c10d:_MPI_AVAILABLE", (BACKEND,)),
    "attach_flight_recorder": PrivateName(
        "torch.distributed.distributed_c10d:_maybe_attach_flight_recorder", effect="it needs no patch"
    ),
    "collect_all": PrivateName("torch._C:_collect_all", (BACKEND,)),
    "share_fd": _attribute("torch:UntypedStorage._share_fd_cpu_", (BACKEND,)),
    "num_sparse_values": _attribute("torch:Tensor._nnz", (BACKEND,)),
    "end_on_future": _attribute("torch.profiler:record_function._call_end_callbacks_on_future", (BACKEND,)),
    "tree_leaves": PrivateName("torch.utils._pytree:tree_leaves", (BACKEND,)),
    "tree_map_only": PrivateName("torch.utils._pytree:tree_map_only", (BACKEND,)),
    # Frames and bytecode
    "checkpoint_code": PrivateName(
        "torch.utils.checkpoint:CheckpointFunction.backward.__code__",
        substitute=object(),
        effect="reentrant checkpoints may cause false warnings of missing gradients",
    ),
    "apply_code": PrivateName("torch.nn:Module._apply.__code__", (SHARDS,)),
    "maybe_set_code": PrivateName("torch.nn.utils.parametrize:_maybe_set.__code__", (SHARDS,)),
    "strictly_loaded_by": PrivateName(
        "hpctrain.torch_support.torch_frames:strictly_loaded_by", (PIPELINE,), probe="sees_strict_loading"
    ),
    "is_in_attention": PrivateName(
        "hpctrain.torch_support.torch_frames:is_in_attention", (PIPELINE, DRAWS), probe="sees_attention"
    ),
    "is_literal_operand": PrivateName(
        "hpctrain.torch_support.torch_frames:is_literal_operand", (LOSS_CHECK,), probe="sees_literals"
    ),
    "get_instructions": PrivateName("dis:get_instructions", (PIPELINE,), probe="sees_assignments"),
    "preloaded_modules": _attribute(
        "multiprocessing.forkserver:_forkserver._preload_modules",
        effect="a loader's workers import the modules of `set_forkserver_preload` themselves",
    ),
}

NOT_RISKY = {
    "The state of every module. Pickled models contain these attributes, and torch keeps loading them.": (
        *("_parameters", "_buffers", "_modules", "_non_persistent_buffers_set", "_metadata"),
        *("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"),
        *("_forward_hooks_with_kwargs", "_forward_pre_hooks_with_kwargs"),
        *("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks"),
    ),
    "The method that torch tells modules to override for loading older states.": ("_load_from_state_dict",),
    "Part of the keys of saved weights, which torch keeps loading.": ("_orig_mod", "_u", "_v"),
    "torch reads these in every call of a module. They are the same in the oldest and the newest tested version.": (
        *("_call_impl", "_compiled_call_impl", "_global_forward_hooks", "_global_forward_pre_hooks"),
        *("_global_backward_hooks", "_global_backward_pre_hooks"),
    ),
    "The mark of a step that a scheduler has wrapped. Without it, ranks meet once more.": ("_wrapped_by_lr_sched",),
    "Basic members of tensors and storages, on which torch's own parameters, hooks, checkpoints and files rest.": (
        *("_version", "_base", "_cdata", "_make_subclass", "_post_accumulate_grad_hooks"),
    ),
    "The class of a Function, by which its context finds `backward`, in every tested version.": ("_forward_cls",),
    "Marks of the compiler, which are only set, or read if present.": (
        "_torchdynamo_disable",
        "_torchdynamo_orig_callable",
    ),
    "Attributes of a GradScaler, which the probe of `_lazy_init_scale_growth_tracker` reads.": ("_scale", "_device"),
}
"""Names with an underscore that any file may use, by the reason."""

_FIRST_USED_IN_STEPS = (
    *("graph_task_id", "checkpoint_code", "is_checkpoint_valid", "is_legacy_batchedtensor", "forward_ad"),
    *("foreach_copy", "foreach_norm", "profiler_enabled", "compile_context", "pin_memory", "DisableFuncTorch"),
    *("are_transforms_active", "set_initial_seed", "queue_callback", "will_execute"),
)
_MISSING = object()
_notes: list[str] = []


def __getattr__(name: str) -> Any:
    """Runs at the first use of a name. Raises EnvironmentProblem if it is missing and has no substitute."""
    if name not in NAMES:
        raise AttributeError(name)
    value, entry = _look_up(name), NAMES[name]
    if value is _MISSING:
        if entry.substitute is None:
            raise _refusal(" or ".join(entry.needed_by), name)
        note_missing(name)
        value = entry.substitute
    globals()[name] = value
    return value


@cache
def has(name: str) -> bool:
    """Whether this entry of `NAMES` exists, and passes its probe."""
    return _look_up(name) is not _MISSING


@cache
def require(feature: str) -> None:
    """Raise EnvironmentProblem if the installed torch lacks something that this feature needs."""
    for name, entry in NAMES.items():
        if feature in entry.needed_by and not has(name):
            raise _refusal(feature, name)


@cache
def note_missing(name: str) -> None:
    """Keep a note for `take_notes`, once in a process."""
    _notes.append(f"{_problem(name)}, so {NAMES[name].effect}. {_tested()}")


def take_notes() -> list[str]:
    """The notes on missing names that the user has not got yet."""
    for name in _FIRST_USED_IN_STEPS:  # a step prints no notes
        if not has(name):
            note_missing(name)
    notes = _notes.copy()
    _notes.clear()
    return notes


def owner_of(path: str) -> tuple[Any, str]:
    """The module or class that has the last attribute of "module:a.b", and the name of that attribute."""
    module, _, attributes = path.partition(":")
    owner, _, attribute = attributes.rpartition(".")
    return resolve_name(f"{module}:{owner}"), attribute


@cache
def _look_up(name: str) -> Any:
    entry = NAMES[name]
    try:
        owner, attribute = owner_of(entry.path)
        value = getattr(owner, attribute)
    except (ImportError, AttributeError):
        return _MISSING
    if entry.probe:
        from hpctrain.torch_support import torch_probes

        if not torch_probes.passes(getattr(torch_probes, entry.probe), value):
            return _MISSING
    return owner if entry.in_place else value


def _refusal(feature: str, name: str) -> EnvironmentProblem:
    return EnvironmentProblem(
        f"{feature} is not available: {_problem(name)}. {_tested()}: install one of these, or a newer hpctrain"
    )


def _problem(name: str) -> str:
    import torch

    entry = NAMES[name]
    path = entry.path.replace(":", ".")
    if entry.probe:
        return f"{path} does not work with torch {torch.__version__} on Python {platform.python_version()}"
    return f"torch {torch.__version__} has no {path}"


def _tested() -> str:
    return f"This hpctrain was tested with torch {OLDEST[0]}.{OLDEST[1]} to {NEWEST[0]}.{NEWEST[1]}"
