"""Causal attention: each position attends to itself and to earlier ones.

Vaswani et al. 2017, "Attention is all you need", section 3.2. All weights are in the linear layers before and after it;
attention itself has none.

Several heads of queries may share one head of keys and values: Ainslie et al. 2023, "GQA: training generalized
multi-query transformer models from multi-head checkpoints", section 2.2.
"""

from __future__ import annotations

from math import sqrt

from hpctrain.arrays.fused import Elementwise, Reduction, fused
from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Saved
from hpctrain.nn.wrong_shape import wrong_shape

# Queries whose weights are computed at a time. A GPU needs larger products to be busy.
HOST_BAND, GPU_BAND = 128, 1024


class CausalAttention(Module):
    """Multi-head attention in which each position attends to itself and to the positions before it.

    Each head computes `softmax(query @ key.T / sqrt(head_width)) @ value`. The layer has no parameters, so put a
    `Linear` layer before it. The input has the shape (n, positions, features): the features are the queries of all
    heads, then the keys, then the values. The output has the shape (n, positions, heads * head_width).

    For long sequences, the memory grows only linearly with the positions, because the backward pass computes the
    weights of the pairs again.

    Args:
        xp: the module `numpy` or `cupy`.
        heads: the number of heads.
        kv_heads: the number of heads of the keys and values, which must divide `heads` (grouped-query attention). 0
            means the same number as `heads`.

    Example:
        from hpctrain import nn

        attention = nn.Sequential([nn.Linear(np, 8, 3 * 8), nn.CausalAttention(np, heads=2), nn.Linear(np, 8, 8)])
        nn.initialize(attention, seed=0)
        assert attention.forward(np.ones((5, 10, 8), "float32")).shape == (5, 10, 8)
    """

    def __init__(self, xp: ArrayModule, heads: int, kv_heads: int = 0) -> None:
        super().__init__()
        if heads < 1 or heads % (kv_heads or heads):
            raise ModelError(f"attention has {heads} heads, which must be a positive multiple of kv_heads={kv_heads}")
        self._xp, self.heads, self.kv_heads = xp, heads, kv_heads or heads

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, positions, features) to (n, positions, heads * width of a head).

        Features are those of all heads of queries, then of keys, then of values.
        """
        xp, shared = self._xp, self.kv_heads
        if x.ndim != 3 or not x.shape[1] or not x.shape[2] or x.shape[2] % (self.heads + 2 * shared):
            raise wrong_shape(self, x, "samples", "at least 1 position", f"a multiple of {self.heads + 2 * shared}")
        samples, positions, features = x.shape
        width = features // (self.heads + 2 * shared)
        heads = x.reshape(samples, positions, self.heads + 2 * shared, width).swapaxes(1, 2)
        query = heads[:, : self.heads].reshape(samples, shared, self.heads // shared, positions, width)
        key, value = heads[:, self.heads : -shared, None], heads[:, -shared:, None]  # each for several queries
        step = GPU_BAND if gpu_arrays_of(x) else HOST_BAND
        bands = [slice(start, min(start + step, positions)) for start in range(0, positions, step)]
        outputs = []
        for band in bands:
            weights = self._weights(query, key, band)
            outputs.append((weights @ value[..., : band.stop, :]).transpose(0, 3, 1, 2, 4))
        output = outputs[0] if len(bands) == 1 else xp.concatenate(outputs, axis=1)
        saved = query, key, value, bands, weights  # only the weights of the last band
        return output.reshape(samples, positions, self.heads * width), saved

    def _weights(self, query: Array, key: Array, band: slice) -> Array:
        """Of the queries in the band, for the keys up to its end."""
        weights = query[..., band, :] @ key[..., : band.stop, :].swapaxes(-1, -2)
        _causal_softmax(weights, self._xp.arange(band.stop, dtype="int64"), 1 / sqrt(query.shape[-1]), xp=self._xp)
        return weights

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        query, key, value, bands, weights = saved
        samples, shared, queries, positions, width = query.shape
        gradient = gradient.reshape(samples, positions, shared, queries, width).transpose(0, 2, 3, 1, 4)
        # The last band sees all keys and values, so the earlier bands add to its gradients.
        last, of_key, of_value = _band_backward(gradient, query, key, value, weights, bands[-1])
        of_queries = []
        for band in bands[:-1]:
            parts = _band_backward(gradient, query, key, value, self._weights(query, key, band), band)
            of_queries.append(parts[0])
            of_key[:, :, : band.stop] += parts[1]
            of_value[:, :, : band.stop] += parts[2]
        of_query = self._xp.concatenate([*of_queries, last], axis=2) if of_queries else last
        heads = self._xp.concatenate([of_query, of_key, of_value], axis=1)
        return heads.swapaxes(1, 2).reshape(samples, positions, heads.shape[1] * width), None


def _band_backward(
    gradient: Array, query: Array, key: Array, value: Array, weights: Array, band: slice
) -> tuple[Array, Array, Array]:
    """The gradients of the band's queries, and of the keys and values up to its end: (n, heads, positions, width)."""
    gradient, query = gradient[..., band, :], query[..., band, :]
    key, value = key[..., : band.stop, :], value[..., : band.stop, :]
    samples, shared, queries, positions, width = query.shape
    # with respect to the weights; next with respect to the input of softmax
    scores = gradient @ value.swapaxes(-1, -2)
    _softmax_backward(scores, weights, 1 / sqrt(width))
    of_query = (scores @ key).reshape(samples, shared * queries, positions, width)
    return of_query, _over_queries(scores.swapaxes(-1, -2) @ query), _over_queries(weights.swapaxes(-1, -2) @ gradient)


