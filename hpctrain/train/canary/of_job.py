"""The canary of a job's model on its mesh."""

from __future__ import annotations

from typing import Any

from hpctrain.data.batch import Batch
from hpctrain.job import settings
from hpctrain.train.canary.canary import Canary
from hpctrain.train.canary.probe import NoiseProbe, Probe
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.step import evaluation_outputs


def canary_of(
    part: TaskOnRank, data: Any, task: settings.Task, model: settings.Model, *, is_private: bool = False
) -> Canary:
    """`data`: the `TrainingData`; of a user's task, those of its `datasets`.

    Every replica computes the same batch, so that does not depend on their number.
    """
    plan, module = part.synchronizer.plan, part.engine.module
    probe: Probe
    if part.task is not None:
        from hpctrain.train.canary.torch_probe import probe_of

        probe = probe_of(part.task, module, data, is_private=is_private)
    else:
        probe = NoiseProbe(data.train.sample_shape, data.preparation, model.factory, module, part.domain)
    replica, num_replicas = plan.part_of_batch(plan.axes["data"])

    def compute(batch: Batch) -> list[SampleOutputs]:
        outputs = evaluation_outputs(part.engine, plan, batch)
        return [] if replica else outputs

    world = plan.world
    is_divided = plan.passes_are_collective or num_replicas < world.size
    return Canary(probe, module, compute, task.options, world.rank_group, is_divided)
