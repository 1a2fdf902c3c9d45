"""`EntityTally`: precision, recall and F1 of whole entities, as the CoNLL shared tasks define them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

ENTITY_METRICS = ("entity_precision", "entity_recall", "entity_f1")

_TAG = re.compile(r"([BIELSU])(?:-(.+))?")
_BEGINS = ("B", "S", "U")  # S and U stand for an entity of one word
_ENDS = ("E", "L", "S", "U")


def are_entity_tags(names: Sequence[str]) -> bool:
    """Return whether classes are tags such as B-PER and I-PER, or just B, I and O."""
    return {*names} == {"B", "I", "O"} or any(name.startswith(("B-", "I-")) for name in names)


class EntityTally:
    """An entity is right if its first word, its last word and its type are.

    Attributes:
        counts: of the entities that are right, that are predicted, and that are in the targets.
    """

    def __init__(self, names: Sequence[str]) -> None:
        """`names`: of the classes. Those that are no tags of entities count as "O"."""
        matches = map(_TAG.fullmatch, names)
        self._tags = [match.groups("") if match else None for match in matches]
        self.counts = np.zeros(3, np.int64)

    def add(self, predicted: np.ndarray, targets: np.ndarray) -> None:
        """Count class numbers of shape (texts, positions). Positions with a negative target are left out."""
        for predicted_tags, true_tags in zip(predicted, targets, strict=True):
            is_word = true_tags >= 0
            predicted_entities = self._entities(predicted_tags[is_word])
            true_entities = self._entities(true_tags[is_word])
            self.counts += len(predicted_entities & true_entities), len(predicted_entities), len(true_entities)

    def _entities(self, numbers: np.ndarray) -> set[tuple[Any, ...]]:
        """Return type, first and last word of each. An I tag begins an entity unless it can continue one."""
        entities: list[list[Any]] = []
        open_type = None
        for position, number in enumerate(numbers.tolist()):
            tag = self._tags[number]
            if tag is None:
                open_type = None
                continue
            prefix, entity_type = tag
            if prefix in _BEGINS or entity_type != open_type:
                entities.append([entity_type, position, position])
            entities[-1][2] = position
            open_type = None if prefix in _ENDS else entity_type
        return {*map(tuple, entities)}


def entity_figures(counts: Sequence[np.ndarray]) -> dict[str, float]:
    """Return the `ENTITY_METRICS` for the counts of all ranks. 0 out of 0 is 0."""
    right, predicted, true = np.sum(counts, axis=0).tolist()
    values = right / max(predicted, 1), right / max(true, 1), 2 * right / max(predicted + true, 1)
    return dict(zip(ENTITY_METRICS, values, strict=True))
