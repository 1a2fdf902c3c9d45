"""Every change that the package makes to torch and the libraries on it: why, who gets it, and how it is undone.

A feature supplies the new behaviour, and only the functions of this file install it. Hooks and attributes of the user's
own model and optimizers are not changes to torch: `close` of that model removes them.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum
from functools import cache, partial, wraps
from inspect import getattr_static
from typing import Any

from hpctrain.torch_support import internals, pass_end


class Undone(Enum):
    """When a patch ends."""

    AT_CLOSE = "by `hpctrain.close()` of the last distributed model"
    WITH_PARTS = "by `hpctrain.close()` of the last distributed model, unless the program still has a part of a tensor"
    AT_ONCE = "at the end of the call that needs it"
    WITH_RUN = "when the run ends"
    NEVER = "when the process ends"


@dataclass(frozen=True)
class TorchPatch:
    """Changes with one reason. `targets` are what they change, each as "module:attribute"."""

    targets: tuple[str, ...]
    reason: str
    who: str
    undone: Undone


def _members(owner: str, *names: str) -> list[str]:
    return [f"{owner}.{name}" for name in names]


_WITH_GRADIENT_PARTS = "loops and tasks with stages, split layers, sharded gradients, fp16 or `read_gradients=False`"
_WITH_WEIGHT_PARTS = "models with stages, split layers or sharded parameters"
_of_backend = partial(TorchPatch, who="programs that import `hpctrain.compat.torch_distributed`", undone=Undone.NEVER)
_of_jobs = partial(TorchPatch, who="jobs and tasks, until the compiler is loaded", undone=Undone.NEVER)
_UNCHANGED = "unchanged scripts that hpctrain has launched"
_C10D = "torch.distributed.distributed_c10d"

OPTIMIZER_HOOK = TorchPatch(
    ("torch.optim.optimizer:register_optimizer_step_pre_hook",),
    "A public hook refuses an optimizer that `distribute` did not get, whose steps would let ranks drift apart.",
    "every caller of `distribute`",
    Undone.AT_CLOSE,
)
SUBMODULE_HOOK = TorchPatch(
    ("torch.nn.modules.module:register_module_module_registration_hook",),
    "A public hook sees `torch.compile(model)`, whose graph must be cut so that gradients are sent during backward.",
    "callers of `distribute` whose replicas send several buckets during backward",
    Undone.AT_CLOSE,
)
STEP_HOOKS = TorchPatch(
    (
        "torch.optim.optimizer:register_optimizer_step_pre_hook",
        "torch.optim.optimizer:register_optimizer_step_post_hook",
    ),
    "Public hooks count and time the steps.",
    _UNCHANGED,
    Undone.NEVER,
)
MODULE_HOOK = TorchPatch(
    ("torch.nn.modules.module:register_module_forward_pre_hook",),
    "A public hook counts the samples of the second and third step, or compares the inputs of replicas.",
    "unchanged scripts with their own loop, in a study or with a step limit; steps 2, 4, 8, ... on several ranks",
    Undone.AT_ONCE,
)
LOADER_WAIT = TorchPatch(
    ("torch.utils.data:DataLoader.__iter__", "torch.utils.data.dataloader:_BaseDataLoaderIter.__next__"),
    "A loader has no hook by which the wait for its batches could be timed.",
    "unchanged scripts in a study",
    Undone.NEVER,
)
PROFILERS = TorchPatch(
    ("torch.autograd.profiler:profile._prepare_trace", "torch.autograd.profiler:emit_nvtx.__enter__"),
    "A process can run only one profiler, so that of hpctrain stops when the script starts its own.",
    "the steps that a study, `run.count_flops` or `run.profile` profiles",
    Undone.AT_ONCE,
)
PROCESS_GROUP = TorchPatch(
    ("torch.distributed:init_process_group", "torch.distributed.device_mesh:init_process_group"),
    "It is the first call that all ranks make together, so the run is opened there.",
    _UNCHANGED,
    Undone.NEVER,
)
PARAMETER_HOOK = TorchPatch(
    ("torch.nn.modules.module:register_module_parameter_registration_hook",),
    "A public hook counts weights while a model is created.",
    "jobs that measure a user's model",
    Undone.AT_ONCE,
)
BACKWARD = TorchPatch(
    ("torch.autograd:backward",),
    "Replicas finish the sum of their gradients at the end of a backward pass.",
    "every torch model, if torch lacks `queue_callback`; no tested version does",
    Undone.NEVER,
)
CONSTRUCTORS = TorchPatch(
    ("torch:tensor", "torch:as_tensor", "torch:asarray"),
    "`torch.tensor(p.grad)` would silently copy the memory of one rank. TorchScript is told of the replacements.",
    _WITH_GRADIENT_PARTS,
    Undone.WITH_PARTS,
)
CLIPPING_TYPES = TorchPatch(
    (internals.NAMES["types_of_clipping"].path,),
    "`clip_grad_norm_` would communicate once for each gradient.",
    _WITH_GRADIENT_PARTS,
    Undone.WITH_PARTS,
)
OPTIMIZER_TYPES = TorchPatch(
    (internals.NAMES["types_of_optimizers"].path,),
    "Optimizers would update parts of weights one by one on a GPU.",
    f"{_WITH_WEIGHT_PARTS}, or 16-bit weights",
    Undone.WITH_PARTS,
)
ASSIGNMENTS = TorchPatch(
    (internals.NAMES["shallow_copy_check"].path,),
    "`other.data = p.data` would silently take the part of one rank.",
    _WITH_WEIGHT_PARTS,
    Undone.WITH_PARTS,
)
FUNC_ARGUMENTS = TorchPatch(
    (internals.NAMES["wrap_tensor_for_grad"].path,),
    "`torch.func.grad` would differentiate the part of one rank.",
    "models with split layers",
    Undone.WITH_PARTS,
)
SCALER = TorchPatch(
    (internals.NAMES["check_scale"].path,),
    "A GradScaler would refuse to step on the stages that compute no loss.",
    "loops and tasks with stages",
    Undone.AT_CLOSE,
)
GATHER_OPERATOR = TorchPatch(
    ("torch:ops.hpctrain.gather",),
    "Compiled graphs gather weights with this new operator, and torch's caches keep such graphs.",
    "models with sharded parameters",
    Undone.NEVER,
)
TENSOR_OPERATOR = TorchPatch(
    ("torch:ops.hpctrain.tensor_exchange",),
    "Compiled graphs sum and gather activations with this new operator, and torch's caches keep such graphs.",
    "compiled models with tensor parallelism",
    Undone.NEVER,
)
DROPOUT_OPERATORS = TorchPatch(
    ("torch:ops.hpctrain.dropout_states", "torch:ops.hpctrain.to_device"),
    "Compiled graphs get the keys of dropout layers with these new operators, and torch's caches keep such graphs.",
    "compiled jobs and stages with dropout",
    Undone.NEVER,
)
MATRIX_PRODUCTS = TorchPatch(
    tuple(f"torch:ops.aten.{name}" for name in ("mm", "addmm", "addmm_", "bmm")),
    "New kernels for CPUs give large float32 products to oneDNN. With `init(kernels=...)` they outlast the run.",
    "`run.kernels=auto` on an AMD processor with AVX-512, unless the model is narrow",
    Undone.WITH_RUN,
)
RECOMPUTE_TAG = TorchPatch(
    ("torch.fx.traceback:current_meta",),
    "A compiled backward pass must gather weights again, instead of keeping them.",
    "compiled models with sharded parameters",
    Undone.AT_ONCE,
)
UNSEEN_CALLS = TorchPatch(
    (
        internals.NAMES["apply_function"].path,
        "torch:ScriptFunction.__call__",
        "torch:ScriptMethod.__call__",
        internals.NAMES["begin_checkpoint"].path,
    ),
    "Autograd Functions, TorchScript and checkpoints would silently take the rows of one rank for whole samples.",
    "forward passes of a user's model with `domain`",
    Undone.AT_ONCE,
)
FUNCTION_ALIASES = TorchPatch(
    ("torch.autograd.function:BackwardCFunction.__init__",),
    "From torch 2.14 on, an alias such as `roll = Roll.apply` would bypass the patch of `apply`.",
    "forward passes of a user's model with `domain`",
    Undone.AT_ONCE,
)
WORKER_INFO = TorchPatch(
    ("torch.utils.data._utils.worker:_worker_info",),
    "`get_worker_info()` must show the user's dataset, not the loader's wrapper of it.",
    "worker processes of `Run.loader`",
    Undone.NEVER,
)
FORK_SERVER = TorchPatch(
    ("multiprocessing.forkserver:connect_to_new_process",),
    "Workers must outlive a stop request, so they come from a second fork server, which blocks those signals.",
    "loaders of a run whose workers start by `forkserver`, as on Python 3.14",
    Undone.AT_ONCE,
)
UNCOMPILED_METHODS = _of_jobs(
    tuple(
        f"torch.optim:Optimizer.{name}" for name in ("add_param_group", "zero_grad", "state_dict", "load_state_dict")
    ),
    "Their first call would import the compiler, which takes about as long as importing torch.",
)
UNCOMPILED_STEPS = _of_jobs(
    tuple(f"torch.optim:{name}.step" for name in ("SGD", "Adagrad", "RMSprop", "Adam")),  # AdamW has the step of Adam
    "The first step would import the compiler.",
)
IMPORTED_BY_COMPILER = {  # the modules of these packages that `import torch` leaves out
    "torch._functorch": "config deprecated make_functional",
    "torch.distributed": "_composable _composable_state _functional_collectives _functional_collectives_impl "
    "_local_tensor _shard _state_dict_utils _symmetric_memory fsdp nn tensor",
    "torch.distributed.algorithms": "_checkpoint _comm_hooks",
    "torch.fx.experimental": "_dynamism _size_hinting dynamic_spec recording symbolic_shapes",
    "torch.fx.passes": "graph_transform_observer",
    "torch.nn.utils": "_expanded_weights",
    "torch.utils": "_device _functools _pallas _sympy _triton",
}
UNLOADED_MODULES = _of_jobs(
    tuple(f"{package}:__getattr__" for package in IMPORTED_BY_COMPILER),
    "The compiler would have imported modules such as `torch.distributed.tensor`, which a task may use.",
)
BACKEND = _of_backend(
    ("torch.distributed:Backend.register_backend", internals.NAMES["rendezvous_handlers"].path),
    'Adds the backend "hpctrain", and lets its ranks meet through `env://`.',
)
MPI_BACKEND = _of_backend(
    (f"{_C10D}:_MPI_AVAILABLE", f"{_C10D}:ProcessGroupMPI", f"{_C10D}:Store"),
    'Provides the backend "mpi" if torch was built without it.',
)
FUTURES = _of_backend(
    ("torch:Future.then", "torch:Future.add_done_callback", internals.NAMES["collect_all"].path),
    "Collectives in callbacks of futures need names that are the same on all ranks.",
)
JOIN = _of_backend(
    ("torch.distributed.algorithms.join:Join.notify_join_context",),
    "DistributedDataParallel uses the result later, but does not keep its Python object.",
)
FLIGHT_RECORDER = _of_backend(
    (internals.NAMES["attach_flight_recorder"].path,), "torch's flight recorder needs a backend written in C++."
)
TRAININGS = TorchPatch(
    ("lightning.pytorch:Trainer.fit", "transformers:Trainer.train"),
    "The run takes over a training, if the library passes its probes.",
    _UNCHANGED,
    Undone.NEVER,
)
LIGHTNING_LOOPS = TorchPatch(
    (
        *_members("lightning.pytorch.loops:_FitLoop", "setup_data", "run", "on_run_start", "done"),
        *_members("lightning.pytorch.loops:_TrainingEpochLoop", "on_run_start", "on_advance_end"),
        *_members("lightning.pytorch.utilities:CombinedLoader", "__iter__", "__next__", "__getstate__"),
        "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector.resume_start",
        "lightning.pytorch.trainer.connectors.signal_connector:_SignalConnector.register_signal_handlers",
    ),
    "Callbacks alone cannot resume in mid-epoch, and Lightning's signal handlers would exit without a save.",
    "unchanged scripts whose `fit` hpctrain saves, under either import name",
    Undone.NEVER,
)
LIGHTNING_SET_UP = TorchPatch(
    ("lightning.pytorch.strategies:Strategy.setup",),
    "The run must see the script's objects before `on_fit_start` changes them, and its own callback comes last.",
    "the strategy of a `fit` that hpctrain saves, until it is set up",
    Undone.AT_ONCE,
)
LIGHTNING_FILES = TorchPatch(
    ("lightning.pytorch:Trainer.save_checkpoint", "lightning.pytorch.callbacks:ModelCheckpoint.file_exists"),
    "A resumed fit overwrites the files of steps that a kill has lost, and gets back those that they have replaced.",
    "unchanged scripts whose `fit` hpctrain saves, under either import name",
    Undone.NEVER,
)
LIGHTNING_CONFIG = TorchPatch(
    ("lightning.pytorch.cli:SaveConfigCallback.setup",),
    "A restart may overwrite the config.yaml that its own run has written.",
    _UNCHANGED,
    Undone.NEVER,
)
TRAINER_HELPERS = TorchPatch(
    ("transformers.trainer:CallbackHandler.on_log", "accelerate:Accelerator.prepare_data_loader"),
    "The run reports logs, and workers outlive a stop request, also in evaluations after the training.",
    "unchanged scripts whose Trainer hpctrain saves",
    Undone.NEVER,
)
TRAINER_CALL = TorchPatch(
    (
        *_members("transformers:Trainer", "get_train_dataloader", "get_resumed_dataloader", "get_batch_samples"),
        *_members("transformers:Trainer", "set_initial_training_values", "training_step", "log"),
        *_members("transformers:Trainer", "_load_from_checkpoint", "_load_rng_state", "_load_best_model"),
        "transformers:Trainer._load_optimizer_and_scheduler",
        *_members("transformers.trainer:CallbackHandler", "on_train_begin", "on_step_end", "on_epoch_end"),
        *_members("transformers.trainer:CallbackHandler", "on_save", "on_train_end"),
        "transformers.trainer:skip_first_batches",
    ),
    "No callback is called where a Trainer can be saved or resumed exactly. Methods are wrapped on the instance.",
    "unchanged scripts whose Trainer hpctrain saves",
    Undone.AT_ONCE,
)
METRICS = TorchPatch(
    (
        *_members("torchmetrics:Metric", "__setattr__", "forward", "reset", "sync_context"),
        *_members("torchmetrics:MetricCollection", "update", "forward"),
    ),
    "A metric must count each sample once, and merge the states of all ranks.",
    "programs with a `Run` that import torchmetrics",
    Undone.WITH_RUN,
)

_applied: dict[TorchPatch, list[Callable[[], object]]] = {}  # with the calls that undo each
_kinds_of_parts: set[type] = set()
_covered_libraries: list[Any] = []


def applied() -> list[TorchPatch]:
    """The present patches of torch itself. BACKEND, WORKER_INFO and those that end at once are not recorded."""
    return [*_applied]


def on_undo(patch: TorchPatch, call: Callable[[], object]) -> None:
    """Record that a patch is applied, and that this call is part of undoing it."""
    _applied.setdefault(patch, []).append(call)


def keep_for(kind: type) -> None:
    """Keep the patches for parts of tensors as long as an instance of this class exists."""
    _kinds_of_parts.add(kind)


def undo() -> None:
    """Undo all patches that nothing needs any more. Call it only when no model is distributed."""
    ended = {Undone.AT_CLOSE}
    if any(patch.undone is Undone.WITH_PARTS for patch in _applied) and not _are_parts_alive():
        ended.add(Undone.WITH_PARTS)
    for patch in applied():
        if patch.undone in ended:
            revert(patch)


def revert(patch: TorchPatch) -> None:
    """Undo one patch, if it is applied."""
    for call in _applied.pop(patch, []):
        call()


def _are_parts_alive() -> bool:
    """One search at the end is cheaper than a record of the parts, which each step creates anew."""
    kinds = tuple(_kinds_of_parts)
    return any(issubclass(kind, kinds) for kind in set(map(type, gc.get_objects())))


def replace(patch: TorchPatch, *wrappers: Callable[[Any], Any]) -> None:
    """Replace each target by what its wrapper returns for it, unless the patch is applied already."""
    if patch in _applied:
        return
    for target, wrap in zip(patch.targets, wrappers, strict=True):
        owner, name = internals.owner_of(target)
        original = getattr(owner, name, None)
        replacement = wrap(original)
        setattr(owner, name, replacement)
        on_undo(patch, partial(_restore, owner, name, original, replacement))


def _restore(owner: Any, name: str, original: Any, replacement: Any) -> None:
    """A later patch of another library stays. It may go on calling our replacement, which calls the original."""
    if getattr(owner, name) is replacement:
        setattr(owner, name, original)


def set_attribute(patch: TorchPatch, owner: Any, name: str, replacement: Any) -> Callable[[], None]:
    """Replace a target on `owner`, which may be a subclass or an instance. Returns the call that undoes that."""
    assert any(target.endswith((f".{name}", f":{name}")) for target in patch.targets), f"add {name} to its patch"
    restore = partial(setattr, owner, name, vars(owner)[name]) if name in vars(owner) else partial(delattr, owner, name)
    setattr(owner, name, replacement)
    return restore


def wrap_method(patch: TorchPatch, owner: Any, name: str, wrapper: Callable[..., Any]) -> Callable[[], None]:
    """Like `set_attribute`, for a `wrapper` that gets the original before the arguments."""
    original = getattr(owner, name)

    @wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    return set_attribute(patch, owner, name, method)


def script_like(replacement: Any, original: Any) -> None:
    """Part of CONSTRUCTORS: TorchScript treats both alike. The entry stays, and concerns only the replacement."""
    if operator := internals.find_builtin(original):
        internals.register_builtin(replacement, operator)


def add_type(patch: TorchPatch, types: list[type], kind: type) -> None:
    """Add a class to one of torch's lists of the classes that its foreach functions take."""

    def remove() -> None:
        if kind in types:
            types.remove(kind)

    if kind not in types:
        types.append(kind)
        on_undo(patch, remove)


