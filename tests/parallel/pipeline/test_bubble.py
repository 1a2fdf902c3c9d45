"""How long stages wait for each other, from what each rank has timed by its own clock."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.several_nodes import SeveralNodes
from support.trainers import trainer_of

from hpctrain import Group
from hpctrain.comm import clocks
from hpctrain.comm.clocks import clock_offsets
from hpctrain.job.load import load_job, load_parallel
from hpctrain.launch.world import World
from hpctrain.layout.schedules.instructions import Forward
from hpctrain.layout.schedules.simulate import Simulation, Times
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.run.timing.pass_log import PassLog
from hpctrain.run.timing.pipeline_bubble import find_bubble


@pytest.fixture
def nodes(group: Group, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    """Ranks on several nodes, whose clocks are 1000 s apart."""
    nodes = Group(SeveralNodes(group.comm, 3))
    apart = SimpleNamespace(perf_counter=lambda: time.perf_counter() + 1000.0 * nodes.node)
    monkeypatch.setattr(clocks, "time", apart)
    yield nodes
    nodes.close()


def test_clocks_of_other_nodes_are_set_by_that_of_the_first(nodes: Group) -> None:
    offsets = clock_offsets(nodes.comm, nodes.topology.nodes)
    assert offsets == pytest.approx([-1000.0 * node for node in nodes.topology.nodes], abs=1.0)
    assert offsets[0] == 0


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", ["1f1b", "zb_v"])
def test_a_step_is_put_together_from_all_stages(nodes: Group, schedule: str) -> None:
    settings = load_parallel({"pipeline": nodes.size, "micro_batches": 4, "schedule": schedule})
    axes = Plan.axes_of(Plan.fit(settings, nodes.size), nodes)
    lowered = schedule_of(settings, nodes.size, 4)
    chunks = range(lowered.placement.num_chunks)
    times = Times([300.0] * len(chunks), [500.0 + its for its in chunks], [400.0] * len(chunks), [0.0] * len(chunks))
    made = Simulation(lowered).run(times)
    passes = PassLog(nodes.traffic, None)
    here = 7e6 + 1000.0 * nodes.node
    passes.newest.append([(its.instruction, here + its.begin, here + its.end) for its in made.stages[nodes.rank]])
    passes.waits += [(9e9, 9e9), (10.0, 1.0), (30.0, 1.0 + 2 * nodes.rank)]
    plan = SimpleNamespace(
        world=nodes, axes=axes, placement=lowered.placement, accumulation=SimpleNamespace(num_micro_batches=4)
    )
    bubble = find_bubble(plan, settings, passes)
    assert bubble is not None
    assert bubble.seconds == pytest.approx((1 + nodes.size) / 2)
    assert bubble.measured == pytest.approx(bubble.seconds / 20)
    assert bubble.step.makespan == pytest.approx(made.makespan, abs=2.0)
    assert bubble.planned.makespan == pytest.approx(made.makespan)


@pytest.mark.mpi(min_size=4)
def test_replicas_without_micro_batches_have_no_step_to_show(group: Group) -> None:
    """Their waits count in the mean over ranks."""
    settings = load_parallel({"pipeline": 2})
    axes = Plan.axes_of(Plan.fit(settings, group.size), group)
    number = 2 if axes["data"].rank == 0 else 0
    lowered = schedule_of(settings, 2, number)
    passes = PassLog(group.traffic, None)
    for _ in passes.timed(lowered.instructions[axes["pipeline"].rank]):
        pass
    passes.end_step()
    plan = SimpleNamespace(
        world=group, axes=axes, placement=lowered.placement, accumulation=SimpleNamespace(num_micro_batches=number)
    )
    assert (find_bubble(plan, settings, passes) is None) == (axes["data"].rank > 0)


@pytest.mark.mpi(min_size=2)
def test_passes_of_a_job_are_timed_while_they_run(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Timed before they ran, they took microseconds, and stages seemed to wait for all of a step."""
    group, ends = world.group, []
    settings = ["model.engine=numpy", "model.kind=mlp", "model.hidden=[8,8,8]", "training.max_steps=1"]
    settings += [f"parallel.pipeline={group.size}", f"parallel.cut={[3, 6, 9][: group.size - 1]}"]
    trainer = trainer_of(load_job(None, settings), world, group.comm.gather_objects(tmp_path)[0])
    forward = trainer.engine.forward
    monkeypatch.setattr(trainer.engine, "forward", lambda *its: (forward(*its), ends.append(time.perf_counter()))[0])
    trainer.fit()
    trainer.plan.close()
    timed = [(begin, end) for its, begin, end in trainer.timer.passes.newest[0] if isinstance(its, Forward)]
    assert timed
    assert all(begin <= ended <= end for (begin, end), ended in zip(timed, ends[: len(timed)], strict=True))
