"""The lines of a metrics.jsonl for curves: all of a short run, an even sample of a long one, in bounded memory."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpctrain.run.reporters.metrics import line_of
from hpctrain.run_dir.tail import Tail

NEWEST = 10
"""Number of newest steps, and of newest evaluations, that are always kept."""

# Line i has the priority i * _GOLDEN mod 2**32. Those below any bound are spread evenly, but unlike every n-th line
# not in step with what a run does periodically, such as averaging.
_GOLDEN, _MASK = 0x9E3779B9, 0xFFFFFFFF


class MetricHistory:
    """Follows a metrics.jsonl. It keeps at most `most` + `NEWEST` steps, and as many evaluations.

    Attributes:
        has_grown: whether the last `read` found lines that were added since the one before.
    """

    def __init__(self, path: Path, most: int) -> None:
        self.has_grown = False
        self._tail = Tail(path)
        self._most = most
        self._steps, self._tests = _LineSample(most), _LineSample(most)
        self._lines: list[dict[str, Any]] = []

    def read(self) -> Sequence[dict[str, Any]]:
        """The kept lines in the order of their steps. Only new bytes are read, and only kept lines are parsed."""
        is_new = has_changed = False
        for block in self._tail.blocks():
            has_changed = True
            if self._tail.begins:  # the first call, or the run continues from an earlier step
                is_new = True
                self._steps, self._tests = _LineSample(self._most), _LineSample(self._most)
            texts = block.decode(errors="replace").split("\n")
            self._steps.add([text for text in texts if '"loss"' in text])
            self._tests.add([text for text in texts if text and '"loss"' not in text])
        self.has_grown = has_changed and not is_new
        if has_changed:
            lines = map(line_of, [*self._steps.texts(), *self._tests.texts()])
            self._lines = sorted(filter(None, lines), key=lambda line: line["step"])
        return self._lines


class _LineSample:
    """The first line, the newest ones, and an even sample of those between."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._count = 0
        self._bound = _MASK
        self._sample: dict[int, str] = {}
        self._newest: list[str] = []

    def add(self, texts: list[str]) -> None:
        numbered = enumerate(texts, self._count)
        self._sample.update(pair for pair in numbered if pair[0] * _GOLDEN & _MASK <= self._bound)
        while len(self._sample) > self._most:
            self._bound //= 2
            self._sample = {i: text for i, text in self._sample.items() if i * _GOLDEN & _MASK <= self._bound}
        self._count += len(texts)
        self._newest = [*self._newest, *texts[-NEWEST:]][-NEWEST:]

    def texts(self) -> list[str]:
        older = self._count - len(self._newest)
        return [*(text for i, text in self._sample.items() if i < older), *self._newest]
