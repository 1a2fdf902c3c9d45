"""Makes a module with divided layers look whole to the code of the user's own loop.

                                  the module's own `forward`    the loop, the loss, hooks
    divided weights               the part, in their layer      `SplitTensor`
    inputs and outputs of layers  the part                      whole: also for a direct call, `model.encoder(x)`
    activations that it keeps     the part                      `SplitTensor`

An activation that is no block of the whole one, such as a sum over the features of a rank, is an `UnknownPart`.

The compiler cannot trace any of this. So while a compiled block without hooks runs, it has plain aliases in the places
of its divided weights, and its layers call their own code directly.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import dropwhile
from traceback import walk_stack
from typing import Any

import numpy as np
import torch

from hpctrain.assembly.lockstep import left_behind, note_failure, require_in_step
from hpctrain.collectives.agreement import DifferentCallsError
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts, held_shape
from hpctrain.model_parallel.parts.torch_kept_activations import KeptActivations
from hpctrain.model_parallel.parts.torch_user_hooks import (
    Conversion,
    Conversions,
    HookedCall,
    Path,
    ShownTensors,
    by_path,
    has_backward_hooks,
    has_hooks,
)
from hpctrain.model_parallel.tensor.torch_cut import Cut
from hpctrain.model_parallel.tensor.torch_layouts import UNKNOWN, USED_IN_PARTS, WHOLE, Layout, Layouts
from hpctrain.model_parallel.tensor.torch_split_classes import SplitLogits
from hpctrain.model_parallel.tensor.torch_split_tensor import SplitTensor, close_bypasses, own_part, whole_value
from hpctrain.model_parallel.tensor.torch_used_in_parts import suspend_partial_gradients
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, eager_frame, inlined, is_transformed
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain, typed, unmarked
from hpctrain.torch_support.tracing.torch_kept_tensors import has_users_code
from hpctrain.torch_support.tracing.torch_pytree import each_tensor

_CALLING = __name__, HookedCall.__module__, torch.nn.Module.__module__  # the code between a caller and `forward`
_CALLS = torch.nn.Module.__call__.__name__, "_call_impl", "inner"


class UnknownPart(TensorPart):
    """An activation that differs between ranks, and from which they cannot make the whole one."""

    _label: str

    def refusal(self, operation: str) -> str:
        """For everything."""
        return (
            f"{operation} got {self._label}, which each rank has computed from its own heads or features: use the "
            "output of a layer with column() instead, in a forward hook or in an attribute that the model sets for "
            "example_inputs too, or compute this inside `with hpctrain.consensus(model):`, where the model is whole"
        )

    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """It can be kept."""
        if name_of(func) not in ("clone", "cpu", "detach"):
            self.refuse(name_of(func))
        return _Unknown(self._label).whole(func(unmarked(self), *args[1:], **kwargs))

    def describe(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Its gradient is a part, too."""
        if name_of(func) in ("register_hook", "retain_grad"):
            self.refuse(name_of(func))
        return super().describe(func, args, kwargs)


@dataclass(frozen=True)
class _Unknown:
    label: str

    def whole(self, own: torch.Tensor) -> torch.Tensor:
        shown = own.view_as(own)
        UnknownPart.mark(shown, _label=self.label)
        return shown

    def own(self, whole: torch.Tensor) -> torch.Tensor:
        if not isinstance(whole, UnknownPart):
            raise ModelError(
                f"a hook has replaced {self.label}, which each rank computes from its own heads or features: change "
                "the output of a layer with column() instead"
            )
        return unmarked(whole)


@dataclass(frozen=True)
class _Split:
    cut: Cut
    label: str

    def whole(self, own: torch.Tensor) -> torch.Tensor:
        return self.cut.gather(own, f"gathering {self.label}")

    def own(self, whole: torch.Tensor) -> torch.Tensor:
        if whole.dim() < -self.cut.dim or whole.shape[self.cut.dim] != self.cut.part.length:
            raise ModelError(
                f"{self.label} must have {self.cut.part.length} elements in dim {self.cut.dim}, which ranks divide, "
                f"but has the shape {tuple(whole.shape)}"
            )
        return own_part(whole, self.cut, f"gathering the gradient of {self.label}")


