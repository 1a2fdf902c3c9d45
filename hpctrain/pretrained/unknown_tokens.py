"""Counts the tokens for which a tokenizer has no number, and names them in a note."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from hpctrain.base.printable import shell_line

TARGETS, INPUTS = "targets", "inputs"

_MOST_COUNTERS = 1000  # a corpus in another script may have millions of unknown words
_MOST_NAMED = 8


class UnknownTokens:
    """Keys of `counts` are a role for all its tokens, "unknown ROLE", and "ROLE:TEXT" for each unknown text."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer

    @cached_property
    def _unknown(self) -> int | None:
        """The number of the unknown token. A tokenizer's config need not name it."""
        if self._tokenizer.unk_token_id is not None:
            return int(self._tokenizer.unk_token_id)
        model = json.loads(self._tokenizer.backend_tokenizer.to_str())["model"]
        number: int | None = model.get("unk_id", self._tokenizer.get_vocab().get(model.get("unk_token")))
        return number

    def count(self, counts: Counter[str], role: str, texts: Sequence[str], encoding: Any, chosen: Any = None) -> None:
        """Count an `Encoding` of a text or a pair. `chosen`: the positions that have this role; default: all."""
        tokens = encoding.ids
        if chosen is None:
            chosen = range(len(tokens))
        counts[role] += len(chosen)
        if self._unknown not in tokens:
            return
        offsets, sequences = encoding.offsets, encoding.sequence_ids
        name = self._tokenizer.convert_ids_to_tokens(self._unknown)
        for position in chosen:
            if tokens[position] != self._unknown or sequences[position] is None:
                continue
            start, stop = offsets[position]
            text = texts[sequences[position]][start:stop].strip()
            if text == name:  # GPT-2 uses the same token for the end of a text
                continue
            counts[f"unknown {role}"] += 1
            key = f"{role}:{text:.40}"
            if key in counts or len(counts) < _MOST_COUNTERS:
                counts[key] += 1


def unknown_notes(path: str, counts: Mapping[str, int]) -> Iterator[str]:
    """Yield a note for each role that has unknown tokens."""
    for role in (TARGETS, INPUTS):
        num_unknown = counts.get(f"unknown {role}")
        if not num_unknown:
            continue
        keys = sorted((key for key in counts if key.startswith(f"{role}:")), key=lambda key: (-counts[key], key))
        texts = json.dumps([key.partition(":")[2] for key in keys[:_MOST_NAMED]], ensure_ascii=False)
        setting = f"model.added_tokens={texts}"
        effect = "cannot learn to write them" if role == TARGETS else "cannot tell them apart"
        yield (
            f"{path}: {100 * num_unknown / counts[role]:.3g}% of the tokens of the {role} ({num_unknown:,} of "
            f"{counts[role]:,}) are unknown to the tokenizer, so the model {effect}. To add the most frequent ones, "
            f"train with {shell_line([setting])}"
        )
