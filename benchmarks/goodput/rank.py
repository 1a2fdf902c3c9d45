"""A rank that trains until it is killed: `-m benchmarks.goodput.rank CONTENDER FOLDER SECONDS_BETWEEN_KILLS`."""

from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from itertools import count
from math import sqrt
from pathlib import Path
from statistics import median, median_high
from typing import Any

import torch
from torch import distributed, nn

from benchmarks.harness.models import Workload, adam, gpt


def timed_step(step: int, work: Workload, model: nn.Module, optimizer: torch.optim.Optimizer, log: Path) -> float:
    """Add a line with the fields of `TimedStep` to the log; returns the seconds."""
    began = time.monotonic()
    optimizer.zero_grad()
    work.loss(model).backward()
    optimizer.step()
    with log.open("a") as file:
        file.write(f"{os.getpid()} {step} {began} {time.monotonic()}\n")
    return time.monotonic() - began


def with_hpctrain(folder: Path) -> None:
    """All settings have their defaults."""
    import hpctrain

    with hpctrain.Run("gpt", dir=folder / "run") as run:
        work = gpt(run.world.rank)
        model, optimizer = hpctrain.distribute(work.model, adam(work.model.parameters()))
        run.track(model=model, optimizer=optimizer)
        for step in run.steps(10**9):
            timed_step(step, work, model, optimizer, folder / f"steps-{run.world.rank}")
            run.step()


def with_ddp(folder: Path, seconds_between_kills: float) -> None:
    """Rank 0 saves at the interval of Young and Daly. It does not sync: the page cache outlives a killed rank."""
    distributed.init_process_group("gloo")
    rank, checkpoint = distributed.get_rank(), folder / "checkpoint.pt"
    work = gpt(rank)
    optimizer, first, interval, costs, steps = adam(work.model.parameters()), 0, 3, [], []
    if checkpoint.exists():
        weights, moments, first, interval, costs = torch.load(checkpoint)
        work.model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    model, due = nn.parallel.DistributedDataParallel(work.model, gradient_as_bucket_view=True), first + interval
    writer = ThreadPoolExecutor(1)
    written = writer.submit(lambda: 0.0)
    for step in count(first):
        steps.append(timed_step(step, work, model, optimizer, folder / f"steps-{rank}"))
        if step + 1 < due:
            continue
        if rank == 0:
            began = time.monotonic()
            state = deepcopy((work.model.state_dict(), optimizer.state_dict(), step + 1, interval, costs))
            # All cores train, so the last write has delayed the steps by its processor time.
            costs.append(time.monotonic() - began + (written.result() if written.done() else 0.0))
            written = writer.submit(write, state, checkpoint)
            cost = median_high(costs)  # the first save of a start has no earlier write
            interval = max(1, round((sqrt(2 * cost * seconds_between_kills) - cost) / median(steps)))
        distributed.broadcast(told := torch.tensor(interval), 0)
        due += int(told)


def write(state: Any, checkpoint: Path) -> float:
    """A kill leaves the last checkpoint whole. Returns the processor seconds."""
    draft, began = checkpoint.with_suffix(".new"), time.thread_time()
    torch.save(state, draft)
    os.replace(draft, checkpoint)
    return time.thread_time() - began


if __name__ == "__main__":
    if sys.argv[1] == "torchrun":
        with_ddp(Path(sys.argv[2]), float(sys.argv[3]))
    else:
        with_hpctrain(Path(sys.argv[2]))
