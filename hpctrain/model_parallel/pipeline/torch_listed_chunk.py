"""Some consecutive blocks of a module that lists them, in the user's own loop.

The module itself is called, so that its hooks and attributes have their effect. Earlier blocks are skipped, the last of
them returns the activations of the previous chunk, and the pass ends after the last block of this one. A `forward` need
not call the listed blocks, if it computes the same: then they are called in its place.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from traceback import walk_stack
from typing import Any

import torch
from torch.utils import checkpoint

from hpctrain.base.signatures import signature_of
from hpctrain.errors import ModelError
from hpctrain.model_parallel.parts.torch_user_hooks import HookedCall, hooks_called_by
from hpctrain.model_parallel.pipeline.torch_module_chunk import ChunkEnded, ModuleChunk
from hpctrain.model_parallel.pipeline.torch_other_stages import OfOtherStage, computing_with
from hpctrain.model_parallel.pipeline.torch_stage_checks import forked_random, tolerating_errors
from hpctrain.torch_support.torch_eager import uncompiled
from hpctrain.torch_support.torch_part import TensorPart, name_of
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, is_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged


def listed_blocks(module: torch.nn.Module) -> Sequence[torch.nn.Module]:
    """Those of `pipeline_blocks()`, or the children of a Sequential."""
    listing: Any = getattr(module, "pipeline_blocks", None)
    return [*(module._modules.values() if listing is None else listing())]


class ListedChunk(ModuleChunk):
    """Some of the `listed_blocks` of a module."""

    def __init__(self, module: torch.nn.Module, numbers: range, unlisted: str) -> None:
        """`unlisted`: the name of a parameter that is in no block, if there is one."""
        root = uncompiled(module)
        blocks = listed_blocks(root)
        inside = {inner for block in blocks for inner in block.modules()}
        others = (outer for outer in root.modules() if outer not in inside and outer is not root)
        super().__init__(module, [outer for outer in others if not inside.isdisjoint(outer.modules())])
        self._numbers, self._num_blocks, self._unlisted = numbers, len(blocks), unlisted
        self._is_sequential = not hasattr(root, "pipeline_blocks")
        self._calls_blocks: dict[bool, bool] = {}  # by the mode of the module

    def forward(self, x: Any) -> Any:
        """From the activations of the previous block; the first chunk takes the inputs."""
        module, numbers = self.module, self._numbers
        blocks = listed_blocks(module)
        if len(blocks) != self._num_blocks:
            raise ModelError(
                f"the {type(module).__name__} had {self._num_blocks} blocks when distribute() cut it into stages, and "
                f"has {len(blocks)} now: add and remove layers before distribute()"
            )
        own = self.compiled(blocks[numbers.start : numbers.stop])
        if not numbers.start:
            x = self._only_input(x)
        if self._is_sequential and not self.has_hooks():
            with computing_with(self.with_other_stages):
                result = _in_turn(own, x)
        else:
            inputs = self._only_input(self.inputs) if numbers.start else x
            inputs = each_tensor(inputs, torch.clone)  # it may change them in place
            if not self._is_sequential and self._follows(blocks, inputs):
                result = self._by_forward(blocks, own, inputs, x)
            else:
                result = self._by_blocks(own, inputs, x)
        for tensor in tensors_in(result):
            if isinstance(tensor, _Skipped):
                tensor.refuse("its result")
        return result

    def _only_input(self, inputs: Any) -> Any:
        """`(x,)` and `{"name of the first argument": x}` mean `x`, as on other meshes."""
        given = []
        if type(inputs) in (tuple, list):
            given = inputs
        elif isinstance(inputs, Mapping) and [*inputs] == [*signature_of(type(self.module).forward).parameters][1:2]:
            given = [*inputs.values()]
        if len(given) == 1 and (self._is_sequential or is_tensor(given[0])):
            return given[0]
        return inputs

    def own_blocks(self) -> Mapping[int, torch.nn.Module]:
        """Of the listed ones."""
        blocks = listed_blocks(self.module)
        return {number: blocks[number] for number in self._numbers}

    def earlier_blocks(self) -> Sequence[torch.nn.Module]:
        """Of the listed ones."""
        return listed_blocks(self.module)[: self._numbers.start]

    def with_other_stages(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Only skipped blocks may use the result."""
        absent = next(tensor for tensor in tensors_in([args, kwargs]) if isinstance(tensor, OfOtherStage))
        return _Skipped.of(f'"{absent.weights_name}"').compute(func, args, kwargs)

    def _by_blocks(self, own: Sequence[Callable[..., Any]], inputs: Any, x: Any) -> Any:
        """Only the hooks of the module are around them."""
        module, numbers = self.module, self._numbers
        if not self._is_sequential:
            self._check_ignored()

        def forward(given: Any) -> Any:
            result = _in_turn(own, x if numbers.start else given)
            if numbers.stop < self._num_blocks:
                raise ChunkEnded(result)
            return result

        with _as_forward(module, forward):
            return self.call_module((inputs,))

    def _check_ignored(self) -> None:
        """Raise ModelError for what only `forward` would use."""
        hooked = [outer for outer in self._containers if outer._forward_hooks or outer._forward_pre_hooks]
        if hooked or self._unlisted:
            what = f"the hook of its {type(hooked[0]).__name__}" if hooked else f'"{self._unlisted}", which is in none,'
            raise ModelError(
                f"forward() of the {type(self.module).__name__} does not call the blocks of pipeline_blocks() one "
                f"after the other, so stages only compute these, and {what} would have no effect: let forward() call "
                "them, or move it into a block"
            )

    def _by_forward(
        self, blocks: Sequence[torch.nn.Module], own: Sequence[Callable[..., Any]], inputs: Any, x: Any
    ) -> Any:
        numbers = self._numbers

        def answer(number: int, *args: Any, **kwargs: Any) -> Any:
            if number < numbers.start:
                return x if number == numbers.start - 1 else _Skipped.of(f"the output of block {number}")
            result = own[number - numbers.start](*args, **kwargs)
            if number == numbers.stop - 1 < len(blocks) - 1:
                raise ChunkEnded(result)
            return result

        with _BlockCalls(blocks, answer).watching() as calls, hooks_called_by(_unless_skipped, self._containers):
            result = self.call_module(inputs)
        if calls.number < numbers.stop:
            raise calls.other_order()
        return result

    def _follows(self, blocks: Sequence[torch.nn.Module], inputs: Any) -> bool:
        """Whether `forward` calls the blocks in their order, found by a pass that computes none of them."""
        module = self.module
        if module.training not in self._calls_blocks:
            self._calls_blocks[module.training] = False

            def answer(number: int, *_: Any, **__: Any) -> Any:
                # What a checkpoint computes again is not watched.
                if any(frame.f_code.co_filename == checkpoint.__file__ for frame, _ in walk_stack(sys._getframe())):
                    raise NotImplementedError
                return _Skipped.of(f"the output of block {number}")

            watched, without_hooks = _BlockCalls(blocks, answer), hooks_called_by(_no_hook, self._containers)
            with unchanged(module), forked_random(inputs), tolerating_errors(), suppress(ModelError):
                with watched.watching(), without_hooks, self.in_pass():
                    call_with(module.forward, each_tensor(inputs, torch.clone))
                self._calls_blocks[module.training] = watched.number == len(blocks)
        return self._calls_blocks[module.training]


