"""The ranks of a replica draw alike; replicas, passes and seeds do not."""

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset, get_worker_info

import hpctrain

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]
QUIET = "run.curves=false", "run.count_flops=false"


def draw():
    return np.random.rand(), random.random()


class Hook(hpctrain.Callback):
    def __init__(self):
        self.draws = []

    def on_step(self, run, model, metrics):
        self.draws += draw()


class Noisy(hpctrain.Task):
    def __init__(self):
        self.draws, self.hook = [], Hook()

    def model(self):
        return nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))

    def datasets(self):
        return TensorDataset(torch.randn(8, 4), torch.randn(8, 4)), None

    def inputs(self, batch):
        self.draws += draw()
        return batch[0] + sum(self.draws[-2:])

    def loss(self, outputs, batch):
        return (outputs - batch[1] + sum(draw())).square().mean(1)

    def callbacks(self):
        return [self.hook]


def fit(task, folder, epochs, *settings):
    training = "training.batch_size=4", f"training.epochs={epochs}"
    result = hpctrain.fit(task, *QUIET, *training, f"run.dir={folder}", "run.resume=auto", *settings)
    return hpctrain.state_dict(result.model)["model"]


@pytest.mark.parametrize("stages", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_numpy_and_random_in_a_task(group, folder, stages):
    mesh, whole, continued = f"parallel.pipeline={stages}", Noisy(), Noisy()
    expected = fit(whole, folder / "whole", 2, mesh)
    fit(Noisy(), folder / "stopped", 1, mesh)
    torch.testing.assert_close(fit(continued, folder / "stopped", 2, mesh), expected, rtol=0, atol=0)
    first, second = group.comm.gather_objects(whole.draws[-8:])
    assert len({*first, *second}) == 16 // stages
    first, second = group.comm.gather_objects(whole.hook.draws)
    assert first == second
    assert len({*first}) == 8
    assert continued.hook.draws == first[4:]


class WorkerSeeds:
    def __len__(self):
        return 2

    def __getitem__(self, index):
        return get_worker_info().seed


class SeedStream(IterableDataset):
    def __iter__(self):
        return iter([self.seed] * 2)


def keep_seed(_):
    get_worker_info().dataset.seed = torch.initial_seed()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dataset", "stages", "expected"), [(WorkerSeeds, 1, 8), (WorkerSeeds, 2, 4), (SeedStream, 1, 4)]
)
def test_seeds_of_workers(group, folder, dataset, stages, expected):
    seeds = set()
    for seed in (0, 1):
        with hpctrain.Run("seeds", *QUIET, dir=folder / str(seed), seed=seed) as run:
            model = Noisy().model()
            model, optimizer = hpctrain.distribute(
                model, torch.optim.SGD(model.parameters(), 0.1), pipeline=stages, group=group
            )
            run.track(model=model, optimizer=optimizer)
            loader = run.loader(dataset(), 2, num_workers=1, worker_init_fn=keep_seed)
            for _ in run.epochs(2):
                for batch in loader:
                    seeds.update(group.comm.gather_objects(int(batch[0])))
                    run.step()
    assert len(seeds) == expected
