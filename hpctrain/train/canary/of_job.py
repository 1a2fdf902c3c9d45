"""The canary of a job's model on its mesh."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from hpctrain.data.batch import Batch
from hpctrain.job import settings
from hpctrain.train.canary.canary import Canary
from hpctrain.train.canary.probe import NoiseProbe, Probe, origins_of
from hpctrain.train.evaluation import evaluation_outputs
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.outputs import SampleOutputs


def canary_of(
    part: TaskOnRank,
    data: Any,
    task: settings.Task,
    model: settings.Model,
    *,
    is_private: bool = False,
    batch_size: int = 0,
) -> Canary:
    """All ranks. `data`: the `TrainingData`. For a user's code they must be those of the training, or None.

    Every replica computes the same batch, so that does not depend on their number. `batch_size`: that of training.
    """
    plan, module = part.synchronizer.plan, part.engine.module
    ranks = plan.world.rank_group
    replica, num_replicas = plan.part_of_batch(plan.axes["data"])
    is_split = num_replicas < plan.world.size
    is_divided = plan.passes_are_collective or is_split
    outputs_of: Callable[[Batch], list[SampleOutputs]] = partial(_outputs, part)
    probe: Probe
    if part.task is not None or (model.factory and model.engine == "torch"):
        from hpctrain.train.canary.torch_probe import UserProbe, probe_of

        engine = cast(Any, part.engine)  # a `TaskEngine`
        if data is not None and part.task is None:
            data = engine.task.with_data(data)
        # Synchronised batch norm also makes passes collective, but lets a rank evaluate alone.
        has_parts = plan.weight_sync.passes_are_collective or plan.parts_axis == "experts" or is_split
        # A GPU that trains on single samples may have no room for two.
        num_passes = plan.num_replicas * plan.accumulation.num_micro_batches
        is_single = engine.device != "cpu" and ranks.once(lambda: 0 < batch_size <= num_passes)
        probe = probe_of(
            engine.task,
            module,
            data,
            engine.prepare,
            model.factory,
            ranks,
            is_private=is_private,
            is_divided=has_parts,
            is_single=is_single,
            is_training=batch_size > 0,
            changes_data=engine.changes_data,
        )
        if isinstance(probe, UserProbe):
            outputs_of, is_divided = probe.compute, False
    else:
        probe = NoiseProbe(data.train.sample_shape, data.preparation, part.domain, ranks)
        if model.factory:
            probe.origins = origins_of(module, model.factory)

    def compute(batch: Batch) -> list[SampleOutputs]:
        outputs = outputs_of(batch)
        return [] if replica else outputs

    return Canary(probe, module, compute, task.options, is_divided)


def _outputs(part: TaskOnRank, batch: Batch) -> list[SampleOutputs]:
    return evaluation_outputs(part.engine, part.synchronizer.plan, batch)
