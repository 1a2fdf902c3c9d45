"""The survey of the habit matrix, and the cells that only it can run, because they end a job."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

RECORD = Path(__file__).parents[2] / "parallel/habits/refused_on_some_ranks.txt"
ON_SOME_RANKS = [line.split()[0] for line in RECORD.read_text().splitlines() if line]
FAULTY_HABITS = """
import os, sys, time
sys.path[:0] = ["tests", "tests/parallel"]
import hpctrain
from habits.cells import Cell
from habits.habit import Habit
from habits.meshes import MESHES
from habits.survey import survey

def refuse(*_):
    raise hpctrain.ModelError("no")

def on_second_rank(action):
    def run(model, optimizer, loop):
        loop.note(action() if loop.rank == 1 else 0)
        loop.train(1)
    return run

runs = [*map(on_second_rank, (lambda: 1, lambda: 1 / 0, lambda: os._exit(1), refuse, lambda: 0))]
runs.append(lambda model, optimizer, loop: loop.is_oracle or refuse())
cells = [Cell(Habit("faulty", run), MESHES["data"], "tiny", "one_node") for run in runs]
print(*(outcome.kind for _, outcome in survey(cells)))
asleep = Cell(Habit("asleep", on_second_rank(lambda: time.sleep(600))), MESHES["data"], "tiny", "one_node")
print(*(outcome.kind for _, outcome in survey([asleep], seconds=1)))
"""


@pytest.mark.slow
def test_faults_of_one_rank_do_not_end_the_survey(launch: Callable) -> None:
    source = "import torch._dynamo" + FAULTY_HABITS
    done = launch("python", "-c", source, env={"OMP_NUM_THREADS": "1"}, timeout=300)
    assert done.stdout.split() == ["wrong", "crashed", "crashed", "partly", "right", "refused", "hangs"]


@pytest.mark.slow
@pytest.mark.parametrize("habit", ON_SOME_RANKS)
def test_habits_that_are_refused_on_some_ranks(launch: Callable, habit: str) -> None:
    """With each mesh that is recorded for it. Only two nodes show all refusals."""
    cells = habit, "--on-some-ranks", "--width", "tiny", "--nodes", "two_nodes"
    done = launch("python", "tests/parallel/habits", *cells, timeout=1200)
    assert done.returncode == 0, done.stdout
