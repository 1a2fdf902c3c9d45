"""The validation samples of a task, which `predict` takes without --data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from hpctrain.inference.columns import as_arrow
from hpctrain.inference.torch_task_inputs import TaskInputs, on_host
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import overrides


class TaskValidationInputs(TaskInputs):
    """For a user's task."""

    def predictions(self, computed: SampleOutputs) -> Mapping[str, Any]:
        """The target is added unless the task converts its outputs: the target would then be in other units."""
        columns = {**super().predictions(computed)}
        task, batch = self.data.task, computed.targets
        if self.calls_model or overrides(task, "prediction_columns"):
            return columns
        targets = None
        if overrides(task, "metric_inputs"):
            targets = task.metric_inputs(computed.outputs, batch)[1]
        elif isinstance(batch, tuple | list) and len(batch) == 2:
            targets = batch[1]
        if not torch.is_tensor(targets) or targets.shape[:1] != (len(computed.ids),):
            return columns
        values = on_host(targets)
        if self.classes is not None and "probability" in columns and values.dtype.kind in "iu":
            is_class = (values >= 0) & (values < len(self.classes))  # -100 is ignored
            values = np.where(is_class, self.classes.take(values, mode="clip"), np.array(None))
        columns.setdefault("target", values)
        return columns

    def origin(self, rows: range) -> Mapping[str, Any]:
        """For a `Subset`, the row is the index in the whole data set."""
        dataset, numbers = self._samples.reader.dataset, [*rows]
        while isinstance(dataset, Subset):
            numbers = [int(dataset.indices[number]) for number in numbers]
            dataset = dataset.dataset
        return {"row": as_arrow("row", numbers)}