def hook_optimizers(hook: Callable[..., None]) -> None:
    """Apply OPTIMIZER_HOOK."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    if OPTIMIZER_HOOK not in _applied:
        on_undo(OPTIMIZER_HOOK, register_optimizer_step_pre_hook(hook).remove)


@cache
def global_step_hooks() -> list[Mapping[int, Any]]:
    """torch's own tables of the hooks before and after the steps of all optimizers, which only a handle gives away."""
    from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

    handles: list[Any] = [
        register_optimizer_step_pre_hook(lambda *_: None),
        register_optimizer_step_post_hook(lambda *_: None),
    ]
    for handle in handles:
        handle.remove()
    return [handle.hooks_dict_ref() for handle in handles]


def hook_submodules(hook: Callable[..., None]) -> None:
    """Apply SUBMODULE_HOOK."""
    from torch.nn.modules.module import register_module_module_registration_hook

    if SUBMODULE_HOOK not in _applied:
        on_undo(SUBMODULE_HOOK, register_module_module_registration_hook(hook).remove)


def count_steps(before: Callable[[Any], None], after: Callable[[Any], None]) -> None:
    """Apply STEP_HOOKS. Both functions get the optimizer."""
    import torch
    from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

    def hook(function: Callable[[Any], None], optimizer: Any, *_: object) -> None:
        if torch.compiler.is_compiling():  # not always, because `disable` imports the compiler
            function = torch.compiler.disable(function)  # type: ignore[no-untyped-call]
        function(optimizer)

    on_undo(STEP_HOOKS, register_optimizer_step_pre_hook(partial(hook, before)).remove)
    on_undo(STEP_HOOKS, register_optimizer_step_post_hook(partial(hook, after)).remove)


