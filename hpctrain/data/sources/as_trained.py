"""New samples in the terms of a trained model: with its categories and classes, of which they may have only some."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import prod
from typing import cast
from unicodedata import normalize

import numpy as np

from hpctrain.data.clean import TARGET
from hpctrain.data.order import Indices
from hpctrain.data.sources.categories import TextColumns
from hpctrain.data.sources.csv_cells import is_boolean, is_missing, number
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.source import Source
from hpctrain.data.targets import as_label
from hpctrain.errors import DataError

_MISSING = -1


class AsTrained(Source):
    """Reading raises DataError, with the place, for a word that the model does not know."""

    def __init__(self, source: Source, categories: Mapping[str, Sequence[str]], classes: np.ndarray) -> None:
        """`categories`: the words of each text column, in the order of `source.words`. `classes`: empty for values."""
        for name in Source.__annotations__:
            setattr(self, name, getattr(source, name))
        self.labels = None  # so that all targets are read, and checked, before the first batch
        self._source = source
        self._categories = [np.array(words) for words in categories.values()]
        self._classes = classes.astype(np.str_)
        self._word_columns = [column for column, words in categories.items() for _ in words]
        if categories:
            self.input_shape = (source.input_shape[0] + len(self._word_columns),)

    def __len__(self) -> int:
        return len(self._source)

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """An empty word is a missing value, unless it was a category in training."""
        inputs, targets = self._source.read(rows)
        if self._categories:
            parts = [inputs]
            table = cast(TextColumns, self._source).read_words(rows, self.words)
            for words, known in zip(table.T, self._categories, strict=True):
                where = partial(self.where, position=sum(part.shape[1] for part in parts))
                places = _places(words, known, "category", rows, where)
                parts.append((places[:, None] == np.arange(len(known))).astype(inputs.dtype))
                parts[-1][places == _MISSING] = np.nan
            inputs = np.concatenate(parts, axis=1)
        return inputs, self._known_targets(rows, targets)

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Labels as the training data spelled them, or real numbers."""
        return self._known_targets(rows, self._source.read_targets(rows))

    def where(self, row: int, position: int | None = None) -> str:
        """The description given by the source."""
        width = prod(self._source.input_shape)
        if position is None or position < width:
            return self._source.where(row, position)
        return f'{self._source.where(row)}, column "{self._word_columns[position - width]}"'

    def _known_targets(self, rows: Indices, targets: np.ndarray) -> np.ndarray:
        if targets.ndim > 1:
            return targets
        if len(self._classes):
            places = _places(targets, self._classes, "class", rows, partial(self.where, position=TARGET))
            return np.where(places == _MISSING, "", self._classes[places])
        if targets.dtype.kind != "U":
            return targets.astype(np.float64)
        values = np.empty(len(rows))
        for place, word in enumerate(targets.tolist()):
            try:
                values[place] = number(word)
            except ValueError:
                where = self.where(int(rows[place]), TARGET)
                raise DataError(f"{where}: the model predicts numbers, but this is {word!r}: correct it") from None
        return values


def _places(values: np.ndarray, known: np.ndarray, what: str, rows: Indices, where: Callable[[int], str]) -> Indices:
    """The place of each value among the known words, or `_MISSING`."""
    words = values.astype(np.str_, copy=False)
    order = known.argsort()
    places = order.take(known.searchsorted(words, sorter=order), mode="clip")
    others = np.flatnonzero(known[places] != words)
    meanings = [*map(_meaning, known.tolist())] if len(others) else []
    for word in dict.fromkeys(words[others].tolist()):
        same = others[words[others] == word]
        if meanings.count(_meaning(word)) == 1:
            places[same] = meanings.index(_meaning(word))
        elif is_missing(word):
            places[same] = _MISSING
        else:
            raise DataError(
                f"{where(int(rows[same[0]]))}: the {what} {word[:100]!r} did not occur in the training data "
                f"({shown([*map(repr, known.tolist())])}): correct or remove such samples"
            )
    return places


def _meaning(word: str) -> str:
    """The same for the spellings that one value has in different formats, such as "1", "1.0" and "True"."""
    if is_boolean(word):
        return str(int(number(word)))
    return "" if is_missing(word) else as_label(normalize("NFC", word).strip())
