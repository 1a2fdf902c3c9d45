"""`FieldForecasts`: the forecasts of a run of task.kind="field_forecast", for `evaluate` and `predict`."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import numpy as np

from hpctrain.fields.torch_task import FieldForecast
from hpctrain.fields.torch_windows import FieldWindows
from hpctrain.inference.restored_run import RestoredRun
from hpctrain.layout.blocks import block
from hpctrain.train.evaluation import compute_outputs
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.tasks.torch_task_data import task_samples


class FieldForecasts:
    """All ranks create it, which opens the data. Errors are raised on all.

    Attributes:
        windows: those of --data, or of the validation period.
    """

    def __init__(self, run: RestoredRun, given: argparse.Namespace, *, needs_truth: bool) -> None:
        """`given`: the options."""
        self._run = run
        assert isinstance(run.task.task, FieldForecast)
        self.task = run.task.task
        self.task.use_for(given.lead_steps, given.starts, needs_truth=needs_truth)
        self._data = run.open_labelled()
        self.windows: FieldWindows = self._data.test.reader.dataset
        # More leads than in training take the memory of as many further samples.
        share = min(self.task.trained.rollout / self.windows.leads, 1)
        self._batch_size = given.batch_size or max(int(share * run.batch_size(self._data)), 1)

    def load_model(self) -> None:
        """The checks of a mesh get a short window, because they also make a backward pass."""
        task = self.task
        made_up = task_samples(task.canary_samples(), task.collate, seed=0, rank=0, workers=0, prefetch=0)
        self._part = self._run.divide(replace(self._data, train=made_up))

    def rounds(self, first: int = 0) -> Iterator[tuple[int, list[SampleOutputs]]]:
        """Compute the windows from `first` on, a batch on each replica at a time. Exactly one rank gets each window.

        Yields the number of windows that all ranks have then computed, and the outputs of this rank.
        """
        part, samples = self._part, self._data.test
        plan = part.synchronizer.plan
        replica, num_replicas = plan.part_of_batch(plan.axes["data"])
        for start in range(first, len(samples), self._batch_size * num_replicas):
            ids = range(start, min(start + self._batch_size * num_replicas, len(samples)))
            own_ids = np.array(ids[block(len(ids), num_replicas, replica)], np.int64)
            batch = self._run.world.ranks.each(partial(samples.batch, own_ids, len(ids)))
            takes_part = len(own_ids) or plan.passes_are_collective
            yield start + len(ids), compute_outputs(part.engine, plan, batch) if takes_part else []
