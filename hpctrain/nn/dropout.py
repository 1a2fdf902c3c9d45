"""Dropout whose masks depend on the sample, not on the rank that computes it.

A mask depends only on (seed, layer, epoch, call of the layer in the pass, sample, element), so a run is the same for
any number of ranks, and the same as with `hpctrain.nn.torch_dropout`. Srivastava et al. 2014, "Dropout: a simple way
to prevent neural networks from overfitting"; kept activations are scaled by 1 / (1 - p) in training, so predictions
need no scaling.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import prod

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused, multiply
from hpctrain.arrays.keyed_random import (
    IS_KEPT_IN_CUDA,
    host_mask,
    mask_of_states,
    name_key,
    row_states,
    threshold_of,
    uniform,
)
from hpctrain.arrays.library import package_of
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Saved
from hpctrain.nn.wrong_shape import wrong_shape

PassKeys = tuple[int, "Array | None", int]


class Dropout(Module):
    """A layer that sets a random fraction of its input to 0 in training, like torch.nn.Dropout.

    The remaining elements are divided by `1 - p`. The random mask depends only on the seed, the layer's name, the epoch
    and the index of the sample in its data set, so it is the same on any mesh and after a resume. If you call `forward`
    yourself in training, call `nn.key_dropout` first, or the layer raises ValueError. A job and
    `hpctrain.forward_backward` do that for you.

    One layer may stand at several places of a model. It then draws another mask at each place.

    Args:
        xp: the module `numpy` or `cupy`.
        p: the fraction that is set to 0, below 1.
        seed: the seed of the masks, usually that of the run.
        name: a name for this layer. Layers with different names have different masks.
        number: only for a rank that has a part of each sample. This function converts the indices 0, 1, ... of the
            elements in that part to their indices in the whole sample.
    """

    def __init__(
        self,
        xp: ArrayModule,
        p: float,
        *,
        seed: int,
        name: str,
        number: Callable[[Array], Array] = lambda elements: elements,
    ) -> None:
        super().__init__()
        if not 0 <= p < 1:
            raise ModelError(f'the dropout "{name}" has p={p}, but p must be at least 0 and below 1')
        self._xp, self.p, self.name, self._number = xp, p, name, number
        self.num_calls = 0  # in this pass of the whole model
        self._keys = (seed, name_key(name))
        self._epoch = 0
        self._ids: np.ndarray | None = None

    def key(self, epoch: int, ids: np.ndarray) -> None:
        """Internal: do what `nn.key_dropout` does, for this layer only.

        Args:
            epoch, ids: as for `nn.key_dropout`.
        """
        self._epoch, self._ids = epoch, ids if package_of(ids) == "cupy" else np.asarray(ids)
        self.num_calls = 0

    def _swap_pass(self, earlier: PassKeys | None = None) -> PassKeys:
        """For `OwnPasses`: return what decides the next mask. With an `earlier` result, that mask is drawn again."""
        present = self._epoch, self._ids, self.num_calls
        self._epoch, self._ids, self.num_calls = earlier or present
        return present

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape (n, ...).

        In training `key_dropout` must be called first, for the same n samples, else ValueError is raised.
        """
        return self._drop(x, self._number)

    def _drop(self, x: Array, number: Callable[[Array], Array]) -> tuple[Array, Saved]:
        call = self.num_calls
        self.num_calls += self.training or self._scale is not None
        if self.p <= 0 or self._scale is None:
            return x, None
        if not x.ndim:
            raise wrong_shape(self, x, "samples", "...")
        if self._ids is None or len(self._ids) != len(x):
            known = "none" if self._ids is None else str(len(self._ids))
            raise ValueError(f"dropout got {len(x)} samples, but has the ids of {known}: call key_dropout first")
        keys = [*self._keys, self._epoch]
        if call:  # the first call has the keys of torch's `KeyedDropout`
            keys.append(call)
        states = self._xp.asarray(row_states(self._ids, *keys))  # hashed on the host
        if self._xp is np:
            kept = host_mask(states, prod(x.shape[1:]), self.p, number)
            factors = np.multiply(kept.reshape(x.shape), self._scale, dtype=np.result_type(x, self._scale))
            return x * factors, factors
        elements = number(self._xp.arange(prod(x.shape[1:]), dtype="int64"))
        return _drop(x, states, elements, self.p, self._scale)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return (gradient if saved is None else multiply(gradient, saved)), None

    @property
    def _scale(self) -> float | None:
        """Of the elements that are kept; None: nothing is dropped."""
        return 1 / (1 - self.p) if self.training else None


