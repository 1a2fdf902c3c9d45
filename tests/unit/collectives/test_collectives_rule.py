"""What "auto" chooses by its rule, and what the sums of training choose by the packaged tables."""

from __future__ import annotations

import itertools
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hpctrain.collectives.all_reduce import ALGORITHMS, agreed_thresholds, applicable
from hpctrain.collectives.tuning.file import packaged_tables, read
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.table import TuningTable
from hpctrain.collectives.tuning.thresholds import Thresholds
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.layout.topology import Topology

OPEN_MPI, LOCAL = "Open MPI 5.0.11", "local shared memory"
LIBRARIES = [OPEN_MPI, "MPICH 5.0.2", "Intel MPI 2021.18", LOCAL]
PROCESSORS = ["AMD EPYC 7763 64-Core Processor", "Intel(R) Xeon(R) Platinum 8480+", "Neoverse-V2"]
SHAPES = [Shape(*numbers) for numbers in itertools.product((1, 3, 16), (1, 2, 3, 8, 64), (False, True))]
SIZES = [2**power for power in range(31)]
RELEASED = json.loads(Path(__file__).with_name("stable_choices.json").read_text())
"""The algorithms of the sums of training in 0.6.0, each with the largest of `SIZES` that it is used for."""


def nodes_of(library: str, shape: Shape) -> Any:
    """What rank 0 of a group of this shape knows."""
    topology = Topology(tuple(node for node in range(shape.num_nodes) for _ in range(shape.ranks_per_node)))
    comm = SimpleNamespace(
        rank=0,
        size=shape.num_nodes * shape.ranks_per_node,
        library=library,
        native=None if library == LOCAL else object(),
        gather_objects=lambda value: [value],
    )
    return SimpleNamespace(comm=comm, topology=topology)


def choices(
    library: str, shape: Shape, processor: str = "", site: tuple[TuningTable, ...] = ()
) -> tuple[Thresholds, ...]:
    """The thresholds of "auto" and of STABLE."""
    return agreed_thresholds(nodes_of(library, shape), Tuning(site, shape.crowded, processor))


def largest_sizes(thresholds: Thresholds) -> list[list[Any]]:
    return [[name, max(sizes)] for name, sizes in itertools.groupby(SIZES, thresholds.at)]


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("processor", PROCESSORS)
def test_auto_sums_in_shared_memory_on_one_node(library: str, processor: str) -> None:
    for ranks, crowded in [(2, False), (3, False), (8, False), (3, True), (64, True)]:
        auto, _ = choices(library, Shape(1, ranks, crowded), processor)
        assert auto.names == ("node_shared",)


def test_many_ranks_with_their_own_cores_use_mpi_if_they_have_it() -> None:
    assert choices(OPEN_MPI, Shape(1, 9, False))[0].names == ("native",)
    assert choices(LOCAL, Shape(1, 9, False))[0].names == ("node_shared",)


def test_between_nodes_only_single_ranks_avoid_shared_memory() -> None:
    several, _ = choices(OPEN_MPI, Shape(3, 2, False))
    assert largest_sizes(several) == [["hierarchical", 2**16], ["few_steps", 2**30]]
    single, _ = choices(OPEN_MPI, Shape(4, 1, False))
    assert largest_sizes(single) == [["hierarchical", 2**16], ["few_steps", 2**20], ["ring", 2**30]]


@pytest.mark.parametrize("library", LIBRARIES)
def test_auto_chooses_only_what_the_ranks_can_use(library: str) -> None:
    for shape in SHAPES:
        auto, _ = choices(library, shape)
        assert set(auto.names) <= set(applicable(nodes_of(library, shape))), shape


@pytest.mark.parametrize("library", LIBRARIES)
def test_no_table_that_lacks_times_of_an_algorithm_decides_for_auto(
    library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a table can never choose that algorithm, however fast it has become."""

    def marked_if_incomplete(table: TuningTable) -> TuningTable:
        names = applicable(nodes_of(table.library, table.shape))
        if all(all(table.seconds.get(name, [None])) for name in names):
            return table
        return replace(table, thresholds=Thresholds((), ("naive",)), seconds={"naive": (1.0,) * len(table.sizes)})

    tables = tuple(map(marked_if_incomplete, packaged_tables()))
    monkeypatch.setattr("hpctrain.collectives.tuning.tuning.packaged_tables", lambda: tables)
    found = [choices(library, shape, processor) for shape in SHAPES for processor in PROCESSORS]
    assert any("naive" in stable.names for _, stable in found), "the marked tables are not read at all"
    assert not any("naive" in auto.names for auto, _ in found)


@pytest.mark.parametrize("library", RELEASED)
def test_sums_of_training_keep_the_algorithms_of_the_release(library: str) -> None:
    """Another algorithm would add in another order, and so change the weights of the same job."""
    for processor, by_shape in RELEASED[library].items():
        for words, expected in by_shape.items():
            num_nodes, ranks_per_node, cores = words.split()
            shape = Shape(int(num_nodes), int(ranks_per_node), crowded=cores == "crowded")
            _, stable = choices(library, shape, processor)
            assert largest_sizes(stable) == expected, (processor, words)


def test_two_ranks_of_a_node_train_with_the_choice_of_auto() -> None:
    """`tests/parallel/collectives/test_all_reduce.py` shows that they get the same bits from every algorithm."""
    _, stable = choices(OPEN_MPI, Shape(1, 2, False), "AMD EPYC")
    assert stable.names == ("node_shared",)


def test_a_file_decides_for_its_sizes_and_the_rule_for_the_others() -> None:
    measured = next(table for table in packaged_tables() if table.library == OPEN_MPI)
    site = replace(measured, sizes=(64, 1024), seconds={"native": (1.0, 1.0)}, thresholds=Thresholds((), ("tree",)))
    auto, _ = choices(OPEN_MPI, site.shape, site=(site,))
    assert largest_sizes(auto) == [["node_shared", 32], ["tree", 1024], ["node_shared", 2**30]]
    for library, shape in [("MPICH 5.0.2", site.shape), (OPEN_MPI, Shape(4, 2, False))]:
        assert choices(library, shape, site=(site,)) == choices(library, shape)


@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parents[2].glob("releases/*/tuning.json")), ids=lambda path: path.parent.name
)
def test_a_file_of_a_release_keeps_its_choice(path: Path) -> None:
    for table in read(path, ALGORITHMS):
        auto, stable = choices(table.library, table.shape, site=(table,))
        for size in table.sizes:
            assert auto.at(size) == stable.at(size) == table.thresholds.at(size)
