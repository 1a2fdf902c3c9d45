"""What a schedule puts on each link level."""

from __future__ import annotations

import pytest

from hpctrain.costs.collectives import ALL_REDUCES_BY_MESSAGES, MODELS, Path
from hpctrain.costs.message_schedules import all_reduce, naive, pairwise
from hpctrain.costs.traffic import LINK_COLUMNS, Allocation, Load, Machine, Traffic, all_to_all, one_by_one, traffic_of
from hpctrain.errors import SettingsError


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 13, 16, 64])
@pytest.mark.parametrize("name", ALL_REDUCES_BY_MESSAGES)
def test_with_one_rank_a_node_or_one_node_it_is_the_closed_form(name: str, size: int) -> None:
    path = MODELS[name](size, 1e6)
    apart = traffic_of(all_reduce(name, size, 1e6, 1), Allocation(size, 1))
    together = traffic_of(all_reduce(name, size, 1e6, size), Allocation(size, size))
    for found, nothing in ((apart.between, apart.messages), (together.messages, together.between)):
        assert (found.steps, found.num_bytes) == (path.steps, pytest.approx(path.bytes_carried))
        assert nothing == Load()
    assert apart.queued_bytes == 0


def test_by_hand_two_nodes_of_two() -> None:
    """Recursive doubling: ranks 0 and 1 inside, then 0 with 2 and 1 with 3 over one port."""
    traffic = traffic_of(all_reduce("recursive_doubling", 4, 100.0, 2), Allocation(4, 2))
    assert traffic == Traffic(messages=Load(1, 100), between=Load(1, 100), queued_bytes=100)
    assert dict(zip(LINK_COLUMNS, traffic.row().tolist(), strict=True)) == {
        "messages.alpha": 1,
        "messages.beta": 100,
        "shared.alpha": 0,
        "shared.beta": 0,
        "between.alpha": 1,
        "between.beta": 100,
        "queued.beta": 100,
    }


def test_traffic_adds_up_and_multiplies() -> None:
    one = Traffic(Load(1, 10), Load(2, 20), Load.of(Path(3, 30.0)), 5)
    assert one + one == one * 2
    assert one + Traffic() == one


def test_nodes_are_full_or_the_only_one() -> None:
    assert (Allocation(3, 8).num_nodes, Allocation(3, 8).local_size) == (1, 3)
    assert (Allocation(16, 8).num_nodes, Allocation(16, 8).local_size) == (2, 8)
    with pytest.raises(SettingsError, match="12 ranks with 8 on each node: give a multiple"):
        Allocation(12, 8)


def test_ranks_of_one_machine_share_its_cores_whatever_nodes_they_are_on() -> None:
    def crowd(world_size: int, ranks_per_node: int, machine: Machine) -> tuple[float, float]:
        place = Allocation(world_size, ranks_per_node, machine)
        return place.ranks_per_core, place.neighbours

    assert crowd(64, 8, Machine()) == (1, 7)
    assert crowd(64, 8, Machine(cores=4)) == (2, 3)
    namespaces = Machine(nodes=4, cores=2)
    assert [crowd(size, 1, namespaces) for size in (1, 2, 4, 8)] == [(1, 0), (1, 1), (2, 1), (2, 1)]


@pytest.mark.parametrize(("size", "ranks_per_node"), [(1, 1), (5, 8), (6, 3), (7, 1), (12, 2), (20, 5)])
def test_closed_forms_are_the_sums_over_their_steps(size: int, ranks_per_node: int) -> None:
    ranks = Allocation(size, ranks_per_node)
    assert all_to_all(ranks, 8.0) == traffic_of(pairwise(size, 8.0 * size), ranks)
    assert one_by_one(ranks, 8.0) * 2 == traffic_of(naive(size, 8.0), ranks)
