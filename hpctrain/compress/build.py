"""Creates the compressor of one bucket from the settings of a job."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal

import numpy as np

from hpctrain.compress.compressor import Compressor
from hpctrain.compress.uncompressed import Uncompressed
from hpctrain.errors import SettingsError


def build_compressor(
    name: str,
    *,
    dtype: np.dtype[Any],
    ratio: float = 0.01,
    rank: int = 2,
    precision: Literal["full", "bf16"] = "full",
    seed: int = 0,
    bucket: int = 0,
    parameters: Iterable[tuple[int, Sequence[int]]] = (),
) -> Compressor:
    """The compressor of one bucket, with the same arguments on all ranks.

    Args:
        name: "none", "fp16", "bf16", "int8", "sign", "top_k", "random_k" or "powersgd".
        dtype: of the uncompressed numbers in the bucket, float32 or float64.
        ratio: top_k, random_k: fraction of the numbers that is sent, above 0 and at most 1.
        rank: powersgd: rank of the matrices that are sent, at least 1.
        precision: powersgd: of the numbers that are sent.
        seed: random_k, powersgd: of the random positions, and of the initial matrices.
        bucket: its number, which is also part of the key of random numbers.
        parameters: powersgd: start of each parameter in the bucket, and its shape.

    Raises SettingsError for an unknown name, ratio or rank.
    """
    if not 0 < ratio <= 1:
        raise SettingsError(f"parallel.compression_ratio is {ratio}, but must be above 0 and at most 1")
    if rank < 1:
        raise SettingsError(f"parallel.compression_rank is {rank}, but must be at least 1")
    if name == "none":
        return Uncompressed()
    from hpctrain.compress.half import Bf16, Fp16
    from hpctrain.compress.int8 import Int8
    from hpctrain.compress.power_sgd import PowerSgd, matrices_in
    from hpctrain.compress.random_k import RandomK
    from hpctrain.compress.sign import Sign
    from hpctrain.compress.top_k import TopK

    wire = Bf16() if precision == "bf16" else Uncompressed()
    builders: Mapping[str, Callable[[], Compressor]] = {
        "fp16": Fp16,
        "bf16": Bf16,
        "int8": Int8,
        "sign": Sign,
        "top_k": lambda: TopK(ratio),
        "random_k": lambda: RandomK(ratio, seed, bucket),
        "powersgd": lambda: PowerSgd(matrices_in(parameters, rank), rank, dtype, seed, bucket, wire),
    }
    if name not in builders:
        raise SettingsError(f'unknown compression "{name}": use one of none, {", ".join(builders)}')
    return builders[name]()
