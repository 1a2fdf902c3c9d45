"""`CorpusMix`: the samples of several corpora in given proportions."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

from hpctrain.errors import SettingsError

_MOST_SAMPLES = 10**12


class CorpusMix:
    """The shortest map-style data set that has these proportions and every sample. It draws no random numbers.

    Attributes:
        counts: the number of its samples from each corpus.
    """

    def __init__(self, corpora: Sequence[Any], weights: Sequence[float]) -> None:
        """Raises SettingsError."""
        scale = max(len(corpus) / weight for corpus, weight in zip(corpora, weights, strict=True))
        if scale * sum(weights) > _MOST_SAMPLES:
            raise SettingsError(f"data.mix gives epochs of over {_MOST_SAMPLES:,} samples: raise its smallest weight")
        self.corpora = corpora
        self.counts = [round(scale * weight) for weight in weights]
        self._starts = [0, *accumulate(self.counts)]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: int) -> Any:
        number, within = self.locate(index)
        return self.corpora[number][within]

    def locate(self, index: int) -> tuple[int, int]:
        """Return the number of a sample's corpus, and its index there."""
        number = bisect_right(self._starts, index) - 1
        # The samples that occur once more than the others are spread evenly over their corpus.
        return number, (int(index) - self._starts[number]) * len(self.corpora[number]) // self.counts[number]
