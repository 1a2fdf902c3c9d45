"""A stored checkpoint of a script, with the format 1 of its tracked objects, is continued by every later version.

Two ranks wrote `script_checkpoint/` with `script(folder, "training.max_steps=4")`. Do not write it again.
"""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import numpy as np
import pytest
import torch

import hpctrain

STORED = Path(__file__).with_name("script_checkpoint")
POINTS = torch.arange(20, dtype=torch.float64).reshape(10, 2).sin()


class Scales(torch.utils.data.IterableDataset):
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield 1 + self.position / 100

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def script(folder, *settings):
    with hpctrain.Run("test", "run.curves=false", "run.progress=none", *settings, dir=folder) as run:
        torch.manual_seed(0)
        model = torch.nn.Linear(2, 1).double()
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters(), 0.1), group=run.world)
        scheduler, generator = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9), np.random.default_rng(1)
        kept = {"steps": (), "best": float("inf"), "half": torch.zeros(2, dtype=torch.bfloat16)}
        loader, scales = run.loader(POINTS, 4), iter(run.loader(Scales(), 4))
        own = [run.world.rank]
        run.track(model=model, optimizer=optimizer, scheduler=scheduler, generator=generator, kept=kept, own=own)
        first_step = run.num_steps
        for _ in run.epochs(2):
            for points in loader:
                scale = run.mean(next(scales))
                optimizer.zero_grad()
                (scale * run.mean((model(points) - generator.random() - torch.rand(())) ** 2)).backward()
                optimizer.step()
                scheduler.step()
                kept["steps"] += (run.num_steps,)
                kept["half"] += 1
                run.step()
        return first_step, {**model.state_dict()}, kept


@pytest.mark.most_ranks(2)
def test_the_stored_checkpoint_of_a_script_is_continued(group, on_ranks, folder):
    if group.rank == 0:
        shutil.copytree(STORED, folder / "stored" / "checkpoints")
    group.barrier()
    first_step, *continued = script(folder / "stored")
    assert first_step == 4
    for _ in on_ranks(1):  # the ranks of the stored run go on drawing alike; those of a new one would not
        torch.testing.assert_close(continued, [*script(folder / "whole")[1:]], rtol=1e-12, atol=0)


def prefetched(batches):
    batches = iter(batches)
    current = next(batches)
    for following in batches:
        yield current
        current = following
    yield current


def sampled(folder, stop=None):
    """Returns the samples of each step. Two ranks wrote `sampler_checkpoint/` with `stop=8`."""
    with hpctrain.Run("test", "run.curves=false", "run.progress=none", dir=folder) as run:
        sampler = torch.utils.data.WeightedRandomSampler(range(1, 11), 10, generator=torch.Generator().manual_seed(1))
        loader, seen = run.loader(torch.arange(10), 2, sampler=sampler), []
        for _ in run.epochs(3):
            for batch in prefetched(loader):
                seen.append(run.gather(batch).tolist())
                if len(seen) == stop:
                    signal.raise_signal(signal.SIGUSR1)
                run.step()
        return seen


@pytest.mark.most_ranks(2)
def test_the_stored_place_of_a_sampler_behind_a_prefetcher_is_continued(group, folder):
    if group.rank == 0:
        shutil.copytree(STORED.with_name("sampler_checkpoint"), folder / "stored" / "checkpoints")
    group.barrier()
    assert sampled(folder / "stored") == sampled(folder / "whole")[8:]
