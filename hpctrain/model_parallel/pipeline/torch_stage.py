"""`LoopStage`: a user's torch module of which this rank has one stage, in the user's own loop."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from itertools import chain
from traceback import walk_stack
from typing import Any, NoReturn
from weakref import ref

import numpy as np
import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.assembly.divisible import Stage
from hpctrain.assembly.torch_weight_gradients import WeightGradients
from hpctrain.comm.available_memory import free_memory, left_by_ulimit
from hpctrain.errors import HpctrainError, ModelError
from hpctrain.model_parallel.checks.torch_same_samples import SampleCheck
from hpctrain.model_parallel.pipeline.torch_borrowed_weights import Loans
from hpctrain.model_parallel.pipeline.torch_earlier_activations import EarlierActivations
from hpctrain.model_parallel.pipeline.torch_finite_weights import FiniteWeights
from hpctrain.model_parallel.pipeline.torch_forward_chunk import ForwardChunk
from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk, is_trial, refuse_call
from hpctrain.model_parallel.pipeline.torch_other_stages import (
    OfOtherStage,
    forget_derived,
    give_away,
    stage_of,
    take_back,
)
from hpctrain.model_parallel.pipeline.torch_stage_checks import batch_norms, refuse_statistics
from hpctrain.parallel.meetings import Meetings
from hpctrain.parallel.plan import Plan
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_eager import uncompiled
from hpctrain.torch_support.torch_part import TensorPart, plain
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_USED_ROOM = 0.75  # of the free memory, at most, for other stages: the loop then computes with them, or saves them


class LoopStage:
    """Keeps the user's module usable while other stages have some of its weights; see `torch_other_stages`.

    Attributes:
        module: the user's, with all its layers.
        model: the blocks of this rank, under their names in `module`. Strategies train this one.
        chunks: functions that compute each chunk, by its number in the whole model.
        weight_gradients: computes those of its layers.
        needs_inputs: whether each chunk needs the inputs of the whole model in each pass; see `begin`.
        kept: on the last stage, what earlier layers would keep for the loss.
        finite: which weights of other stages are finite, if stages tell each other.
    """

    _loans: Loans | None = None
    _meetings: Meetings | None = None
    kept: EarlierActivations | None = None
    finite: FiniteWeights | None = None

    def __init__(
        self, module: torch.nn.Module, stage: Stage, earlier: Mapping[int, Sequence[torch.Tensor]], *, in_halves: bool
    ) -> None:
        """`earlier`: the parameters before each chunk. `in_halves`: whether the schedule splits backward passes."""
        self.module, self.model, self._earlier = module, stage.model, earlier
        self.chunks: Mapping[int, ModuleChunk] = stage.chunks
        self.needs_inputs = any(isinstance(chunk, ForwardChunk) for chunk in stage.chunks.values())
        self.weight_gradients = WeightGradients(stage.model, in_halves)
        self._norms = batch_norms(module)
        self._hooks: list[Any] = []
        self._whole: set[torch.nn.Module] = set()  # the module and its copies, while they have all weights

    def connect(self, plan: Plan, meetings: Meetings, *, was_whole: bool) -> None:
        """Set the other ranks. `was_whole`: whether all weights had memory before `distribute`."""
        self._world, self._stages, self._meetings = plan.world, plan.axes["pipeline"], meetings
        self._was_whole, self._last = was_whole, plan.placement.num_chunks - 1
        if self._last in self.chunks:
            self.kept = EarlierActivations(self.module, self.chunks[self._last], meetings.refuse)
        for tensor in chain(self.module.parameters(), self.module.buffers()):
            if isinstance(tensor, OfOtherStage):
                tensor.stage = ref(self)
        forget_derived(self.module.modules())
        # The check would make each step wait for its GPU, or gather sharded weights.
        is_costly = plan.is_on_device or plan.weight_sync.on_demand is not None
        if plan.is_for_loop and not meetings.require("calls distribute()", is_costly):
            self.finite = FiniteWeights(self.module, self.model, meetings)

    def refuse(self, message: str) -> ModelError:
        """The error for a line of the loop that other ranks may pass; see `Meetings`."""
        return self._meetings.refuse(message) if self._meetings else ModelError(message)

    def take_over(self) -> None:
        """From now on the module refuses what needs the weights of other stages."""
        module: Any = uncompiled(self.module)
        own = {*self.model.buffers()}
        beside = frozenset(name for name, buffer in module.named_buffers() if buffer not in own)
        others = _OthersNotMissing(beside)
        self._hooks = [
            module.register_forward_pre_hook(refuse_call, prepend=True),
            module._register_state_dict_hook(_only_own),
            module.register_load_state_dict_pre_hook(others.before_load),
            module.register_load_state_dict_post_hook(others.after_load),
            module.register_load_state_dict_post_hook(_forget_finite),
        ]

    @cached_property
    def samples(self) -> SampleCheck:
        """For stages that all compute with the inputs."""
        return SampleCheck([self._stages])

    def check_modes(self) -> None:
        """Raise ModelError for layers, of any stage, that would use the statistics of a micro-batch."""
        refuse_statistics(self._norms)

    @contextmanager
    def batch(self, called: torch.nn.Module, plan: Plan, loss_fn: Any) -> Iterator[None]:
        """Context for the passes of all micro-batches. `called`: the module, or a compiled version. All ranks."""
        for chunk in self.chunks.values():
            chunk.begin_batch(called)
        if self._loans is None:
            self._loans = Loans(self.model, plan)
            self.weight_gradients.borrowed = self._loans.borrowed
        assert self._meetings
        with self._meetings.silent(), self._loans.step():
            if self.kept:
                self.kept.expect(loss_fn)
            yield

    def explained(self, error: Exception) -> Exception:
        """A ModelError for the errors of a loss that uses what a hook has kept in another chunk; else `error`."""
        if isinstance(error, HpctrainError) or not (isinstance(error, LookupError) or "a second time" in str(error)):
            return error
        in_one_pass = {*self.model.modules()} if len(self.chunks) == 1 else set()
        for name, layer in self.module.named_modules():
            hooks = (*layer._forward_hooks.values(), *layer._forward_pre_hooks.values())
            homes = (str(getattr(getattr(hook, "func", hook), "__module__", "")) for hook in hooks)
            if name and layer not in in_one_pass and any(not home.startswith(("hpctrain", "torch")) for home in homes):
                explained = ModelError(
                    f'"{name}" has a hook, and loss_fn cannot use what hooks keep in earlier parts of a pipeline: '
                    f"return these activations from forward(). The step has raised {type(error).__name__}: {error}"
                )
                explained.__cause__ = error
                return explained
        return error

    @property
    def has_borrowed(self) -> bool:
        """Whether the loss of the last batch has left gradients of other stages here."""
        return bool(self._loans and self._loans.gradients)

    def repay(self) -> None:
        """Pass them on; see `Loans.repay`. All ranks."""
        assert self._loans
        self._loans.repay()

    def begin(self, chunk: int, inputs: Any) -> None:
        """Set the inputs of the whole module for the next pass of a chunk."""
        self.chunks[chunk].begin_pass(inputs)
        if self.kept and chunk == self._last and not is_trial():
            self.kept.call_hooks()

    def trains_before(self, chunk: int) -> bool:
        """Whether earlier chunks need the gradient of the input of this one."""
        with plain():
            return any(parameter.requires_grad for parameter in self._earlier[chunk])

    def fits_everywhere(self, more: Any = ()) -> bool:
        """Whether each rank can hold all stages, and the tensors in `more` of each. All ranks."""
        if not self._was_whole:
            return False
        world, tensors = self._world, [*self.model.parameters(), *self.model.buffers(), *tensors_in(more)]
        own = sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        needed = int(self._stages.all_reduce(np.array([own]))[0]) - own
        room = min(free_memory() / world.local_size, left_by_ulimit())
        if tensors[0].is_cuda:
            device = tensors[0].device
            cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
            room = torch.cuda.mem_get_info(device)[0] + cached
        return not world.all_reduce(np.array([int(needed > _USED_ROOM * room)]))[0]

    @contextmanager
    def whole(self, *, is_wanted: bool = True) -> Iterator[None]:
        """Context in which the module is an ordinary one, with the weights of all stages, if it `is_wanted` here.

        All ranks of the pipeline axis, while their own weights are whole.
        """
        with self._gathered(self.module, is_wanted=is_wanted) as is_outermost, ExitStack() as stack:
            if is_outermost:
                self.weight_gradients.close()  # copies of the module are ordinary ones
                stack.callback(self.weight_gradients.open)
            if is_outermost and is_wanted:
                for hook in self._hooks:
                    hook.remove()
                stack.callback(self.take_over)
            yield

    def is_copy(self, module: torch.nn.Module) -> bool:
        """Whether a module with weights of other stages is a deep copy that ranks can still gather."""
        return self._meetings is not None and module is not uncompiled(self.module)

    def copies_in(self, model: torch.nn.Module) -> list[torch.nn.Module]:
        """The deep copies of the module, such as moving averages, among `model` and its submodules."""
        in_stages = (module for module in model.modules() if refuse_call in module._forward_pre_hooks.values())
        return [module for module in in_stages if stage_of(module) is self and self.is_copy(module)]

    @contextmanager
    def whole_copy(self, copy: torch.nn.Module, action: str, *, rank0_only: bool | None) -> Iterator[None]:
        """Like `whole`, for a deep copy. All ranks come for this `action`."""
        assert self._meetings
        self._meetings.require(action)
        if rank0_only is None:
            rank0_only = not self.fits_everywhere()
        is_wanted, hooks = not (rank0_only and self._world.rank), copy._forward_pre_hooks
        with self._gathered(copy, is_wanted=is_wanted), ExitStack() as stack:
            for key in [key for key, hook in hooks.items() if hook is refuse_call and is_wanted]:
                del hooks[key]
                stack.callback(copy.register_forward_pre_hook, refuse_call, prepend=True)
            yield

    @contextmanager
    def _gathered(self, module: torch.nn.Module, *, is_wanted: bool) -> Iterator[bool]:
        """Gives whether it is the outermost such context of the module."""
        if module in self._whole:
            yield False
            return
        with torch.inference_mode(False):
            absent = self._gather(module, is_wanted=is_wanted)
        self._whole.add(module)
        try:
            yield True
        finally:
            self._whole.remove(module)
            with returning_freed_memory(), torch.inference_mode(False):
                for give_back in absent:
                    give_back()
                forget_derived(module.modules())

    def _gather(self, module: torch.nn.Module, *, is_wanted: bool) -> Sequence[Callable[[], None]]:
        """Give tensors of other stages their values; returns functions that undo this."""
        stages, tensors = self._stages, {**dict(module.named_parameters()), **dict(module.named_buffers())}
        absent = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, OfOtherStage)}
        own = {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items() if name not in absent}
        undo = [
            partial(give_away, x, name if x.is_meta else x.weights_name, ref(self), is_copy=x.is_copy)
            for name, x in absent.items()
            if is_wanted
        ]
        of_stages = stages.comm.gather_objects((own, [*absent] if is_wanted else []))
        for name in dict.fromkeys(chain.from_iterable(wanted for _, wanted in of_stages)):
            source = next(stage for stage, (held, _) in enumerate(of_stages) if name in held)
            if source == stages.rank:
                values = tensors[name].detach()
                values = (values.clone() if isinstance(values, TensorPart) else values).contiguous()  # split, in a copy
            else:
                shape, dtype = of_stages[source][0][name]
                values = torch.empty(shape, dtype=dtype, device=tensors[name].device)
            stages.broadcast(values.view(-1).view(torch.uint8), source)
            if is_wanted and name in absent:
                take_back(absent[name], values)
        return undo

    def join(self) -> None:
        """Like `whole`, for good. All ranks of the pipeline axis."""
        self._gather(self.module, is_wanted=True)
        for hook in self._hooks:
            hook.remove()

    def close(self) -> None:
        """Make the layers of this stage ordinary ones again. Without `join` the others have no weights. All ranks."""
        self._meetings = self.finite = None
        if self._loans:
            self._loans.close()
        self.weight_gradients.close()


class _StageState(OrderedDict[str, Any]):
    """The `state_dict()` of a stage, which says where the other entries are. It is saved as an ordinary one."""

    of_others: Mapping[str, OfOtherStage]

    def __missing__(self, key: str) -> NoReturn:
        if key in getattr(self, "of_others", ()):
            raise _OfOtherStageError(self.of_others[key].refusal("state_dict()[...]"))
        raise KeyError(key)

    def keys(self) -> Any:
        """`load_state_dict` begins with this; torch's own error about missing keys would not say where they are."""
        module = internals.strictly_loaded_by(sys._getframe(1))
        if module is not None:
            for key, parameter in module.named_parameters():
                if key in getattr(self, "of_others", ()) and key not in self and not isinstance(parameter, TensorPart):
                    self.of_others[key].refuse("load_state_dict() of a whole model")
        return super().keys()

    def __reduce__(self) -> Any:
        attributes = {name: value for name, value in vars(self).items() if name != "of_others"}
        return OrderedDict, (), attributes, None, iter(self.items())


