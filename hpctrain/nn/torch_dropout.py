"""Keyed dropout for torch: the same masks as `hpctrain.nn.dropout`, bitwise, for built-in models and users' own.

The hash of these masks takes some twenty kernels, unless it is compiled. So on GPUs jobs use masks by pass: torch's own
kernel, seeded with the keys of the call and the samples of the pass. These masks depend on how batches are divided.

Imported only if torch is used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from math import prod
from typing import Any, cast

import numpy as np
import torch

from hpctrain.arrays.keyed_random import (
    host_mask,
    joined_host_mask,
    keep_mask,
    keep_masks,
    mask_of_states,
    name_key,
    row_states,
    uniform,
)
from hpctrain.nn.dropout_handles import LAYERS_BY_HANDLE
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, is_transformed

KeyOfCall = Callable[[object], Sequence[int] | None]
"""Returns the key of the next call of this layer, if it has one."""

IS_SEEDED = ContextVar("whether a dropout layer has seeded the generator with its keys", default=False)

# NumPy hashes a mask in one thread, about as fast as torch's int64 operators in this many threads.
_MOST_THREADS_FOR_NUMPY = 8
_MOST_FOR_ONE_THREAD = 32_768  # elements; torch uses several threads only for more


def _in_order(elements: torch.Tensor) -> torch.Tensor:
    return elements


class KeyedDropout(torch.nn.Dropout):
    """torch.nn.Dropout with masks that depend only on (seed, name, epoch, sample, element).

    Samples are on the first axis. Without keys (a model used on its own), and if the length of the first axis differs
    from the number of keyed samples (sequence-first layers), it is torch's own dropout. A layer that is called twice in
    one forward pass drops the same elements twice, unless it gets its keys by `follow`.

    Args:
        p: fraction of the activations set to 0 in training.
        seed: of the run.
        name: of the layer; layers with different names drop different activations.
        number: see `hpctrain.nn.dropout`.
    """

    _number: Callable[[torch.Tensor], torch.Tensor]
    _allows_masks_by_pass = False
    _needs_masks_by_sample = False
    _epoch = 0
    _ids: torch.Tensor | None = None
    _key_of_call: KeyOfCall | None = None
    _lengths: Sequence[int] = ()

    def __init__(
        self,
        p: float,
        *,
        seed: int,
        name: str,
        number: Callable[[torch.Tensor], torch.Tensor] = _in_order,
    ) -> None:
        super().__init__(p)
        self._number = number
        self._keys = (seed, name_key(name))
        self._register()

    def __setstate__(self, state: dict[str, Any]) -> None:
        """A copy needs a handle of its own."""
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        self._register()

    def _register(self) -> None:
        """The handle names this layer in compiled code. As an input of the graph, it lets equal blocks share one."""
        self._handle = torch.from_numpy(np.array([id(self)]))
        LAYERS_BY_HANDLE[id(self)] = self

    def key(self, epoch: int, ids: torch.Tensor, *, by_sample: bool = False) -> None:
        """Set the next samples, `ids` being (n,) int64. `by_sample`: even after `allow_masks_by_pass`."""
        vars(self).update(_epoch=epoch, _ids=ids, _key_of_call=None, _needs_masks_by_sample=by_sample)

    def follow(self, ids: torch.Tensor | None, key_of_call: KeyOfCall | None) -> None:
        """Like `key`, with a key for each call instead of the epoch. None: be torch's own dropout again."""
        vars(self).update(_ids=ids, _key_of_call=key_of_call, _needs_masks_by_sample=False)

    def join(self, lengths: Sequence[int]) -> None:
        """Take (1, positions, ...) for samples of these lengths, end to end. Each gets the mask that it has alone."""
        vars(self).update(_lengths=lengths)

    def _is_joined(self, input: torch.Tensor) -> bool:
        return len(self._lengths) > 1 and input.shape[:2] == (1, sum(self._lengths))

    def _keys_of_call(self) -> Sequence[int]:
        return *self._keys, *((self._key_of_call and self._key_of_call(self)) or (self._epoch,))

    def next_states(self) -> np.ndarray:
        """Count a call of this layer, and return the hash of its keys for each sample."""
        assert self._ids is not None
        return np.asarray(row_states(self._ids.numpy(force=True), *self._keys_of_call()))

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Any shape (n, ...) and floating-point dtype; the output has the same."""
        if not (self.training and 0 < self.p < 1 and self._is_keyed(input)):
            return super().forward(input)
        if self._has_masks_by_pass(input):
            return self._drop_by_pass(input)
        scale = 1 / (1 - self.p)
        kept = self._draw(input).to(input.dtype if input.is_floating_point() else torch.result_type(input, scale))
        # In 16 bits the factor 1 / 0.9 would be rounded down, which would make every activation too small.
        return input * kept * scale if input.itemsize == 2 else input * kept.mul_(scale)

    def _is_keyed(self, input: torch.Tensor) -> bool:
        return self._ids is not None and input.dim() > 0 and (len(self._ids) == len(input) or self._is_joined(input))

    def _has_masks_by_pass(self, input: torch.Tensor) -> bool:
        if torch.compiler.is_compiling() or self._needs_masks_by_sample or not input.numel():
            return False
        return self._allows_masks_by_pass and input.is_cuda and not is_transformed()

    def _part_key(self) -> int:
        """A number that is equal on ranks with the same elements of a sample, and differs between its parts."""
        return int(self._number(torch.zeros(1, dtype=torch.int64, device="cpu")))

    @eager
    def _drop_by_pass(self, input: torch.Tensor) -> torch.Tensor:
        """The generator of the GPU is left as it was, because the ranks of a replica must go on drawing alike."""
        assert self._ids is not None
        seed = hash((self._part_key(), *self._keys_of_call(), *self._ids.tolist()))
        generator = torch.cuda.default_generators[input.device.index]
        state = generator.get_state()
        generator.manual_seed(seed)
        token = IS_SEEDED.set(True)
        try:
            return torch.nn.functional.dropout(input, self.p)
        finally:
            IS_SEEDED.reset(token)
            generator.set_state(state)

    def _ids_for(self, input: torch.Tensor) -> np.ndarray | torch.Tensor:
        assert self._ids is not None
        if not (input.is_cuda and self._ids.is_cpu):
            return self._ids.to(input.device)
        with internals.DisableFuncTorch():  # inside a transform, tensors have no memory to read
            return self._ids.numpy()

    def _draw(self, input: torch.Tensor) -> torch.Tensor:
        """0 with probability p, else 1, for each element of the input; as bool or uint8."""
        if not torch.compiler.is_compiling() or self._lengths:
            return self._draw_eagerly(input)
        from hpctrain.nn.torch_dropout_operators import traced_states

        elements = self._number(torch.arange(input[:1].numel(), device=input.device))
        kept: torch.Tensor = mask_of_states(traced_states(self._handle, input), elements, self.p)
        return kept.reshape(input.shape)

    @eager
    def _draw_eagerly(self, input: torch.Tensor) -> torch.Tensor:
        if self._suits_numpy(input):
            return self._draw_with_numpy(input)
        if self._is_joined(input):
            sizes = self._joined_sizes(input)
            elements = torch.arange(max(sizes), device=input.device)
            masks = keep_masks(self._ids_for(input), elements, sizes, self.p, *self._keys_of_call())
            return torch.cat(masks).reshape(input.shape)
        elements = self._number(torch.arange(prod(input.shape[1:]), device=input.device))
        kept: torch.Tensor = keep_mask(self._ids_for(input), elements, self.p, *self._keys_of_call())
        return kept.reshape(input.shape)

    def _joined_sizes(self, input: torch.Tensor) -> list[int]:
        """The number of elements of each joined sample."""
        return [length * prod(input.shape[2:]) for length in self._lengths]

    def _suits_numpy(self, input: torch.Tensor) -> bool:
        assert self._ids is not None
        if not input.is_cpu:
            return False
        if is_transformed() and torch.func.debug_unwrap(self._ids) is not self._ids:
            return False  # under `vmap` over the ids, NumPy cannot read them
        return input.numel() <= _MOST_FOR_ONE_THREAD or torch.get_num_threads() <= _MOST_THREADS_FOR_NUMPY

    def _draw_with_numpy(self, input: torch.Tensor) -> torch.Tensor:
        """The mask is uint8, which torch converts to floats several times as fast as bool."""

        def number(elements: np.ndarray) -> np.ndarray:
            return self._number(torch.from_numpy(elements)).numpy()

        with internals.DisableFuncTorch():  # inside a transform, tensors have no memory to read
            states = self.next_states()
            if self._is_joined(input):
                kept = joined_host_mask(states, self._joined_sizes(input), self.p)
            else:
                kept = host_mask(states, prod(input.shape[1:]), self.p, number)
            return torch.from_numpy(kept.view(np.uint8).reshape(input.shape))


class MaskingNoise(KeyedDropout):
    """See `hpctrain.nn.dropout`. Without keys it draws from torch's own random numbers."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Any shape (n, ...) and floating-point dtype; the output has the same."""
        if not self.p:
            return input
        kept = self._draw(input) if self._is_keyed(input) else torch.rand_like(input) >= self.p
        return input * kept.to(input.dtype)


