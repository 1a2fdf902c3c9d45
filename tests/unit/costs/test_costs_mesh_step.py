"""A step on two nodes, against numbers worked out by hand."""

from __future__ import annotations

from dataclasses import replace

import pytest

from hpctrain.costs.links import OVERHEAD_BYTES, Link, Links
from hpctrain.costs.mesh_step import HIDDEN_SHARE, Memory, MeshStep
from hpctrain.costs.strategy import Strategy
from hpctrain.errors import SettingsError
from hpctrain.layout.layer_exchanges import AllToAll, Borders, Sum
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.schedules.cut import BlockCost
from hpctrain.layout.schedules.gpipe_1f1b import accumulate, gpipe
from hpctrain.layout.schedules.lower import lower

BLOCK = BlockCost(1, 2, 1, output_bytes=10, weight_bytes=100, optimizer_bytes=200, saved_bytes=30, update=0.5)
LINKS = Links(messages=Link(0, 0.001), shared=Link(0, 0.0001), between=Link(0, 0.1))
ORDER = ["tensor", "data", "pipeline"]
ASKED = {"data": 2, "pipeline": 2, "tensor": 1}


def step_of(order: list[str], **changed: object) -> MeshStep:
    """data(2) x pipeline(2) on two nodes of two ranks; stages of two blocks and of one, three micro-batches."""
    step = MeshStep(
        mesh=Mesh.fit(4, ASKED, order),
        ranks_per_node=2,
        schedule=lower(gpipe(2, 3), window=2),
        chunks=[range(2), range(2, 3)],
        costs=[BLOCK] * 3,
        strategy=Strategy("all_reduce"),
        shares_memory=True,
        links=LINKS,
    )
    return replace(step, **changed)  # type: ignore[arg-type]


def test_replicas_of_a_stage_on_one_node() -> None:
    step = step_of(ORDER)
    assert [step.ranks(stage) for stage in (0, 1)] == [[0, 1], [2, 3]]
    # One copy of weights and optimizer for two ranks; gpipe keeps all three micro-batches.
    assert step.memory(0) == Memory(weights=100, gradients=200, optimizer=200, activations=180)
    assert step.memory(1) == Memory(weights=50, gradients=100, optimizer=100, activations=90)
    assert step.memory(1).total == 340
    # 10 bytes for three micro-batches of two replicas, each way.
    assert step.activations() == {(0, 1): 60, (1, 0): 60}
    # The busiest node sums 200 bytes of two ranks where they lie; nothing leaves it.
    assert step.gradients() == (400, 0)
    # 20 bytes of two replicas take 2 s through one port. The last stage has its third micro-batch after three forward
    # passes of 2 s and a message, and begins backward; the first one gets back the first, and has three passes of 6 s.
    assert step.timeline.makespan == pytest.approx((3 * 2 + 2) + (1 + 3) + 2 + 3 * 6)
    assert step.sync_seconds == pytest.approx(0.04)
    assert step.update_seconds == 0.5  # two blocks, of which each rank updates a half
    assert step.seconds == pytest.approx(step.timeline.makespan + 0.54)


def test_stages_on_one_node() -> None:
    """Each replica has a node of its own: activations stay there, and gradients travel."""
    step = step_of(["tensor", "pipeline", "data"])
    assert [step.ranks(stage) for stage in (0, 1)] == [[0, 2], [1, 3]]
    assert step.memory(0) == Memory(weights=200, gradients=200, optimizer=400, activations=180)
    assert step.activations() == {(0, 0): 60, (1, 1): 60}
    # A ring of two nodes carries all gradients once, those of both stages through the same port.
    assert step.gradients()[1] == 300
    assert step.sync_seconds == pytest.approx(0.1 * 200 * 2)
    assert step.update_seconds == 1


