"""The factor of `schedule.scale_lr=linear`. A resume keeps the global batch, so it also keeps this factor."""

from __future__ import annotations

from hpctrain.base.formatting import count
from hpctrain.errors import MeshError, SettingsError
from hpctrain.job.settings import Parallel, Schedule
from hpctrain.parallel.plan import Plan
from hpctrain.run.run import Run


def replicas_of_rate(schedule: Schedule, parallel: Parallel, run: Run, plan: Plan) -> int:
    """The number of replicas with which the run began to scale its learning rate."""
    if run.checkpoint is None or schedule.scale_lr == "none":
        return plan.num_replicas
    state = run.checkpoint.state
    if "replicas_of_rate" in state:
        return state["replicas_of_rate"]

    # The scaling begins now, or the checkpoint is an older one, which has only its number of ranks.
    record = run.loaded.record
    if record is not None and record.settings.get("schedule.scale_lr") != "linear":
        return plan.num_replicas
    if record is not None:
        parallel = record.job().parallel
    world_size = state.get("world_size", plan.world.size)
    try:
        axes = Plan.fit(parallel, world_size).axes
    except (MeshError, SettingsError):  # these settings were not those of the checkpoint
        return world_size
    num_servers = parallel.num_servers if parallel.dedicated_servers else 0
    return axes["data"] * axes["experts"] - num_servers


def note_on_rate(num_replicas: int, plan: Plan) -> list[str]:
    """For a run that `replicas_of_rate` has given another number than it now has."""
    if num_replicas == plan.num_replicas:
        return []
    return [
        f"schedule.scale_lr=linear keeps the learning rate of the earlier {count(num_replicas, 'replica')}, because "
        "the global batch is the same"
    ]
