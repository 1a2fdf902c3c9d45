"""Training inside a simulation: some ranks integrate Lorenz 96, and the others learn its time step as it runs.

mpirun -n 4 python in_simulation.py --simulators 2

After a stop (SIGUSR1, exit code 75) the same command continues both, with any numbers of ranks.
"""

import signal
from argparse import ArgumentParser

import numpy as np

import hpctrain

START = np.random.default_rng(0).normal(2, 4, (60, 8))  # an ensemble of 60 members, with 8 variables each


def advance(state: np.ndarray) -> np.ndarray:
    """The members, a time of 0.05 later."""
    for _ in range(10):
        state = state + 0.005 * ((np.roll(state, -1, 1) - np.roll(state, 2, 1)) * np.roll(state, 1, 1) - state + 8)
    return state


def simulate(everyone, trainers: range) -> None:
    """Advance this rank's members, one step ahead of the training, until rank 0 says that it has ended."""
    for number in (signal.SIGUSR1, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # the trainers get it too, and need samples until they have saved
    state = advance(everyone.recv(source=0))
    while everyone.recv(source=0):
        for rank in trainers:
            everyone.send(state, rank)
        state = advance(state)


def train(everyone, simulators: range, num_steps: int) -> None:
    """Make a step with each new state of the ensemble."""
    import torch  # the simulators do without it

    def tell_simulators(messages) -> None:
        if everyone.rank == 0:
            for rank, message in zip(simulators, messages, strict=True):
                everyone.send(message, rank)

    with hpctrain.Run("lorenz", dir="runs/lorenz") as run:
        model = torch.nn.Sequential(torch.nn.Linear(8, 128), torch.nn.SiLU(), torch.nn.Linear(128, 8))
        optimizer = torch.optim.Adam(model.to(run.device, torch.float64).parameters(), lr=0.003)
        model, optimizer = hpctrain.distribute(model, optimizer)
        state, own = START.copy(), slice(run.world.rank, None, run.world.size)
        run.track(model=model, optimizer=optimizer, state=state)  # so the simulation continues from the checkpoint too
        tell_simulators(np.array_split(state, len(simulators)))
        try:
            for _ in run.steps(num_steps):
                tell_simulators([True] * len(simulators))
                before = torch.tensor(state[own], device=run.device)
                state[:] = np.concatenate([everyone.recv(source=rank) for rank in simulators])
                change = torch.tensor(state[own], device=run.device) - before
                optimizer.zero_grad()
                loss = run.mean((model(before / 4) - change).square())
                loss.backward()
                optimizer.step()
                run.step(loss=loss)  # after a stop request it saves, and raises SystemExit(75)
        finally:
            tell_simulators([False] * len(simulators))


if __name__ == "__main__":
    from mpi4py import MPI

    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--simulators", type=int, default=1, help="number of ranks that simulate")
    parser.add_argument("--steps", type=int, default=500)
    options, everyone = parser.parse_args(), MPI.COMM_WORLD
    first = everyone.size - options.simulators
    if not 0 < first < everyone.size:
        parser.error(f"{options.simulators} of {everyone.size} ranks cannot simulate: each side needs at least one")

    # Each side is a world of its own, in which an uncaught exception ends the whole job.
    hpctrain.init(comm=everyone.Split(int(everyone.rank < first)))
    if everyone.rank < first:
        train(everyone, range(first, everyone.size), options.steps)
    else:
        simulate(everyone, range(first))
