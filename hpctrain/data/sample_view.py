"""`SampleView`: one sample as a person can read it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

LEARNED = "learned"


@dataclass(frozen=True)
class NamedMap:
    """A field, (height, width), with its first row at the top, and NaN where it is masked.

    Attributes:
        axes: the name and the coordinates of its rows, and of its columns; empty if it has none.
    """

    name: str
    values: np.ndarray
    units: str = ""
    axes: Sequence[tuple[str, np.ndarray]] = ()


@dataclass(frozen=True)
class SampleView:
    """What `hpctrain preview` shows of a sample.

    Attributes:
        parts: pairs of a heading and a text. The heading `LEARNED` marks what the model learns to predict.
        image: (channels, height, width), if the sample has one.
        maps: if it consists of fields, these are drawn instead.
    """

    parts: Sequence[tuple[str, str]]
    image: np.ndarray | None = None
    maps: Sequence[NamedMap] = ()