class DropoutOfPart(Module):
    """Stands for a `Dropout` at a place where a rank has a part of each sample. At other places it may have all of it.

    `number` is as for `Dropout`.
    """

    def __init__(self, dropout: Dropout, number: Callable[[Array], Array]) -> None:
        super().__init__()
        self._dropout, self._number = dropout, number

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        return self._dropout._drop(x, self._number)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return self._dropout._backward_input(gradient, saved)

    def modules(self) -> Iterator[Module]:
        """Also the dropout, which gets the keys."""
        yield self
        yield self._dropout


class MaskingNoise(Dropout):
    """Sets a fraction `p` of the inputs to 0, in training and predictions, for a model that restores them.

    Vincent et al. 2008, "Extracting and composing robust features with denoising autoencoders", section 2.3.
    """

    @property
    def _scale(self) -> float | None:
        return 1.0


class Noise(Dropout):
    """Inserts `size` random numbers before those of each sample: uniform from -1 to 1, and keyed like dropout."""

    def __init__(self, xp: ArrayModule, size: int, *, seed: int, name: str) -> None:
        super().__init__(xp, 0.0, seed=seed, name=name)
        self._size = size

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, features) to (n, size + features)."""
        ids, elements = self._xp.asarray(self._ids), self._xp.arange(self._size, dtype="int64")
        drawn = uniform(ids, elements, *self._keys, self._epoch) * 2 - 1
        return self._xp.concatenate([drawn.astype(x.dtype), x], axis=1), None

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return gradient[:, self._size :], None


_DROP = Elementwise(
    "dropout",
    "T x, int64 state, int64 element, int64 threshold, T scale",
    "T y, T factor",
    "factor = is_kept(state, element, threshold) ? scale : T(0); y = x * factor",
    IS_KEPT_IN_CUDA,
)


def _drop_kernel(x: Array, states: Array, elements: Array, p: float, scale: float) -> Array:
    of_samples = states.reshape(len(x), *[1] * (x.ndim - 1))
    return _DROP(x, of_samples, elements.reshape(x.shape[1:]), threshold_of(p), scale)


@fused(_drop_kernel)
def _drop(x: Array, states: Array, elements: Array, p: float, scale: float) -> tuple[Array, Array]:
    """The output, and the factor of each element."""
    factors = mask_of_states(states, elements, p).reshape(x.shape).astype(x.dtype) * scale
    return x * factors, factors


def key_dropout(model: Module, epoch: int, ids: np.ndarray) -> None:
    """Tell all dropout layers of a model which samples the next forward pass has, so that they can draw their masks.

    Call it before each call of `forward` in training. A job and `hpctrain.forward_backward` do not need this call.

    Args:
        model: a model of `hpctrain.nn`. If it has no dropout layer, nothing happens.
        epoch: the number of the epoch, from 0.
        ids: the index of each sample in its data set, as int64 with the shape (n,).

    Example:
        dropout = hpctrain.nn.Dropout(np, 0.5, seed=0, name="hidden")
        hpctrain.nn.key_dropout(dropout, epoch=0, ids=np.array([17, 3, 17]))
        outputs = dropout.forward(np.ones((3, 100)))
        assert (outputs[0] == outputs[2]).all()  # the same sample has the same mask
    """
    for module in model.modules():
        if isinstance(module, Dropout):
            module.key(epoch, ids)
