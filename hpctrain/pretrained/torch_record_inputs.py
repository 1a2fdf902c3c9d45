"""The records that `predict` reads for a pretrained model: new ones, or those that were held out."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from hpctrain.inference.columns import as_arrow
from hpctrain.inference.torch_task_inputs import TaskInputs
from hpctrain.layout.rank_group import RankGroup
from hpctrain.pretrained.record_files import RecordCursor, RecordFiles, RecordSurvey
from hpctrain.pretrained.torch_held_out import held_out_records
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_samples import TaskSamples


class RecordInputs(TaskInputs):
    """Implements `PredictionInputs` for the records of --data."""

    def __init__(self, data: TaskData, samples: TaskSamples, files: RecordFiles, survey: RecordSurvey) -> None:
        super().__init__(data, samples, survey.digest)
        self._files = files
        self._types = survey.types
        self._records = RecordCursor(files, survey.length)

    def kept(self, rows: range, names: Sequence[str]) -> Mapping[str, Any]:
        """They are the fields of the survey."""
        records = [self._records[row] for row in rows] if self._types else []
        return {name: self._files.column(records, name, kind) for name, kind in self._types.items()}


class RecordValidationInputs(RecordInputs):
    """The held-out records are predicted as new ones are."""

    def __init__(
        self,
        task: PretrainedTask,
        data: TaskData,
        read: Callable[..., TaskSamples],
        kept: Sequence[str],
        ranks: RankGroup,
    ) -> None:
        """`read`: see `task_samples`. All ranks. Raises DataError."""
        assert data.test is not None
        files, self._rows = held_out_records(task, data.test.reader.dataset)
        target = task.column_use.target if task.column_use else ""
        self._target = "class" if task.reads_images else target
        self._kept = [*files.always_kept, *kept]
        survey = ranks.once(lambda: files.survey([*self._kept, *filter(None, [self._target])]))
        data = replace(data, report=(*data.report, *task.check_records(files)))
        super().__init__(data, read(RecordCursor(files, survey.length), task.collate_records), files, survey)
        self.identity = f"validation {survey.digest}"
        self._targets = RecordCursor(files, survey.length)

    def origin(self, rows: range) -> Mapping[str, Any]:
        """The answer of a chat is in its messages, and no target."""
        numbers = np.arange(rows.start, rows.stop)
        columns = {"row": as_arrow("row", numbers if self._rows is None else self._rows[numbers])}
        if self._target:
            records = [self._targets[row] for row in rows]
            columns["target"] = self._files.column(records, self._target, self._types[self._target])
        return columns

    def kept(self, rows: range, names: Sequence[str]) -> Mapping[str, Any]:
        """The survey also has the target."""
        return {name: column for name, column in super().kept(rows, names).items() if name in self._kept}
