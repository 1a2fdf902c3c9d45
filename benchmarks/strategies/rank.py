"""One rank of `strategies`, which starts it through mpirun: trains a job, with one contender after the other.

The loop is the same for all. It trains in rounds, and between two rounds all ranks evaluate the model that they have
come to, on the same held-out samples; that is no part of the time.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, replace
from itertools import count
from pathlib import Path

import numpy as np
import torch

import hpctrain
from benchmarks.harness.hosts import INTERFACE
from benchmarks.strategies.contenders import ALONE, CONTENDERS, Contender, Sharing
from benchmarks.strategies.runs import Run
from hpctrain.assembly.divisible import build_stage
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader
from hpctrain.data.open import OpenedData, open_data
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.layout.blocks import block
from hpctrain.nn import torch_loss
from hpctrain.optim.build import build_torch_optimizer
from hpctrain.optim.learning_rate import learning_rate
from hpctrain.train.build_model import create_model
from hpctrain.train.engines.torch_engine import TorchEngine

LONGEST = 2  # times the samples of all others, for a run that has not come to the target


def main() -> None:
    """Train each run, and append what came of it to the file, on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", required=True)
    parser.add_argument("--runs", type=json.loads, required=True, help="list of `Run`s, as dictionaries")
    parser.add_argument("--steps", type=int, required=True, help="global batches of samples to train")
    parser.add_argument("--target", type=float, required=True, help="loss for which a run goes on after these steps")
    parser.add_argument("--every", type=int, required=True, help="steps in a round")
    parser.add_argument("--seconds", type=float, default=0.0, help="of a round without waiting; 0: so many steps too")
    parser.add_argument("--held-out", type=int, required=True, help="samples to evaluate")
    parser.add_argument("--control-groups", default="", help="prefix of control groups, for each rank one")
    parser.add_argument("--until", type=float, default=float("inf"), help="seconds of the epoch: no run begins later")
    parser.add_argument("--address", default="127.0.0.1", help="of rank 0, for Gloo")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("settings", nargs="*", help="of the job: section.key=value")
    asked = parser.parse_args()
    group = hpctrain.init()
    torch.set_num_threads(1)
    data: OpenedData | None = None
    for run in (Run(**its) for its in asked.runs):
        if group.all_reduce(np.array([time.time()]), Op.MAX)[0] > asked.until:
            break
        job = load_job(asked.job, [*asked.settings, f"run.seed={run.seed}"])
        if data is None:
            data = open_data(
                job.data, dtype=job.training.dtype, rank=group.rank, size=group.size, gather=group.comm.gather_objects
            )
        done = train(group, run, job, data, asked)
        if group.rank == 0:
            with asked.out.open("a") as out:
                out.write(json.dumps(asdict(done)) + "\n")
            print(
                f"{run.workload}, {run.place}: {run.contender}: {done.train_seconds:.1f} s, {done.loss[-1]:.3f}",
                flush=True,
            )