def _over_queries(gradients: Array) -> Array:
    """The sum over the heads that share a key and a value."""
    return gradients[:, :, 0] if gradients.shape[2] == 1 else gradients.sum(axis=2)


_MASKED = "T x, int64 row, int64 column"
# The scale comes after the subtraction: a GPU would not round the product, and could exceed the largest value.
_EXP = "exp(((column > row ? T(-CUDART_INF) : x) - largest) * scale)"
_LARGEST = Reduction(
    "causal_max", _MASKED, "T largest", "column > row ? T(-CUDART_INF) : x", "largest = a", "max(a, b)", "-CUDART_INF"
)
_TOTAL = Reduction("causal_total", f"{_MASKED}, T largest, T scale", "T total", _EXP, "total = a")
_WEIGHTS = Elementwise("causal_softmax", f"{_MASKED}, T largest, T scale, T total", "T y", f"y = {_EXP} / total")


def _softmax_kernels(scores: Array, order: Array, scale: float) -> None:
    masked = scores, order[-scores.shape[-2] :, None], order
    largest = _LARGEST(*masked)
    _WEIGHTS(*masked, largest, scale, _TOTAL(*masked, largest, scale), scores)


@fused(_softmax_kernels)
def _causal_softmax(scores: Array, order: Array, scale: float, *, xp: ArrayModule) -> None:
    """In place. `order` numbers the positions of the keys; the queries have the last of these."""
    own = order[-scores.shape[-2] :]
    scores *= scale
    xp.copyto(scores[..., -len(own) :], -xp.inf, where=own[:, None] < own)
    scores -= scores.max(axis=-1, keepdims=True)  # exp of at most 0 cannot overflow
    xp.exp(scores, out=scores)
    scores /= scores.sum(axis=-1, keepdims=True)


_MEAN = Reduction("softmax_mean", "T gradient, T weight", "T mean", "gradient * weight", "mean = a")
_BEFORE = Elementwise(
    "softmax_backward", "T weight, T mean, T scale", "T gradient", "gradient = (gradient - mean) * weight * scale"
)


@fused(lambda gradient, weights, scale: _BEFORE(weights, _MEAN(gradient, weights), scale, gradient))
def _softmax_backward(gradient: Array, weights: Array, scale: float) -> None:
    """In place."""
    gradient -= (gradient[..., None, :] @ weights[..., None])[..., 0]  # a product needs no temporary array
    gradient *= weights
    gradient *= scale
