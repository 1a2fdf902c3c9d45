"""A loop with `Run` whose loader has workers, and a fault that happens once.

    mpirun -n 2 python tests/support/programs/run_with_workers.py FOLDER FAULT [START_METHOD]

Rank 0 prints the final weight, which is the sum over all steps of the step's number times the mean of its samples.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch

import hpctrain
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

FOLDER, FAULT = Path(sys.argv[1]), sys.argv[2]


class Numbers(torch.utils.data.Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        if index == 25 and FAULT == "sample":
            raise OSError("the file is cut short")
        if index == 25 and FAULT == "worker":
            os.kill(os.getpid(), signal.SIGKILL)
        return torch.tensor([float(index)], dtype=torch.float64)


def signal_all():
    """This rank, its workers and their helpers, as Slurm does."""
    assert multiprocessing.active_children()
    command = f"kill -{signal.Signals[FAULT.removesuffix('-early')].value} -{os.getpid()}"
    subprocess.run(["sh", "-c", command], check=True, start_new_session=True)


def die_before_publishing(event, arguments):
    if event == "os.rename" and str(arguments[1]).endswith("step-00000006"):
        os.kill(os.getpid(), signal.SIGKILL)


def terminate_own_process():
    process = multiprocessing.get_context("forkserver").Process(target=time.sleep, args=(30,))
    process.start()
    process.terminate()
    process.join()
    print(f"exit code {process.exitcode}")


if FAULT == "top":
    hpctrain.init()

if __name__ == "__main__":
    leave_compiler_unloaded()
    if os.getpgid(0) != os.getpid():  # not the launcher's
        os.setpgid(0, 0)
    if FAULT == "save":
        sys.addaudithook(die_before_publishing)
    if FAULT.endswith("-early"):  # while the workers start
        start = torch.utils.data.DataLoader.__iter__
        torch.utils.data.DataLoader.__iter__ = lambda loader: (start(loader), signal_all())[0]
    with hpctrain.Run("test", "run.curves=false", "checkpoint.every_steps=3", dir=FOLDER) as run:
        model = torch.nn.Linear(1, 1, bias=False).double()
        torch.nn.init.zeros_(model.weight)
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 1.0, maximize=True))
        options = {"multiprocessing_context": sys.argv[3], "persistent_workers": True} if sys.argv[3:] else {}
        numbers = Numbers()
        numbers.model = model  # so workers that are not forked get a pickled copy of it
        loader = run.loader(numbers, 6, shuffle=False, num_workers=1, **options)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                run.mean(model(batch) * (run.num_steps + 1)).backward()
                optimizer.step()
                if run.num_steps == 1 and FAULT in ("SIGTERM", "SIGUSR1"):
                    signal_all()
                run.step()
        if run.world.rank == 0:
            print(f"weight {model.weight.item():.6f}")
    if FAULT == "own-process":
        terminate_own_process()