def train(group: Group, run: Run, job: Job, data: OpenedData, asked: argparse.Namespace) -> Run:
    """Train the job from its first weights; returns the run with its evaluations. All ranks."""
    contender = CONTENDERS[run.contender]
    model = build_stage(create_model(job, data), None).model
    optimizer = build_torch_optimizer(job.optimizer, model.parameters())
    held_out = _held_out(data, asked.held_out, group)
    curve: dict[str, list[float]] = {name: [] for name in ("seconds", "samples", "loss", "accuracy", "sent")}
    passed = samples = sent = 0.0
    with (
        contender.share(model, optimizer, job, asked.address) as sharing,
        closing(_batches(job, data, group)) as batches,
    ):
        engine = TorchEngine(model, optimizer, loss=torch_loss.LOSSES["cross_entropy"], chunks={0: sharing.model})
        steps, extra, planned = 0, 0, asked.steps * job.training.batch_size
        longest = planned if run.contender == ALONE else LONGEST * planned
        while samples < planned or (samples < longest and min(curve["loss"]) > asked.target):
            extra += int(samples >= planned)
            _enter(asked.control_groups and f"{asked.control_groups}-{group.rank}")
            group.comm.idle_barrier()
            bytes_before, start = _bytes_sent(group), time.perf_counter()
            mine = steps
            while _goes_on(contender, asked, steps - mine, time.perf_counter() - start):
                _step(engine, sharing, next(batches), job, run.factor, group.size, steps)
                steps += 1
            trained = time.perf_counter() - start
            with sharing.consensus():
                there = time.perf_counter() - start
                bytes_after = _bytes_sent(group)
                _enter(asked.control_groups and Path(asked.control_groups).parent)
                sums = _evaluate(engine, held_out, group)
            slowest = group.all_reduce(np.array([trained, there]), Op.MAX)
            totals = group.all_reduce(np.array([float(steps - mine), float(bytes_after - bytes_before)]), Op.SUM)
            samples += totals[0] * job.training.batch_size / group.size
            sent += totals[1]
            curve["seconds"].append(passed + float(slowest[1]))
            passed += float(slowest[0])
            curve["samples"].append(samples)
            curve["sent"].append(sent)
            curve["loss"].append(sums[0])
            curve["accuracy"].append(sums[1])
            if not np.isfinite(sums[0]):
                break
    return replace(run, **curve, train_seconds=passed, extra=extra)


def _enter(control_group: str | Path) -> None:
    """Whose CPU limit holds from now on; "": nothing changes."""
    if control_group:
        Path(control_group, "cgroup.procs").write_text(str(os.getpid()))


def _goes_on(contender: Contender, asked: argparse.Namespace, steps: int, seconds: float) -> bool:
    """Whether a rank makes another step in this round."""
    if contender.waits or not asked.seconds:
        return steps < asked.every
    return seconds < asked.seconds


def _step(engine: TorchEngine, sharing: Sharing, batch: Batch, job: Job, factor: float, size: int, step: int) -> None:
    engine.zero_grad()
    its = engine.forward(batch)
    engine.loss(its)
    engine.backward(its, size / batch.global_size)  # the mean over ranks is then that over samples
    sharing.clip()
    engine.step(factor * learning_rate(job.schedule, job.optimizer.lr, step, job.training.max_steps, size))


def _batches(job: Job, data: OpenedData, group: Group) -> Iterator[Batch]:
    """This rank's part of each, without end."""
    loader = Loader(
        data.train,
        batch_size=job.training.batch_size,
        rank=group.rank,
        size=group.size,
        seed=job.run.seed,
        shuffle=True,
        prefetch=job.data.prefetch,
    )
    for epoch in count():
        yield from loader.epoch(epoch)


def _held_out(data: OpenedData, number: int, group: Group) -> Sequence[Batch]:
    """This rank's part of so many samples, evenly out of the test data."""
    assert data.test is not None
    chosen = np.linspace(0, len(data.test) - 1, min(number, len(data.test))).astype(np.int64)
    mine = chosen[block(len(chosen), group.size, group.rank)]
    parts = [mine[start : start + 32] for start in range(0, len(mine), 32)]
    return [Batch(*data.test.read(ids), ids, len(chosen), 0, 0) for ids in parts]


def _evaluate(engine: TorchEngine, held_out: Sequence[Batch], group: Group) -> tuple[float, float]:
    """Mean loss and accuracy over the samples of all ranks. All ranks."""
    sums = np.zeros(3)
    with engine.evaluating():
        for batch in held_out:
            sums += [*map(float, engine.loss(engine.forward(batch))), len(batch)]
    group.all_reduce(sums, Op.SUM)
    return float(sums[0] / sums[2]), float(sums[1] / sums[2])


def _bytes_sent(group: Group) -> int:
    """By this host over its links, by everybody there; counted by its first rank."""
    if group.local_rank:
        return 0
    links = (line.split(":") for line in Path("/proc/self/net/dev").read_text().splitlines()[2:])
    return sum(int(counts.split()[8]) for name, counts in links if name.strip() == INTERFACE)


if __name__ == "__main__":
    main()
