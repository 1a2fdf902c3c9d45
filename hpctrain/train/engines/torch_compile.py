"""`training.compile`: applies `torch.compile` to each block of a model, which keeps its classes and names.

Equal blocks share one graph, so the time to compile does not grow with the depth. Each block has a backward pass of its
own, so its gradients are sent, and with shards freed, while earlier blocks still compute. Hooks on a block run outside
of its graph; activation checkpointing is inside.

The first rank of a node that needs a graph compiles it; the others wait, and then find it in torch's cache. The number
of a GPU is part of that cache's key, so ranks with different numbers all compile, and do not wait for each other.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from hashlib import sha256
from itertools import chain
from pathlib import Path
from types import FunctionType
from typing import Any

import torch

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import cxx_compiler
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_model_blocks import BlockUse, blocks_of, called_modules

_GRAPHS_PER_BLOCK = 8  # torch's limit for a whole model, after which it stops compiling
_FEWEST_GRAPHS = 64  # for training and evaluation, the first block and others, fixed and varying shapes


def compile_in_place(modules: Sequence[torch.nn.Module], *, is_sharded: bool = False) -> None:
    """Compile the blocks of these modules at their first calls. A module without blocks is compiled as a whole.

    If its parameters are sharded, its children are compiled instead: one graph would return all gradients at once.
    Raises EnvironmentProblem without a C++ compiler or a private cache.
    """
    is_on_cpu = all(weights.is_cpu for module in modules for weights in module.parameters())
    if is_on_cpu and not shutil.which(cxx_compiler()):
        raise EnvironmentProblem(
            f"training.compile needs a C++ compiler on the compute nodes, but there is no {cxx_compiler()}: name one "
            "in the environment variable CXX, or omit the setting"
        )
    backend = _backend()
    use = BlockUse("compile", modules)
    all_blocks = []
    for module in modules:
        blocks = blocks_of(module)
        if is_sharded and not blocks:
            blocks = _children(module)
        if not blocks:
            module._compiled_call_impl = torch.compile(partial(_call, module, use), backend=backend)
        all_blocks += blocks
    _compile_blocks([*dict.fromkeys(all_blocks)], backend, use)


def compile_function(function: Callable[..., Any]) -> Callable[..., Any]:
    """Compile a function of tensors on a GPU at its first call. Raises EnvironmentProblem without a private cache."""
    return torch.compile(function, backend=_backend())


def _backend() -> Callable[..., Any]:
    internals.require(internals.COMPILE)
    cache = Path(internals.default_cache_dir())  # it has compiled headers even with TORCHINDUCTOR_CACHE_DIR
    make_cache_private(cache)
    return partial(_compile_once, cache)


def _children(module: torch.nn.Module) -> list[torch.nn.Module]:
    """The children of a module. One that has most of the weights is replaced by its own children."""
    num_weights = sum(weights.numel() for weights in module.parameters())
    children = []
    for child in called_modules(module.children()):
        if 2 * sum(weights.numel() for weights in child.parameters()) > num_weights:
            children += _children(child) or [child]
        else:
            children.append(child)
    return children


def _compile_blocks(blocks: Sequence[torch.nn.Module], backend: Callable[..., Any], use: BlockUse) -> None:
    limit = max(_GRAPHS_PER_BLOCK * len(blocks), _FEWEST_GRAPHS)
    options = {
        "recompile_limit": limit,
        "accumulated_recompile_limit": limit,
        "skip_nnmodule_hook_guards": False,  # or a block with a hook on a layer would take the graph of one without
    }
    if internals.has("checkpoint_side_effects"):
        # Otherwise a recomputed block that sets any attribute, as the attention of transformers does, is not compiled.
        options["skip_fwd_side_effects_in_bwd_under_checkpoint"] = True
    compiled: dict[object, Callable[..., Any]] = {}
    for block in blocks:
        kind = (type(block), *(weights.shape for weights in block.parameters()))
        if kind not in compiled:
            # torch keeps graphs and the shapes that it has seen by code. With the same code for all kinds of blocks,
            # it would take their different widths for varying ones, and generate slower kernels.
            code = _call_forward.__code__.replace(co_name=f"forward_of_block_{len(compiled)}")
            with_options = internals.dynamo_config.patch(options)
            compiled[kind] = with_options(torch.compile(FunctionType(code, globals()), backend=backend))
        vars(block)["_has_compiled_forward"] = True  # divided layers then get plain weights
        block.forward = _CompiledForward(compiled[kind], block.forward, use)


class _CompiledForward:
    """The `forward` of a block, with its signature. As with `Module.compile`, a copy of the block is not compiled."""

    def __init__(self, compiled: Callable[..., Any], forward: Callable[..., Any], use: BlockUse) -> None:
        self._compiled, self._use = compiled, use
        self.__wrapped__ = forward

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():  # the block is also a part of another one
            return self.__wrapped__(*args, **kwargs)
        self._use.has_run = True
        return self._compiled(self.__wrapped__, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)


def _call_forward(forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return forward(*args, **kwargs)


def _call(module: Any, use: BlockUse, /, *args: Any, **kwargs: Any) -> Any:
    """The compiler begins only in code from outside torch: `Module.compile` would skip a Sequential."""
    use.has_run = True
    return module._call_impl(*args, **kwargs)


def make_cache_private(cache: Path) -> None:
    """torch runs the code that it finds in this folder, whose name anybody can guess. Raises EnvironmentProblem."""
    try:
        cache.mkdir(mode=0o700, exist_ok=True)
        writable = cache.rglob("*") if cache.stat().st_mode & 0o022 else ()
        for path in chain([cache, cache.resolve()], writable):
            if (owner := path.lstat().st_uid) != os.geteuid():
                raise PermissionError(f"{path} belongs to user {owner}")
        cache.chmod(0o700)
    except OSError as error:
        raise EnvironmentProblem(
            f"training.compile cannot keep its cache in {cache} ({error}): set TMPDIR to a folder of your own"
        ) from None


def _compile_once(cache: Path, graph: torch.fx.GraphModule, inputs: Sequence[Any]) -> Any:
    """A backend of `torch.compile`. It communicates with nobody, so ranks may need different graphs."""
    kinds = [(x.shape, x.dtype, x.device) for x in inputs if torch.is_tensor(x)]  # as in torch's key
    name = sha256(f"{graph.code}{kinds}".encode()).hexdigest()[:32]
    with_backward = nullcontext()
    if internals.has("functorch_config"):  # otherwise every rank compiles the backward pass later, outside of the lock
        with_backward = internals.functorch_config.patch(force_non_lazy_backward_lowering=True)
    with first_alone(cache / f"hpctrain-{name}.lock"), with_backward:
        return internals.lookup_backend("inductor")(graph, [*inputs])


@contextmanager
def first_alone(path: Path) -> Iterator[None]:
    """Context that one process passes alone, and then all that have waited together."""
    with path.open("a+") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # unlike flock, the compiler's children do not inherit it
        except (BlockingIOError, PermissionError):
            fcntl.lockf(file, fcntl.LOCK_SH)
        except OSError:
            pass  # a file system without locks: each rank compiles
        yield