def hook_modules(hook: Callable[..., None]) -> Any:
    """Apply MODULE_HOOK. Returns the handle that removes it."""
    from torch.nn.modules.module import register_module_forward_pre_hook

    warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")
    return register_module_forward_pre_hook(hook)


def see_ends_of_passes() -> None:
    """Apply BACKWARD, if this torch needs it."""
    if not internals.has("queue_callback"):
        replace(BACKWARD, pass_end.with_callbacks)


def hooking_parameters(hook: Callable[..., Any]) -> Any:
    """A context with PARAMETER_HOOK."""
    from torch.nn.modules.module import register_module_parameter_registration_hook

    return register_module_parameter_registration_hook(hook)


@contextmanager
def tagging_nodes(**tags: Any) -> Iterator[None]:
    """A context with RECOMPUTE_TAG: the nodes that the compiler traces get these tags."""
    from torch.fx import traceback

    before = traceback.current_meta
    traceback.current_meta = {**before, **tags}
    try:
        yield
    finally:
        traceback.current_meta = before


@contextmanager
def seeing_calls(
    apply: Callable[..., Any], call: Callable[..., Any], begin: Callable[..., Any], created: Callable[[Any, Any], None]
) -> Iterator[None]:
    """A context with UNSEEN_CALLS, and with FUNCTION_ALIASES if this torch needs it.

    The first three functions get the class or script, if any, the original, and the arguments. `created` gets a
    Function's class and its new `ctx`.
    """
    from torch.autograd import Function

    places = [*map(internals.owner_of, UNSEEN_CALLS.targets)]
    is_native = _is_apply_native()
    if is_native:
        places[0] = Function, "apply"
    module, name = places[-1]
    if hasattr(module, f"{name}_impl"):  # from torch 2.14 on, checkpoints call this function directly
        places[-1] = module, f"{name}_impl"
    originals = [getattr_static(owner, name) for owner, name in places]
    replacements = (
        classmethod(lambda kind, /, *args, **kwargs: apply(kind, originals[0].__get__(None, kind), *args, **kwargs)),
        lambda script, /, *args, **kwargs: call(script, originals[1].__get__(script), *args, **kwargs),
        lambda script, /, *args, **kwargs: call(script, originals[2].__get__(script), *args, **kwargs),
        partial(begin, originals[3]),
    )
    with ExitStack() as undoing:
        if is_native:
            owner, name = internals.owner_of(FUNCTION_ALIASES.targets[0])
            undoing.enter_context(replacing(owner, name, lambda context: created(context._forward_cls, context)))
        for (owner, name), replacement in zip(places, replacements, strict=True):
            undoing.enter_context(replacing(owner, name, replacement))
        yield


