"""A loop with workers and its own directory, then `fit`: `killed_torch_runs.py START_METHOD [kill]`.

With `kill`, rank 0 is killed once in each, when a standby launch is there. Prints the weights.
"""

import os
import signal
import sys
import time
from itertools import count
from pathlib import Path

import torch

import hpctrain
from hpctrain.launch.supervision import supervision

SAVES = ("run.curves=false", "checkpoint.snapshot_seconds=1e-9")


def die_once(place):
    if "kill" in sys.argv and hpctrain.init().rank == 0 and not Path(place).exists():
        inodes = {line.split()[4] for line in Path("/proc/self/maps").read_text().splitlines() if "/dev/shm/" in line}
        Path(place).write_text(" ".join(file.path for file in os.scandir("/dev/shm") if str(file.inode()) in inodes))
        while not supervision().read_orders().imports:
            time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)


class Squares(torch.utils.data.Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.rand(3) + index / 48, torch.tensor([(index / 48) ** 2])


class Regression(hpctrain.Task):
    calls = count()

    def model(self):
        return torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(3, 1))

    def datasets(self):
        return Squares(), Squares()

    def loss(self, outputs, batch):
        if next(self.calls) == 6:
            die_once("killed in fit")
        return (outputs - batch[1]).square().mean(1)


if __name__ == "__main__":
    torch.manual_seed(0)
    with hpctrain.Run("loop", *SAVES, dir="own") as run:
        model = Regression().model()
        model, optimizer = hpctrain.distribute(model, torch.optim.Adam(model.parameters()))
        loader = run.loader(Squares(), 6, num_workers=1, multiprocessing_context=sys.argv[1])
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for inputs, targets in loader:
                optimizer.zero_grad()
                run.mean((model(inputs) - targets).square()).backward()
                optimizer.step()
                if run.num_steps == 3:
                    die_once("killed in the loop")
                run.step()
    fitted = hpctrain.fit(Regression(), *SAVES, "training.epochs=2", "training.batch_size=6")
    if run.world.rank == 0:
        print("restarts", run.summary["restarts"], fitted.summary["restarts"])
        print("weights", model[1].weight.tolist(), fitted.summary["weights_sha256"])