class Noise(KeyedDropout):
    """See `hpctrain.nn.dropout`. Without keys it draws from torch's own random numbers."""

    def __init__(self, size: int, *, seed: int, name: str) -> None:
        super().__init__(0.0, seed=seed, name=name)
        self._size = size

    @eager
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """From (n, features) to (n, size + features)."""
        if self._ids is not None and self._is_keyed(input):
            elements = torch.arange(self._size, device=input.device)
            drawn = uniform(self._ids_for(input), elements, *self._keys_of_call())
        else:
            drawn = torch.rand(len(input), self._size, device=input.device)
        return torch.cat([drawn.to(input.dtype) * 2 - 1, input], 1)


def key_dropout(model: torch.nn.Module, epoch: int, ids: np.ndarray | torch.Tensor) -> None:
    """Set the samples of the next forward pass in every keyed dropout layer; call it before each pass in training.

    If backward computes activations again, and other passes came in between, call it once more.

    Args:
        model: may have no dropout at all.
        epoch: the pass over the data, from 0.
        ids: (n,) int64, the number of each sample in its data set.
    """
    ids_tensor = torch.as_tensor(ids)
    for module in model.modules():
        if isinstance(module, KeyedDropout):
            module.key(epoch, ids_tensor, by_sample=True)  # checks compare a sample in a batch with the same alone


