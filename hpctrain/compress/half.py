"""16 bits for each number: IEEE half precision, and bfloat16.

    fp16    1 sign, 5 exponent, 10 mantissa bits    relative error 2**-11 from 6e-5 to 65504; absolute 3e-8 below
                                                    above, up to 1.66e7, the error of bf16: see `Fp16`
    bf16    1 sign, 8 exponent,  7 mantissa bits    relative error 2**-8  over nearly all of float32's range

Sums are never computed in 16 bits. As in a ring, each rank owns a block; it sums the parts received from all ranks in
the gradient's own precision, in rank order, and only the mean is rounded again:

    1. rank r sends rank q its block q in 16 bits            all-to-all     (p-1)/p 2n bytes a rank
    2. rank q adds the p blocks q, and divides by p
    3. rank q sends everybody the mean of its block          all-gather     (p-1)/p 2n bytes a rank

Only rank q knows the rounding error of step 3, so it adds p times this error to its own residual: nothing is lost.

Many ranks with short blocks replace 1 and 2 by the log2 p steps of `collectives/circulant.py`, with the same bytes.
They round each partial sum that they send, and keep that error too.

Kalamkar et al. 2019, "A study of bfloat16 for deep learning training"; Micikevicius et al. 2018, "Mixed precision
training".
"""

from __future__ import annotations

from abc import abstractmethod
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, package_of
from hpctrain.arrays.portable import astype, empty, reinterpret
from hpctrain.compress.compressor import Collectives, Compressor, Numbers, Payload, Steps
from hpctrain.layout.blocks import block_start, blocks, cyclic_blocks
from hpctrain.layout.partners import circulant, prefers_ring

_SIGN, _MAGNITUDE = -0x8000, 0x7FFF  # the bits of a word as an int16
_INFINITY, _FIRST_SPARE, _NAN = 0x7C00, 0x7C01, 0x7FFF  # codes of a half
_FIRST_LARGE = 0x4780  # 65,536 as a bfloat16
_MOST_PEERS = 32  # up to this size each rank sends to all others, so that a number is only rounded twice
_PIECE = 2**16  # numbers that are converted at a time: the temporary arrays of a conversion stay in a core's cache


def _pieces(array: Any) -> list[slice]:
    if not isinstance(array, np.ndarray):
        return [slice(None)]
    return [slice(start, start + _PIECE) for start in range(0, array.size, _PIECE)]


class Half(Compressor):
    """Payload: one 16-bit word for each number."""

    reducible = True

    @abstractmethod
    def words(self, values: Any) -> Any:
        """Numbers as uint16 words, in the same shape, rounded to nearest, ties to even."""

    @abstractmethod
    def numbers(self, words: Any) -> Any:
        """The exact values of uint16 words, in float32 and the same shape."""

    def payload_bytes(self, length: int, itemsize: int) -> int:
        """2 bytes for each number."""
        return 2 * length

    def encode(self, values: Numbers) -> Payload:
        """Rounds to 16 bits."""
        return reinterpret(self.words(values), "uint8")

    def add(self, payload: Payload, target: Numbers, weight: float = 1.0) -> None:
        """Converts to the dtype of the target and adds."""
        target += self.numbers(reinterpret(payload, "uint16")) * weight

    def average(self, owed: Numbers, mean: Numbers, ranks: Collectives) -> Steps:
        """See the module."""
        cuts = blocks(len(owed), ranks.size)
        own = cuts[ranks.rank]
        error = mean[own]  # until it is rounded, the mean of this block
        if ranks.size > _MOST_PEERS and not prefers_ring(ranks.size, 2 * len(owed)):
            yield from self._reduce_scatter(owed, ranks)
            words = empty(owed, len(owed), "uint16")
            error[...] = owed[own] / ranks.size
            owed[own] = 0
        else:
            words = self._take_words(owed)
            incoming = empty(words, (ranks.size, own.stop - own.start))
            yield from ranks.all_to_all([words[cut] for cut in cuts], list(incoming))
            for cut in _pieces(error):
                error[cut] = sum(astype(self.numbers(incoming[:, cut]), mean.dtype)) / ranks.size
        words[own] = self._take_words(error)
        owed[own] += ranks.size * error
        yield from ranks.all_gather([words[cut] for cut in cuts])
        for cut in _pieces(mean):
            mean[cut] = self.numbers(words[cut])

    def _reduce_scatter(self, owed: Numbers, ranks: Collectives) -> Steps:
        """Afterwards this rank's block is the sum over ranks, and the others are its rounding errors."""
        rank, size = ranks.rank, ranks.size
        starts = partial(block_start, len(owed), size)
        for step, (distance, number) in enumerate(circulant(size)):
            scale = 2.0**step  # the most ranks in a partial sum, which must stay in the range of fp16
            sends = []
            for cut in cyclic_blocks(starts, size, rank + distance, number):
                scaled = owed[cut] / scale
                sends.append((self._take_words(scaled), (rank + distance) % size))
                owed[cut] = scaled * scale
            kept = cyclic_blocks(starts, size, rank, number)
            incoming = [empty(owed, cut.stop - cut.start, "uint16") for cut in kept]
            yield from ranks.exchange(sends, [(words, (rank - distance) % size) for words in incoming])
            for cut, words in zip(kept, incoming, strict=True):
                owed[cut] += self.numbers(words) * scale

    def _take_words(self, owed: Numbers) -> Any:
        """Like `take`, as uint16 words."""
        words = empty(owed, len(owed), "uint16")
        for cut in _pieces(owed):
            words[cut] = self.words(owed[cut])
            owed[cut] -= self.numbers(words[cut])
        return words


