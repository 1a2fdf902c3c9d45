"""Loops with `Run` as users write them: each is stopped and continued, and must equal one that was not.

    mpirun -n 2 python tests/support/programs/run_habits.py FOLDER

Those that are exact also equal a plain loop on the global batches. Rank 0 prints the names of those that have passed.
"""

from __future__ import annotations

import signal
import sys
from contextlib import nullcontext, suppress
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpctrain
from hpctrain.data.order import epoch_order
from hpctrain.launch.fast_exit import fast_exit
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

LENGTH, BATCH, EPOCHS = 25, 8, 2  # the last batch has one sample, so other ranks get fillers
GENERATOR = torch.Generator().manual_seed(1)
DATA = TensorDataset(torch.randn(LENGTH, 3, 5, generator=GENERATOR), torch.randn(LENGTH, 2, 5, generator=GENERATOR))
SETTINGS = {
    "bf16": {"precision": "bf16_mixed"},
    "scaler": {"precision": "fp16_mixed"},
    "gossip": {"strategy": "gossip"},
    "local_sgd": {"strategy": "local_sgd"},
}
EXACT = ("sync_batch_norm", "forward_backward", "accumulation", "break", "close", "workers")


def parts(habit):
    torch.manual_seed(0)
    norm = nn.BatchNorm1d(4) if habit in ("sync_batch_norm", "forward_backward") else nn.Identity()
    model = nn.Sequential(nn.Conv1d(3, 4, 1), norm, nn.Tanh(), nn.Conv1d(4, 2, 1))
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def errors(outputs, targets):
    return (outputs - targets).square().mean((1, 2))


def plain(habit):
    model, optimizer = parts(habit)
    for epoch in range(EPOCHS):
        batches = torch.from_numpy(epoch_order(LENGTH, 0, epoch)).split(BATCH)
        for index, ids in enumerate(batches[: 2 if habit == "break" else None]):
            errors(model(DATA[ids][0]), DATA[ids][1]).mean().backward()
            if habit != "accumulation" or index % 2:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


def seed_worker(number):
    torch.manual_seed(number)  # which cannot be pickled itself, once torch's compiler has wrapped it


def script(habit, folder, stop_at=0):
    with hpctrain.Run(habit, "run.curves=false", "run.progress=none", dir=folder) as run:
        model, optimizer = parts(habit)
        model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
        model, optimizer = hpctrain.distribute(model, optimizer, **SETTINGS.get(habit, {}))
        scaler = torch.amp.GradScaler("cpu", 64.0, growth_interval=3, enabled=habit == "scaler")
        workers = {
            "num_workers": 2,
            "persistent_workers": True,
            "pin_memory": True,
            "worker_init_fn": seed_worker,
        }
        loader = run.loader(DATA, BATCH, **(workers if habit == "workers" else {}))
        run.track(model=model, optimizer=optimizer, scaler=scaler)
        for _ in run.epochs(EPOCHS):
            for inputs, targets in loader:
                if habit == "break" and loader.index == 2:
                    break
                if habit == "forward_backward":
                    loss = hpctrain.forward_backward(model, errors, inputs, targets)
                else:
                    scaler.scale(loss := run.mean(errors(model(inputs), targets))).backward()
                if habit == "accumulation" and not (loader.index % 2 or loader.is_last):
                    continue
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
                if run.num_steps + 1 == stop_at:
                    signal.raise_signal(signal.SIGUSR1)
                run.step(loss=loss)
        if habit == "close":
            hpctrain.close(model)
        with nullcontext() if habit == "close" else hpctrain.consensus(model):
            return {name: value.clone() for name, value in model.state_dict().items()}


def check(habit, folder):
    whole = script(habit, folder / "whole")
    for stop_at in (2, 3):
        with suppress(SystemExit):
            script(habit, folder / "stopped", stop_at)
            raise AssertionError(f"{habit} has not stopped")
    for _ in range(2):  # the second time it is complete
        torch.testing.assert_close(
            script(habit, folder / "stopped"), whole, rtol=0, atol=0, msg=f"{habit}: {{}}".format
        )
    if habit in EXACT:
        torch.testing.assert_close(whole, dict(plain(habit)), msg=f"{habit}, plain: {{}}".format)


if __name__ == "__main__":
    leave_compiler_unloaded()
    for name in sys.argv[2:] or (*EXACT, *SETTINGS):
        check(name, Path(sys.argv[1], name))
        if hpctrain.init().rank == 0:
            print("passed", name, flush=True)
    fast_exit(0)
