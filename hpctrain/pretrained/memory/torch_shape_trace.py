"""Counts the bytes that are alive in a forward and backward pass, without computing it.

Weights, and all that depends on them, are only shapes. Tokens, positions and small masks are real: with meta or fake
tensors, transformers could not look at them, and would build square masks that training does not have.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_model_blocks import blocks_in, outermost_chains
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

_MOST_REAL = 2**22  # elements


class ShapeTensor(torch.Tensor):
    """A meta tensor that appears on the CPU, where attention is fused as on a GPU."""

    meta: torch.Tensor
    is_cpu = False  # so that our own functions take their path for GPUs
    __torch_function__ = torch.nn.Parameter.__torch_function__

    @classmethod
    def of(cls, meta: torch.Tensor) -> ShapeTensor:
        """It can only be used in a `ShapeTrace`."""
        tensor: ShapeTensor = internals.make_wrapper_subclass(
            cls, meta.shape, meta.stride(), dtype=meta.dtype, device=torch.device("cpu")
        )
        tensor.meta = meta
        return tensor

    @classmethod
    def __torch_dispatch__(cls, *_: Any, **__: Any) -> Any:
        """torch requires this method, but asks the `ShapeTrace` first."""
        return NotImplemented


@dataclass
class PassMoment:
    """A parameter is used, or gets `gradient_bytes`. `live_bytes` are alive then, and `peak_bytes` before the next."""

    name: str
    gradient_bytes: int
    live_bytes: int
    peak_bytes: int = 0


class ShapeTrace(internals.TorchDispatchMode):
    """Context for a pass. Its `moments` count neither weights nor the gradients that autograd has delivered."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.moments: list[PassMoment] = []
        self._live_bytes = 0
        self._names: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()  # of storages; "": no weight
        self._last_outputs: Any = None
        self._bytes_before_block = 0

    def watch(self, model: torch.nn.Module, needed_names: Iterable[str] = ()) -> None:
        """Replace the tensors of a model on the meta device by shapes, and leave out blocks that repeat.

        A block with one of the parameters `needed_names` is never left out.
        """
        shapes = {}
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            shapes[tensor] = shape = ShapeTensor.of(_on_meta(tensor)).requires_grad_(tensor.requires_grad)
            self._names[_storage_of(shape)] = name if isinstance(tensor, torch.nn.Parameter) else ""
            if tensor.requires_grad:
                shape.register_post_accumulate_grad_hook(partial(self._take_gradient, name))  # type: ignore[no-untyped-call]
        for layer in model.modules():
            for tensors in (layer._parameters, layer._buffers):
                tensors.update({name: shapes[old] for name, old in tensors.items() if old is not None})  # type: ignore[misc]
        by_name = dict(model.named_parameters())
        needed = {by_name[name] for name in needed_names}
        for blocks in map(blocks_in, outermost_chains(model)):
            kinds = [[weights.shape for weights in block.parameters()] for block in blocks]
            for number, block in enumerate(blocks[:-1]):
                # The first two show what a block keeps, and the peak is usually in one of the last two.
                repeats = number > 1 and kinds[number - 1 : number + 3] == [kinds[number]] * 4
                is_left_out = repeats and needed.isdisjoint(block.parameters())
                block.forward = self._repeat_block if is_left_out else partial(self._run_block, block.forward)
            for last in blocks[-1:]:
                last.register_forward_pre_hook(lambda *_: setattr(self, "_last_outputs", None))

    def _run_block(self, forward: Any, *args: Any, **kwargs: Any) -> Any:
        self._bytes_before_block = self._live_bytes
        self._last_outputs = forward(*args, **kwargs)
        return self._last_outputs

    def _repeat_block(self, *_: Any, **__: Any) -> Any:
        """Keep as many bytes as the previous block has, until the backward pass returns here."""
        kept = self._live_bytes - self._bytes_before_block
        self._bytes_before_block = self._live_bytes
        self._add(kept)
        hidden = next(tensors_in(self._last_outputs))
        if hidden.requires_grad:
            hidden.register_hook(lambda _: self._add(-kept))  # type: ignore[no-untyped-call]
        return self._last_outputs

    def _take_gradient(self, name: str, weights: torch.Tensor) -> None:
        self.moments.append(PassMoment(name, weights.nbytes, self._live_bytes))
        weights.grad = None

    def _add(self, num_bytes: int) -> None:
        self._live_bytes += num_bytes
        if self.moments and num_bytes > 0:
            self.moments[-1].peak_bytes = max(self.moments[-1].peak_bytes, self._live_bytes)

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch for every operator."""
        for tensor in tensors_in(args):
            name = self._names.get(_storage_of(tensor))
            if name and not func.is_view:
                self.moments.append(PassMoment(name, 0, self._live_bytes))
        result = _apply(func, args, kwargs or {})
        for storage in map(_storage_of, tensors_in(result)):
            if storage not in self._names:
                self._names[storage] = ""
                self._add(storage.nbytes())
                weakref.finalize(storage, self._add, -storage.nbytes())
        return result


def _apply(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    is_real = not any(isinstance(tensor, ShapeTensor) for tensor in tensors_in((args, kwargs)))
    options = each_tensor(kwargs, _on_meta) | ({"device": "meta"} if "device" in kwargs else {})
    try:
        if func.overloadpacket.__name__ == "_grouped_mm":  # for experts; its meta function takes only bfloat16
            narrow = [_on_meta(matrix).bfloat16() for matrix in args[:2]]
            return ShapeTensor.of(func(*narrow, *each_tensor(args[2:], _on_meta), **options).to(args[0].dtype))
        shapes = func(*each_tensor(args, _on_meta), **options)
    except RuntimeError:  # the result depends on values
        if not is_real:
            raise
        shapes = ()
    if is_real and all(tensor.numel() <= _MOST_REAL for tensor in tensors_in(shapes)):
        return func(*args, **kwargs)
    return each_tensor(shapes, ShapeTensor.of)


def _on_meta(tensor: torch.Tensor) -> torch.Tensor:
    if isinstance(tensor, ShapeTensor):
        return tensor.meta
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")


def _storage_of(tensor: torch.Tensor) -> torch.UntypedStorage:
    return getattr(tensor, "meta", tensor).untyped_storage()
