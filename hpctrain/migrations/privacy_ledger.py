"""privacy.key, the ledger of a private run.

format 1    "history" and "first_step" count the steps of all starts together
format 2    "starts" and "spent" count them for each start, and name its program
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

FORMAT = 2
READ_FORMATS = (1, FORMAT)
ANY_PROGRAM = "any"  # the program of a start whose ledger has not recorded it


def migrated(stored: Mapping[str, Any], steps: Sequence[tuple[int, float]]) -> dict[str, Any]:
    """The ledger in the newest format. `steps`: the step and the noise of each entry of privacy.steps.

    Raises ValueError if they do not fit the ledger. Other damage raises the errors of Python's containers.
    """
    content = dict(stored)
    if content["format"] == FORMAT:
        return content

    # All starts of format 1 count as one, which has the id of the ledger.
    noises: dict[int, float] = {}
    for step, noise in steps:
        if not noise > 0:
            raise ValueError
        if step in noises:  # two gradients of the same samples are one Gaussian mechanism with less noise
            noise = (noises[step] ** -2 + noise**-2) ** -0.5
        noises[step] = noise
    history = Counter(dict(content.pop("history")))
    first = content.pop("first_step")
    if [*noises] != [*range(first, first + len(noises))] or first > history.total():
        raise ValueError
    history.update(noises.values())

    # If a step has several entries, it is not known which of them follows a checkpoint.
    program = ANY_PROGRAM if len(noises) == len(steps) else ""
    starts = [{"id": content["id"], "after": content["id"], "program": program} for _ in content["secrets"]]
    spent = [[content["id"], noise, count] for noise, count in history.items()]
    return {**content, "format": FORMAT, "starts": starts, "spent": spent}
