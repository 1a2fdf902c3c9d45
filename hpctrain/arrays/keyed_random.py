"""Random numbers as a pure function of a key, without state and independent of rank and order.

A number is a hash of its key, e.g. (seed, layer, epoch, sample, element). Every rank and every array library computes
the same bits, so a run does not depend on the number of ranks or the engine. This is the idea of counter-based
generators (Salmon et al. 2011, "Parallel random numbers: as easy as 1, 2, 3"). The hash is lowbias32 of C. Wellons
(2018, "Prospecting for Hash Functions"), whose two multiplications and three shifts make every bit of the input change
every bit of the output with a probability close to one half.

For dropout and similar purposes: fast and well mixed, but not for cryptography.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import array_like
from hpctrain.arrays.library import package_of

_MASK = 0xFFFFFFFF
_START = 0x9E3779B9  # any non-zero word: the hash of 0 is 0
_FIRST_FACTOR, _SECOND_FACTOR = np.uint32(0x7FEB352D), np.uint32(0x846CA68B)
_PIECE = 32_768  # elements of a mask that the host hashes at a time, so that its arrays stay in a core's cache

IS_KEPT_IN_CUDA = f"""
__device__ unsigned mix(unsigned word) {{
    word = (word ^ word >> 16) * 0x7FEB352Du;
    word = (word ^ word >> 15) * 0x846CA68Bu;
    return word ^ word >> 16;
}}
__device__ bool is_kept(long long state, long long element, long long threshold) {{
    return mix(state ^ mix(element ^ {_START}u)) >> 8 >= threshold;
}}
"""
"""`mask_of_states` for one element below 2**32, with the result of `threshold_of`."""


def uniform(ids: Any, elements: Any, *keys: int) -> Any:
    """Uniform random numbers in [0, 1), one row for each sample, multiples of 2**-24.

    Uses only operators of the arrays, so NumPy, CuPy and torch give equal numbers (as float64, float64 and torch's
    default dtype, all of which represent them exactly).

    Args:
        ids: (n,) int64, the key of each row: the numbers of the samples. Like `elements`, or a NumPy array: then the
            host hashes them, which saves a GPU 21 small kernels.
        elements: (size,) int64, the key of each column: 0 .. size - 1, of the library and on the device of the result.
        keys: integers of up to 64 bits that all numbers share, e.g. seed, layer and epoch.

    Returns:
        (n, size); row i depends only on (keys, ids[i]).
    """
    return _whole_numbers(_states(ids, elements, *keys), elements) * 2.0**-24


def keep_mask(ids: Any, elements: Any, dropped: float, *keys: int) -> Any:
    """Booleans (n, size), False with probability `dropped` (rounded to 2**-24); arguments as in `uniform`.

    Integers are compared, so the result is the same in every library and with any default dtype of torch.
    """
    return mask_of_states(_states(ids, elements, *keys), elements, dropped)


def row_states(ids: Any, *keys: int) -> Any:
    """The hash of the keys of each row, (n,) like `ids`."""
    state: Any = _START
    for key in (*keys, ids):
        state = _absorb(state, key)
    return state


def mask_of_states(states: Any, elements: Any, dropped: float) -> Any:
    """`keep_mask` for the result of `row_states`, which is on the device of the elements."""
    return _whole_numbers(states, elements) >= threshold_of(dropped)


def threshold_of(dropped: float) -> int:
    """The smallest whole number that is kept."""
    return round(dropped * 2**24)


def keep_masks(ids: Any, elements: Any, sizes: Sequence[int], dropped: float, *keys: int) -> list[Any]:
    """The rows of `keep_mask`, of each of which only the first so many elements are computed."""
    states = _states(ids, elements, *keys)
    columns = _mix(elements ^ _START)
    return [_mix(states[row] ^ columns[:size]) >> 8 >= threshold_of(dropped) for row, size in enumerate(sizes)]


def host_mask(states: np.ndarray, size: int, dropped: float, number: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """`mask_of_states` for NumPy, with the same bits, computed in 32-bit words and in pieces that stay in the cache.

    Args:
        states: (n,), from `row_states`.
        size: the number of elements in a row.
        dropped: the probability of False.
        number: converts some of the positions 0 .. size - 1 to the keys of these elements; both are int64.
    """
    kept = np.empty((len(states), size), bool)
    rows = _row_words(states)[:, None]
    for start in range(0, size, _PIECE):
        stop = min(start + _PIECE, size)
        columns = _column_words(number(np.arange(start, stop, dtype=np.int64)))
        num_rows = _PIECE // len(columns)
        for first in range(0, len(rows), num_rows):
            piece = slice(first, first + num_rows)
            _decide(rows[piece] ^ columns, dropped, out=kept[piece, start:stop])
    return kept


def joined_host_mask(states: np.ndarray, sizes: Sequence[int], dropped: float) -> np.ndarray:
    """`host_mask` for rows of these sizes, end to end in one flat array."""
    kept = np.empty(sum(sizes), bool)
    rows, longest = _row_words(states), max(sizes)
    for start in range(0, longest, _PIECE):
        columns = _column_words(np.arange(start, min(start + _PIECE, longest), dtype=np.int64))
        row_start = 0
        for row, size in zip(rows, sizes, strict=True):
            piece = kept[row_start : row_start + size][start : start + _PIECE]
            if len(piece):
                _decide(row ^ columns[: len(piece)], dropped, out=piece)
            row_start += size
    return kept


def name_key(name: str) -> int:
    """A 64-bit key for a name, the same in every process (which Python's hash() is not)."""
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest(), "little")


