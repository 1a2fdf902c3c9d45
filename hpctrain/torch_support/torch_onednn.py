"""The product of two float32 matrices by oneDNN, which is part of torch's wheels.

oneDNN compiles a kernel for each shape, and keeps a thousand of them, of 0.65 MB each. So the dimension that changes
with the batch is cut into pieces of a few lengths, and the last piece is padded with zeros. That dimension is the
number of rows, or in the gradient of a weight the number of terms.

Other dimensions may change too, as in `x @ x.T`. So only `most_shapes` different shapes get a kernel. Smaller caches
would be simpler, but only environment variables set their size, and convolutions share them.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from hpctrain.torch_support import internals

WIDE = 96
"""A matrix with fewer rows or columns gains little, because oneDNN first copies a transposed factor."""

LARGE = 1 << 23
"""The multiplications for each thread from which a call of oneDNN saves more time than its Python takes."""

_LARGE_IF_PADDED = 1 << 24
_WHOLE_PIECES = (2048, 1024, 512)
_SHORT_PIECES = (8, 16, 32)  # only for a batch that is so short
_PADDING = 64  # all other pieces are a multiple of it
_TEMPORARY = 1 << 22  # the numbers in a copy of a piece, or in its product, unless it has only the fewest rows
_FEWEST_ROWS = 128  # oneDNN reads the whole right factor again for each piece of rows
_LONG = _TEMPORARY // _WHOLE_PIECES[-1]  # so a longer right factor, such as that of a vocabulary, is cut instead
_TERMS_OF_LONG = 1024  # in each of its pieces, which then stay in the cache


class _Piece(NamedTuple):
    start: int
    stop: int
    length: int  # with padding


class OneDnn:
    """Multiplies without autograd. A process needs only one.

    Attributes:
        fallback: torch's own product; None while the kernels must leave all products to torch.
        most_shapes: for which oneDNN may compile a kernel.
        has_run_out: whether a product has gone to `fallback`, because there were too many shapes.
    """

    def __init__(self) -> None:
        self.fallback: Callable[[Tensor, Tensor], Tensor] | None = None
        self.most_shapes = inf
        self.has_run_out = False
        self._shapes: set[object] = set()

    def product(self, a: Tensor, b: Tensor, bias: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        """`a @ b + bias` for factors that pass `is_faster`. `bias` is a contiguous vector; `out` gets the result."""
        if out is None and a.is_contiguous() and _is_one_piece(len(a)) and not _has_long_sums(b):
            return self._multiply(a, b, bias)  # nothing is copied
        if b.shape[1] > _LONG and b.T.is_contiguous():
            out = a.new_empty(len(a), b.shape[1]) if out is None else out
            for start, stop, _ in _slabs(b.shape[1], _LONG):
                self.product(a, b[:, start:stop], None if bias is None else bias[start:stop], out[:, start:stop])
            return out
        row_pieces, term_pieces = _cut(a, b)
        for terms in term_pieces:
            right = _padded(b[terms.start : terms.stop], terms.length)
            for rows in row_pieces:
                left = a[rows.start : rows.stop, terms.start : terms.stop]
                left = _padded(_padded(left, rows.length).T, terms.length).T
                part = self._multiply(left, right, None if terms.start else bias)
                if out is None and rows == (0, len(a), len(a)):
                    out = part
                    continue
                if out is None:
                    out = a.new_empty(len(a), b.shape[1])
                target, values = out[rows.start : rows.stop], part[: rows.stop - rows.start]
                if terms.start:
                    target.add_(values)
                else:
                    target.copy_(values)
        assert out is not None
        return out

    def _multiply(self, a: Tensor, b: Tensor, bias: Tensor | None) -> Tensor:
        shape = (len(a), *b.shape, b.is_contiguous(), bias is None, torch.get_num_threads())
        if shape in self._shapes or len(self._shapes) < self.most_shapes:
            self._shapes.add(shape)
            return internals.onednn_linear(a, b.T, bias, "none", [], "")  # type: ignore[no-any-return]
        assert self.fallback
        self.has_run_out = True
        result = self.fallback(a, b)
        return result if bias is None else result.add_(bias)


def is_wide(weight: object) -> bool:
    """Whether oneDNN is faster for a product with this parameter, if the batch is large enough."""
    if not isinstance(weight, Tensor) or is_lazy(weight):  # a lazy one has no shape yet
        return False
    is_float32_on_cpu = weight.dtype is torch.float32 and weight.device.type == "cpu"
    return is_float32_on_cpu and weight.dim() == 2 and min(weight.shape) >= WIDE


def is_faster(a: Tensor, b: Tensor) -> bool:
    """Whether `OneDnn.product` takes these factors, and is faster than torch's own kernel."""
    if not (a.dtype is b.dtype is torch.float32 and a.dim() == b.dim() == 2):
        return False
    (rows, terms), (rows_of_b, columns) = a.shape, b.shape
    batch, width = (terms, rows) if _sums_over_batch(a, b) else (rows, terms)
    if terms != rows_of_b or min(width, columns) < WIDE or batch < _SHORT_PIECES[0]:
        return False
    if min(batch, _WHOLE_PIECES[0]) * width * columns < LARGE * torch.get_num_threads():
        return False
    if batch * width * columns < _LARGE_IF_PADDED and not _is_one_piece(batch):
        return False
    is_dense = b.is_contiguous() or b.T.is_contiguous()  # else oneDNN would take a thousand times as long
    return is_dense and bool(torch.backends.mkldnn.enabled)