class Fp16(Half):
    """IEEE half precision, with a wider range.

    A half has 1,023 codes for NaN of each sign, and needs one. The others stand for the bfloat16 numbers from 65,536 to
    16.6 million, so a large gradient is neither clipped nor late. A larger one becomes infinite, as does its step.
    """

    def words(self, values: Any) -> Any:
        """The host looks for numbers that overflow; it cannot ask a device whether there are any."""
        xp = namespace_of(values)
        with np.errstate(over="ignore"):
            halves = astype(values, "float16")
            fits = xp.isfinite(halves)
            if isinstance(values, np.ndarray) and fits.all():
                return halves.view(np.uint16)
            brain_words = reinterpret(Bf16().words(values), "int16")
        offsets = (brain_words & _MAGNITUDE) - _FIRST_LARGE
        codes = xp.where(offsets < _NAN - _FIRST_SPARE, offsets + _FIRST_SPARE, _INFINITY)
        codes = xp.where(xp.isnan(halves), _NAN, codes) | (brain_words & _SIGN)
        return reinterpret(xp.where(fits, reinterpret(halves, "int16"), codes), "uint16")

    def numbers(self, words: Any) -> Any:
        """Converts them."""
        xp = namespace_of(words)
        with np.errstate(invalid="ignore"):  # some spare codes are signalling NaNs
            numbers = astype(reinterpret(words, "float16"), "float32")
        if isinstance(words, np.ndarray) and not np.isnan(numbers).any():
            return numbers
        signed = reinterpret(words, "int16")
        codes = signed & _MAGNITUDE
        brain_words = (codes - (_FIRST_SPARE - _FIRST_LARGE)) | (signed & _SIGN)
        large = Bf16().numbers(reinterpret(brain_words, "uint16"))
        return xp.where((codes >= _FIRST_SPARE) & (codes < _NAN), large, numbers)


class Bf16(Half):
    """The upper half of a float32. Numbers so large that they round to infinity become infinite, as in torch."""

    def words(self, values: Any) -> Any:
        """Uses arithmetic on the bits: add just under half of the last kept digit, or exactly half if that digit is
        odd.
        """
        if package_of(values) == "torch":
            # Through float32, as for other arrays: torch 2.16 would round a float64 directly, to other bits.
            return reinterpret(values.float().bfloat16(), "uint16")
        narrow = values.astype(np.float32, copy=False)
        bits = narrow.view(np.uint32)
        rounded = bits >> 16
        rounded &= 1
        rounded += 0x7FFF
        rounded += bits
        rounded >>= 16
        words = rounded.astype(np.uint16)
        np.copyto(words, np.uint16(0x7FC0), where=np.isnan(narrow))  # rounding may have changed a NaN into a number
        return words

    def numbers(self, words: Any) -> Any:
        """The lower 16 bits are 0."""
        if package_of(words) == "torch":
            return reinterpret(words, "bfloat16").float()
        bits = words.astype(np.uint32)
        bits <<= 16
        return bits.view(np.float32)
