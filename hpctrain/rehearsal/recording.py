"""`Recording`: what the ranks have written down in the launches of one folder."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

Elements = dict[str, list[float]]


class StepId(NamedTuple):
    """A step of one of a program's runs, whose directories are named "run", "run-2" and so on."""

    run: str
    step: int

    def __str__(self) -> str:
        if self.run == "run":
            return f"step {self.step}"
        return f"step {self.step} of {self.run.replace('-', ' ')}"

    def moved(self, steps: int) -> StepId:
        """A later or earlier step of the same run."""
        return StepId(self.run, self.step + steps)


@dataclass
class RecordedStep:
    """The state after a step.

    Attributes:
        batch_size: the samples of all ranks; 0 without `run.loader`.
        samples: a checksum of the newest global batch, in any order.
        has_drawn: whether the step has used a random generator, on rank 0.
        arrays, numbers: see `StateProbe`. The numbers include losses and logged results.
        untracked: the objects of the script that the resume has lost; see `run/resume_check.py`.
        saves: the files like checkpoints that the script has written since the step before, on rank 0.
    """

    epoch: int
    batch_size: int
    samples: int
    has_drawn: bool
    arrays: Elements
    numbers: Elements
    untracked: Sequence[str]
    saves: Sequence[str] = ()


class RecordedDraw(NamedTuple):
    """A rank's use of a generator in a step. `before` and `after` are checksums of its state."""

    replica: int
    num_samples: int
    before: int
    after: int


@dataclass(frozen=True)
class RecordedFacts:
    """What may explain a difference.

    Attributes:
        ranks: of the run, which may be a part of those that were launched.
        by_ranks: the features in use whose results depend on the number of ranks by design.
        turned_off: what a control run has done without.
        is_balanced: whether batches are divided by the measured speeds of the ranks.
        has_mesh: whether several ranks compute one replica.
        ranks_of_model: the product of the axes that divide the model.
        model_axes: which of pipeline, tensor and domain do.
        has_handler: whether a plain loop has a handler for a stop request.
        trainer: the library that trains an unchanged script, "torch" if it has its own loop; empty for other runs.
    """

    ranks: int = 0
    by_ranks: Sequence[str] = ()
    turned_off: Sequence[str] = ()
    is_asynchronous: bool = False
    is_balanced: bool = False
    is_private: bool = False
    has_divided_stream: bool = False
    has_mesh: bool = False
    ranks_of_model: int = 1
    model_axes: Sequence[str] = ()
    is_job: bool = False
    has_handler: bool = False
    has_16_bits: bool = False
    has_gpu: bool = False
    has_torch: bool = False
    trainer: str = ""


@dataclass
class Recording:
    """The steps of all runs of a program, in their order.

    Attributes:
        facts: by the name of each run that was opened.
        stops: the steps after which a run has saved and exited for a stop request.
        draws: for each step, by the names of the generators.
        set_up_files: the `file_stamp` of each path that the program had written before its first step.
        first_weights: those of an unchanged script before the first update of each launch.
        last_saves: see `RecordedStep.saves`; after the last step.
    """

    steps: dict[StepId, RecordedStep] = field(default_factory=dict)
    facts: dict[str, RecordedFacts] = field(default_factory=dict)
    stops: list[StepId] = field(default_factory=list)
    draws: dict[StepId, dict[str, list[RecordedDraw]]] = field(default_factory=dict)
    set_up_files: dict[str, str] = field(default_factory=dict)
    first_weights: list[Elements] = field(default_factory=list)
    last_saves: Sequence[str] = ()

    @classmethod
    def read(cls, path: Path) -> Recording:
        """It is empty if the file does not exist."""
        recording = cls()
        for event, run, step, content in _lines(path):
            place = StepId(run, step)
            recording.facts.setdefault(run, RecordedFacts())
            if event == "facts":
                recording.facts[run] = RecordedFacts(**content)
            elif event == "step":
                recording.steps[place] = RecordedStep(**content)
            elif event == "results" and place in recording.steps:
                recording.steps[place].numbers |= {f"the logged {name}": value for name, value in content.items()}
            elif event == "set-up":
                recording.first_weights.append(content["weights"])
                if not recording.steps:
                    recording.set_up_files = content["files"]
            elif event == "close":
                recording.last_saves = content["saves"]
                if content["status"] == "preempted":
                    recording.stops.append(place)
        for file in path.parent.glob("draws-*.jsonl"):
            for run, step, replica, num_samples, states in _lines(file):
                draws = recording.draws.setdefault(StepId(run, step), {})
                for name, (before, after) in states.items():
                    draws.setdefault(name, []).append(RecordedDraw(replica, num_samples, before, after))
        return recording

    def epoch_ends(self) -> list[StepId]:
        """The steps that are followed by one of another epoch."""
        return [place for place, step in self.steps.items() if self.steps.get(place.moved(1), step).epoch != step.epoch]


def _lines(path: Path) -> Iterator[Any]:
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    return map(json.loads, text.split("\n")[:-1])  # a killed rank may leave a part of a line
