"""Batch normalisation, with the samples of one pass or with those of all replicas."""

from __future__ import annotations

from contextlib import AbstractContextManager
from math import prod
from typing import Any, Protocol

from hpctrain.arrays.long_sums import sum_over
from hpctrain.errors import ModelError
from hpctrain.nn.layer_norm import EPS, LayerNorm, sums_for_weights
from hpctrain.nn.module import Array, ArrayModule, Saved


class NormRanks(Protocol):
    """The ranks that make a pass together with this one.

    Attributes:
        has_samples: False in a pass that this rank makes only because the others wait for it.
    """

    has_samples: bool

    def step(self) -> AbstractContextManager[object]:
        """Context for the passes of a step, on all ranks. Outside of it, a layer uses the samples of its rank."""

    def meet(self, layer: BatchNorm, count: int, *, is_backward: bool) -> int | None:
        """Return the sum of `count` over the ranks; None unless they all are in this pass of this layer."""

    def sum(self, array: Array) -> None:
        """Add up an array over the ranks, in place. After `meet`."""


class BatchNorm(LayerNorm):
    """A layer that normalises each feature over the samples of a batch, like torch.nn.BatchNorm1d and BatchNorm2d.

    It takes rows (n, features), and sequences or images (n, features, ...). Each feature gets the mean 0 and the
    variance 1, and then a learned scale and shift. After `eval()`, the layer uses running means of these statistics
    instead. See Ioffe and Szegedy 2015, "Batch normalization". The scale begins at 1, and the shift at 0.

    In a job, `model.sync_batch_norm` decides whether the layer uses the samples of all replicas. In your own loop, it
    uses them in `hpctrain.forward_backward`, unless a step has several passes. A pipeline refuses the layer.

    Args:
        xp: the module `numpy` or `cupy`.
        features: the length of the second axis.
        dtype: the dtype of the weights and of the input.
        momentum: the weight of each batch in the running means.
        eps: what is added to the variance.

    Attributes:
        shares_statistics: set it to False before `distribute`, and each rank of your loop uses only its own samples.

    Example:
        layer = hpctrain.nn.BatchNorm(np, 4, "float32")
        assert abs(layer.forward(x.numpy()).mean()) < 1e-6
    """

    shares_statistics = True
    _replicas: NormRanks | None = None

    def __init__(
        self, xp: ArrayModule, features: int, dtype: str = "float32", *, momentum: float = 0.1, eps: float = EPS
    ) -> None:
        super().__init__(xp, features, dtype)
        self.weight.value[...] = 1  # a model of a user's own layers may never call `initialize`
        self._momentum, self._eps = momentum, eps
        self.running_mean, self.running_var = xp.zeros(features, dtype), xp.ones(features, dtype)
        self.num_batches_tracked = xp.zeros((), "int64")

    def __getstate__(self) -> dict[str, Any]:
        """A copy is not distributed."""
        return super().__getstate__() | {"_replicas": None}

    def named_buffers(self) -> list[tuple[str, Array]]:
        """The running mean and variance, both (features,), and the number of batches, as in torch."""
        names = "running_mean", "running_var", "num_batches_tracked"
        return [(name, getattr(self, name)) for name in names]

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape (n, features, ...)."""
        features = len(self.running_mean)
        if x.shape[1:2] != (features,):
            raise ModelError(
                f"a BatchNorm of {features} features got the shape {x.shape}, but needs (n, {features}, ...)"
            )
        if self.training:
            normal, variance, count, is_shared = self._centred_by_batch(x)
        else:
            normal, variance, count, is_shared = x - _by_feature(self.running_mean, x), self.running_var, None, False
        scale = (variance + self._eps) ** -0.5
        normal *= _by_feature(scale, x)
        output = normal * _by_feature(self.weight.value, x)
        output += _by_feature(self.bias.value, x)
        return output, (normal, scale, count, is_shared)

    def _centred_by_batch(self, x: Array) -> tuple[Array, Array, int, bool]:
        """Also returns the variance, the number of values of a feature, and whether those are of all replicas."""
        replicas, axes = self._replicas, _other_axes(x)
        own_count = len(x) * prod(x.shape[2:]) if replicas is None or replicas.has_samples else 0
        shared_count = replicas.meet(self, own_count, is_backward=False) if replicas else None
        count = own_count if shared_count is None else shared_count
        if count == 1:
            raise ModelError(
                "a BatchNorm got one value for each feature, which has no variance: give each pass several samples, "
                "or leave out a short last batch, as data.drop_last=true does"
            )
        mean = sum_over(x, axes) / max(own_count, 1)
        centred = x - _by_feature(mean, x)
        variance = sum_over(centred * centred, axes) / max(own_count, 1)

        # Each rank has summed around its own mean, and the ranks add in float64. So a large mean costs no digits.
        if replicas and shared_count:
            own_mean = mean.astype("float64")
            sums = self._xp.zeros((2, len(mean)), "float64")
            if own_count:
                sums += self._xp.stack([own_mean, variance + own_mean * own_mean]) * (own_count / count)
            replicas.sum(sums)
            mean = sums[0].astype(x.dtype)
            variance = self._xp.maximum(sums[1] - sums[0] * sums[0], 0).astype(x.dtype)
            centred += _by_feature((own_mean - sums[0]).astype(x.dtype), x)
        if count:
            self.running_mean += self._momentum * (mean - self.running_mean)
            self.running_var += self._momentum * (variance * (count / (count - 1)) - self.running_var)
            self.num_batches_tracked += 1
        return centred, variance, count, shared_count is not None

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        normal, scale, count, is_shared = saved
        own_sums = sums_for_weights(gradient, normal, _other_axes(gradient))
        if not self.needs_input_gradient:
            return None, own_sums
        factor = _by_feature(scale * self.weight.value, gradient)
        if count is None:  # running statistics do not depend on the input
            return gradient * factor, own_sums

        # The output does not depend on mean and scale of the batch, so these components are removed from the gradient.
        sums, replicas = self._xp.stack(own_sums), self._replicas
        if is_shared and replicas and replicas.meet(self, 0, is_backward=True) is not None:
            replicas.sum(sums)
        if replicas and not replicas.has_samples:
            return self._xp.zeros_like(gradient), own_sums
        stretch, shift = sums / max(count, 1)
        before = normal * _by_feature(-stretch, gradient)
        before += gradient
        before -= _by_feature(shift, gradient)
        before *= factor
        return before, own_sums


def connect(layer: BatchNorm, replicas: NormRanks | None) -> None:
    """Give the layer the ranks of its distributed model; None when that model is closed."""
    layer._replicas = replicas


def _other_axes(x: Array) -> tuple[int, ...]:
    return 0, *range(2, x.ndim)


def _by_feature(values: Array, x: Array) -> Array:
    return values.reshape(-1, *[1] * (x.ndim - 2))