def _is_apply_native() -> bool:
    """From torch 2.14 on, `Function.apply` is written in C++, and skips its base class."""
    from torch.autograd import Function

    return not isinstance(getattr_static(Function, "apply"), classmethod)


@contextmanager
def replacing(owner: Any, name: str, replacement: Any) -> Iterator[None]:
    """A context in which a class or module has this attribute, in place of its own or an inherited one."""
    restore = partial(setattr, owner, name, vars(owner)[name]) if name in vars(owner) else partial(delattr, owner, name)
    setattr(owner, name, replacement)
    try:
        yield
    finally:
        restore()


def check_assignments(check: Callable[..., Any]) -> None:
    """Apply ASSIGNMENTS."""
    if ASSIGNMENTS not in _applied:
        library = _library(ASSIGNMENTS, "aten", "IMPL")
        for key in ("AutogradCPU", "AutogradCUDA", "AutogradMeta"):
            library.impl(internals.shallow_copy_check, check, key)


def replace_products(kernels: Mapping[str, Callable[..., Any]]) -> bool:
    """Apply MATRIX_PRODUCTS, with a kernel for each name of an operator. A kernel first gets the dispatcher's keys.

    Returns False, and changes nothing, if the program has its own kernel for one of them.
    """
    import torch

    def present_kernels() -> list[str]:
        return [repr(torch.library.get_kernel(f"aten::{name}", "CPU")) for name in kernels]

    def keep_if_covered() -> None:
        if present_kernels() != ours:  # a later kernel of the program may call ours
            _covered_libraries.append(held[0])
        held.clear()

    held: list[Any] = [torch.library.Library("aten", "IMPL")]  # type: ignore[no-untyped-call]
    try:
        with warnings.catch_warnings(action="ignore"):  # that a kernel is overridden
            for name, kernel in kernels.items():
                held[0].impl(name, kernel, "CPU", with_keyset=True, allow_override=False)
    except RuntimeError:
        held.clear()
        return False
    ours = present_kernels()
    on_undo(MATRIX_PRODUCTS, keep_if_covered)
    return True


