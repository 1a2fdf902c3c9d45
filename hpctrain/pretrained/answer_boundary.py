"""Tokenises a text with answers so that the tokens of each prompt alone are a prefix of the result.

A tokenizer may join the end of a prompt with the start of its answer, as in "Answer: " and "white". A prediction has
only the prompt, and would end with a token after which the model has never seen that answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

_LEAD = "\n"  # many tokenizers put a space before a text, but not after a line break


@dataclass(frozen=True)
class TextPiece:
    """A part of a text that is tokenised alone.

    Attributes:
        text: what the tokenizer got; it begins at the character `start` of the whole text.
        encoding: the tokenizer's `Encoding`.
        positions: those of its tokens that belong to the whole text.
    """

    text: str
    start: int
    encoding: Any
    positions: range

    @property
    def tokens(self) -> list[int]:
        """Their numbers."""
        tokens: list[int] = self.encoding.ids[self.positions.start : self.positions.stop]
        return tokens

    def overlaps(self, spans: Sequence[tuple[int, int]]) -> np.ndarray:
        """Return for each token whether it has a character of these spans of the whole text."""
        first, last = self.start + np.array(self.encoding.offsets, np.int64).reshape(-1, 2)[self.positions].T
        is_inside = np.zeros(len(first), bool)
        for start, stop in spans:
            is_inside |= (last > start) & (first < stop)
        return is_inside


def pieces_of(tokenizer: Any, text: str, answer_starts: Sequence[int], *, begins: bool) -> list[TextPiece]:
    """Cut the text only before those answers that would change their prompt. `begins`: it needs the start token."""
    pieces = []
    start = 0
    rest = _piece(tokenizer, text, start, begins=begins)
    for answer_start in answer_starts:
        if not start < answer_start < len(text):
            continue
        prompt = _piece(tokenizer, text[:answer_start], start, begins=begins)
        if rest.tokens[: len(prompt.positions)] != prompt.tokens:
            pieces.append(prompt)
            start = answer_start
            rest = _piece(tokenizer, text, start, begins=begins)
    return [*pieces, rest]


def _piece(tokenizer: Any, text: str, start: int, *, begins: bool) -> TextPiece:
    def encode(part: str) -> Any:
        return tokenizer(part, add_special_tokens=begins and not start, verbose=False).encodings[0]

    text = text[start:]
    if start:
        lead, encoding = encode(_LEAD).ids, encode(_LEAD + text)
        if encoding.ids[: len(lead)] == lead:
            return TextPiece(_LEAD + text, start - len(_LEAD), encoding, range(len(lead), len(encoding)))
    encoding = encode(text)
    has_added_end = encoding.ids[-1:] == [tokenizer.eos_token_id] and not text.endswith(tokenizer.eos_token)
    return TextPiece(text, start, encoding, range(len(encoding) - has_added_end))
