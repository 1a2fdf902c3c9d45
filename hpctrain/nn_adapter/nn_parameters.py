"""Parameters of a model of `hpctrain.nn`: their positions in buckets, and the value of one that is not on this rank."""

from __future__ import annotations

from typing import NamedTuple, NoReturn

from hpctrain.errors import ModelError
from hpctrain.nn.module import Parameter


class NnPlace(NamedTuple):
    """Position of a parameter: it begins at element `start` of a bucket."""

    parameter: Parameter
    bucket: int
    start: int
    shape: tuple[int, ...]


class Absent:
    """Placeholder for the value of a parameter that this rank does not have completely."""

    def __getattr__(self, name: str) -> NoReturn:
        """Any other access to the array raises an error with the reason."""
        raise ModelError(
            "weights are not available: with parallel.shard=parameters each rank stores a part of them, and "
            "they are only complete during a step"
        )


ABSENT = Absent()
