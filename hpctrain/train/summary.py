"""The facts about a run: those for its header, and at the end those in summary.json."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from hpctrain.comm.rank_ranges import ranges
from hpctrain.job.settings import Model
from hpctrain.launch.environment import slurm_job_id
from hpctrain.launch.startup import slowest
from hpctrain.launch.world import World
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.plan import Plan
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.callbacks.callback import RunInfo
from hpctrain.train.outage import STARTS, earlier_summary
from hpctrain.train.timing.pipeline_bubble import Bubble
from hpctrain.train.trainer import Trainer

_MOST_PLACES = 4  # maximum number of places in a line


def run_info(
    name: str, model: Model, trainer: Trainer, world: World, run_dir: RunDir, notes: tuple[str, ...]
) -> RunInfo:
    """The facts about a run that are known before its first step. `notes` are for the user. All ranks."""
    plan = trainer.plan
    kind = model.factory or model.kind
    num_weights = trainer.synchronizer.num_weights()
    mesh = describe_mesh(Plan.fit(trainer.parallel, world.group.size), world.group.topology.nodes)
    schedule = f"{trainer.parallel.schedule}, {plan.accumulation.num_micro_batches} micro-batches in each replica"
    return RunInfo(
        name=name,
        run_dir=run_dir.path,
        world_size=world.group.size,
        num_nodes=world.group.num_nodes,
        threads=world.threads,
        launcher=world.launcher.name + (f", Slurm job {job_id}" if (job_id := slurm_job_id()) else ""),
        library=world.group.comm.library,
        device=trainer.engine.device,
        strategy=trainer.plan.gradient_sync.description,
        model=f"{kind}, {num_weights:,} weights, {trainer.training.dtype}, {model.engine}",
        num_weights=num_weights,
        data=trainer.data.summary,
        batch_size=trainer.batch_size,
        epochs=-(-trainer.total_steps // trainer.train_loader.batches_per_epoch),
        total_steps=trainer.total_steps,
        first_step=trainer.step,
        startup_seconds=world.startup.total,
        notes=(*world.notes, *notes),
        startup_breakdown_seconds=dict(world.startup.seconds),
        startup_slowest_seconds=slowest(world.group.comm.gather_objects(world.startup.seconds)),
        mesh=mesh,
        schedule=schedule if plan.placement.num_stages > 1 else "",
    )


def describe_mesh(mesh: Mesh, nodes: Sequence[int]) -> str:
    """E.g. "data(2) x pipeline(4): stages 0-1 on node 0, stages 2-3 on node 1"; "" if all ranks are on "data".

    Without a pipeline, only the axes. `nodes[rank]` is the node of a rank.
    """
    axes = " x ".join(f"{axis}({degree})" for axis, degree in reversed([*mesh.axes.items()]) if degree > 1)
    if mesh.axes["pipeline"] == 1:
        return axes if mesh.size > mesh.axes["data"] else ""
    stages: dict[int, set[int]] = {}  # stages of each node
    for rank, node in enumerate(nodes):
        stages.setdefault(node, set()).add(mesh.coordinates(rank)["pipeline"])
    holders: dict[str, list[int]] = {}
    for node, held in stages.items():
        holders.setdefault(_named("stage", held), []).append(node)
    places = [f"{held} on {_named('node', on)}" for held, on in holders.items()]
    if len(places) > _MOST_PLACES:
        places[2:-1] = ["..."]
    return f"{axes}: {', '.join(places)}"


def _named(noun: str, numbers: Collection[int]) -> str:
    return f"{noun}{'s' if len(numbers) > 1 else ''} {ranges(numbers).replace(',', ' and ')}"


def make_summary(trainer: Trainer, world: World, info: RunInfo, bubble: Bubble | None) -> dict[str, Any]:
    """The content of summary.json except the status. All ranks."""
    totals = trainer.step_statistics.totals(world.group)
    return {
        "world_size": world.group.size,
        "num_nodes": world.group.num_nodes,
        "mesh": dict(Plan.fit(trainer.parallel, world.group.size).axes),
        "strategy": trainer.parallel.strategy,
        "steps": trainer.step,
        "epochs": trainer.step / trainer.train_loader.batches_per_epoch,
        "batch_size": trainer.batch_size,
        "model": info.model,
        "num_weights": info.num_weights,
        "data": info.data,
        "gradient_sync": info.strategy,
        "final": trainer.final,
        **totals,
        "bubble": bubble.summary() if bubble else None,
        **_forecast(trainer, totals, trainer.step - info.first_step),
        "startup_seconds": info.startup_seconds,
        "startup_breakdown_seconds": info.startup_breakdown_seconds,
        "startup_slowest_seconds": info.startup_slowest_seconds,
        "warm_up_seconds": trainer.step_statistics.warm_up_seconds(world.group),
        "weights_sha256": trainer.weights_sha256,
        **trainer.plan.gradient_sync.report(),
        **trainer.plan.weight_sync.report(),
        **trainer.plan.precision.report(),
        **(trainer.balance.report() if trainer.balance else {}),
        **({"error": str(trainer.read_error)} if trainer.read_error else {}),
    }


def as_it_ended(run_dir: RunDir, summary: dict[str, Any], note: Callable[[str], None]) -> dict[str, Any]:
    """The summary of a run without steps: it may have evaluated, and times are those of the last steps."""
    before = {name: value for name, value in earlier_summary(run_dir).items() if name not in ("error", STARTS)}
    if before.get("status") in ("completed", "preempted") and before.get("steps") == summary["steps"]:
        note("this run made no steps: the times in the summary are those of the previous run")
        return {**before, **{name: summary[name] for name in ("status", "data", "final", "weights_sha256")}}
    return summary


def _forecast(trainer: Trainer, totals: Mapping[str, Any], num_steps: int) -> Mapping[str, Any]:
    """The entries `forecast` and `block_costs` of summary.json; None if the model was not timed.

    The forecast for a step is compared with the median of `num_steps` steps, or with their mean for strategies that
    average only in some steps.
    """
    step = trainer.expected
    if step is None:
        return {"forecast": None, "block_costs": None}
    from hpctrain.costs.strategy import AVERAGE_NOW_AND_THEN
    from hpctrain.train.forecast.step_forecast import timed_model

    measured = totals["step_seconds"]["median"]
    if trainer.parallel.strategy in AVERAGE_NOW_AND_THEN and num_steps:
        measured = totals["train_seconds"] / num_steps
    return {
        "forecast": {"step_seconds": step.seconds, "interval_seconds": step.interval, "measured_seconds": measured},
        "block_costs": timed_model(trainer.training, step, trainer.plan.world.num_nodes).to_json(),
    }
