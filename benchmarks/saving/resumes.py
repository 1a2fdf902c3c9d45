"""The launches of `saving --load`. A process resumes only once, so each sample has new processes."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.measure import in_turns
from benchmarks.harness.page_cache import read_into_page_cache

OURS = ("replicas", "node_shared")
PEERS = ("dcp_manual", "dcp_tuned")
ONLY_HASH = "sha256"
# In learning rates. A resume that loses the weights or the moments is off by about 1.
CHANGE_TOLERANCE = 0.02


@dataclass(frozen=True)
class Outcome:
    """What a launch reports.

    Attributes:
        seconds: from the built model to the end of the step, on the slowest rank.
        weight_changes: for each rank, how far the steps have moved its weights on average, in learning rates.
    """

    seconds: float
    weight_changes: Sequence[float]


def resumes(
    launch: Callable[[Sequence[str]], None], folder: Path, layers: int, repeats: int
) -> Iterator[tuple[int, str, float]]:
    """The repeat, contender and seconds of each sample. `launch` runs `load.py` with the arguments that it is given."""

    def outcome_of(contender: str) -> Outcome:
        out = folder / "outcome.json"
        launch([str(folder / contender), contender, str(layers), str(out)])
        return Outcome(**json.loads(out.read_text()))

    for contender in (*OURS, *PEERS):
        outcome_of(contender)  # saves the checkpoint for all of its samples
    outcomes = {}
    for repeat, contender in in_turns((*OURS, *PEERS, ONLY_HASH), repeats):
        read_into_page_cache(folder / contender)
        outcome = outcome_of(contender)
        if contender != ONLY_HASH:
            outcomes[contender] = outcome
            check_weights(outcomes)
        yield repeat, contender, outcome.seconds


def check_weights(outcomes: Mapping[str, Outcome]) -> None:
    """SystemExit unless all ranks of all contenders have the same weights after the resumed step."""
    changes = [change for outcome in outcomes.values() for change in outcome.weight_changes]
    if not all(math.isclose(change, changes[0], abs_tol=CHANGE_TOLERANCE) for change in changes):
        shown = "; ".join(f"{contender} {outcome.weight_changes}" for contender, outcome in outcomes.items())
        raise SystemExit(f"the changes of the weights differ by more than {CHANGE_TOLERANCE} learning rates: {shown}")