@dataclass(frozen=True)
class _UsedInParts:
    """In between, each rank has the whole gradient; before and after, the sum over ranks is."""

    axis: TensorAxis

    def whole(self, own: torch.Tensor) -> torch.Tensor:
        return apply_operator(Operator(backward=lambda gradient: gradient / self.axis.size, takes_stacks=True), own)

    def own(self, whole: torch.Tensor) -> torch.Tensor:
        return apply_operator(self.axis.used_by_all, whole_value(whole))


@dataclass(frozen=True)
class _Weight:
    """A divided parameter or buffer of a layer."""

    layer: torch.nn.Module
    key: str
    name: str
    cut: Cut
    held: tuple[int, ...]

    @property
    def is_adapted(self) -> bool:
        """Whether peft is adding LoRA to these experts: it does that by a parametrization for one call."""
        return "_is_expert_parallel" in vars(self.layer) and self.key not in self.layer._parameters

    def place(self) -> dict[str, Any]:
        """The dict that has it now: pruning makes it an attribute."""
        for tensors in (self.layer._parameters, self.layer._buffers, vars(self.layer)):
            if self.key in tensors:
                return tensors
        raise ModelError(
            f'"{self.name}", of which each rank has a part, has got a parametrization or was deleted: do that before '
            "hpctrain.distribute()"
        )


@dataclass(frozen=True)
class _BlockContents:
    """What is inside a module that may be compiled as one graph."""

    layers: list[torch.nn.Module]
    calls: list[_SplitCall]
    weights: list[_Weight]


