"""`ModuleChunk`: a part of a user's module that is computed by a call of the whole module."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch.nn.utils.spectral_norm import SpectralNorm

from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_other_stages import computing_with, stage_of
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_eager import uncompiled, without_compiling
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import call_with

_IS_CALLED_BY_CHUNK = ContextVar("whether a chunk calls its module", default=False)
_IS_CHECKING = ContextVar("whether passes are trials", default=False)


class ChunkEnded(BaseException):
    """The layers of a chunk are computed. Not derived from Exception, because the module might catch it."""

    def __init__(self, activations: Any) -> None:
        super().__init__()
        self.activations = activations


class ModuleChunk(torch.nn.Module):
    """Base class of such chunks. The module is not a submodule.

    If the module is compiled as a whole, it runs uncompiled, and the blocks of the chunk are compiled in the same way.

    Attributes:
        module: the user's, without a wrapper of `torch.compile`.
        called: the same, or that wrapper.
        inputs: of the module in the next pass; see `torch_pytree.call_with`.
        may_detach: whether a missing gradient of its input is that of one process too.
    """

    module: torch.nn.Module
    called: torch.nn.Module
    inputs: Any = None
    may_detach = True

    def __init__(self, module: torch.nn.Module, containers: Sequence[torch.nn.Module]) -> None:
        """`containers`: the submodules that have blocks in them."""
        super().__init__()
        vars(self).update(module=uncompiled(module), called=module)
        self._containers = containers
        self._vectors: list[torch.Tensor] = []
        self._before: Sequence[torch.Tensor] = ()
        self._compiled: dict[tuple[Any, torch.nn.Module], Callable[..., Any]] = {}

    def assign(self, layers: Sequence[torch.nn.Module]) -> Sequence[torch.Tensor]:
        """Set all modules whose results this chunk needs. Returns the buffers that its passes may change."""
        return self._repeat_iterations(layers)

    def _repeat_iterations(self, layers: Sequence[torch.nn.Module]) -> Sequence[torch.Tensor]:
        """Let spectral_norm in these layers make one iteration for each batch, as in one process; returns its vectors.

        They depend only on the weights, so each micro-batch repeats the iteration of the first.
        """
        for layer in layers:
            hooks = (hook for hook in layer._forward_pre_hooks.values() if isinstance(hook, SpectralNorm))
            prefixes = [""] if isinstance(layer, internals.SpectralNorm) else [hook.name for hook in hooks]
            names = (prefix + name for prefix in prefixes for name in ("_u", "_v"))
            self._vectors += [vector for name in names if (vector := layer._buffers.get(name)) is not None]
        return self._vectors

    def begin_batch(self, called: torch.nn.Module) -> None:
        """Before the passes of all micro-batches. `called`: the module, or a wrapper of it that the loop uses."""
        self.__dict__["called"] = called
        with plain():
            self._before = [vector.clone() for vector in self._vectors]

    def begin_pass(self, inputs: Any) -> None:
        """Before the pass of a micro-batch with these inputs of the module."""
        self.__dict__["inputs"] = inputs
        for vector, before in zip(self._vectors, self._before, strict=False):
            with plain():
                vector.data.copy_(before)  # through `data`: earlier passes have kept copies, or the same values

    def own_blocks(self) -> Mapping[int, torch.nn.Module]:
        """Those that this chunk computes, by their numbers in the whole module."""
        raise NotImplementedError

    def earlier_blocks(self) -> Sequence[torch.nn.Module]:
        """Those of the chunks before it."""
        raise NotImplementedError

    def with_other_stages(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """The result of an operation of the module on weights of other stages."""
        raise NotImplementedError

    def call_module(self, inputs: Any) -> Any:
        """The outputs of the module, or the activations with which `ChunkEnded` has ended its pass."""
        try:
            with self.in_pass():
                return call_with(self.called, inputs)
        except ChunkEnded as ended:
            return ended.activations

    @contextmanager
    def in_pass(self) -> Iterator[None]:
        """Context in which the module may be called."""
        token = _IS_CALLED_BY_CHUNK.set(True)
        try:
            with computing_with(self.with_other_stages), without_compiling() if self._compiler() else nullcontext():
                yield
        finally:
            _IS_CALLED_BY_CHUNK.reset(token)

    def has_hooks(self) -> bool:
        """Whether the user has registered any on the module itself."""
        return any(
            hook is not refuse_call
            for module in {self.module, self.called}
            for hooks in ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
            for hook in getattr(module, hooks).values()
        )

    def compiled(self, blocks: Sequence[torch.nn.Module]) -> Sequence[Callable[..., Any]]:
        """Functions that call these blocks, as the user has compiled them."""
        compiler = self._compiler()
        if compiler is None:
            return blocks
        for block in blocks:
            if (compiler, block) not in self._compiled:
                self._compiled[compiler, block] = compiler(_compilable(block))
        stance = "force_eager" if _IS_CHECKING.get() else "default"
        return [partial(_with_stance, stance, self._compiled[compiler, block]) for block in blocks]

    def _compiler(self) -> Any:
        """`torch.compile` with the user's options, if it was applied to a module around the blocks."""
        for module in (self.called, self.module, *self._containers):
            for name in ("_compiled_call_impl", "forward"):
                function = module.__dict__.get(name)
                if function is not None and hasattr(function, "_torchdynamo_orig_callable"):
                    return _compiler_of(function)
        return None


def _compilable(block: torch.nn.Module) -> Callable[..., Any]:
    """The compiler begins only in code from outside torch, which a layer of `torch.nn` does not have."""
    call: Callable[..., Any] = block._call_impl
    return (lambda *args, **kwargs: call(*args, **kwargs)) if type(block).__module__.startswith("torch.") else call


def _compiler_of(function: Any) -> Any:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    return cells["self"].cell_contents if "self" in cells else torch.compile


def _with_stance(stance: Any, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    with torch.compiler.set_stance(stance):
        return function(*args, **kwargs)


@contextmanager
def trial_passes() -> Iterator[None]:
    """Context for checks, in which nothing is compiled."""
    token = _IS_CHECKING.set(True)
    try:
        with without_compiling():
            yield
    finally:
        _IS_CHECKING.reset(token)


def is_trial() -> bool:
    """Whether this is such a context."""
    return _IS_CHECKING.get()


@eager
def refuse_call(module: torch.nn.Module, _: Any) -> None:
    """A pre-hook for a module in stages. A deep copy gathers its weights for a call without gradients."""
    if _IS_CALLED_BY_CHUNK.get():
        return
    stage = stage_of(module)
    if stage and stage.is_copy(module) and not torch.is_grad_enabled():
        call = ExitStack()
        call.enter_context(stage.whole_copy(module, "calls a copy of the model", rank0_only=False))
        call.enter_context(module.register_forward_hook(lambda *_: call.close(), always_call=True))
        return
    message = (
        "the stages of the model are on several ranks: call hpctrain.forward_backward(model, loss_fn, inputs, "
        "targets) instead of forward, loss and backward. Inside `with hpctrain.consensus(model):` each rank has "
        "the whole model, and can call it; for a large one pass rank0_only=False. All ranks can call a deep copy in "
        "torch.no_grad(). After close() of a large model each rank still only has its own stage: save "
        "hpctrain.state_dict(model) before close(), and load it into a new model"
    )
    raise stage.refuse(message) if stage else ModelError(message)