def test_parts_of_the_state_are_spread_over_replicas() -> None:
    """Stages need all weights and gradients during a step."""
    sharded = Strategy("all_reduce", shard="parameters")
    stages = step_of(ORDER, strategy=replace(sharded, gathers_once=True), shares_memory=False)
    assert stages.memory(0) == Memory(weights=200, gradients=200, optimizer=200, activations=180)
    whole = {"mesh": Mesh({"pipeline": 1, "data": 4, "tensor": 1}), "schedule": accumulate(1), "chunks": [range(3)]}
    step = step_of(ORDER, strategy=sharded, shares_memory=False, **whole)
    assert step.memory(0) == Memory(weights=75, gradients=75, optimizer=150, activations=90)
    # What ranks last agreed on, and its momentum, are as large as the weights.
    assert step_of(ORDER, strategy=Strategy("diloco"), shares_memory=False, **whole).memory(0).weights == 900
    # On one node the weights are in its memory once; gathered, each rank has a copy.
    assert step_of(ORDER, strategy=sharded).memory(0).weights == 100


def test_ranks_that_share_out_layers() -> None:
    """data(2) x tensor(2), the two replicas of a part on one node: activations are summed between nodes."""
    block = replace(BLOCK, exchanges=((Sum("tensor", 10),), (Sum("tensor", 10), Sum("tensor", 20))))
    whole = {"schedule": accumulate(3), "chunks": [range(3)], "costs": [block] * 3}
    step = step_of(ORDER, **whole, mesh=Mesh({"tensor": 2, "pipeline": 1, "data": 2}))
    assert step.ranks(0) == [0, 1, 2, 3]
    assert step.memory(0) == Memory(weights=150, gradients=300, optimizer=300, activations=90)
    assert step.gradients() == (600, 0)
    # A ring of two nodes carries each array once, those of both groups through one port.
    assert step.exchange_seconds == pytest.approx(3 * 3 * 0.1 * 2 * 40)
    assert step.timeline.makespan == pytest.approx(3 * 3 * 4 + step.exchange_seconds)
    on_nodes = step_of(ORDER, **whole, mesh=Mesh({"data": 2, "pipeline": 1, "tensor": 2}))
    assert on_nodes.exchange_seconds == pytest.approx(3 * 3 * 0.0001 * 2 * 40)
    # One rank is sent each array, and sends the sum.
    assert replace(on_nodes, sums_centrally=True).exchange_seconds == pytest.approx(3 * 3 * 0.001 * 2 * 40)


def test_ranks_that_share_out_experts() -> None:
    """data(2) x experts(2), experts between nodes: tokens travel there and back, and half of the weights are shared."""
    tokens = [AllToAll("experts", num_bytes) for num_bytes in (10, 10, 20)]
    block = replace(BLOCK, exchanges=(tokens[:1], tokens[1:]))
    whole = {"schedule": accumulate(3), "chunks": [range(3)], "costs": [block] * 3}
    step = step_of(ORDER, **whole, mesh=Mesh({"experts": 2, "pipeline": 1, "data": 2, "tensor": 1}))
    assert step.memory(0) == Memory(weights=150, gradients=300, optimizer=300, activations=90)
    # Half of each array stays on its rank; those of both groups go through one port.
    assert step.exchange_seconds == pytest.approx(3 * 3 * 0.1 * 2 * 20)
    also_shared = replace(step, shared_bytes=150)
    # Of two replicas on a node each adds up its part.
    assert also_shared.gradients()[1] - step.gradients()[1] == 150
    assert also_shared.sync_seconds == pytest.approx(step.sync_seconds + 0.1 * 150)


def test_ranks_that_share_out_images() -> None:
    """data(1) x domain(4): of three borders one lies between the nodes. All ranks hold the same weights."""
    block = replace(BLOCK, exchanges=((Borders("domain", 10),), (Borders("domain", 10), AllToAll("domain", 40))))
    whole = {"schedule": accumulate(3), "chunks": [range(3)], "costs": [block] * 3}
    step = step_of(ORDER, **whole, mesh=Mesh({"data": 1, "pipeline": 1, "domain": 4, "tensor": 1}))
    assert step.memory(0) == Memory(weights=150, gradients=300, optimizer=300, activations=90)
    assert step.gradients() == (600, 300)
    # Of what ranks give to every other one, each way 4 of 10 bytes go to the other node, and 4 stay with their rank.
    borders, for_all = 3 * 3 * 2 * 10, 3 * 3 * 10
    assert step.exchanged("domain") == {
        (0, 0): 2 * borders + 2 * for_all,
        (0, 1): borders + 4 * for_all,
        (1, 0): borders + 4 * for_all,
        (1, 1): 2 * borders + 2 * for_all,
    }
    # In the three steps of the latter one, two and one ranks of a node send through its port.
    assert step.exchange_seconds == pytest.approx(3 * 3 * 0.1 * (2 * 10 + 10 + 2 * 10 + 10))


