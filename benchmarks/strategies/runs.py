"""What `strategies` measures, one JSON object a line: the evaluations of one run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from statistics import fmean

from benchmarks.harness.result_files import (
    read_measurements,
)

Entry = tuple[str, str, str]  # workload, place, contender


@dataclass(frozen=True)
class Run:
    """One contender that has trained one workload.

    Attributes:
        workload, place, contender: who trained what, and where.
        seed: of weights and batches, the same for all contenders.
        factor: times the workload's learning rate.
        seconds: of training until the model of each evaluation was there.
        samples: that all ranks had trained by then.
        sent: bytes that all hosts had sent over their links by then.
        loss, accuracy: of the evaluations.
        train_seconds: of all training.
        extra: evaluations after the samples that all contenders train, because the target was not reached by then.
        failed: why there is nothing of the above.
    """

    workload: str
    place: str
    contender: str
    seed: int
    factor: float
    seconds: Sequence[float] = ()
    samples: Sequence[float] = ()
    sent: Sequence[float] = ()
    loss: Sequence[float] = ()
    accuracy: Sequence[float] = ()
    train_seconds: float = 0.0
    extra: int = 0
    failed: str = ""

    @property
    def key(self) -> tuple[object, ...]:
        """What it shares with no other run."""
        return self.workload, self.place, self.contender, self.seed, self.factor

    def final(self, values: Sequence[float]) -> float:
        """Where `values`, e.g. `accuracy`, were after the samples that all contenders train."""
        return values[-1 - self.extra]

    def until(self, target: float, values: Sequence[float]) -> float | None:
        """Where `values`, e.g. `seconds`, were when the loss came down to `target`: None where it did not.

        On the straight line between two evaluations; at the first one where that is below already.
        """
        for index, loss in enumerate(self.loss):
            if loss <= target:
                if index == 0:
                    return values[0]
                before = self.loss[index - 1]
                share = (before - target) / (before - loss)
                return values[index - 1] + share * (values[index] - values[index - 1])
        return None


def by_factor(runs: Sequence[Run]) -> dict[Entry, dict[float, list[Run]]]:
    """For each workload, place and contender its runs, by the factor of the learning rate."""
    found: dict[Entry, dict[float, list[Run]]] = {}
    for run in runs:
        found.setdefault((run.workload, run.place, run.contender), {}).setdefault(run.factor, []).append(run)
    return found


def outcome(runs: Sequence[Run], target: float) -> tuple[float, float]:
    """Means over runs: samples to the target, infinite unless all came there; loss at the end."""
    return fmean(run.until(target, run.samples) or inf for run in runs), fmean(run.final(run.loss) for run in runs)


def best_factors(runs: Sequence[Run], targets: Mapping[str, float]) -> Mapping[Entry, float]:
    """For each entry the factor of the learning rate that came to the target with the fewest samples.

    Where none did with every seed, the one with the lowest loss at the end.
    """
    return {
        entry: min((outcome(its, targets[entry[0]]), factor) for factor, its in factors.items())[1]
        for entry, factors in by_factor([run for run in runs if not run.failed]).items()
    }


def read_runs(raw: Path) -> list[Run]:
    """Those of a file, in order."""
    return [Run(**line) for line in read_measurements(raw)]
