"""The product of two float32 matrices by oneDNN, which is part of torch's wheels.

oneDNN compiles a kernel for each shape, and keeps a thousand of them, of 0.65 MB each. So the dimension that changes
with the batch is cut into pieces of a few lengths, and the last piece is padded with zeros. That dimension is the
number of rows, or in the gradient of a weight the number of terms.

Other dimensions may change too, as in `x @ x.T`. So only `most_shapes` different shapes get a kernel. Smaller caches
would be simpler, but only environment variables set their size, and convolutions share them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from hpctrain.torch_support import internals

WIDE = 96
"""A matrix with fewer rows or columns gains little, because oneDNN first copies a transposed factor."""

LARGE = 1 << 22
"""The multiplications for each thread from which a call of oneDNN saves more time than its Python takes."""

_LARGE_IF_PADDED = 1 << 24
_WHOLE_PIECES = (2048, 1024, 512)
_SHORT_PIECES = (8, 16, 32)  # only for a batch that is so short
_PADDING = 64  # all other pieces are a multiple of it


class OneDnn:
    """Multiplies without autograd.

    Attributes:
        shapes: those for which oneDNN has compiled a kernel.
        has_run_out: whether a product has gone to `fallback`, because there were too many shapes.
    """

    def __init__(self, fallback: Callable[[Tensor, Tensor], Tensor], shapes: set[object], most_shapes: float) -> None:
        """`fallback`: torch's own product."""
        self.shapes = shapes
        self.has_run_out = False
        self._fallback = fallback
        self._most_shapes = most_shapes

    def product(self, a: Tensor, b: Tensor, bias: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        """`a @ b + bias` for factors that pass `is_faster`. `bias` is a contiguous vector; `out` gets the result."""
        if _sums_over_batch(a, b):
            result = self._in_pieces_of_terms(a, b, bias)
        elif _is_one_piece(len(a)):
            result = self._piece(a, b, bias)
        else:
            return self._in_pieces_of_rows(a, b, bias, a.new_empty(len(a), b.shape[1]) if out is None else out)
        return result if out is None else out.copy_(result)

    def _in_pieces_of_rows(self, a: Tensor, b: Tensor, bias: Tensor | None, out: Tensor) -> Tensor:
        for start, stop, length in _pieces(len(a)):
            piece = self._piece(_padded(a[start:stop], length), b, bias)
            out[start:stop].copy_(piece[: stop - start])
        return out

    def _in_pieces_of_terms(self, a: Tensor, b: Tensor, bias: Tensor | None) -> Tensor:
        total = None
        for start, stop, length in _pieces(len(b)):
            left, right = _padded(a.T[start:stop], length).T, _padded(b[start:stop], length)
            if total is None:
                total = self._piece(left, right, bias)
            else:
                total += self._piece(left, right, None)
        assert total is not None
        return total

    def _piece(self, a: Tensor, b: Tensor, bias: Tensor | None) -> Tensor:
        shape = (len(a), *b.shape, b.is_contiguous(), bias is None, torch.get_num_threads())
        if shape not in self.shapes and len(self.shapes) >= self._most_shapes:
            self.has_run_out = True
            result = self._fallback(a, b)
            return result if bias is None else result.add_(bias)
        self.shapes.add(shape)
        return internals.onednn_linear(a, b.T, bias, "none", [], "")  # type: ignore[no-any-return]


def is_wide(weight: object) -> bool:
    """Whether oneDNN is faster for a product with this parameter, if the batch is large enough."""
    if not (isinstance(weight, Tensor) and weight.dim() == 2 and min(weight.shape) >= WIDE):
        return False
    return weight.dtype is torch.float32 and weight.device.type == "cpu"


def is_faster(a: Tensor, b: Tensor) -> bool:
    """Whether `OneDnn.product` takes these factors, and is faster than torch's own kernel."""
    if not (a.dtype is b.dtype is torch.float32 and a.dim() == b.dim() == 2 and a.shape[1] == len(b)):
        return False
    if not (b.is_contiguous() or b.T.is_contiguous()):  # oneDNN would take a thousand times as long
        return False
    batch, width = reversed(a.shape) if _sums_over_batch(a, b) else a.shape
    if min(width, b.shape[1]) < WIDE or batch < _SHORT_PIECES[0]:
        return False
    per_sample = width * b.shape[1]
    if batch * per_sample < _LARGE_IF_PADDED and not _is_one_piece(batch):
        return False
    is_large = min(batch, _WHOLE_PIECES[0]) * per_sample >= LARGE * torch.get_num_threads()
    return is_large and bool(torch.backends.mkldnn.enabled)


def _sums_over_batch(a: Tensor, b: Tensor) -> bool:
    """Whether it looks like `gradient.T @ inputs`, whose terms are the rows of two matrices in memory."""
    return a.stride(0) == 1 and b.is_contiguous()


def _pieces(size: int) -> Iterator[tuple[int, int, int]]:
    """The start and the stop of each piece, and its length with padding."""
    if size <= _SHORT_PIECES[-1]:
        yield 0, size, next(length for length in _SHORT_PIECES if length >= size)
        return
    start = 0
    for length in _WHOLE_PIECES:
        while size - start >= length:
            yield start, start + length, length
            start += length
    if start < size:
        yield start, size, size - start + (start - size) % _PADDING


def _is_one_piece(size: int) -> bool:
    """Whether a batch of this size is neither cut nor padded."""
    return next(_pieces(size)) == (0, size, size)


def _padded(matrix: Tensor, num_rows: int) -> Tensor:
    if len(matrix) == num_rows:
        return matrix
    return torch.constant_pad_nd(matrix, (0, 0, 0, num_rows - len(matrix)))