def generator(seed: int, name: str) -> np.random.Generator:
    """A separate NumPy generator for each (seed, name), e.g. for the initial value of one parameter.

    Philox (Salmon et al. 2011) takes any 128-bit key, and streams of different keys are independent.
    """
    key = hashlib.blake2b(f"{seed}/{name}".encode(), digest_size=16).digest()
    return np.random.Generator(np.random.Philox(key=int.from_bytes(key, "little")))


def _whole_numbers(states: Any, elements: Any) -> Any:
    """The numbers of `uniform` times 2**24, as int64."""
    return _mix(states[:, None] ^ _mix(elements ^ _START)) >> 8


# The host computes mix(state ^ mix(element ^ _START)) in three parts. `mix` begins and ends with word ^= word >> 16.
# That step distributes over ^, so rows and columns take it separately. It is also its own inverse, so for columns it
# cancels the last step of the inner `mix`.


def _row_words(states: np.ndarray) -> np.ndarray:
    """The states after the first step of the hash, as uint32."""
    words: np.ndarray = (states ^ (states >> 16)).astype(np.uint32)
    return words


def _column_words(elements: np.ndarray) -> np.ndarray:
    """The hash of the elements without its last step, as uint32."""
    # Shifted in 64 bits, because a split sample can exceed 2**32 elements.
    words: np.ndarray = (elements >> 16).astype(np.uint32)
    words ^= elements.astype(np.uint32)
    words ^= np.uint32(_START ^ (_START >> 16))
    _multiply_twice(words)
    return words


def _decide(words: np.ndarray, dropped: float, *, out: np.ndarray) -> None:
    """Finish the hash of row words ^ column words in place, and write to `out` which elements are kept."""
    _multiply_twice(words)
    words ^= words >> 16
    threshold = threshold_of(dropped)
    if threshold < 2**24:
        np.greater_equal(words, np.uint32(threshold << 8), out=out)
    else:
        out[...] = False


def _multiply_twice(words: np.ndarray) -> None:
    """The steps of `_mix` between its first and its last, in place. Products of uint32 wrap around."""
    words *= _FIRST_FACTOR
    words ^= words >> 15
    words *= _SECOND_FACTOR


def _states(ids: Any, elements: Any, *keys: int) -> Any:
    """The hash of the keys of each row, on the device of the elements."""
    state = row_states(ids, *keys)
    if package_of(state) != package_of(elements):
        state = array_like(elements, state)
    return state


def _absorb(state: Any, key: Any) -> Any:
    """The next state, after adding `key` as two words of 32 bits."""
    return _mix(_mix(state ^ (key & _MASK)) ^ ((key >> 32) & _MASK))


def _mix(word: Any) -> Any:
    """lowbias32 of integers in [0, 2**32), as Python integers or int64 arrays.

    The second factor is 0x846CA68B, written as the negative number it is modulo 2**32: no product leaves int64.
    """
    word = word ^ (word >> 16)
    word = (word * 0x7FEB352D) & _MASK
    word = word ^ (word >> 15)
    word = (word * -0x7B935975) & _MASK
    return word ^ (word >> 16)
