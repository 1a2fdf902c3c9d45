"""Blocks of a torch module whose layers take more than one tensor, as in pretrained models.

Its `forward` calls the layers of a list one after the other, but also passes a mask or positions to each, and selects
the activations from their results. So each chunk runs the whole `forward` with the same inputs: earlier layers are
skipped, the first layer of the chunk gets the output of the previous chunk, and the pass ends after its last layer.
Values that the module computes before its layers with weights of another chunk are "not a number" then, and are not
used.

This is checked with some inputs before training: layer by layer, the module must compute the same as in one piece, in
evaluation and in training mode. These passes also show which parameters outside the list each layer needs.

With other inputs the module may still compute something else. So if a chunk returns "not a number", it is computed
again with zeros for everything that it lacks: if this changes the result, the module is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, cached_property, partial
from math import nan
from typing import Any, cast

import torch
from torch.utils.checkpoint import CheckpointError

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_blocks import ModuleBlocks
from hpctrain.model_parallel.pipeline.torch_forward_chunk import ForwardChunk, LayerList
from hpctrain.model_parallel.pipeline.torch_input_hooks import HookCheck
from hpctrain.model_parallel.pipeline.torch_other_stages import can_be_nan, filled
from hpctrain.model_parallel.pipeline.torch_stage_checks import (
    are_alike,
    check_alone,
    forked_random,
    random_state,
    refuse_random,
    set_mode,
    tolerating_errors,
    used_for,
)
from hpctrain.nn.torch_dropout import key_dropout
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


class ForwardBlocks(ModuleBlocks):
    """The blocks of an existing module that does not list them."""

    @returning_freed_memory()
    def __init__(self, module: torch.nn.Module, example_inputs: Any, *, compare: bool = True) -> None:
        """`example_inputs`: see `torch_pytree.call_with`. Raises ModelError for a module that cannot be cut.

        Without `compare`, passes only show which weights each layer needs.
        """
        super().__init__(module)
        for its in module.modules():
            if isinstance(its, torch.nn.TransformerEncoder):  # would pass nested tensors in evaluation mode
                its.use_nested_tensor = False
        errors = []
        with unchanged(module) as restore, forked_random(example_inputs):
            passes = _in_both_modes(module, example_inputs, _first, restore)
            for path in (its for its in passes[0].results if its in passes[1].results):
                names = path.split(".")
                around = [module.get_submodule(".".join(names[:number])) for number in range(len(names) + 1)]
                layers = LayerList(around, [its.results[path] for its in passes])
                try:
                    single = _SingleLayers(module, layers, path, restore, compare=compare)
                    self._used = single.needed(passes, example_inputs)
                except _Unlike as unlike:
                    errors.append(str(unlike))
                else:
                    self._path, self._layers, self._around = path, layers, around
                    self._given = passes[1].given[path]
                    self._changes_buffers = passes[1].changes_buffers
                    return
        why = (
            errors[0]
            if errors
            else f"forward() of a {type(module).__name__} does not call a list of layers one after the other"
        )
        raise ModelError(
            f"{why}. Define where it can be cut with a method such as def pipeline_blocks(self): return "
            "[self.embedding, *self.layers, self.head], or use shard=... or tensor=... instead of pipeline=..."
        )

    @cached_property
    def _blocks(self) -> Sequence[tuple[str, torch.nn.Module]]:
        """Each layer, with the other parts of the module that it needs."""
        *outer, layers = self._layers.around
        needed: list[list[torch.nn.Module]] = [[its] for its in layers.children()]
        beside = [its for module in outer for its in module.children() if its not in self._layers.around]
        beside += [torch.nn.ParameterList([its]) for module in outer for its in module.parameters(recurse=False)]
        for its in beside:
            own = {*its.parameters()}
            users = [number for number, used in enumerate(self._used) if not own.isdisjoint(used)]
            if not own and not its.state_dict():  # such as dropout, which every chunk runs
                users = [*range(len(needed))]
            for number in users or [len(needed) - 1 if own else 0]:
                needed[number].append(its)
        for parts, used in zip(needed, self._used, strict=True):
            # Weights of another layer, which are then tied: the head of DiT uses the embedding of its first layer.
            lacking = used.difference(*(part.parameters() for part in parts))
            if lacking:
                parts.append(torch.nn.ParameterList(weight for weight in layers.parameters() if weight in lacking))
        names = [name for name, _ in layers.named_children()]
        blocks = [(f"{self._path}.{name}", torch.nn.ModuleList(its)) for name, its in zip(names, needed, strict=True)]
        self._check(blocks)
        return blocks

    def _chunk(self, numbers: range) -> ForwardChunk:
        return ForwardChunk(self._layers, numbers)

    def try_out(self, chunks: Mapping[int, torch.nn.Module], numbers: Mapping[int, range]) -> None:
        """Raise ModelError for layers that change a buffer in each pass, by two passes of each of these chunks."""
        if not self._changes_buffers:
            return
        with unchanged(self._module), forked_random(self._given[0]), torch.enable_grad():
            _set_mode(self._module, self._given[0], training=True)
            for number, chunk in chunks.items():
                cast(ForwardChunk, chunk).inputs = self._given[0]
                for _ in range(2):
                    chunk(self._given[numbers[number].start])

    def _not_computed(self) -> Iterable[torch.nn.Module]:
        """Every chunk computes the modules beside the layers."""
        return self._layers.around[-1].modules()

    def free_others(self, stage: torch.nn.Module) -> Sequence[torch.Tensor]:
        """From now on only chunks may call the module."""
        freed = super().free_others(stage)
        self._layers.absent.extend(tensor for tensor in freed if can_be_nan(tensor))
        return freed


class _Unlike(Exception):
    """The layer with this number, computed separately, returns other results than in one piece."""


class _WholePass:
    """What a module computes in one piece.

    Attributes:
        training: whether in training mode.
        results: for each list whose layers it calls one after the other, by path, the structures of their results. The
            list with the most weights is the first.
        given: for each of these lists, the inputs of the module, the activations that each further layer gets, and the
            outputs of the module.
        changes_buffers: whether layers have changed one.
    """

    @torch.no_grad()
    def __init__(self, module: torch.nn.Module, inputs: Any, select: _Select, *, training: bool) -> None:
        """`select`: from tensors to the part that is kept in `given`.

        Raises ModelError for random numbers that are not keyed by sample.
        """
        lists = {
            path: its
            for path, its in module.named_modules()
            if path and isinstance(its, (torch.nn.ModuleList, torch.nn.Sequential)) and len(its) > 1
        }
        calls: dict[str, list[tuple[int, Any]]] = {path: [] for path in lists}
        results: dict[str, list[Any]] = {path: [] for path in lists}
        self._called: list[torch.nn.Module] = []  # in the order in which they begin
        hooks = [its.register_forward_pre_hook(lambda its, _: self._called.append(its)) for its in module.modules()]
        for path, its in lists.items():
            for number, layer in enumerate(its):
                begin = partial(_note_activations, calls[path], number, select)
                hooks.append(layer.register_forward_pre_hook(begin, with_kwargs=True))
                hooks.append(layer.register_forward_hook(partial(_note_result, results[path])))
        _set_mode(module, inputs, training=training)
        compute = partial(call_with, module, each_tensor(inputs, torch.clone))
        self.training, before, versions = training, random_state(inputs), _versions(module)
        try:
            outputs = compute()
        finally:
            for hook in hooks:
                hook.remove()
        if not torch.equal(before, random_state(inputs)):
            refuse_random({its: name for name, its in module.named_modules()}, compute, inputs)
        self.changes_buffers = _versions(module) != versions
        in_turn = [path for path, its in lists.items() if [number for number, _ in calls[path]] == [*range(len(its))]]
        outermost = [path for path in in_turn if not any(path.startswith(f"{other}.") for other in in_turn)]
        outermost.sort(key=lambda path: -sum(its.numel() for its in lists[path].parameters()))
        self.results = {path: results[path] for path in outermost}
        around = each_tensor(inputs, select), each_tensor(outputs, select)
        self.given = {path: [around[0], *(fetch() for _, fetch in calls[path][1:]), around[1]] for path in outermost}

    def parameters_of(self, layers: Sequence[torch.nn.Module]) -> list[set[torch.Tensor]]:
        """Those of each of these layers, and of others that the module calls before the next one."""
        found: list[set[torch.Tensor]] = [{*its.parameters()} for its in layers]
        number = 0
        for its in self._called:
            number += its in layers[number + 1 : number + 2]
            found[number].update(its.parameters(recurse=False))
        return found


_Select = Callable[[torch.Tensor], torch.Tensor]


def _first(tensor: torch.Tensor) -> torch.Tensor:
    """The first sample, if samples are on the first axis."""
    return tensor[:1] if tensor.dim() else tensor


def _note_activations(
    calls: list[tuple[int, Any]], number: int, select: _Select, _: Any, args: Any, kwargs: Any
) -> None:
    x = next(tensors_in([args, kwargs]), None)
    if x is None:
        calls.append((number, lambda: None))
        return
    # The layer may change it in place, and a GPU has no room for the inputs of all inner lists.
    values = select(x).cpu() if x.is_cuda else select(x).clone()
    calls.append((number, partial(values.to, x.device)))


def _note_result(results: list[Any], _: Any, __: Any, result: Any) -> None:
    results.append(each_tensor(result, lambda its: its.new_full((), nan if can_be_nan(its) else 0)))


def _versions(module: torch.nn.Module) -> list[tuple[int, int]]:
    return [(id(its), its._version) for its in module.buffers()]


def _set_mode(module: torch.nn.Module, inputs: Any, *, training: bool) -> None:
    set_mode(module, training=training)
    key_dropout(module, 0, torch.arange(len(next(tensors_in(inputs)))))


def _in_both_modes(
    module: torch.nn.Module, inputs: Any, select: _Select, restore: Callable[[], None]
) -> list[_WholePass]:
    """In evaluation and in training mode. Raises ModelError if the module raises an error."""
    passes = []
    for training in (False, True):
        try:
            passes.append(_WholePass(module, inputs, select, training=training))
        except ModelError:
            raise
        except Exception as error:
            raise ModelError(f"example_inputs: the model raises an error for them: {error}") from error
        finally:
            restore()
    return passes


class _SingleLayers:
    """Computes each layer of a list separately, and compares the results with those of the whole module."""

    def __init__(
        self, module: torch.nn.Module, layers: LayerList, path: str, restore: Callable[[], None], *, compare: bool
    ) -> None:
        self._compares = compare
        self._module, self._layers, self._path, self._restore = module, layers, path, restore
        self._nothing = cache(_without_numbers)

    def needed(self, passes: Sequence[_WholePass], inputs: Any) -> list[set[torch.Tensor]]:
        """For each layer the parameters that it needs, including those outside the list.

        `passes`: of the whole module with `inputs`, with the activations of the first sample.

        Raises _Unlike for a layer that needs more than these and the activations of the previous one, and ModelError if
        samples depend on each other, or layers return no gradient.
        """
        first, *_ = passes[1].parameters_of([*self._layers.around[-1].children()])
        if any(parameter.requires_grad for parameter in first):
            self._check_gradient(passes[1])
        self._compute_others(inputs)
        try:
            return self._needed(passes)
        except _Unlike:
            if len(next(tensors_in(inputs))) == 1:
                raise
        # A layer may not support a batch of one, or have samples on another axis.
        passes = _in_both_modes(self._module, inputs, lambda its: its, self._restore)
        if self._compares:
            self._check_alone(passes)
        self._compute_others(inputs)
        return self._needed(passes)

    def _needed(self, passes: Sequence[_WholePass]) -> list[set[torch.Tensor]]:
        """As above. After a pass with other inputs, the last layer is the first: so none gets what another has kept."""
        layers = [*self._layers.around[-1].children()]
        needed = [own | more for own, more in zip(*(its.parameters_of(layers) for its in passes), strict=True)]
        for number in reversed(range(len(layers))):
            for its in passes:
                if not self._is_right(number, its, needed[number]):
                    needed[number] |= self._used(number, its, needed[number])
                    if not self._is_right(number, its, needed[number]):
                        mode = " in training mode" if its.training else ""
                        raise _Unlike(
                            f'layer {number} of "{self._path}" needs more than one tensor from those before it{mode}'
                        )
        chunk = partial(self._chunk, like=passes[1])
        HookCheck(self._module, self._path, passes[1].given[self._path], chunk, self._restore).check(layers, needed)
        return needed

    def _check_alone(self, passes: Sequence[_WholePass]) -> None:
        """Raise ModelError if the outputs for the first sample are others without the other samples."""
        for its in passes:
            inputs, *_, outputs = its.given[self._path]
            one = each_tensor(inputs, lambda tensor: _first(tensor).clone())
            _set_mode(self._module, one, training=its.training)
            with tolerating_errors(), torch.no_grad():  # the module may not support a batch of one
                check_alone(self._module, outputs, call_with(self._module, one))
            self._restore()

    @torch.no_grad()
    def _compute_others(self, inputs: Any) -> None:
        """Make a pass with other inputs."""
        for order in (lambda its: its[-1:].flip([*range(its.dim())])), (lambda its: its.flip([0][: its.dim()])):
            with tolerating_errors():  # the second is valid for any module
                call_with(self._module, each_tensor(inputs, order))
                break
        self._restore()

    def _chunk(self, number: int, like: _WholePass) -> ForwardChunk:
        chunk, inputs = ForwardChunk(self._layers, range(number, number + 1)), like.given[self._path][0]
        chunk.inputs = inputs
        _set_mode(self._module, inputs, training=like.training)
        return chunk

    @torch.no_grad()
    def _is_right(self, number: int, like: _WholePass, kept: set[torch.Tensor]) -> bool:
        """Whether the result is the same without the numbers of all other parameters."""
        x, expected = like.given[self._path][number : number + 2]
        _take_numbers(self._module, kept, self._nothing)
        try:
            with tolerating_errors():
                result = self._chunk(number, like).compute(each_tensor(x, torch.clone))
                if not self._compares:
                    result, expected = each_tensor([result, expected], torch.isnan)
                return are_alike(result, expected)
            return False
        finally:
            self._restore()

    @torch.enable_grad()
    def _check_gradient(self, like: _WholePass) -> None:
        """Raise ModelError if the second layer loses that of the first, as in reentrant checkpoints of all layers."""
        with tolerating_errors():
            x = like.given[self._path][1].clone().requires_grad_()
            chunk = self._chunk(1, like)
            if _recomputes_placeholder(chunk, x):
                raise ModelError(
                    f'a function that torch.utils.checkpoint computes again looks its layers up in "{self._path}", '
                    "so it would miss the activations of the previous stage: pass each layer itself, as in "
                    "checkpoint(layer, x, use_reentrant=False), or call checkpoint inside the layer"
                )
            if not used_for(chunk.compute(x), [x]) and not chunk.may_detach:
                raise ModelError(
                    f'layer 1 of "{self._path}" returns no gradient to the previous one, which would not be trained: '
                    "use torch.utils.checkpoint with use_reentrant=False"
                )
        self._restore()

    @torch.enable_grad()
    def _used(self, number: int, like: _WholePass, kept: set[torch.Tensor]) -> set[torch.Tensor]:
        """The other parameters from which the result is computed."""
        others = [its for its in self._module.parameters() if its not in kept and can_be_nan(its)]
        frozen = [its for its in others if not its.requires_grad]
        x = each_tensor(like.given[self._path][number], torch.clone)
        if number:  # activations have a gradient in training, inputs of the module do not
            x = each_tensor(x, lambda its: its.requires_grad_(can_be_nan(its)))
        try:
            for its in frozen:
                its.requires_grad_()
            with tolerating_errors():
                return used_for(self._chunk(number, like).compute(x), others)
            return set()
        finally:
            for its in frozen:
                its.requires_grad_(False)
            self._restore()


def _recomputes_placeholder(chunk: ForwardChunk, x: torch.Tensor) -> bool:
    """Whether the backward pass of the chunk, unlike its forward pass, uses what only other chunks have."""

    def has_finite_gradient(result: Any) -> bool:
        sums = [tensor.abs().sum() for tensor in tensors_in(result) if tensor.requires_grad]
        return bool(torch.autograd.grad(sums, x)[0].isfinite().all())

    with tolerating_errors():
        result = chunk.compute(x)
        if all(tensor.isfinite().all() for tensor in tensors_in(result)):
            try:
                return not has_finite_gradient(result) and has_finite_gradient(chunk.compute(x, 0.0))
            except CheckpointError:
                return True
    return False


def _without_numbers(parameter: torch.nn.Parameter) -> torch.nn.Parameter:
    return torch.nn.Parameter(filled(parameter, parameter.dtype, nan), requires_grad=False)


def _take_numbers(
    module: torch.nn.Module,
    kept: set[torch.Tensor],
    instead: Callable[[torch.nn.Parameter], torch.nn.Parameter],
) -> None:
    """Replace all other parameters by ones without memory."""
    others = [
        (its, name, parameter)
        for its in module.modules()
        for name, parameter in its._parameters.items()
        if parameter is not None and parameter not in kept and can_be_nan(parameter)
    ]
    for its, name, parameter in others:
        its._parameters[name] = instead(parameter)