def _sums_over_batch(a: Tensor, b: Tensor) -> bool:
    """Whether it looks like `gradient.T @ inputs`, whose terms are the rows of two matrices in memory."""
    return a.stride(0) == 1 and b.is_contiguous()


def _has_long_sums(b: Tensor) -> bool:
    """Whether it has many rows, whose pieces are dense."""
    return len(b) > _LONG and b.is_contiguous()


def _cut(a: Tensor, b: Tensor) -> tuple[list[_Piece], list[_Piece]]:
    """The pieces of the rows, and those of the terms."""
    (rows, terms), columns = a.shape, b.shape[1]
    if not _sums_over_batch(a, b):
        term_pieces = _slabs(terms, _TERMS_OF_LONG if _has_long_sums(b) else terms)
        return _pieces_of_batch(rows, _most_rows(max(term_pieces[0].length, columns))), term_pieces

    # oneDNN copies the left factor. The product of a piece is a temporary only if there are several to add.
    term_pieces = _pieces_of_batch(terms, _WHOLE_PIECES[0])
    width = term_pieces[0].length
    if len(term_pieces) == 1 and rows * width <= _TEMPORARY:
        return [_Piece(0, rows, rows)], term_pieces
    return _slabs(rows, _most_rows(max(width, columns))), term_pieces


def _slabs(size: int, length: int) -> list[_Piece]:
    """The pieces of a dimension that does not change with the batch, and so needs no padding."""
    return [_Piece(start, min(start + length, size), min(length, size - start)) for start in range(0, size, length)]


def _most_rows(width: int) -> int:
    """The power of two that keeps a temporary matrix of this width small."""
    return 1 << (max(_TEMPORARY // width, _FEWEST_ROWS).bit_length() - 1)


def _pieces_of_batch(size: int, longest: int) -> list[_Piece]:
    if size <= _SHORT_PIECES[-1]:
        return [_Piece(0, size, next(length for length in _SHORT_PIECES if length >= size))]
    pieces, start = [], 0
    for whole in _WHOLE_PIECES:
        length = min(whole, longest)
        while size - start >= length:
            pieces.append(_Piece(start, start + length, length))
            start += length
    if rest := size - start:
        pieces.append(_Piece(start, size, rest + -rest % _PADDING))
    return pieces


def _is_one_piece(size: int) -> bool:
    """Whether a batch has one of the lengths of pieces."""
    return size in _WHOLE_PIECES or size in _SHORT_PIECES or (size < _WHOLE_PIECES[-1] and size % _PADDING == 0)


def _padded(matrix: Tensor, num_rows: int) -> Tensor:
    if len(matrix) == num_rows:
        return matrix
    return torch.constant_pad_nd(matrix, (0, 0, 0, num_rows - len(matrix)))
