"""`KindCommands`: the steps of `evaluate` and `predict` that a kind of task may replace."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from hpctrain.errors import InputError
from hpctrain.inference.evaluation import Evaluation
from hpctrain.inference.folder import PredictionFolder
from hpctrain.inference.inputs import PredictionInputs
from hpctrain.inference.prediction_job import write_predictions
from hpctrain.inference.restored_run import RestoredRun
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.scores.score import score
from hpctrain.train.tasks.kinds import commands_class

# The options that only some kinds take, and which those are.
_OF_SOME_KINDS = {
    **dict.fromkeys(["lead_steps", "starts"], 'task.kind "field_forecast"'),
    "max_new_tokens": "a task.kind that generates text",
}


class KindCommands:
    """The defaults serve jobs with the section `data`, and users' tasks. All ranks call each method.

    Attributes:
        options: those that it takes among the options of some kinds.
        pictures: the keys that `Evaluation.pictures` may have.
    """

    options: tuple[str, ...] = ()
    pictures: tuple[str, ...] = ("",)

    def __init__(self, run: RestoredRun, given: argparse.Namespace) -> None:
        """Raises InputError for an option of another kind."""
        self.run = run
        self.given = given
        for name, kinds in _OF_SOME_KINDS.items():
            if vars(given).get(name) and name not in self.options:
                raise InputError(f"--{name.replace('_', '-')} is for {kinds}, unlike {given.run}: omit it")

    def evaluate(self, data_name: str) -> Evaluation:
        """Score the data of --data, or the validation data."""
        run = self.run
        return Evaluation.of(score(run.divide(run.open_labelled()), run.job, run.note), data_name)

    def begun_step(self) -> int | None:
        """Return the step for which --checkpoint stood when unfinished predictions in --out began."""
        folder = PredictionFolder(self.given.out.expanduser())
        return self.run.world.ranks.once(lambda: folder.begun_step(self.given.checkpoint))

    def predict(self) -> int:
        """Write --out, and return the exit code."""
        return write_predictions(self.run, self.given, self.open_inputs, self.prepare_batches)

    def open_inputs(self, kept: Sequence[str]) -> PredictionInputs:
        """Open --data, or the validation data, for predictions, beside which these columns are kept."""
        return self.run.open_unlabelled(kept)

    def prepare_batches(self, part: TaskOnRank, inputs: PredictionInputs) -> int:
        """Return the samples that a replica takes at once. The model is loaded."""
        return self.run.batch_size(inputs.data)


def commands_for(run: RestoredRun, given: argparse.Namespace) -> KindCommands:
    """Return those of the run's kind. All ranks."""
    if run.job.has_task:
        run.import_engine()  # with a message if torch is missing
    commands: type[KindCommands] = commands_class(run.job.task) or KindCommands
    return commands(run, given)
