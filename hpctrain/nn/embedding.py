"""Embeddings of tokens and of their positions: two tables of learned vectors."""

from __future__ import annotations

from math import nan

from hpctrain.arrays.library import gpu_arrays_of
from hpctrain.arrays.long_sums import sum_over
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.table_rows import add_to_rows
from hpctrain.nn.tensor_axis import Change, TensorAxis, keep
from hpctrain.nn.wrong_shape import wrong_shape


class Embedding(Module):
    """A table with a learned vector for each token, like torch.nn.Embedding.

    It turns integer tokens with the shape (n, ...) into vectors with the shape (n, ..., width). The weights are 0 until
    you call `nn.initialize`.

    A token outside the range from 0 to `num_tokens - 1` raises ModelError. In training on a GPU, only the first pass
    raises that error; in later passes, such a token gets a vector of NaN.

    Args:
        xp: the module `numpy` or `cupy`.
        num_tokens: the number of different tokens.
        width: the length of a vector.
        dtype: the dtype of the vectors.
    """

    def __init__(self, xp: ArrayModule, num_tokens: int, width: int, dtype: str = "float32") -> None:
        super().__init__()
        self._has_checked = False
        self._xp, self._num_tokens = xp, num_tokens
        self.weight = Parameter.zeros(xp, (num_tokens, width), dtype, is_table=True)

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, positions) int64 tokens, 0 to num_tokens - 1, to (n, positions, width).

        Raises ModelError for others, which NumPy would count from the end, and CuPy from the beginning. Training on a
        GPU only waits for this check in its first pass; in later ones their vectors are NaN.
        """
        x, mark_unknown = self._checked(x)
        return mark_unknown(self.weight.value[x]), x

    def _checked(self, tokens: Array) -> tuple[Array, Change]:
        """Tokens that exist, and a function for their vectors."""
        if tokens.dtype.kind not in "iu":
            raise ModelError(
                f'an embedding got tokens of {tokens.dtype}, but needs integers: use astype("int64"). In a job, set '
                "takes_ids = True on the model, so that it gets the integers of the data"
            )
        if tokens.dtype != "int64":  # the index of an element of the table would overflow
            tokens = tokens.astype("int64")
        is_known = (tokens >= 0) & (tokens < self._num_tokens)
        if self.training and self._has_checked and gpu_arrays_of(tokens):
            return tokens * is_known, lambda vectors: self._xp.where(is_known[..., None], vectors, vectors + nan)
        if int(is_known.sum()) < tokens.size:
            raise ModelError(f"an embedding of tokens 0 to {self._num_tokens - 1} got {int(tokens[is_known == 0][0])}")
        self._has_checked = True
        return tokens, keep

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[None, Saved]:
        return None, (gradient, saved)

    def _backward_weight(self, kept: Saved) -> None:
        gradient, tokens = kept
        vectors = gradient.reshape(tokens.size, gradient.shape[-1])
        add_to_rows(self.weight.gradient, tokens.reshape(-1), vectors, xp=self._xp)

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The weight (num_tokens, width)."""
        return [("weight", self.weight)]


class SplitEmbedding(Embedding):
    """`Embedding` with a block of all tokens on each rank of the tensor axis.

    Args:
        xp: numpy or cupy.
        axis: the ranks.
        tokens: those of this rank.
        width: length of a vector.
        dtype: of the vectors.
    """

    def __init__(self, xp: ArrayModule, axis: TensorAxis, tokens: Part, width: int, dtype: str = "float32") -> None:
        super().__init__(xp, tokens.size, width, dtype)
        self._num_tokens = tokens.length
        self._after, self._first = axis.made_by_all, tokens.ranges[0].start

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """See `Embedding`."""
        x, mark_unknown = self._checked(x)
        rows = x - self._first
        is_here = (rows >= 0) & (rows < len(self.weight.value))
        rows = rows % len(self.weight.value)  # the tokens of other ranks add zeros, evenly to all rows
        vectors = self.weight.value[rows]
        vectors *= is_here[..., None]
        return self._after.forward(mark_unknown(vectors)), (rows, is_here)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[None, Saved]:
        rows, is_here = saved
        return super()._backward_input(self._after.backward(gradient) * is_here[..., None], rows)


class Positions(Module):
    """A layer that adds a learned vector to each position of a sequence, as in GPT-2 (Radford et al. 2019).

    Its input and its output have the shape (n, positions, width). The weights are 0 until you call `nn.initialize`.

    Args:
        xp: the module `numpy` or `cupy`.
        length: the largest number of positions in a sample.
        width: the length of a vector.
        dtype: the dtype of the vectors.
        first: the first position that this rank has, if other ranks have the earlier positions of each sample.
    """

    def __init__(self, xp: ArrayModule, length: int, width: int, dtype: str = "float32", *, first: int = 0) -> None:
        super().__init__()
        self._first = first
        self.weight = Parameter.zeros(xp, (length, width), dtype, is_table=True)

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """(n, positions, width), of at most `length` positions."""
        length, width = self.weight.value.shape
        if x.ndim != 3 or x.shape[1] > length - self._first or x.shape[2] != width:
            raise wrong_shape(self, x, "samples", f"at most {length - self._first} positions", width)
        return x + self.weight.value[self._first : self._first + x.shape[1]], None

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return gradient, sum_over(gradient, (0,))

    def _backward_weight(self, kept: Saved) -> None:
        self.weight.gradient[self._first : self._first + len(kept)] += kept

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The weight (length, width)."""
        return [("weight", self.weight)]
