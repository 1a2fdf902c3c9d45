"""What `predict` does for pretrained models: it reads records, and may generate texts."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from hpctrain.inference.inputs import PredictionInputs
from hpctrain.inference.kind_commands import KindCommands
from hpctrain.pretrained.record_files import RecordCursor
from hpctrain.pretrained.torch_generate import notes_on_unused_settings
from hpctrain.pretrained.torch_prompt_batches import PromptBatches
from hpctrain.pretrained.torch_record_inputs import RecordInputs, RecordValidationInputs
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.pretrained.torch_text_task import GeneratingTask
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.tasks.torch_task_data import TaskData


class RecordCommands(KindCommands):
    """See `KindCommands`."""

    def open_inputs(self, kept: Sequence[str]) -> PredictionInputs:
        """New records need no training data."""
        restored, ranks, path = self.run.task, self.run.world.ranks, self.given.data
        task = restored.task
        assert isinstance(task, PretrainedTask)
        if not path:
            return RecordValidationInputs(task, self.run.open_labelled(), restored.samples, kept, ranks)
        restored.load_state()
        files = task.read_records(path)
        survey = ranks.once(lambda: files.survey([*files.always_kept, *kept]))
        notes = (*task.report, *task.check_records(files))
        data = TaskData(task, restored.samples([task.example()] * 2, task.collate), None, path, notes)
        samples = restored.samples(RecordCursor(files, survey.length), task.collate_records)
        return RecordInputs(data, samples, files, survey)


class GenerationCommands(RecordCommands):
    """For a `GeneratingTask`."""

    options = ("max_new_tokens",)

    def prepare_batches(self, part: TaskOnRank, inputs: PredictionInputs) -> int:
        """Unless the user has chosen a size, the task gets many prompts, and divides them further."""
        run, given, task = self.run, self.given, self.run.task.task
        assert isinstance(task, GeneratingTask)
        task.max_new_tokens = given.max_new_tokens or task.max_new_tokens
        for note in notes_on_unused_settings(part.engine.module, task.folder):
            run.note(note)
        trained = super().prepare_batches(part, inputs)
        if given.batch_size or given.embeddings:
            return trained
        local = PromptBatches.for_model(part.engine.module, run.world.group.local_size, trained)
        # The ranks of a replica must form the same batches.
        task.prompt_batches = min(run.world.ranks.gather(local), key=lambda batches: batches.memory)
        # Equal batches, so that few prompts also reach all replicas.
        of_replica = max(ceil(len(inputs) / part.synchronizer.plan.num_replicas), 1)
        return ceil(of_replica / ceil(of_replica / task.prompt_batches.rows))