class _BlockCalls:
    """Replaces the calls of blocks, with their hooks, by `answer(number, ...)`; not calls from inside a block."""

    def __init__(self, blocks: Sequence[torch.nn.Module], answer: Callable[..., Any]) -> None:
        self.number = 0  # of the next block
        self._blocks, self._answer, self._is_inside = blocks, answer, False

    @contextmanager
    def watching(self) -> Iterator[_BlockCalls]:
        # A module calls this attribute, if it has one, in place of its hooks and `forward`.
        def instead(block: torch.nn.Module) -> Any:
            return partial(self._call, block, block._compiled_call_impl or block._call_impl)

        with _with_attribute({*self._blocks}, "_compiled_call_impl", instead):
            yield self

    def _call(self, block: torch.nn.Module, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_inside:
            return call(*args, **kwargs)
        if self.number == len(self._blocks) or self._blocks[self.number] is not block:
            raise self.other_order()
        self.number, self._is_inside = self.number + 1, True
        try:
            return self._answer(self.number - 1, *args, **kwargs)
        finally:
            self._is_inside = False

    def other_order(self) -> ModelError:
        return ModelError(
            f"forward() has not called block {self.number} of pipeline_blocks() in its turn, unlike in earlier passes: "
            "a pipeline needs the same blocks in each pass, so let a block return its input instead of leaving it out"
        )


def _as_forward(module: torch.nn.Module, forward: Callable[..., Any]) -> AbstractContextManager[None]:
    """Wrappers of `forward` that take this rank's part from what hooks have seen must stay."""
    owner: object = module
    name = "forward"
    while isinstance(call := getattr(vars(owner).get(name), "_call", None), HookedCall):
        owner, name = call, "_inner_forward"
    return _with_attribute([owner], name, lambda _: forward)


@contextmanager
def _with_attribute(modules: Any, name: str, value_of: Callable[[torch.nn.Module], Any]) -> Iterator[None]:
    before = {module: vars(module).get(name) for module in modules}
    for module in modules:
        vars(module)[name] = value_of(module)
    try:
        yield
    finally:
        for module, value in before.items():
            if value is None:
                del vars(module)[name]
            else:
                vars(module)[name] = value


class _Skipped(TensorPart):
    """The output of a block that another chunk computes, and all that is computed from it. Its shape is unknown."""

    precedence = 200
    origin: str

    @classmethod
    def of(cls, origin: str) -> _Skipped:
        tensor = torch.empty(())
        cls.mark(tensor, origin=origin)
        assert isinstance(tensor, cls)
        return tensor

    def refusal(self, operation: str) -> str:
        return (
            f"a part of the model needs {self.origin} for {operation}, which another stage has, but stages only send "
            "one tensor to the next: put all that uses it into one block"
        )

    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        name = name_of(func)
        is_in_place = name.removesuffix("__").endswith(("_", "setitem"))
        changes_other = is_in_place and not isinstance(next(tensors_in([args, kwargs])), _Skipped | OfOtherStage)
        if changes_other or name in ("item", "tolist", "numpy", "__bool__", "__float__", "__int__", "__array__"):
            self.refuse(name)
        return self

    def describe(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        if name_of(func) in ("shape", "size", "dim", "ndim", "numel", "__len__", "dtype", "device"):
            self.refuse(name_of(func))
        return super().describe(func, args, kwargs)


def _in_turn(blocks: Sequence[Callable[..., Any]], x: Any) -> Any:
    for block in blocks:
        x = block(x)
    return x


def _unless_skipped(hook: Callable[..., Any], is_pre_hook: bool, module: torch.nn.Module, *given: Any) -> Any:
    """The stage that has the activations calls the hook."""
    seen = next(tensors_in(given if is_pre_hook else given[-1]), None)
    return None if isinstance(seen, _Skipped) else hook(module, *given)


def _no_hook(*_: Any) -> None:
    return None