def test_ranks_that_take_turns_are_slower() -> None:
    """On each node are two ranks of one stage: on one core all their passes take twice as long."""
    quick = replace(LINKS, between=Link(0, 0))
    slow = step_of(ORDER, costs=[BLOCK.taking(2)] * 3, links=quick).timeline.makespan
    assert step_of(ORDER, ranks_at_once=1, links=quick).pass_seconds == pytest.approx(slow)
    assert step_of(ORDER, ranks_at_once=2).pass_seconds == pytest.approx(step_of(ORDER).timeline.makespan)


def test_stages_are_slower_while_several_compute() -> None:
    """Two on one node, where two ranks at once are half as fast each as one: as if they took turns."""
    mesh = Mesh({"data": 1, "pipeline": 2, "tensor": 1})
    step = step_of(ORDER, mesh=mesh, links=replace(LINKS, messages=Link(0, 0)), ranks_at_once=1)
    assert step.pass_seconds == pytest.approx(3 * 3 * 4)  # micro-batches, blocks, seconds
    assert step.timeline.makespan < step.pass_seconds
    between = replace(step, ranks_at_once=1.6)  # at once, each is 1.25 times as slow
    both = step.pass_seconds - step.timeline.makespan
    assert between.pass_seconds == pytest.approx(step.timeline.makespan + 0.25 * both)


def test_nodes_on_one_machine_leave_its_cores_to_each_other() -> None:
    """Two containers on one core are like two ranks on one: a stage is only slower while the other computes."""
    quick = Links(Link(0, 0), Link(0, 0), Link(0, 0))
    mesh = Mesh({"data": 1, "pipeline": 2, "tensor": 1})
    apart = step_of(ORDER, mesh=mesh, links=quick, ranks_per_node=1, ranks_at_once=0.5)
    assert apart.pass_seconds == pytest.approx(2 * apart.timeline.makespan)
    assert replace(apart, on_one_machine=True).pass_seconds == pytest.approx(
        3 * 3 * 4
    )  # micro-batches, blocks, seconds


def test_ranks_that_share_cores_do_not_wait_longer_for_the_network() -> None:
    """Counted like computing, the sums of tensor=4 on four hosts with 100 Mbit/s were forecast twice as long."""
    block = replace(BLOCK, exchanges=((Sum("tensor", 10),), (Sum("tensor", 30),)))
    whole = {"schedule": accumulate(3), "chunks": [range(3)], "costs": [block] * 3}
    step = step_of(ORDER, **whole, mesh=Mesh({"tensor": 2, "pipeline": 1, "data": 2}), ranks_at_once=1)
    assert step.exchange_seconds > 0
    assert step.pass_seconds == pytest.approx(2 * 3 * 3 * 4 + step.exchange_seconds)


def test_messages_between_nodes_take_time_from_the_passes_of_both_stages() -> None:
    busy = replace(LINKS, between=replace(LINKS.between, overhead=0.25))
    lengths = [
        [its.end - its.begin for stage in step_of(ORDER, links=links).timeline.stages for its in stage]
        for links in (LINKS, busy)
    ]
    assert lengths[1] == pytest.approx([its + 0.25 for its in lengths[0]])
    on_a_node = ["tensor", "pipeline", "data"]
    assert step_of(on_a_node, links=busy).timeline == step_of(on_a_node).timeline


