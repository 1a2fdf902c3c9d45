"""How often all ranks wait for each other in a start, a save and a resume."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import torch

import hpctrain
from hpctrain.run import lifecycle
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.start.load import load_continued
from hpctrain.run.step_end import StepEnd
from hpctrain.train.run import run_job, run_of

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2), pytest.mark.needs_mpi]
SETTINGS = ("run.curves=false", "run.progress=none", "checkpoint.every_steps=1")


@pytest.fixture
def counts(world, nodes, monkeypatch):
    """The gathers and idle barriers of any group: their total, and those in the last call of some functions."""
    counted = Counter()

    def count_calls(collective):
        def call(comm, *arguments, **options):
            counted["total"] += comm.size > 1
            return collective(comm, *arguments, **options)

        return call

    def count_inside(function):
        def call(*arguments, **options):
            before = counted["total"]
            counted.setdefault(f"before {function.__name__}", before)
            result = function(*arguments, **options)
            counted[function.__name__] = counted["total"] - before or counted[function.__name__]
            return result

        return call

    for name in ("gather_objects", "idle_barrier"):
        monkeypatch.setattr(type(world.comm), name, count_calls(getattr(type(world.comm), name)))
    for owner, name in ((StepEnd, "save"), (lifecycle, "find_checkpoint"), (ModelState, "load")):
        monkeypatch.setattr(owner, name, count_inside(getattr(owner, name)))
    return counted


def job(world, folder, steps):
    settings = [*SETTINGS, "run.resume=auto", f"run.dir={folder}", "model.kind=mlp", f"training.max_steps={steps}"]
    loaded = load_continued(None, settings, world.group.size, by_mpi=True)
    run_job(run_of(loaded.job, world), loaded)


def loop(world, folder, steps):
    with hpctrain.Run("test", *SETTINGS, f"training.max_steps={steps}", dir=folder) as run:
        model = torch.nn.Linear(4, 4).to(run.device)
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()), group=world.group)
        loader = run.loader(torch.ones(64, 4), 8)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for inputs in loader:
                optimizer.zero_grad()
                run.mean(model(inputs.to(run.device))).backward()
                optimizer.step()
                run.step()
    hpctrain.close(model)


@pytest.mark.parametrize(
    ("train", "on_one_node", "on_two"), [(job, (78, 8, 16), (57, 8, 23)), (loop, (55, 14, 21), (37, 14, 38))]
)
def test_start_save_and_resume(world, nodes, folder, counts, monkeypatch, train, on_one_node, on_two):
    """A start lasts to the end of the first step. The save is the last one, and a resume finds and loads it."""
    placed = replace(world, group=nodes, comm=nodes.comm)
    monkeypatch.setattr(lifecycle, "joined_world", lambda: placed)
    train(placed, folder, 3)
    start, save = counts["before save"], counts["save"]
    train(placed, folder, 4)
    found = start, save, counts["find_checkpoint"] + counts["load"]
    limits = on_one_node if nodes.num_nodes == 1 else on_two
    assert all(0 < count <= most for count, most in zip(found, limits, strict=True)), found
