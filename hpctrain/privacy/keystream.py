"""Secret random numbers: the keystream of AES-256 in counter mode, which can begin anywhere; and Poisson sampling."""

from __future__ import annotations

import hmac
from math import log1p, sqrt

import numpy as np


def derive_key(secret: bytes, *purpose: str | int) -> bytes:
    """Keys for different purposes are independent, and none reveals the secret."""
    return hmac.digest(secret, "/".join(map(str, purpose)).encode(), "sha256")


class Keystream:
    """Random words of 64 bits, from word number `start` on."""

    def __init__(self, key: bytes, start: int = 0) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        self._cipher = Cipher(algorithms.AES(key), modes.CTR((start // 2).to_bytes(16, "big"))).encryptor()
        self._cipher.update(bytes(start % 2 * 8))

    def words(self, number: int) -> np.ndarray:
        """The next ones, (number,) int64."""
        words = np.empty(number + 2, "<i8")  # the cipher asks for a spare block
        self._cipher.update_into(bytes(8 * number), words.view(np.uint8).data)
        return words[:number]


def poisson_sample(key: bytes, length: int, rate: float) -> np.ndarray:
    """Each number of `range(length)` independently with probability `rate`: sorted int64.

    The gaps between them are geometric, so time and memory are those of the result.
    """
    if rate >= 1:
        return np.arange(length, dtype=np.int64)
    stream, last, parts = Keystream(key), -1, []
    while last < length:
        expected = (length - last) * rate  # the result does not depend on how many are drawn at once
        uniform = ((stream.words(int(expected + sqrt(expected)) + 2) & (2**53 - 1)) + 1) * 2.0**-53
        gaps = np.minimum(np.log(uniform) / log1p(-rate), length).astype(np.int64) + 1
        parts.append(last + np.cumsum(gaps))
        last = int(parts[-1][-1])
    ids = np.concatenate(parts)
    return ids[: np.searchsorted(ids, length)]
