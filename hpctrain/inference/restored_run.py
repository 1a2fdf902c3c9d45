"""`RestoredRun`: the weights of a checkpoint in a model on this job's ranks, created as the trainer creates it."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.base.formatting import count, listed
from hpctrain.base.fresh_files import afresh
from hpctrain.base.printable import one_line, say, shell_line
from hpctrain.checkpoint.best import read_best
from hpctrain.checkpoint.manifest import name_of, step_of
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import EMA, describe_weights, tree_tensors, weight_arrays
from hpctrain.data.decoding import Decoding
from hpctrain.data.fingerprint import differences, differences_in_files
from hpctrain.data.survey_record import SurveyRecord
from hpctrain.errors import CheckpointError, InputError, ModelError
from hpctrain.inference.file_data import open_labelled
from hpctrain.inference.file_inputs import open_unlabelled
from hpctrain.inference.inputs import PredictionInputs
from hpctrain.inference.settings import restored_job
from hpctrain.inference.validation_inputs import ValidationInputs
from hpctrain.job.data_access import result_access
from hpctrain.job.describe import by_full_name
from hpctrain.job.run_settings import RunSettings
from hpctrain.job.settings import Optimizer
from hpctrain.launch.user_key import checkpoint_key, source_for
from hpctrain.launch.world import World
from hpctrain.layout.shards import Slices
from hpctrain.migrations.job import LOST_COMPAT
from hpctrain.parallel.plan import Plan
from hpctrain.run.run import Run
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.keyring import Keyring
from hpctrain.torch_support import kernels
from hpctrain.train.build_trainer import import_engine, job_task
from hpctrain.train.canary.enforce import enforce_canary
from hpctrain.train.canary.of_job import canary_of
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.recorded_survey import read_survey
from hpctrain.train.task_kind import kind_of
from hpctrain.train.trained_run import locate_run, read_checkpoint, record_of, refuse_script, trained_preparation

if TYPE_CHECKING:
    from hpctrain.inference.torch_restored_task import RestoredTask

# The rows of a table take so little time that batches of training would leave most of it to Python.
_MOST_TABLE_ROWS, _MOST_TABLE_CELLS = 4096, 2**18


class RestoredRun:
    """All ranks create one, and call each method. Nothing is written to the run. Errors are raised on all ranks.

    Attributes:
        job: see `restored_job`.
        access: to the scores and predictions.
        keyring: data must be opened while it is in use.
    """

    def __init__(self, given: argparse.Namespace, world: World, begun_step: int | None = None) -> None:
        """`given`: see `common_parser`. `begun_step`: what "best" or "last" meant when unfinished work began."""
        self.world = world
        self._given = given
        self._until_closed = ExitStack()
        ranks = world.ranks
        if Path(given.run, "sweep.json").exists():
            raise InputError(f"{given.run} is a sweep: name one of its runs, in {Path(given.run, 'runs')}")
        run_dir, path = ranks.once(lambda: locate_run(given.run))
        if path and given.checkpoint:
            raise InputError(f"{given.run} is one checkpoint: omit --checkpoint, or name its run directory")
        folder = afresh(path.parent if path else run_dir.checkpoints)
        self.run_dir = RunDir(run_dir.path, ranks.once(lambda: checkpoint_key(folder, given.key_file)))
        self.keyring = Keyring(source_for(folder, given.key_file), self.run_dir.key is not None)
        which = given.checkpoint or "last"
        if begun_step is not None and not which.isdecimal():
            steps = ranks.once(lambda: [*map(step_of, run_dir.storage.names())])
            which = str(begun_step) if str(begun_step) in steps else which
        self.checkpoint, self._notes = read_checkpoint(self.run_dir, path or which, world.comm, world.group.node_comm)
        self._record = ranks.once(lambda: with_present_paths(record_of(self.run_dir, self.checkpoint)))
        refuse_script(run_dir, self._record)
        if difference := self._record.differences.get(LOST_COMPAT):
            self._notes.append(difference)
        self.job = restored_job(self._record, given.settings, given.data)
        self.access = ranks.once(lambda: result_access(self.job, [run_dir.path, run_dir.job], given.data))
        self.mesh = Plan.fit(self.job.parallel, world.group.size, world.group.topology.nodes)
        self._run = Run.of_job(world, RunSettings.of_job(self.job))
        if not (path or given.checkpoint):
            best = ranks.once(lambda: read_best(folder))
            if best and best.step != self.checkpoint.step:
                self._notes.append(f"--checkpoint best would take step {best.step}, which has the best {best.metric}")

    def close(self) -> None:
        """Leave torch and torchmetrics as they were before the task was created. Call it once."""
        self._until_closed.close()
        self._run.metric_objects.close()

    def say(self, line: str) -> None:
        """Print a line on rank 0."""
        if self.world.group.rank == 0:
            with suppress(BrokenPipeError):  # `| head` has read enough, but the results are still to be written
                say(one_line(line))

    def note(self, text: str) -> None:
        """Print a note on rank 0."""
        self.say(f"note: {text}")

    def say_stopped(self, done: str) -> None:
        """Say how to go on with predictions, of which this much is done."""
        self.say(f"stopped after {done}: the same command computes the rest")
        marker = self.run_dir.checkpoints / f"keep-{name_of(self.checkpoint.step)}"
        self.note(f"if the run trains on, keep its checkpoint with: {shell_line(['touch', str(marker)])}")

    def import_engine(self) -> None:
        """Import the library that computes, with a message if it is missing."""
        import_engine(self.job, self._run)

    @cached_property
    def task(self) -> RestoredTask:
        """For a job with a task."""
        self.import_engine()
        from hpctrain.inference.torch_restored_task import RestoredTask

        return RestoredTask(self.job, self._run, self.checkpoint, self._given.settings)

    @cached_property
    def _preparation(self) -> Mapping[str, np.ndarray]:
        return self.world.ranks.once(lambda: dict(trained_preparation(self.run_dir, self._record, self.checkpoint)))

    def open_labelled(self) -> Any:
        """Return `TrainingData` whose test samples are those of --data, or the validation data of the run."""
        survey = SurveyRecord(read_survey(self.run_dir.survey, self.run_dir.key, self.world.ranks))
        with nullcontext() if self._given.data else survey.in_use():
            if self.job.has_task:
                data: Any = self.task.open_labelled(self._given.data, self.mesh)
            else:
                data = open_labelled(self.job, self._preparation, self._given.data, self.world.group, self.mesh)
        if data.test is None:
            raise InputError(f"{self.run_dir.path} has no validation data: name labelled data with --data")
        trained = self.checkpoint.state.get("test_data")
        if trained and data.test_fingerprint not in ("", trained):
            self._refuse_other_validation_data()
        is_held_out = not (self.job.has_task or data.has_test_source)
        fingerprints = self.checkpoint.state.get("data", {}), data.fingerprint
        found = differences(*fingerprints) if is_held_out else []
        if found := found or differences_in_files(*fingerprints):
            self._notes.append(
                f"the data have changed since step {self.checkpoint.step} ({listed(found)} differ), so the validation "
                "samples may have changed too"
            )
        return data

    def check_evaluated_samples(self) -> None:
        """After an evaluation: raise InputError if it has read other validation data than training did. All ranks."""
        if self._given.data or not self.job.task.factory:
            return
        has_changed, difference = self.task.validation_changes()
        if has_changed:
            self._refuse_other_validation_data()
        elif difference:
            self.note(f"validation samples may not be those of training ({difference}), but the first shows no change")

    def _refuse_other_validation_data(self) -> None:
        if not self._given.data and self.job.data.changed == "refuse":
            or_tokens = " or their tokens" if self.job.model.pretrained else ""
            raise InputError(
                f"the validation data{or_tokens} differ from those of step {self.checkpoint.step}, and may now include "
                "training samples: name test data with --data, or set data.changed=accept"
            )

    def open_unlabelled(self, kept: Sequence[str]) -> PredictionInputs:
        """Open --data, or the validation data, for predictions, beside which these columns are kept."""
        if not (self._given.data or self.job.draws):  # a gan is refused below
            return self._open_validation(kept)
        if self.job.has_task:
            return self.task.open_unlabelled(self._given.data, self.mesh)
        return open_unlabelled(self.job, self._preparation, self._given.data, self.world.group, self.mesh, kept)

    def _open_validation(self, kept: Sequence[str]) -> PredictionInputs:
        job, data = self.job, self.open_labelled()
        if job.has_task:
            return self.task.validation_inputs(data)
        decoding = Decoding.of(self._preparation, job.loss, job.reconstructs)
        return ValidationInputs(data, decoding, job.data.test_path or job.data.path, kept, self.world.ranks)

    def batch_size(self, data: Any) -> int:
        """Return the samples that a replica computes at once: by default as many as a rank had room for in training."""
        if self._given.batch_size:
            return int(self._given.batch_size)
        state = self.checkpoint.state
        num_passes = state.get("world_size", 1) * self._record.settings.get("training.accumulate", 1)
        trained = -(-int(state.get("batch_size", 1)) // int(num_passes))
        if limit := self._record.settings.get("training.micro_batch_tokens"):
            return min(trained, max(int(limit // kind_of(self.task.task).max_tokens), 1))
        shape = data.train.sample_shape
        if len(shape) != 1 or self.job.reads_text:
            return trained
        return max(trained, min(_MOST_TABLE_ROWS, _MOST_TABLE_CELLS // int(shape[0])))

    def divide(self, data: Any) -> TaskOnRank:
        """Create this rank's part of the model for these data, load and check it, and say which it is."""
        training = self.job.training.model_copy(update={"batch_per_rank": self.batch_size(data)})
        stateless = Optimizer(name="sgd", momentum=0.0)  # `parallelize` needs an optimizer, which never steps here
        job = self.job.model_copy(update={"training": training, "optimizer": stateless})
        import_engine(job, self._run)
        if job.model.engine == "torch":  # after the data, as in training
            self._until_closed.enter_context(kernels.using(job.run.kernels))
        task = self.task.job_task if job.has_task else job_task(job, self._run, staged=None, own=None)
        part = task.divide(job, data, self.mesh, None, is_trial=True)
        try:
            self._load_weights(part)
        except CheckpointError as error:
            raise ModelError(f"the model does not fit {self.checkpoint.path}: {error}") from None
        if job.has_task:
            self.task.load_state()  # after `model`, as in a resumed run
            self._notes += self.task.notes
        self.checkpoint.release()
        if job.has_canary:
            self._check_canary(part, data)
        weights = describe_weights(self.checkpoint, ema=self._given.ema)
        device = f"{part.engine.device}, with oneDNN" if kernels.uses_onednn() else part.engine.device
        self.say(f"{self.run_dir.path}: {weights}, on {count(self.world.group.size, 'rank')} ({device})")
        for note in dict.fromkeys([*self._notes, *data.report]):
            self.note(note)
        return part

    def _check_canary(self, part: TaskOnRank, data: Any) -> None:
        job, state = self.job, self.checkpoint.state
        if job.task.factory:
            data = self.task.training_data(self.mesh)
        lacks_samples = job.has_own_module and not job.has_task and self._given.data
        canary = canary_of(part, None if lacks_samples else data, job.task, job.model)
        if lacks_samples and canary.verdicts(state).causes():  # only then are the training data worth opening
            with suppress(InputError):
                data = open_labelled(job, self._preparation, "", self.world.group, self.mesh)
                canary = canary_of(part, data, job.task, job.model)
        has_ema, is_accepted = bool(self._given.ema and self.checkpoint.names(EMA)), job.data.changed == "accept"
        settings = self._changed_settings()
        enforce_canary(canary, state, settings, self._notes.append, has_ema=has_ema, is_accepted=is_accepted)

    def _changed_settings(self) -> list[str]:
        """Those of the command that do not repeat a recorded value."""
        now = by_full_name(self.job.model_dump())
        repeated = {name for name, value in now.items() if self._record.settings.get(name) == value}
        return [setting for setting in self._given.settings if setting.partition("=")[0].strip() not in repeated]

    def check_prediction(self, part: TaskOnRank) -> None:
        """Raise ModelError if a task would predict something that it has not validated."""
        is_checked = self.job.task.factory and self.job.has_canary
        if is_checked and (verdict := self.task.check_prediction(part.engine.module, self.mesh)):
            verdict.enforce(self.note, is_accepted=self.job.data.changed == "accept")

    def _load_weights(self, part: TaskOnRank) -> None:
        arrays = weight_arrays(self.checkpoint, ema=self._given.ema)
        if tree_tensors(self.checkpoint):
            self.checkpoint.prefetch((array, None) for array in arrays.values())
            self.task.load_with_extra_state(part.engine.module, arrays)
        else:
            weights = _ChosenWeights(self.checkpoint, arrays)
            part.synchronizer.state.load_full_state(weights, weights.prefetch)


class _ChosenWeights:
    """Implements `StateSource`: a model without the state of an optimizer."""

    def __init__(self, checkpoint: Checkpoint, arrays: Mapping[str, str]) -> None:
        self._checkpoint = checkpoint
        self._stored_names = {f"model/{name}": array for name, array in arrays.items()}
        self.arrays = {name: checkpoint.arrays[array] for name, array in self._stored_names.items()}

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        return self._checkpoint.read(self._stored_names[name], slices, out)

    def prefetch(self, boxes: Iterable[tuple[str, Slices]]) -> None:
        self._checkpoint.prefetch((self._stored_names[name], box) for name, box in boxes)
