"""The made-up chats of `finetune`."""

from __future__ import annotations

import json
import math
import random
from pathlib import Path
from statistics import NormalDist
from typing import Any

SIGMA = 0.7
TEMPLATE = (
    "{% for message in messages %}{{ message.role }}:{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
# For GPT-2 each word is one token. The template adds some that are given, and the answer's end, which is learned.
_WORDS = (" the", " of", " and", " a", " to", " is", " model", " data", " step", " rank", " fast", " good", " time")
_GIVEN_MARKS, _LEARNED_MARKS = 6, 1


def write_chats(path: Path, steps: int, global_batch: int, median: int) -> None:
    """Each step has the quantiles of the lengths in a random order, so that a few steps are typical of many."""
    generator = random.Random(0)
    logarithms = NormalDist(math.log(median), SIGMA)
    lengths = [round(math.exp(logarithms.inv_cdf((number + 0.5) / global_batch))) for number in range(global_batch)]

    def message(role: str, num_words: int) -> dict[str, str]:
        return {"role": role, "content": "".join(generator.choices(_WORDS, k=max(num_words, 1)))}

    with path.open("w") as file:
        for _ in range(steps):
            generator.shuffle(lengths)
            for length in lengths:
                question = message("user", length - length // 2 - _GIVEN_MARKS)
                answer = message("assistant", length // 2 - _LEARNED_MARKS)
                print(json.dumps({"messages": [question, answer]}), file=file)


def balanced(rows: list[Any], num_ranks: int, batch: int) -> list[Any]:
    """The same global batches, ordered so that each rank's `batch` rows have about as many tokens, as in the job."""
    ordered = []
    for start in range(0, len(rows), num_ranks * batch):
        shares: list[list[Any]] = [[] for _ in range(num_ranks)]
        for row in sorted(rows[start : start + num_ranks * batch], key=lambda row: -_num_tokens([row])):
            min((share for share in shares if len(share) < batch), key=_num_tokens).append(row)
        for share in shares:
            ordered += share
    return ordered


def _num_tokens(rows: list[Any]) -> int:
    return sum(len(row["input_ids"]) for row in rows)
