"""Each cell of the matrix equals one process, or is refused on all ranks as recorded.

The first fault ends the run. To list all, use `python tests/parallel/habits`.
"""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from support.pairs import covering

from habits import refusals
from habits.cells import Cell, CellRun, cells_of
from habits.habit import Habit, all_habits
from habits.loop import DEVICE
from habits.meshes import Mesh
from habits.random_cells import mesh_of, random_cell
from hpctrain import CommunicationError, Group, InputError

REFUSED, ON_SOME_RANKS = refusals.read(refusals.REFUSED), refusals.read(refusals.ON_SOME_RANKS)
SEED, SHARE, RANDOM_MODULES = (0, 1 / 3, 4) if DEVICE == "cpu" else (1, 1 / 10, 0)  # CI runs a third


def cells(habit: Habit) -> list[Cell]:
    """Without those that end a job: tests/system/parallel/test_habit_survey.py runs them."""
    return [cell for cell in cells_of([habit]) if not cell.is_in(ON_SOME_RANKS)]


def share() -> list[Cell]:
    """A cell of about `SHARE` of the habits, more often a cheap one. It stays the same when habits are added."""
    chosen = []
    for habit in all_habits().values():
        random, candidates = Random(f"{SEED} {habit.name}"), cells_of([habit])
        weights = [(1 if cell.width == "wide" else 4) * (1 if cell.mesh.ranks == 4 else 4) for cell in candidates]
        if random.random() < SHARE and "compile" not in habit.name:  # the compiler takes seconds to start
            chosen += random.choices(candidates, weights)
    return [cell for cell in chosen if not cell.is_in(ON_SOME_RANKS)]


def kind_of(mesh: Mesh) -> str:
    """Meshes of one kind share most of their code, so the habits take turns on them."""
    if mesh.ranks == 4:
        return "4 ranks"
    if mesh.name == "shard_parameters":
        return mesh.name
    return next(filter(mesh.has, ("tensor", "pipeline", "domain", "shard")), "data")


def goals(cell: Cell) -> set[object]:
    """A habit meets each width, one node and two, and each kind of mesh."""
    return {cell.width, cell.nodes, kind_of(cell.mesh)}


def on(ranks: int, value: object, name: str, *marks: Any) -> Any:
    exactly = pytest.mark.mpi(min_size=ranks), pytest.mark.most_ranks(ranks)
    return pytest.param(value, id=name, marks=[*exactly, *marks])


def check(cell: Cell, group: Group) -> None:
    is_recorded = cell.is_in(REFUSED)
    run, refusal = CellRun(cell, group), None
    try:
        assert not (difference := run.difference()), f"{cell}: {difference}"
    except Exception as error:
        if not (is_recorded and isinstance(error, InputError | CommunicationError)):
            error.add_note(f"in the cell {cell}")
            raise
        refusal = error
    are_causes = group.comm.gather_objects(refusal and isinstance(refusal, InputError))
    if are_causes == [None] * group.size:
        assert not (is_recorded and cell.shows_refusals), f"{cell} is no longer refused: --record it"
    else:
        assert None not in are_causes, f"{cell} is refused on some ranks only: {refusal}"
        assert any(are_causes), f"{cell}: {refusal}"
    run.close()


@pytest.mark.parametrize("cell", [on(cell.mesh.ranks, cell, str(cell)) for cell in share()])
def test_a_share_of_the_cells(group: Group, cell: Cell) -> None:
    check(cell, group)


@pytest.mark.slow
@pytest.mark.needs_mpi
@pytest.mark.not_emulated
@pytest.mark.parametrize(
    "habit", [on(ranks, habit, f"{name}-on_{ranks}") for name, habit in all_habits().items() for ranks in (2, 4)]
)
def test_every_kind_of_mesh(group: Group, habit: Habit) -> None:
    for cell in covering(cells(habit), goals):
        if cell.mesh.ranks == group.size:
            check(cell, group)


@pytest.mark.parametrize(
    "seed",
    [on(mesh_of(seed).ranks, seed, str(seed), *[pytest.mark.slow] * (seed >= RANDOM_MODULES)) for seed in range(40)],
)
def test_random_modules(group: Group, seed: int) -> None:
    """Run one alone with `python tests/parallel/habits --random SEED`."""
    check(random_cell(seed), group)
