"""Which ranks of a script draw alike from the global generators, also after a resume."""

import random
import shutil
from itertools import chain, repeat
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import hpctrain

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]
slow = pytest.mark.slow
QUIET = "run.curves=false", "run.count_flops=false", "run.progress=none"


def draw():
    return torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()


def seed_all(seed):
    """None: as in a new process."""
    torch.seed() if seed is None else torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


def rounds(run, shape):
    loader = run.loader(range(8), 4)
    if shape == "epochs":
        for _ in run.epochs(2):
            yield from loader
    elif shape == "passes":
        for _ in range(2):
            yield from loader
    elif shape == "break":
        longer = run.loader(range(16), 4)
        for epoch in run.epochs(3):
            if epoch == 2:
                break
            for _ in longer:
                if longer.index == 2:
                    break
                yield
    elif shape == "endless":
        batches = chain.from_iterable(repeat(loader))
        for _ in run.steps(4):
            yield next(batches)
    else:
        yield from run.steps(4) if shape == "steps" else range(run.num_steps, 4)


def script(folder, seeding="none", shape="epochs", *, limit=0, folds=1, seed=0, **mesh):
    """Returns what the set-up of each fold has drawn, and what the steps of this start have."""
    seed_all(0 if seeding == "before" else None)
    set_ups, steps = [], []
    with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder, seed=seed) as run:
        if seeding == "inside":
            seed_all(run.seed)
        for _ in range(folds):
            set_ups.append(draw())
            model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
            hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=run.world, **mesh)
            if seeding == "replica":
                seed_all(1 + hpctrain.replica(model)[0])
            run.track(model=model)
            for _ in rounds(run, shape):
                steps.append(draw())
                run.step()
                if shape in ("bare", "passes") and run.num_steps == limit:
                    break
            if run.num_steps == limit:
                break
    return set_ups, steps


def num_different(group, draws):
    """For each generator, over all ranks."""
    return [len({*column}) for column in zip(*chain(*group.comm.gather_objects(draws)), strict=True)]


@pytest.mark.parametrize("shape", ["epochs", *(pytest.param(shape, marks=slow) for shape in ("passes", "break"))])
def test_set_ups_draw_alike_and_replicas_differently(group, folder, shape):
    set_ups, steps = script(folder, shape=shape, folds=2)
    assert num_different(group, set_ups) == [2, 2, 2]
    assert num_different(group, steps) == [16, 16, 16]


@slow
def test_the_seed_of_the_run_decides(group, folder):
    first = script(folder / "first", shape="steps")
    assert script(folder / "again", shape="steps") == first
    assert num_different(group, first[1] + script(folder / "other", shape="steps", seed=1)[1]) == [16, 16, 16]


@pytest.mark.parametrize("seeding", ["inside", pytest.param("before", marks=slow)])
def test_a_script_that_seeds_alike_gets_other_noise_only_from_torch_in_a_loader(group, folder, seeding):
    set_ups, steps = script(folder / "loader", seeding, folds=2)
    assert num_different(group, steps) == [16, 8, 8]
    assert num_different(group, script(folder / "steps", seeding, "steps")[1]) == [4, 4, 4]
    seed_all(0)
    for fold in range(2):
        assert set_ups[fold] == draw()
        nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        plain = [draw() for _ in range(4)]
        assert group.rank or steps[4 * fold :][:4] == plain


@slow
def test_replicas_that_differ_keep_their_numbers(group, folder):
    _, steps = script(folder, "replica")
    seed_all(1 + group.rank)
    assert steps == [draw() for _ in range(4)]


@slow
@pytest.mark.parametrize("seeding", ["none", "inside", "replica"])
@pytest.mark.parametrize("shape", ["epochs", "passes", "break", "endless", "steps", "bare"])
def test_a_resumed_script_draws_the_same(folder, seeding, shape):
    folds = 2 if shape in ("epochs", "break") else 1
    set_ups, whole = script(folder / "whole", seeding, shape, folds=folds)
    starts = [script(folder / "parts", seeding, shape, folds=folds, limit=step + 1) for step in range(len(whole))]
    assert [drawn for _, steps in starts for drawn in steps] == whole
    assert starts[-1][0] == set_ups


@slow
@pytest.mark.parametrize(("seeding", "shape"), [("none", "epochs"), ("replica", "epochs"), ("replica", "steps")])
def test_other_ranks_and_meshes_repeat_no_number(group, on_ranks, folder, seeding, shape):
    drawn = []
    for _ in on_ranks(1):
        drawn += script(folder, seeding, shape, limit=1)[1]
    expected = 1
    for limit, stages in (2, 1), (3, 2), (4, 1):
        drawn += script(folder, seeding, shape, limit=limit, pipeline=stages)[1]
        expected += 2 // stages
        assert num_different(group, drawn) == [expected] * 3


@slow
def test_a_finished_run_is_extended_exactly(folder):
    def steps(name, number):
        seed_all(None)
        with hpctrain.Run("test", *QUIET, dir=folder / name) as run:
            return [(draw(), run.step()) for _ in run.steps(number)]

    assert steps("parts", 2) + steps("parts", 4) == steps("whole", 4)


@slow
def test_a_look_at_a_batch_needs_no_other_rank_and_changes_nothing(group, folder):
    seed_all(None)
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        kept = iter(run.loader(range(8), 4))
        next(kept)
        assert num_different(group, [draw()]) == [1, 1, 1]
        run.track(state={})
        loader = run.loader(range(12), 4, False)
        if group.rank == 0:
            next(iter(loader))
        assert num_different(group, [draw()]) == [1, 1, 1]


@slow
def test_stored_branches_are_resumed(group, folder):
    """Two ranks wrote the checkpoint, with `steps(directory, 2)`."""

    def steps(directory, number):
        seed_all(None)
        with hpctrain.Run("test", *QUIET, dir=directory) as run:
            return [(np.random.rand(), run.step()) for _ in run.steps(number)]

    if group.rank == 0:
        shutil.copytree(Path(__file__).parent / "draws_checkpoint", folder / "stored" / "checkpoints")
    group.barrier()
    assert steps(folder / "stored", 4) == steps(folder / "whole", 4)[2:]