class _OfOtherStageError(ModelError, KeyError):
    __str__ = ModelError.__str__


def _only_own(module: torch.nn.Module, state: dict[str, Any], prefix: str, _: Any) -> _StageState | None:
    """Leave out the entries of other stages. Raises ModelError in a method of the module, which expects all."""
    others = {key: value for key, value in state.items() if isinstance(value, OfOtherStage) and key.startswith(prefix)}
    if not others:
        return None
    for frame, _line in walk_stack(sys._getframe()):
        name = frame.f_code.co_name
        is_method = name != "state_dict" and not hasattr(torch.nn.Module, name) and hasattr(module, name)
        if is_method and frame.f_locals.get("self") is module:
            next(iter(others.values())).refuse(f"{name}()")
    for key in others:
        del state[key]
    own = _StageState(state)
    vars(own).update(getattr(state, "__dict__", {}), of_others=others)
    return own


class _OthersNotMissing:
    """A stage may load what it has saved, also inside another module, such as an `AveragedModel`."""

    def __init__(self, beside: frozenset[str]) -> None:
        """`beside`: buffers that other stages save."""
        self._beside, self._prefix = beside, ""

    def before_load(self, module: torch.nn.Module, state: Any, prefix: str, *_: Any) -> None:
        self._prefix = prefix  # torch passes it to no later hook

    def after_load(self, module: torch.nn.Module, keys: Any) -> None:
        named = chain(module.named_parameters(remove_duplicate=False), module.named_buffers(remove_duplicate=False))
        names = {name for name, tensor in named if isinstance(tensor, OfOtherStage) or name in self._beside}
        others = {self._prefix + name for name in names}
        keys.missing_keys[:] = [key for key in keys.missing_keys if key not in others]


def _forget_finite(module: torch.nn.Module, _: Any) -> None:
    """Other stages may have loaded any weights."""
    stage = stage_of(module)
    if stage and stage.finite and not stage.is_copy(module):
        stage.finite.forget()


def keep_own(optimizers: Sequence[torch.optim.Optimizer], stage: torch.nn.Module) -> None:
    """Reduce optimizers of a whole model to the parameters on this rank."""
    own = set(stage.parameters())
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            group["params"] = [parameter for parameter in group["params"] if parameter in own]
        for parameter in [key for key in optimizer.state if torch.is_tensor(key) and key not in own]:
            del optimizer.state[parameter]
