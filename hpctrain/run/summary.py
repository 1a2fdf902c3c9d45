"""The facts about a run: those for its header, and at the end those in summary.json."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from hpctrain.comm.rank_ranges import ranges
from hpctrain.launch.environment import slurm_job_id
from hpctrain.launch.world import World
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.outage import STARTS

_OF_THIS_START = (
    *("status", "data", "final", "weights_sha256", "best", "early_stopping", "ema", "privacy", "inexact_resumes"),
    "notes",
)
_MOST_PLACES = 4  # maximum number of places in a line


def facts_of_world(world: World, synchronizer: Synchronizer | None) -> dict[str, Any]:
    """The fields of `RunInfo` on the ranks, and on how they divide the work."""
    facts = {
        "world_size": world.group.size,
        "num_nodes": world.group.num_nodes,
        "threads": world.threads,
        "launcher": world.launcher.name + (f", Slurm job {job_id}" if (job_id := slurm_job_id()) else ""),
        "library": world.group.comm.library,
        "strategy": synchronizer.plan.gradient_sync.description if synchronizer else "",
        "startup_seconds": world.startup.total,
        "startup_breakdown_seconds": dict(world.startup.seconds),
    }
    if synchronizer and synchronizer.plan.axes["data"].size > 1:
        facts["gradients"] = synchronizer.plan.gradient_sync.way
    if synchronizer and (settings := synchronizer.settings):
        plan = synchronizer.plan
        mesh = Plan.fit(settings, plan.world.size)
        facts["mesh"] = describe_mesh(mesh, plan.world.topology.nodes)
        facts["ranks_per_replica"] = mesh.size // mesh.axes["data"]
        if plan.placement.num_stages > 1:
            number = plan.accumulation.num_micro_batches
            facts["schedule"] = f"{settings.schedule}, {number} micro-batches in each replica"
    return facts


def summary_of_model(synchronizer: Synchronizer) -> dict[str, Any]:
    """The entries of summary.json on how the ranks divide a model. All ranks."""
    plan, settings = synchronizer.plan, synchronizer.settings
    return {
        **({"mesh": dict(Plan.fit(settings, plan.world.size).axes)} if settings else {}),
        "strategy": synchronizer.strategy,
        **plan.gradient_sync.report(),
        **plan.weight_sync.report(),
        **plan.precision.report(),
    }


def steady_rate(summary: Mapping[str, Any]) -> float:
    """Samples per second without the warm-up in the first step, which may take most of a short run."""
    rate, seconds = summary["samples_per_second"], summary["train_seconds"]
    steady = seconds - summary.get("warm_up_seconds", 0.0)
    return float(rate * seconds / steady if steady > 0 else rate)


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


def as_it_ended(earlier: Mapping[str, Any], summary: dict[str, Any], note: Callable[[str], None]) -> dict[str, Any]:
    """The summary of a run without steps: it may have evaluated, and times are those of the last steps."""
    before = {name: value for name, value in earlier.items() if name not in ("error", "backup_error", STARTS)}
    if before.get("status") in ("completed", "preempted") and before.get("steps") == summary["steps"]:
        note("this run made no steps: the times in the summary are those of the previous run")
        kept = {name: value for name, value in before.items() if name in summary or name not in _OF_THIS_START}
        return {**kept, **{name: summary[name] for name in _OF_THIS_START if name in summary}}
    return summary
