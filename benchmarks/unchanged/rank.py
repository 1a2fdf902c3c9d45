"""A script that makes steps when it has its turn: `-m benchmarks.unchanged.rank (loop|lightning) SOCKET`."""

from __future__ import annotations

import os
import sys
import time
from itertools import pairwise
from multiprocessing.connection import Client
from statistics import median
from typing import Any

import torch

from benchmarks.harness.models import Workload, cnn

STEPS_PER_TURN = 5


class Turns:
    """Sends the median seconds of the steps of a turn, and sleeps until the next."""

    def __init__(self, address: str) -> None:
        self._connection = Client(address)
        self._times: list[float] = []

    def before_step(self) -> bool:
        """Returns whether to go on."""
        self._times.append(time.perf_counter())
        if len(self._times) <= STEPS_PER_TURN:
            return True
        self._connection.send(median(end - start for start, end in pairwise(self._times)))
        goes_on = self._connection.recv()
        self._times = [time.perf_counter()]
        return goes_on


def loop(work: Workload, turns: Turns) -> None:
    torch.distributed.init_process_group("gloo")
    model, optimizer = torch.nn.parallel.DistributedDataParallel(work.model), work.optimizer()
    while turns.before_step():
        optimizer.zero_grad()
        work.loss(model).backward()
        optimizer.step()
    torch.distributed.destroy_process_group()


def fit(work: Workload, turns: Turns) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def configure_optimizers(self) -> torch.optim.Optimizer:
            return work.optimizer()

        def training_step(self, _: Any) -> torch.Tensor:
            self.trainer.should_stop = not turns.before_step()
            return work.loss(self.model)

    module = Module()
    module.model = work.model
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), max_epochs=-1, **quiet)
    trainer.fit(module, torch.utils.data.DataLoader(range(10_000)))


if __name__ == "__main__":
    train = loop if sys.argv[1] == "loop" else fit
    train(cnn(int(os.environ["RANK"])), Turns(sys.argv[2]))