def allow_masks_by_pass(model: torch.nn.Module) -> None:
    """Let the keyed dropout layers use torch's kernel on GPUs, except in compiled code and after `key_dropout`."""
    for module in model.modules():
        if isinstance(module, KeyedDropout):
            module._allows_masks_by_pass = True


def unkey_dropout(model: torch.nn.Module) -> None:
    """Undo `key_dropout`: the layers use torch's random numbers."""
    for module in model.modules():
        if isinstance(module, KeyedDropout):
            module.follow(None, None)


def convert_dropout(model: torch.nn.Module, seed: int) -> None:
    """Like `replace_dropout`, for keys from `follow`. Each layer stays the same object: only its class changes."""
    for module in model.modules():
        if type(module) is torch.nn.Dropout:
            module.__class__ = KeyedDropout
            vars(module).update(_number=_in_order, _keys=(seed, 0))
            cast(KeyedDropout, module)._register()


def replace_dropout(model: torch.nn.Module, seed: int) -> None:
    """Replace every torch.nn.Dropout in `model` by a KeyedDropout with the same p.

    Its name is the path to the layer. Classes derived from Dropout, and Dropout2d and similar layers, are not replaced.
    """
    for path, module in list(model.named_modules(remove_duplicate=False)):
        if type(module) is torch.nn.Dropout:
            parent, _, attribute = path.rpartition(".")
            keyed = KeyedDropout(module.p, seed=seed, name=path).train(module.training)
            setattr(model.get_submodule(parent), attribute, keyed)