class WholeModule:
    """Until `remove`. All ranks of the axis make the same calls of the module and its layers."""

    def __init__(
        self,
        layers: Mapping[str, torch.nn.Module],
        tensors: Mapping[str, torch.Tensor],
        parts: Mapping[str, Parts],
        placed: Collection[str],
        with_counts: Collection[str],
        readers: Collection[str],
        blocks: Iterable[torch.nn.Module],
        layouts: Layouts,
        axis: TensorAxis,
        group: Group,
    ) -> None:
        """For the `layers` of a module by name, whose divided `tensors` have these `parts`.

        Args:
            placed: the layers that need other ranks, or their own part of the inputs.
            with_counts: those with numbers of this rank, such as its heads.
            readers: those whose own code computes with the parts of weights.
            blocks: the modules that may be compiled as one graph.
            layouts: from the check of placements.
            axis, group: the ranks.
        """
        self.axis, self.group = axis, group
        group.calls.recorder.divides_model = True
        close_bypasses()
        self.is_inside = False  # whether the module's own code is running
        self.is_hooked = False  # whether any rank had hooks when the pass began
        self.shown = ShownTensors()
        self._is_in_pass = False
        self._marked = [*tensors.values()]
        weights: list[_Weight] = []
        weights_in: dict[str, list[_Weight]] = defaultdict(list)  # of a layer and those inside it
        for name, held in parts.items():
            owner, _, key = name.rpartition(".")
            weights.append(_Weight(layers[owner], key, name, Cut.of(held, group), held_shape(held)))
            for parent in _with_parents(owner):
                weights_in[parent].append(weights[-1])
            if not isinstance(tensors[name], SplitTensor):  # a tied weight has several names
                SplitTensor.mark_weight(tensors[name], weights[-1].cut, name)
        readers = {*readers, *(name.rpartition(".")[0] for name in parts)}
        above = {name: _with_parents(name) for name in (*placed, *readers)}
        collective = {parent for parents in above.values() for parent in parents}
        unclear = (name for name in placed if any(len(found) > 1 for found in layouts.get(name, {}).values()))
        with_own_code = {*with_counts, *readers, *(parent for name in unclear for parent in above[name][1:])}
        self._with_own_code = [layers[name] for name in with_own_code if name in layers]
        self._calls: list[_SplitCall] = []
        for name, layer in layers.items():
            own = layouts.get(name, {})
            if name in collective or _has_parts(own):
                read = weights_in[name] if name in readers else None
                self._calls.append(_SplitCall(name, layer, self, own, read, is_collective=name in collective))
        self._call_of = {call.module: call for call in self._calls}
        self._blocks: dict[_SplitCall, _BlockContents] = {}
        for call in (self._call_of[block] for block in blocks if block in self._call_of):
            _, *inside = call.module.modules()
            calls = [self._call_of[layer] for layer in inside if layer in self._call_of]
            self._blocks[call] = _BlockContents(inside, calls, weights_in[call.name])
        self._has_users_code = any(map(has_users_code, self._call_of))
        self._kept = KeptActivations(
            call.module
            for call in self._calls
            if has_users_code(call.module)
            or any(path[0] == "attribute" and {*found} != {WHOLE} for path, found in call.layouts.items())
        )
        divided_calls = {call.module: call for call in self._calls if _has_parts(call.layouts)}
        self._places = [  # where the user may put another layer
            (layer._modules, key, divided_calls[child])
            for layer in layers.values()
            for key, child in layer._modules.items()
            if child in divided_calls
        ]
        self._hooks = [layer.register_load_state_dict_pre_hook(_load) for layer in {w.layer for w in weights}]  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> WholeModule:
        """For a copy of the module, which has the same ranks."""
        copy = memo[id(self)] = object.__new__(WholeModule)
        memo[id(self.group)] = self.group
        vars(copy).update(deepcopy({**vars(self), "_hooks": [], "_marked": []}, memo))
        return copy

    def remove(self) -> None:
        """Show the parts of this rank again."""
        for call in reversed(self._calls):
            call.remove()
        for hook in self._hooks:
            hook.remove()
        while self._marked:
            SplitTensor.unmark_weight(self._marked.pop())

    @contextmanager
    def plain_weights(self) -> Iterator[None]:
        """Context in which the weights are plain, also for the compiler. Unlike in `plain()`, other parts are not."""
        for tensor in self._marked:
            SplitTensor.unmark(tensor)
        try:
            yield
        finally:
            for tensor in self._marked:
                SplitTensor.mark(tensor)

    @eager
    def is_called_by_own_code(self) -> bool:
        """Whether a method other than `forward` is running, of a layer whose code only works with parts."""
        frames = (frame for frame, _ in walk_stack(sys._getframe()))
        for frame in dropwhile(lambda frame: frame.f_globals.get("__name__") in _CALLING, frames):
            if frame.f_globals.get("__name__") == _CALLING[0]:  # a hook is running
                return False
            if frame.f_code.co_varnames[:1] == ("self",):
                caller = frame.f_locals.get("self")
                if any(caller is layer for layer in self._with_own_code) and frame.f_code.co_name not in _CALLS:
                    return True
        return False

    @eager_frame
    def compute(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function that belongs to the module's own code, such as a chunk of a stage."""
        with self.in_pass("a stage"):
            before, self.is_inside = self.is_inside, True
            try:
                return function(*args, **kwargs)
            finally:
                self.is_inside = before

    @contextmanager
    @eager_frame
    def in_pass(self, name: str, arguments: Iterable[Any] = ()) -> Iterator[None]:
        """Context of an outermost call. `arguments`: of the model, which may fill lists among them. All ranks."""
        if self._is_in_pass or internals.graph_task_id() != -1:
            yield
            return
        action = f"a forward pass of {name}"
        self._begin_pass(action, arguments)
        try:
            yield
            self.shown.end_pass()
            self._show_kept()
        except DifferentCallsError as error:
            raise left_behind(self.group, action) from error
        except Exception as error:
            note_failure(self.group, action, error)
            raise
        finally:
            self._is_in_pass = False
            self.shown.end_pass(has_raised=True)
            self._kept.end_pass({})

    @eager
    def _begin_pass(self, action: str, arguments: Iterable[Any]) -> None:
        for children, key, call in self._places:
            if (new := children.get(key)) is not call.module and new is not None and not _is_watched(new, call):
                self._calls.append(_InsertedCall(call.name, new, self, call.layouts, None, is_collective=False))
        hooked = [has_hooks(call.module) for call in self._calls]
        hooked += [any(map(has_hooks, block.layers)) for block in self._blocks.values()]
        self.is_hooked = require_in_step(self.group, action, any(hooked))
        if self.is_hooked:  # a hook on one rank, as of a logger, needs all parts
            hooked = self.group.all_reduce(np.array(hooked, np.int8), Op.MAX).tolist()
        for call, is_hooked in zip(self._calls, hooked, strict=False):
            call.is_hooked = is_hooked
        for (call, block), is_hooked in zip(self._blocks.items(), hooked[len(self._calls) :], strict=True):
            call.block = None if is_hooked else block
        self._kept.begin_pass([x for x in arguments if type(x) in (list, dict)])
        self._is_in_pass = True

    @eager
    def _show_kept(self) -> None:
        """All ranks. Tensors that the check has not seen are compared between ranks, unless only some have them."""
        new = [(module, name, own) for module, name, own in self._kept.new() if type(own) is torch.Tensor]
        calls = [self._call_of[module] if module is not None else self._calls[0] for module, _, _ in new]
        are_known = [("attribute", name) in call.layouts for call, (_, name, _) in zip(calls, new, strict=True)]
        most = fewest = are_known.count(False)
        if self._has_users_code:
            most, fewest = self.group.all_reduce(np.array([most, -most], np.int16), Op.MAX) * [1, -1]
        shown = {}
        for (_, name, own), call, is_known in zip(new, calls, are_known, strict=True):
            label = f'an activation that {call.label} keeps in "{name}"' if name else "an activation in an argument"
            conversion = call.conversion(("attribute", name), own, label) if is_known or most == fewest else None
            if isinstance(conversion, _Split):
                shown[id(own)] = own if own.retains_grad else own.view_as(own)
                SplitTensor.mark(shown[id(own)], _cut=conversion.cut, _label=label)
            elif conversion:
                shown[id(own)] = conversion.whole(own)
        self._kept.end_pass(shown)


class _SplitCall(HookedCall):
    """The calls of a module that has divided layers, or gets or returns divided activations.

    Attributes:
        label: for messages.
        layouts: of its activations.
        is_hooked: whether any rank had hooks on it when the pass began.
        block: its contents, if it is a block in which no rank had hooks then.
    """

    def __init__(
        self,
        name: str,
        module: torch.nn.Module,
        whole: WholeModule,
        layouts: Mapping[Path, Collection[Layout]],
        weights: list[_Weight] | None,
        *,
        is_collective: bool,
    ) -> None:
        """`weights`: the divided ones in it, if its own code reads some."""
        super().__init__(name, module, whole.shown)
        self.label, self.is_hooked = f'"{name}"' if name else "the model", False
        self._whole, self.layouts, self._weights, self._is_collective = whole, layouts, weights, is_collective
        self.block: _BlockContents | None = None
        self._is_uncovered = False
        self._was_inside = True  # in its last call: checkpoint() repeats it in the backward pass

    @eager
    def _is_inside(self) -> bool:
        whole = self._whole
        if whole.is_inside:
            self._was_inside = True
        elif internals.graph_task_id() == -1:
            self._was_inside = whole.is_called_by_own_code()
        return self._was_inside

    @eager_frame
    def call(self, *args: Any, **kwargs: Any) -> Any:
        whole, is_inside = self._whole, self._is_inside()
        if is_inside and not self.is_hooked and whole.is_inside:
            return self._call_with_parts(args, kwargs)
        if not is_inside and not self._is_collective:  # such as an activation function
            return self._inner_call(*args, **kwargs)
        return self._call_from_outside(is_inside, args, kwargs)

    @eager_frame
    def _call_from_outside(self, is_inside: bool, args: Any, kwargs: Any) -> Any:
        whole = self._whole
        before = whole.is_inside
        with whole.in_pass(self.label, () if self.name else (*args, *kwargs.values())):
            try:
                if not is_inside:
                    return self._inner_call(*args, **kwargs)
                whole.is_inside = not self.is_hooked
                if not self.is_hooked:
                    return self._call_with_parts(args, kwargs)
                with typed():
                    return self.call_with_wholes(args, kwargs)
            finally:
                whole.is_inside = before

    @eager_frame
    def _call_with_parts(self, args: Any, kwargs: Any) -> Any:
        if self.block is None or not _is_compiled(self.module):
            return self._inner_call(*args, **kwargs)
        # The aliases are made after the hooks that gather shards, and outside of whatever has wrapped `forward`.
        forward = self.module.forward
        vars(self.module)["forward"] = partial(self._forward_of_compiled, forward)
        try:
            return self._inner_call(*args, **kwargs)
        finally:
            vars(self.module)["forward"] = forward

    @eager_frame
    def _forward_of_compiled(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        undo = self._uncover_block()
        try:
            return forward(*args, **kwargs)
        finally:
            self._cover_block(undo)

    @eager
    def _uncover_block(self) -> ExitStack:
        """Give the layers of this block plain weights and their own methods. Returns what undoes this."""
        assert self.block is not None
        undo = ExitStack()
        undo.callback(_exchange, _exchange(self._plain_parts(self.block.weights, with_trained=True)))
        for call in self.block.calls:
            attributes = vars(call.module)
            undo.callback(attributes.update, {key: attributes[key] for key in call._installed if key in attributes})
            call.remove()
            call._was_inside = True
        suspend_partial_gradients(self.block.layers, undo)
        self._is_uncovered = True
        return undo

    @eager
    def _cover_block(self, undo: ExitStack) -> None:
        self._is_uncovered = False
        undo.close()

    @inlined
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        if self._is_uncovered:
            return self._inner_forward(*args, **kwargs)
        if self._of_inputs is not None:
            return self.forward_of_wholes(self._forward_of_parts, self._of_inputs, args, kwargs)
        if self._is_inside():
            return self._forward_of_parts(*args, **kwargs)
        if not self._is_collective:
            return self._inner_forward(*args, **kwargs)
        with self._whole.in_pass(self.label):
            args, kwargs = self._own_inputs(args, kwargs)
            return self._whole_outputs(self._forward_of_parts(*args, **kwargs))

    @eager
    def _own_inputs(self, args: Any, kwargs: Any) -> Any:
        inputs = {"in": (args, kwargs)}
        if any(type(x) is not torch.Tensor for _, x in by_path(inputs)):
            with plain():
                absent = [x for _, x in by_path(inputs) if isinstance(x, TensorPart) and x.is_meta]
            if absent:  # computed with weights of another stage
                absent[0].refuse(self.label)
            inputs = each_tensor(inputs, _as_input)
        return self.to_own(inputs, self._of_wholes(inputs))["in"]

    @eager
    def _whole_outputs(self, outputs: Any) -> Any:
        return self.to_whole({"out": outputs}, self.conversions({"out": outputs}))["out"]

    @eager_frame
    def _forward_of_parts(self, *args: Any, **kwargs: Any) -> Any:
        whole = self._whole
        before, whole.is_inside = whole.is_inside, True
        try:
            if self._weights is None:
                return self._inner_forward(*args, **kwargs)
            return self._forward_of_plain(self._weights, args, kwargs)
        finally:
            whole.is_inside = before

    @eager
    def _plain_parts(self, weights: list[_Weight], *, with_trained: bool) -> list[tuple[_Weight, torch.Tensor]]:
        """Whole weights in the place of its own, as from `torch.func.functional_call`, are reduced to their parts."""
        parts = []
        for weight in weights:
            if weight.is_adapted:
                continue
            tensor = weight.place()[weight.key]
            if isinstance(tensor, SplitTensor):
                with plain():
                    is_frozen = not tensor.requires_grad
                if with_trained or (is_frozen and (weight.layer is self.module or not self._whole.is_hooked)):
                    parts.append((weight, _plain_alias(tensor)))
            elif tensor is not None and tensor.shape != weight.held:
                parts.append((weight, _Split(weight.cut, f'"{weight.name}"').own(tensor)))
        return parts

    @eager
    def _forward_of_plain(self, weights: list[_Weight], args: Any, kwargs: Any) -> Any:
        # checkpoint() keeps a frozen weight itself, and compares its shape outside of `plain()`: so it gets an alias.
        before = _exchange(self._plain_parts(weights, with_trained=False))
        try:
            with plain():
                return self._inner_forward(*args, **kwargs)
        finally:
            _exchange(before)

    @eager
    def conversions(self, nest: Any) -> Conversions:
        found = {}
        for path, tensor in by_path(nest):
            label = self._label_of(path)
            if not isinstance(tensor, SplitLogits) and (conversion := self.conversion(path, tensor, label)):
                found[path] = conversion
                if isinstance(conversion, _Unknown) and has_backward_hooks(self.module):
                    conversion.whole(tensor).refuse("a backward hook")  # type: ignore[attr-defined]
        return found

    def conversion(self, path: Path, own: torch.Tensor, label: str) -> Conversion | None:
        """None if this rank has the whole activation and its gradient. All ranks."""
        layouts = {*self.layouts.get(path, ())} or {WHOLE, UNKNOWN}  # the example inputs did not lead to it
        if len(layouts) > 1:
            alike = layouts & {WHOLE, USED_IN_PARTS}
            layouts = alike if alike and _is_same_everywhere(own, self._whole.group, label) else layouts - alike
        if len(layouts) > 1:
            layouts = {layout for layout in layouts if self._fits(layout, own)}
        layout = layouts.pop() if len(layouts) == 1 else UNKNOWN
        return self._conversion_of(layout if self._fits(layout, own) else UNKNOWN, label)

    def _of_wholes(self, nest: Any) -> Conversions:
        """The `conversions`, given the whole tensors."""
        found = {}
        for path, tensor in by_path(nest):
            layout, *others = self.layouts.get(path, [WHOLE])
            if others or (layout == UNKNOWN and not isinstance(tensor, UnknownPart)):
                raise ModelError(
                    f"{self.label} cannot be replaced, or called by itself, because in the model each rank calls it "
                    "with its own heads or features: replace it before hpctrain.distribute(), and call it inside "
                    "`with hpctrain.consensus(model):`"
                )
            if conversion := self._conversion_of(layout, self._label_of(path)):
                found[path] = conversion
        return found

    def _label_of(self, path: Path) -> str:
        return f"{'an input' if path[0] == 'in' else 'an output'} of {self.label}"

    def _conversion_of(self, layout: Layout, label: str) -> Conversion | None:
        if layout.kind == "split":
            return _Split(Cut(layout.dim, self._part(layout), self._whole.group), label)
        return None if layout == WHOLE else _Unknown(label) if layout == UNKNOWN else _UsedInParts(self._whole.axis)

    def _part(self, layout: Layout) -> Part:
        return Part.of(layout.length, self._whole.axis.size, self._whole.axis.rank, layout.side_by_side)

    def _fits(self, layout: Layout, own: torch.Tensor) -> bool:
        """A dim in which heads and samples are merged has another length for another batch."""
        return layout.kind != "split" or (own.dim() >= -layout.dim and own.shape[layout.dim] == self._part(layout).size)


class _InsertedCall(_SplitCall):
    """The calls of a layer that has replaced one with divided activations. It may compute anything, so it gets all."""

    @eager
    def call(self, *args: Any, **kwargs: Any) -> Any:
        whole = self._whole
        if not self._is_inside():
            return self._inner_call(*args, **kwargs)
        inputs = {"in": (args, kwargs)}
        args, kwargs = self.to_whole(inputs, self.conversions(inputs))["in"]
        before, whole.is_inside = whole.is_inside, False
        try:
            outputs = {"out": self._inner_call(*args, **kwargs)}
        finally:
            whole.is_inside = before
        return self.to_own(outputs, self._of_wholes(outputs))["out"]

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self._inner_forward(*args, **kwargs)


def _plain_alias(weight: torch.Tensor) -> torch.Tensor:
    """A plain tensor with the memory and the gradient of a weight. Of a view, the compiler would inspect the base."""
    with plain():
        if weight.requires_grad:
            return apply_operator(Operator(torch.detach, takes_stacks=True), weight)
        if isinstance(weight, torch.nn.Parameter) and not is_transformed():  # peft can only adapt a Parameter
            return torch.nn.Parameter(weight.detach(), requires_grad=False)
        return weight.detach()


@eager_frame
def _is_compiled(block: torch.nn.Module) -> bool:
    """Whether a job or the user has compiled this block, or a function that is calling it."""
    return bool(vars(block).get("_has_compiled_forward") or block._compiled_call_impl or internals.frame_compiler())


@eager
def _exchange(tensors: Iterable[tuple[_Weight, torch.Tensor]]) -> list[tuple[_Weight, torch.Tensor]]:
    """Put these tensors in the places of their weights, and return those that were there."""
    before = []
    for weight, tensor in tensors:
        place = weight.place()
        before.append((weight, place[weight.key]))
        place[weight.key] = tensor
    return before


def _has_parts(layouts: Mapping[Path, Collection[Layout]]) -> bool:
    return any({*found} != {WHOLE} for found in layouts.values())


def _is_watched(layer: torch.nn.Module, replaced: _SplitCall) -> bool:
    """Whether its calls are converted already, or it is only the compiled form of the layer that it has replaced."""
    is_compiled = layer._modules.get("_orig_mod") is replaced.module
    return is_compiled or isinstance(getattr(layer._call_impl, "__self__", None), _SplitCall)


def _with_parents(name: str) -> list[str]:
    levels = name.split(".") if name else []
    return [".".join(levels[:number]) for number in range(len(levels), -1, -1)]


def _as_input(tensor: torch.Tensor) -> torch.Tensor:
    """A module may get back what it has returned, such as a cache of keys."""
    return unmarked(tensor) if isinstance(tensor, UnknownPart) else whole_value(tensor)


def _is_same_everywhere(tensor: torch.Tensor, group: Group, label: str) -> bool:
    """Whether all ranks have the same values, up to rounding. All ranks."""
    require_in_step(group, label)
    with internals.DisableFuncTorch(), internals.DisableTorchFunction():
        values = torch.func.debug_unwrap(tensor).detach().reshape(-1).real.float().nan_to_num(0, 0, 0)
        factors = torch.arange(len(values), device=values.device, dtype=values.dtype).cos()
        own = np.array([len(values), float(values.norm()), float(values @ factors)])
    largest, smallest = group.all_reduce(np.stack([own, -own]), Op.MAX) * [[1], [-1]]
    return bool(largest[0] == smallest[0] and max(largest[1:] - smallest[1:]) <= 1e-4 * largest[1])


def _load(layer: torch.nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """A state may also have the parts of this rank."""
    for key, tensor in (*layer._parameters.items(), *layer._buffers.items()):
        value = state.get(prefix + key)
        if isinstance(tensor, SplitTensor) and type(value) is torch.Tensor and value.shape == unmarked(tensor).shape:
            state[prefix + key] = SplitTensor.alias(value, tensor._cut, tensor._label)
