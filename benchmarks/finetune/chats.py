"""The made-up chats of `finetune`."""

from __future__ import annotations

import json
import math
import random
from pathlib import Path
from statistics import NormalDist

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