def define_gather(gather: Callable[..., Any], fake: Callable[..., Any]) -> None:
    """Apply GATHER_OPERATOR. The compiler traces `fake`."""
    if GATHER_OPERATOR not in _applied:
        schema = "gather(Tensor key, int numel, ScalarType dtype, Device device) -> Tensor"
        define_operator(GATHER_OPERATOR, schema, gather, fake)


def define_operator(
    patch: TorchPatch, schema: str, function: Callable[..., Any], fake: Callable[..., Any], *tags: Any
) -> None:
    """Add an operator to `torch.ops.hpctrain`. The compiler traces `fake`, and its graphs call `function`."""
    import torch

    library = _library(patch, "hpctrain", "FRAGMENT")
    name = library.define(schema, tags=(torch.Tag.cudagraph_unsafe, *tags))  # a replay would not call Python
    library.impl(name, function, "CompositeExplicitAutograd")
    torch.library.register_fake(f"hpctrain::{name}", fake, lib=library)


def _library(patch: TorchPatch, namespace: str, kind: str) -> Any:
    """torch removes the operators of a library when its last reference is dropped."""
    import torch

    held = [torch.library.Library(namespace, kind)]  # type: ignore[no-untyped-call]
    on_undo(patch, held.clear)
    return held[0]


def set_worker_info(info: Any) -> None:
    """Apply WORKER_INFO. Raises EnvironmentProblem if torch keeps it elsewhere."""
    internals.loader_worker._worker_info = info


def register_backend(create: Callable[..., Any], wrap_rendezvous: Callable[[Any], Any]) -> None:
    """Apply BACKEND."""
    from torch.distributed import Backend

    Backend.register_backend("hpctrain", create, extended_api=True, devices=["cpu", "cuda"])
    internals.rendezvous_handlers["env"] = wrap_rendezvous(internals.rendezvous_handlers["env"])
