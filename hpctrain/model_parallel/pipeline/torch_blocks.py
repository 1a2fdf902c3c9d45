"""Divides a user's torch module into blocks, and keeps those of a pipeline stage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from itertools import chain
from operator import itemgetter
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.assembly.divisible import Stage
from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_listed_chunk import ListedChunk
from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk
from hpctrain.model_parallel.pipeline.torch_other_stages import OfOtherStage, can_be_nan, forget_derived, give_away
from hpctrain.model_parallel.pipeline.torch_stage_checks import (
    are_alike,
    batch_norms,
    check_alone,
    forked_random,
    random_state,
    refuse_changing,
    refuse_random,
    refuse_statistics,
    set_mode,
    tolerating_errors,
)
from hpctrain.nn.torch_dropout import key_dropout
from hpctrain.torch_support.torch_bypasses import watch_assignments
from hpctrain.torch_support.torch_eager import uncompiled
from hpctrain.torch_support.torch_layer_kinds import ConvBase
from hpctrain.torch_support.tracing.torch_pytree import each_tensor
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


def lists_blocks(module: torch.nn.Module) -> bool:
    """Whether a module says where it can be cut."""
    return hasattr(module, "pipeline_blocks") or type(uncompiled(module)).forward is torch.nn.Sequential.forward


class ModuleBlocks:
    """The blocks of an existing module.

    The blocks of a torch.nn.Sequential are its children. Any other module has a method `pipeline_blocks()`, which
    returns a list of its submodules that together, called in order, compute the same as its `forward`. Parameters
    that are in no block, such as those of a loss, are on the last stage.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._around: Sequence[torch.nn.Module] = ()  # modules that compute in every chunk

    @property
    def names(self) -> Sequence[str]:
        """Their paths in the module."""
        return [name for name, _ in self._blocks]

    @property
    def modules(self) -> Sequence[torch.nn.Module]:
        """The blocks themselves."""
        return [block for _, block in self._blocks]

    @property
    def num_weights(self) -> Sequence[int]:
        """Counts only trained weights."""
        return [sum(its.numel() for its in block.parameters() if its.requires_grad) for _, block in self._blocks]

    @property
    def num_all_weights(self) -> Sequence[int]:
        """Also counts frozen ones."""
        return [sum(parameter.numel() for parameter in block.parameters()) for _, block in self._blocks]

    def parameters_before(self, number: int) -> Sequence[torch.nn.Parameter]:
        """Those of all blocks before this one."""
        return [parameter for _, block in self._blocks[:number] for parameter in block.parameters()]

    @property
    def work(self) -> Sequence[float]:
        """An estimate of the relative work of each block for a sample, without running it.

        Each weight needs one multiplication, except in embeddings. A convolution uses its weights at every position,
        and usually has more of them where there are fewer positions: so in a model of convolutions the positions are
        counted.
        """
        layers = [type(its) for its in self._module.modules()]
        of_convolutions = sum(issubclass(its, ConvBase) for its in layers) > layers.count(torch.nn.Linear)
        found = []
        for _, block in self._blocks:
            if of_convolutions:
                work = sum(isinstance(its, ConvBase) for its in block.modules())
            else:
                looked_up = (torch.nn.Embedding, torch.nn.EmbeddingBag)
                multiplied = (its for its in block.modules() if not isinstance(its, looked_up))
                work = sum(weights.numel() for its in multiplied for weights in its.parameters(recurse=False))
            found.append(work)
        return found

    @cached_property
    def _blocks(self) -> Sequence[tuple[str, torch.nn.Module]]:
        module = self._module
        listing: Any = getattr(module, "pipeline_blocks", None)
        if listing is not None:
            paths = {its: path for path, its in module.named_modules()}
            blocks = [(paths.get(block, ""), block) for block in listing()]
        else:
            prefix = "" if uncompiled(module) is module else "_orig_mod."
            blocks = [(prefix + name, module.get_submodule(prefix + name)) for name in uncompiled(module)._modules]
        self._check(blocks)
        return blocks

    def _check(self, blocks: Sequence[tuple[str, torch.nn.Module]]) -> None:
        kind = type(self._module).__name__
        for number, (path, block) in enumerate(blocks):
            if not path:
                raise ModelError(
                    f"block {number} of {kind}.pipeline_blocks() is a {type(block).__name__}, but must be a submodule "
                    f"of the {kind}: create it as an attribute in __init__"
                )
        # Each step checks the modes of the others, which the loop sets.
        refuse_statistics({name: norm for name, norm in batch_norms(self._module).items() if norm.running_mean is None})

    def _unlisted(self, blocks: Sequence[tuple[str, torch.nn.Module]]) -> Mapping[str, torch.nn.Parameter]:
        listed = {parameter for _, block in blocks for parameter in block.parameters()}
        return {name: parameter for name, parameter in self._module.named_parameters() if parameter not in listed}

    @returning_freed_memory()
    @torch.no_grad()
    def check(self, inputs: torch.Tensor, *, same_bits: bool) -> None:
        """Checks both modes. A module that does not run on the device of `inputs` is not checked."""
        if same_bits:
            self.check_shared_weights()
        with unchanged(self._module), forked_random(inputs):
            for training in (True, False):
                set_mode(self._module, training=training)
                self._check_mode(inputs)

    def _check_mode(self, inputs: torch.Tensor) -> None:
        """Check that the blocks, called in order, compute the outputs of the module, and each from one tensor."""
        kind, blocks = type(self._module).__name__, [block for _, block in self._blocks]
        before = random_state(inputs)
        try:
            *_, outputs = self._compute([self._module], inputs)
        except RuntimeError:
            return
        if not torch.equal(before, random_state(inputs)):
            names = {its: name for name, its in self._module.named_modules()}
            refuse_random(names, partial(self._compute, [self._module], inputs), inputs)
        if self._is_right_in_turn(inputs, outputs):
            return
        given: list[Any] = [inputs]
        with tolerating_errors():  # one may not support what the one before it returns
            given = self._compute(blocks, inputs)
        if not isinstance(given[-1], torch.Tensor):
            raise ModelError(f"a block of the {kind} returns a {type(given[-1]).__name__}, but must return one tensor")
        if len(given) <= len(blocks) or not are_alike(given[-1], outputs):
            mode = "" if self._module.training else " in evaluation mode"
            raise ModelError(
                f"the blocks of {kind}.pipeline_blocks(), called in order, do not compute the same as its "
                f"forward(){mode}: list every module that it calls, in the same order, and turn operations between "
                "them into modules"
            )
        with tolerating_errors():  # the module may not support a batch of one
            check_alone(self._module, outputs, self._compute([self._module], inputs[:1])[-1])
        for axes in ([*range(inputs.dim())], [0]):  # blocks that have kept activations now get others
            with tolerating_errors():  # the second order is valid for any module
                self._compute([self._module], inputs.flip(axes))
                break
        for number in reversed(range(len(blocks))):
            if not self._is_right(number, *given[number : number + 2]):
                raise ModelError(
                    f'the block "{self.names[number]}" of the {kind} uses activations that another block has kept, '
                    "but stages only send one tensor to the next: put both into one block"
                )

    def _is_right_in_turn(self, inputs: torch.Tensor, outputs: Any) -> bool:
        """Whether the blocks, called in order, compute these outputs for the first and the last sample separately.

        Each block computes both before the next one: so none gets what another has kept from the same sample. False if
        they are the same, or if the module does not support a batch of one.
        """
        samples = [slice(0, 1), slice(len(inputs) - 1, len(inputs))]
        given: list[Any] = [inputs[its] for its in samples]
        with unchanged(self._module), tolerating_errors():
            for index, (_, block) in enumerate(self._blocks):
                compute = self._alone(index)
                for number, its in enumerate(samples):
                    key_dropout(block, 0, np.arange(len(inputs))[its])
                    given[number] = compute(inputs[its], given[number].clone())
            expected = [each_tensor(outputs, itemgetter(sample)) for sample in samples]
            return not torch.equal(inputs[0], inputs[-1]) and are_alike(given, expected)
        return False

    def _alone(self, index: int) -> Callable[[Any, Any], Any]:
        """Computes a block as a stage would, from the inputs of the module and the activations before it."""
        chunk = self._chunk(range(index, index + 1))
        return lambda inputs, x: (chunk.begin_pass(inputs), chunk(x))[1]  # type: ignore[func-returns-value]

    def _is_right(self, number: int, x: torch.Tensor, expected: torch.Tensor) -> bool:
        """Whether this block, computed separately, returns the expected activations."""
        with tolerating_errors():
            return are_alike(self._compute([self._blocks[number][1]], x)[-1], expected)
        return False

    def check_shared_weights(self) -> None:
        """For a reproducible job: the sum of two gradients does not depend on their order, that of more does."""
        uses = Counter(chain.from_iterable(set(block.parameters()) for _, block in self._blocks))
        for name, parameter in self._module.named_parameters():
            if uses[parameter] > 2:
                raise ModelError(
                    f'training.reproducible=true: {uses[parameter]} blocks share "{name}", so the order in which its '
                    "gradient is summed would depend on the cut: use parallel.pipeline=1, or share it between two "
                    "blocks only"
                )

    def _compute(self, blocks: Sequence[torch.nn.Module], inputs: torch.Tensor) -> list[Any]:
        """The inputs, and the output of each block, up to the first that is not a tensor."""
        given: list[Any] = [inputs]
        with unchanged(self._module):
            for block in blocks:
                # a layer with two names keeps the one by which it is called
                key_dropout(block, 0, np.arange(len(inputs)))
                given.append(block(given[-1].clone()))  # a layer may change its input in place
                if not isinstance(given[-1], torch.Tensor):
                    break
        return given

    def cut(self, chunks: Mapping[int, range]) -> Stage:
        """These chunks, of the submodules of the whole module. Weights without memory remain so.

        Raises ModelError for a model that is not a list of blocks, and for layers that would compute different results.
        """
        parts = {number: [self._blocks[index] for index in blocks] for number, blocks in chunks.items()}
        made = {number: self._chunk(blocks) for number, blocks in chunks.items()}
        names = {module: name for name, module in self._module.named_modules()}
        for number, chunk in made.items():
            own_modules = [module for _, block in parts[number] for module in block.modules()]
            own_names = {module: names[module] for module in own_modules if module in names}
            repeated = chunk.assign(own_modules)
            refuse_changing(chunk, own_names | {module: names[module] for module in self._around}, repeated)
        # All names in the whole module: of several names the first counts, which may be in no block, or in others.
        own_blocks = [block for part in parts.values() for _, block in part]
        here = {parameter for block in own_blocks for parameter in block.parameters()}
        if any(blocks.stop == len(self._blocks) for blocks in chunks.values()):
            here.update(self._unlisted(self._blocks).values())
        named = [(name, its) for name, its in self._module.named_parameters() if its in here]
        own = {module for block in own_blocks for module in block.modules()}
        in_order = self._module.named_modules(remove_duplicate=False)
        buffers = self._buffers_of_none() if 0 in chunks else ()  # only one stage has them, for checkpoints
        model = _with_names([*named, *buffers, *((path, module) for path, module in in_order if module in own)])
        return Stage(model, made)

    def _chunk(self, numbers: range) -> ModuleChunk:
        """A module that computes these blocks, from one tensor to the next."""
        return ListedChunk(self._module, numbers, next(iter(self._unlisted(self._blocks)), ""))

    def _buffers_of_none(self) -> Iterable[tuple[str, torch.Tensor]]:
        """Buffers in the module's state that belong to no block."""
        listed = {buffer for _, block in self._blocks for buffer in block.buffers()}
        saved = self._module.state_dict(keep_vars=True)
        return [(name, its) for name, its in self._module.named_buffers() if its not in listed and name in saved]

    def _not_computed(self) -> Iterable[torch.nn.Module]:
        """The modules that only their own stage computes."""
        return (module for _, block in self._blocks for module in block.modules())

    def free_others(self, stage: torch.nn.Module) -> Sequence[torch.Tensor]:
        """Free the weights and buffers of other stages, and return them; see `torch_other_stages`."""
        own = {*stage.parameters(), *stage.buffers()}
        inner = {*self._not_computed()}
        idle = {tensor for module in inner for tensor in (*module.parameters(False), *module.buffers(False))}
        idle.update(parameter for parameter in self._module.parameters() if can_be_nan(parameter))
        named = chain(self._module.named_parameters(), self._module.named_buffers())
        freed = {name: tensor for name, tensor in named if tensor in idle and tensor not in own}
        modules = [*self._module.modules()]
        beside = (module for module in modules if module not in (self._module, *self._around) and module not in inner)
        of_others = (module for module in beside if own.isdisjoint(held := [*module.parameters()]) and held)
        copies = {tensor for module in of_others for tensor in module.state_dict(keep_vars=True).values()}
        for name, tensor in self._module.named_buffers():
            if tensor in copies and tensor not in own and name not in freed:
                give_away(tensor, name, is_copy=True)
        watch_assignments(OfOtherStage, lambda tensor: tensor.refuse("`other.data = ...`"))
        for name, tensor in freed.items():
            tensor.grad = None
            give_away(tensor, name)
        forget_derived(modules)
        return [*freed.values()]


def _with_names(parts: Iterable[tuple[str, torch.nn.Module | torch.Tensor]]) -> torch.nn.Module:
    """A module that contains only these, with their names."""
    root = torch.nn.Module()
    for path, part in parts:
        *parents, name = path.split(".")
        module = root
        for parent in parents:
            if parent not in module._modules:
                setattr(module, parent, torch.nn.Module())
            module = module.get_submodule(parent)
        if isinstance(part, torch.nn.Module | torch.nn.Parameter):
            setattr(module, name, part)
        else:
            module.register_buffer(name, part)
    return root