def test_a_whole_model_sums_its_gradients_during_the_last_backward_pass() -> None:
    mesh = Mesh({"pipeline": 1, "data": 4, "tensor": 1})
    whole = {"mesh": mesh, "schedule": accumulate(1), "chunks": [range(3)]}
    waits = step_of(ORDER, **whole)
    assert waits.seconds > waits.pass_seconds + 10
    overlaps = step_of(ORDER, **whole, strategy=Strategy("all_reduce", overlaps=True))
    assert overlaps.sync_seconds == pytest.approx(waits.sync_seconds - HIDDEN_SHARE * 9)


@pytest.mark.parametrize(
    ("busy", "ranks_at_once", "hidden"), [(0.25, 2, 0.75 * 9), (0.25, 1, 0.5 * 18), (0.5, 1, 0), (3, 2, 0)]
)
def test_only_the_time_in_which_messages_need_no_processor_is_hidden(
    busy: float, ranks_at_once: int, hidden: float
) -> None:
    between = replace(LINKS.between, overhead=busy * LINKS.between.seconds(OVERHEAD_BYTES))
    whole = {"mesh": Mesh({"pipeline": 1, "data": 4, "tensor": 1}), "schedule": accumulate(1), "chunks": [range(3)]}
    waits = step_of(ORDER, **whole, links=replace(LINKS, between=between), ranks_at_once=ranks_at_once)
    overlaps = replace(waits, strategy=Strategy("all_reduce", overlaps=True))
    assert overlaps.sync_seconds == pytest.approx(waits.sync_seconds - HIDDEN_SHARE * hidden)


def test_each_replica_updates_its_part() -> None:
    """Of the node's copy of the weights, or of shards; and where ranks take turns, that too takes longer."""
    mesh = Mesh({"pipeline": 1, "data": 4, "tensor": 1})
    whole = {"mesh": mesh, "schedule": accumulate(1), "chunks": [range(3)]}
    assert step_of(ORDER, **whole).update_seconds == 1.5 / 2
    assert step_of(ORDER, **whole, shares_memory=False).update_seconds == 1.5
    sharded = step_of(ORDER, **whole, shares_memory=False, strategy=Strategy("all_reduce", shard="optimizer"))
    assert sharded.update_seconds == 1.5 / 4
    assert replace(sharded, ranks_at_once=1).update_seconds == 1.5 / 2


def test_the_interval_has_what_repeated_timings_allow() -> None:
    """Passes between 0.8 and 1.5 times as long, messages between nodes 0.5 and 2 times."""
    sure = step_of(ORDER)
    for ends in sure.intervals:
        assert ends == pytest.approx((0.975 * sure.seconds, 1.025 * sure.seconds))
    assert sure.interval[0] < sure.intervals[0][0]
    assert sure.interval[1] > sure.intervals[1][1]  # what it leaves out takes time
    timed = replace(LINKS, between=Link(0, 0.1, (0.5, 2)))
    (fastest, _), (_, slowest) = step_of(ORDER, costs=[replace(BLOCK, spread=(0.8, 1.5))] * 3, links=timed).intervals
    at_best = step_of(ORDER, costs=[BLOCK.taking(0.8)] * 3, links=replace(LINKS, between=Link(0, 0.05)))
    at_worst = step_of(ORDER, costs=[BLOCK.taking(1.5)] * 3, links=replace(LINKS, between=Link(0, 0.2)))
    assert (fastest, slowest) == pytest.approx((0.975 * at_best.seconds, 1.025 * at_worst.seconds))
    assert sure.may_take_as_long_as(step_of(ORDER, costs=[BLOCK.taking(1.03)] * 3))
    assert not sure.may_take_as_long_as(step_of(ORDER, costs=[BLOCK.taking(1.2)] * 3))


def test_ranks_that_share_cores_take_longer_for_their_own_work_too() -> None:
    alone, crowded = (step_of(ORDER, ranks_at_once=cores, overhead=0.25) for cores in (2, 1))
    assert (alone.overhead_seconds, crowded.overhead_seconds) == (0.25, 0.5)
    assert alone.seconds == pytest.approx(step_of(ORDER).seconds + 0.25)


def test_a_link_that_is_used_must_be_known() -> None:
    with pytest.raises(SettingsError, match="needs the speed of every link"):
        _ = step_of(ORDER, links=replace(LINKS, between=None)).seconds
