"""A script for torchrun that does not import the package. It saves every 5 steps, and suffers a fault on request."""

import argparse
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=12)
parser.add_argument("--fault", choices=["raise", "kill", "hang", "freeze", "wait"])
parser.add_argument("--faults", type=int, default=1, help="the launches that have it, in their 7th step")
parser.add_argument("--rank", type=int, default=1, help="that has it")
parser.add_argument("--forgets", action="store_true", help="begin again at each start")
parser.add_argument("--handles", help="a signal, at which it saves and exits")
parser.add_argument("--optimizer", default="Adam")


def read_from_dead_disk():
    time.sleep(600)


def suffer(fault):
    if fault == "raise":
        raise ValueError("a bad sample")
    if fault == "hang":
        read_from_dead_disk()
    os.kill(os.getpid(), signal.SIGKILL if fault == "kill" else signal.SIGSTOP)


def train(given, rank):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = getattr(torch.optim, given.optimizer)(model.parameters(), 0.01)
    done = 0
    if Path("last.pt").exists() and not given.forgets:
        done, weights, moments = torch.load("last.pt")
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)

    def save():
        if rank == 0:
            torch.save((done, model.state_dict(), optimizer.state_dict()), "new.pt")
            os.replace("new.pt", "last.pt")

    def save_and_exit(*_):
        save()
        print(f"rank {rank} has heard")
        sys.exit(0)

    if given.handles:
        signal.signal(getattr(signal, given.handles), save_and_exit)
    has_fault = given.fault and rank == given.rank and int(os.environ["TORCHELASTIC_RESTART_COUNT"]) < given.faults
    for number in range(given.steps - done):
        if has_fault and number >= 6 and given.fault == "wait":
            print("waits")
            time.sleep(3)
        elif has_fault and number == 6:
            suffer(given.fault)
        optimizer.zero_grad()
        model(torch.tensor([done % 3, rank + 1.0])).square().backward()
        optimizer.step()
        done += 1
        if done % 5 == 0:
            save()
    if rank == 0:
        Path("result.txt").write_text(repr(model.module.weight.tolist()))


def main():
    given = parser.parse_args()
    Path("work").mkdir(exist_ok=True)
    os.chdir("work")
    dist.init_process_group("gloo")
    try:
        with multiprocessing.get_context("fork").Pool(1) as pool:  # which ends its worker by SIGTERM
            pool.apply(int)
            pool.apply_async(time.sleep, [600])
        train(given, int(os.environ["RANK"]))
        assert "mpi4py" not in sys.modules, "libraries would begin to communicate"
    finally:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
