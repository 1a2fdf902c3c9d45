"""Divides the layers of a torch module among ranks, according to placements.

The module remains the same object: only the class of a divided layer and the memory of its parameters change. So the
loop, its optimizers and the code of the module still work, and the change can be undone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any, ClassVar, NoReturn

import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.parts import take_part
from hpctrain.assembly.lockstep import require_in_step
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.model_parallel.checks.torch_same_samples import SampleCheck
from hpctrain.model_parallel.parts.torch_user_hooks import ShownTensors, refuse_pickle
from hpctrain.model_parallel.placements import (
    Column,
    Divided,
    LayerPlacement,
    Replicated,
    Row,
    Split,
    StackedExperts,
    parts_of_linear,
)
from hpctrain.model_parallel.tensor.torch_computed_weights import Convert, as_ordinary, convert_layer, is_computed
from hpctrain.model_parallel.tensor.torch_cut import gather_parts
from hpctrain.model_parallel.tensor.torch_layouts import Layouts
from hpctrain.model_parallel.tensor.torch_placed_names import outermost, placed_layers
from hpctrain.model_parallel.tensor.torch_placed_parts import names_of_tied, parts_of, place_tied_embeddings
from hpctrain.model_parallel.tensor.torch_split_attention import is_attention, split_heads
from hpctrain.model_parallel.tensor.torch_split_classes import SplitEmbedding, SplitLogits
from hpctrain.model_parallel.tensor.torch_split_conv import share_channels
from hpctrain.model_parallel.tensor.torch_split_dropout import Cuts, DropoutCalls, split_dropout
from hpctrain.model_parallel.tensor.torch_split_experts import share_experts
from hpctrain.model_parallel.tensor.torch_split_linear import Matrix, SplitLinear, split_linear
from hpctrain.model_parallel.tensor.torch_split_norm import share_features
from hpctrain.model_parallel.tensor.torch_used_in_parts import PartialGradients, refuse_input_gradients
from hpctrain.model_parallel.tensor.torch_whole_module import WholeModule
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_encoder_padding import encoders_among, zero_padding
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.nn.torch_traced_operator import traceable
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, forget_graphs
from hpctrain.torch_support.torch_model_blocks import blocks_of
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_deferred_init import is_stand_in, materialize
from hpctrain.torch_support.tracing.torch_kept_tensors import kept_in, variables_of


@dataclass(frozen=True)
class PlacementFindings:
    """Results of the check of placements, needed to compute correctly.

    Attributes:
        dropouts: names of dropout layers that get divided activations.
        partial: parameters that all ranks have completely, but for which each computes only a part of the gradient.
        partial_inputs: numbers of the input tensors whose gradients would differ from those of one process.
        layouts: what a rank has of the inputs and outputs of each layer.
        readers: names of the layers whose own code reads divided weights.
    """

    dropouts: Mapping[str, Cuts] = field(default_factory=dict)
    partial: Sequence[str] = ()
    partial_inputs: Sequence[int] = ()
    layouts: Layouts = field(default_factory=dict)
    readers: Collection[str] = ()


class PlacedLayers:
    """This rank's part of a torch module. Created from the complete module, which only `place` changes.

    Attributes:
        model: the module.
        axis: the ranks that divide it.
        placements: by the names of layers.
        parts: this rank's part of each divided parameter, by name.
        like_functions: for functions of the split layers, the function of torch that treats the dims alike.
    """

    like_functions: ClassVar[Mapping[Any, Any]] = {split_linear: torch.nn.functional.linear}

    def __init__(
        self,
        model: torch.nn.Module,
        placements: Mapping[str, LayerPlacement],
        axis: TensorAxis,
        group: Group | None = None,
    ) -> None:
        """`group`: the same ranks; None for simulated ranks.

        Raises ModelError if a layer does not support its placement.
        """
        self.model, self.axis, self._ranks = model, traceable(axis), group
        self._layers: dict[str, torch.nn.Module] = dict(model.named_modules())
        self.placements = placed_layers(placements, self._layers)
        self._blocks = blocks_of(model)
        place_tied_embeddings(self.placements, self._layers)
        self.parts: dict[str, Parts] = {}
        self._matrices: dict[str, Matrix] = {}  # matrices of the linear layers with a placement
        self._undo: list[Callable[[], object]] = []
        self._found = PlacementFindings()
        self._chunks: Sequence[torch.nn.Module] | None = None  # of the stage; None before `take_over`
        self._whole: WholeModule | None = None
        self._dropouts: dict[str, Cuts] = {}
        self._partial: list[torch.nn.Parameter] = []  # parameters of which each rank computes a part of the gradient
        for name, placement in self.placements.items():
            parts, matrix = parts_of(name, as_ordinary(self._layers[name]), placement, self.axis)
            self.parts |= parts
            if matrix is not None:
                self._matrices[name] = matrix
        self._computed = {name: self.parts.pop(name) for name in [*self.parts] if is_computed(model, name)}
        self._tied = {name: self.parts.pop(name) for name in names_of_tied(self._layers, self.parts)}
        named = {**dict(model.named_parameters()), **dict(model.named_buffers())}
        self._tensors = {name: named[name] for name in self.parts}

    @property
    def _group(self) -> Group:
        assert self._ranks, "simulated ranks have copies of the whole module"
        return self._ranks

    def layer(self, name: str) -> torch.nn.Module:
        """The layer with this name."""
        return self._layers[name]

    def has_whole_outputs(self, name: str) -> bool:
        """Whether ranks sum or gather the outputs of this layer."""
        placement = self.placements.get(name)
        return isinstance(placement, Row | StackedExperts) or (isinstance(placement, Column) and placement.gather)

    @property
    def inside_experts(self) -> set[str]:
        """The names of the layers that each rank calls for other tokens, and not equally often."""
        experts = tuple(
            f"{name}." for name, placement in self.placements.items() if isinstance(placement, StackedExperts)
        )
        return {name for name in self._layers if name.startswith(experts)}

    def parts_of_layer(self, name: str) -> tuple[Part, Part]:
        """This rank's parts of the inputs and outputs of a fully connected layer."""
        placement, matrix = self.placements[name], self._matrices[name]
        assert isinstance(placement, (Column, Row))
        return parts_of_linear(name, placement, matrix.inputs, matrix.outputs, self.axis.size, self.axis.rank)

    @returning_freed_memory()
    def place(self, optimizers: Sequence[torch.optim.Optimizer] = ()) -> None:
        """Reduce the weights and the state of `optimizers` to the parts of this rank.

        Of weights that `deferred_init` has left without memory, one at a time is whole.
        """
        for name, tensor in self._tensors.items():
            materialize([tensor])
            for array in _alike(tensor, optimizers):
                array.data = _part_of(array.data, self.parts[name])
            tensor.grad = None
            forget_graphs(tensor)
        materialize(self.model.parameters())
        self._arrange()

    def for_copy(self, model: torch.nn.Module, axis: TensorAxis) -> PlacedLayers:
        """The same placements for a copy of the module, without a check of its samples. Before `place`."""
        copy = PlacedLayers(model, self.placements, axis)
        copy.expect(self._found)
        return copy

    def placed_copy(self) -> PlacedLayers:
        """This rank's part of a copy of the module, for trial passes. Before `place`."""
        copy = self.for_copy(copy_structure(self.model), self.axis)
        copy.place()
        return copy

    @property
    def classes(self) -> SplitClasses | None:
        """Those whose logits this rank returns, if the last layer keeps them split for the loss. Before `keep`."""
        last = [name for name, placed in self.placements.items() if isinstance(placed, Column) and placed.for_loss]
        if not last:
            return None
        _, own = self.parts_of_layer(last[-1])
        return SplitClasses(self.axis, own.ranges[0], own.length)

    def check_stages(self) -> None:
        """Raise ModelError if stages of the module cannot be divided."""
        if self._tied:
            raise ModelError(
                f'placements: "{next(iter(self._tied))}" is also used by another layer, which may be in another stage: '
                "omit both, or use pipeline=1"
            )

    def keep(self, stage: torch.nn.Module) -> None:
        """Restrict this to the stage of the module on this rank, whose layers keep their names. Before `place`."""
        here = dict(stage.named_modules())
        self.model, self._found = stage, replace(self._found, partial_inputs=())  # it may get other inputs
        self._layers = {name: layer for name, layer in self._layers.items() if here.get(name) is layer}
        self._blocks = [block for block in self._blocks if block in here.values()]
        self.placements = {name: placement for name, placement in self.placements.items() if name in self._layers}
        self._dropouts = {name: cuts for name, cuts in self._dropouts.items() if name in here}
        self._layers |= {name: here[name] for name in self._dropouts}  # dropout keyed by sample instead of torch's own
        named = {**dict(stage.named_parameters()), **dict(stage.named_buffers())}
        own = {*named.values()}
        self._partial = [parameter for parameter in self._partial if parameter in own]
        self._tensors = {name: tensor for name, tensor in self._tensors.items() if name in named}
        self.parts = {name: self.parts[name] for name in self._tensors}

    def take_over(self, chunks: Sequence[torch.nn.Module] = ()) -> None:
        """From now on weights and activations look whole to the user's loop. `chunks`: of a stage. After `place`."""
        self._chunks = chunks
        counted = [name for name, placement in self.placements.items() if isinstance(placement, Divided)]
        summed = [name.rpartition(".")[0] for name in self._found.partial]
        placed = [name for name in (*self.placements, *self._dropouts, *summed) if name in self._layers]
        readers = [name for name in self._found.readers if name in self._layers]
        whole = self._whole = WholeModule(
            self._layers,
            self._tensors | {name: self._tied_weight(name) for name in self._tied},
            self.parts | self._tied,
            placed,
            counted,
            readers,
            self._blocks,
            self._found.layouts,
            self.axis,
            self._group,
        )
        self._undo += [whole.remove, partial(setattr, self, "_whole", None)]
        for chunk in chunks:
            vars(chunk)["_call_impl"] = partial(whole.compute, chunk._call_impl)
            self._undo.append(partial(delattr, chunk, "_call_impl"))

    def _tied_weight(self, name: str) -> torch.nn.Parameter:
        """Its layer may have left the model, as when peft merges adapters inside `consensus`."""
        layer, _, own = name.rpartition(".")
        return self._layers[layer].get_parameter(own)

    @property
    def shown(self) -> ShownTensors:
        """What hooks have got in this pass."""
        return self._whole.shown if self._whole else ShownTensors()

    @contextmanager
    def stepping(self, action: str) -> Iterator[None]:
        """See `SplitLayers`."""
        if self._whole:
            require_in_step(self._group, action)
        with self._whole.plain_weights() if self._whole else nullcontext():
            yield

    def restore(self, optimizers: Sequence[torch.optim.Optimizer] = ()) -> None:
        """Restore the whole module. All ranks of the axis."""
        self._gather(optimizers)
        for tensor in self._tensors.values():
            forget_graphs(tensor)

    def _gather(self, optimizers: Sequence[torch.optim.Optimizer] = ()) -> None:
        self._disarrange()
        for name, tensor in self._tensors.items():
            for array in _alike(tensor, optimizers):
                array.data = gather_parts(array.data, self.parts[name], self._group)

    @contextmanager
    def whole(self) -> Iterator[None]:
        """Context in which each rank has the whole module, which it can compute alone. All ranks of the axis."""
        with plain():
            own = {name: tensor.data for name, tensor in self._tensors.items()}
        self._gather()
        try:
            yield
        finally:
            for name, tensor in self._tensors.items():
                changed = take_part(tensor.data, self.parts[name])
                tensor.data = own[name]
                if not torch.equal(changed, own[name]):
                    own[name].copy_(changed)
            self._arrange()
            if self._chunks is not None:
                self.take_over(self._chunks)

    def _arrange(self) -> None:
        """Make layers compute this rank's part."""
        has_fast_path = any(isinstance(layer, torch.nn.TransformerEncoderLayer) for layer in self._layers.values())
        for name, placement in self.placements.items():
            layer = self._layers[name]
            if is_attention(layer) and isinstance(placement, Divided):
                self._undo.append(split_heads(layer, self.axis))
                self._undo.append(layer.register_forward_pre_hook(_NoFastPath()).remove)  # as below
            elif isinstance(placement, Divided):
                for attribute in placement.attributes:
                    number = getattr(layer, attribute)
                    if isinstance(number, int):
                        setattr(layer, attribute, number // self.axis.size)
                        self._undo.append(partial(setattr, layer, attribute, number))
            elif isinstance(placement, StackedExperts):
                self._undo.append(share_experts(layer, self.axis))
            elif isinstance(placement, Replicated):  # each rank uses a part of its outputs, so gradients are summed
                self._undo.append(_end_forward_with(layer, partial(_used_by_all, self.axis, placement.last)))
            elif isinstance(placement, Split):
                self._convert(name, partial(share_features, axis=self.axis))
            else:
                inputs, outputs = self.parts_of_layer(name)
                gathers = getattr(placement, "gather", False)
                self._convert(name, partial(_take, self._matrices[name], self.axis, inputs, outputs, gathers))
                # torch.nn.TransformerEncoderLayer evaluates the weights of layers without hooks itself, not by them.
                if has_fast_path:
                    self._undo.append(layer.register_forward_pre_hook(_NoFastPath()).remove)
                if self._ranks and isinstance(placement, Column) and placement.for_loss:
                    classes = SplitClasses(self.axis, outputs.ranges[0], outputs.length)
                    last = outermost(name, self._layers)
                    self._undo.append(_end_forward_with(last, partial(_as_logits, classes)))
        for name, layer in self._layers.items():
            has_parts = any(placed.startswith(f"{name}.") for placed in self.placements)
            if has_parts and isinstance(layer, torch.nn.TransformerEncoderLayer):
                self._undo.append(_compute_padded(layer))
        self._undo += [zero_padding(encoder).remove for encoder in encoders_among(self._layers.values())]
        for name, cuts in self._dropouts.items():
            calls = DropoutCalls(cuts)
            self._undo.append(split_dropout(self._layers[name], calls, self.axis))
            self._undo.append(self.model.register_forward_pre_hook(calls.begin_pass).remove)
        if self._partial:
            self._undo.append(PartialGradients(self.model, self._partial, self.axis).close)
        if self._found.partial_inputs:
            refuse = partial(refuse_input_gradients, self._found.partial_inputs)
            self._undo.append(self.model.register_forward_pre_hook(refuse, with_kwargs=True).remove)
        if self._ranks:
            agree = self.model.register_forward_pre_hook(_SameSamples(self), with_kwargs=True)
            self._undo.append(agree.remove)

    def _convert(self, name: str, convert: Convert) -> None:
        computed = {
            own: self._computed[key] for own in ("weight", "bias") if (key := f"{name}.{own}") in self._computed
        }
        self._undo.append(convert_layer(self._layers[name], computed, self.axis, convert))

    def _disarrange(self) -> None:
        while self._undo:
            self._undo.pop()()

    def expect(self, found: PlacementFindings) -> None:
        """Use the results of the placement check for these layers. Before `place`."""
        self._found, self._dropouts = found, dict(found.dropouts)
        self._partial = [self.model.get_parameter(name) for name in found.partial]

    @staticmethod
    def change_samples(output: torch.Tensor, change: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
        """Apply a function that moves samples or positions to an output of the module, which may have split classes."""
        if not isinstance(output, SplitLogits):
            return change(output)
        changed = change(output.plain())
        return SplitLogits.of(changed, output.classes) if len(changed) else changed  # no loss is computed without any

    def agree(self, *given: Any) -> None:
        """See `SampleCheck.agree`. All ranks of the axis."""
        with internals.DisableTorchFunction():  # on the domain axis, compare only the rows of this rank
            self._samples.agree(self.model, *given)

    @cached_property
    def _samples(self) -> SampleCheck:
        return SampleCheck([self._group])


@dataclass(frozen=True)
class _SameSamples:
    """A pre-hook of the module, and of its copies."""

    layers: PlacedLayers

    @eager
    def __call__(self, _: Any, *given: Any) -> None:
        self.layers.agree(*given)

    def __deepcopy__(self, memo: object) -> _SameSamples:
        return self

    def __reduce__(self) -> NoReturn:
        refuse_pickle()


class _NoFastPath:
    """A pre-hook that does nothing, but keeps torch from computing with the weights of a layer without calling it."""

    def __call__(self, *_: Any) -> None:
        pass

    def __deepcopy__(self, memo: object) -> _NoFastPath:
        return self

    def __reduce__(self) -> NoReturn:
        refuse_pickle()


def copy_structure(model: torch.nn.Module) -> torch.nn.Module:
    """A separate module whose parameters use the same memory."""
    memo: dict[int, Any] = {id(p): torch.nn.Parameter(p.detach(), p.requires_grad) for p in model.parameters()}
    for module in model.modules():  # computed tensors that layers keep cannot be copied with their graph
        made = (x for _, value in variables_of(module) for x in kept_in(value) if x.grad_fn)
        memo |= {id(x): x.detach().clone() for x in made}
    try:
        return deepcopy(model, memo)
    except Exception as error:  # attributes of a module may raise any error
        raise ModelError(f"placements: to check them, the model must be copied, but this fails: {error}") from error


def _take(
    matrix: Matrix, axis: TensorAxis, inputs: Part, outputs: Part, gathers: bool, layer: torch.nn.Module
) -> Callable[[], None]:
    """Make a layer compute with this rank's parameters; returns a function that undoes this."""
    if isinstance(layer, torch.nn.Embedding):
        return SplitEmbedding.take(layer, axis, inputs, outputs, gathers=gathers)
    if matrix.kernel_size:
        return share_channels(layer, axis, inputs, outputs, gathers=gathers)
    return SplitLinear.take(layer, axis, inputs, outputs, gathers=gathers, is_transposed=matrix.is_transposed)


def _end_forward_with(layer: torch.nn.Module, change: Callable[[torch.Tensor], torch.Tensor]) -> Callable[[], None]:
    """Change the output of a layer before any hook sees it; returns a function that undoes this."""
    before = vars(layer).get("forward")
    layer.forward = partial(_changed, layer.forward, change)
    return partial(setattr, layer, "forward", before) if before else partial(delattr, layer, "forward")


def _used_by_all(axis: TensorAxis, last: int, output: torch.Tensor) -> torch.Tensor:
    """Sum the gradient of an output over ranks. `last`: see `Replicated`."""
    if not last:
        return apply_operator(axis.used_by_all, output)
    return torch.cat([output[..., :-last], apply_operator(axis.used_by_all, output[..., -last:])], -1)


def _changed(forward: Callable[..., Any], change: Callable[[Any], Any], /, *args: Any, **kwargs: Any) -> Any:
    return change(forward(*args, **kwargs))


@eager
def _as_logits(classes: SplitClasses, output: torch.Tensor) -> torch.Tensor:
    logits = SplitLogits.of(output, classes)
    vars(logits).update(vars(output))  # which rows it has, on the domain axis
    return logits


def _alike(tensor: torch.Tensor, optimizers: Sequence[torch.optim.Optimizer]) -> list[torch.Tensor]:
    """A parameter, and the optimizer state with one value for each of its elements."""
    kept = [value for optimizer in optimizers for value in optimizer.state.get(tensor, {}).values()]
    return [tensor, *(value for value in kept if torch.is_tensor(value) and value.shape == tensor.shape)]


def _part_of(tensor: torch.Tensor, parts: Parts) -> torch.Tensor:
    """In memory of its own; of a stand-in, where it can, in the little that this takes."""
    if is_stand_in(tensor) and all(len(part.ranges) == 1 for part in parts):
        return tensor[tuple(slice(part.ranges[0].start, part.ranges[0].stop) for part in parts)]
    return take_part(tensor, parts)  # type: ignore[no-any-return]


def _compute_padded(layer: torch.nn.TransformerEncoderLayer) -> Callable[[], None]:
    """Make a layer compute nested tensors with padding and a mask; returns a function that undoes this.

    Without gradients a `torch.nn.TransformerEncoder` removes the padding: its layers get a nested tensor, which split
    layers cannot compute.
    """
    layer.forward = partial(_padded, layer.forward)  # type: ignore[method-assign]
    return partial(delattr, layer, "forward")


def _padded(forward: Callable[..., torch.Tensor], src: torch.Tensor, *given: Any, **named: Any) -> torch.Tensor:
    if not src.is_nested:
        return forward(src, *given, **named)
    lengths = [len(sample) for sample in src.unbind()]
    whole = src.to_padded_tensor(0.0)
    is_padding = torch.arange(whole.shape[1]) >= torch.tensor(lengths)[:, None]
    outputs = forward(whole, *given, **{**named, "src_key_padding_mask": is_padding.to(whole.device)})
    return torch.nested.as_nested_tensor([one[:length] for one, length in zip(outputs, lengths, strict=True)])
