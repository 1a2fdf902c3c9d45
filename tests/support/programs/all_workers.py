"""A loop with `Run` whose last rank has workers of every kind, started in every way. Each step needs all of them.

    mpirun -n 2 python tests/support/programs/all_workers.py (mpi4py | plain)

The first start writes the file `ready` in its second step, and waits there for a stop request.
"""

import multiprocessing
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

RANK = None
if sys.argv[1] == "mpi4py":
    from mpi4py import MPI

    RANK = MPI.COMM_WORLD.Get_rank()

import numpy as np  # noqa: E402

import hpctrain  # noqa: E402


def rank_in_worker(_):
    return [RANK]


def start_workers(stack):
    """Return a function for each worker, which has it do some work."""
    calls = []
    for context in map(multiprocessing.get_context, ("fork", "forkserver", "spawn")):
        pool = stack.enter_context(context.Pool(1))
        executor = stack.enter_context(ProcessPoolExecutor(1, context))
        calls.append(lambda pool=pool: pool.apply_async(rank_in_worker, [0]).get(200))
        calls.append(lambda executor=executor: executor.submit(rank_in_worker, 0).result(200))
        stack.callback(pool.apply_async, time.sleep, [1000])  # so the pool has to end its worker by SIGTERM
        if find_spec("torch"):
            from torch.utils.data import DataLoader

            options = {"collate_fn": rank_in_worker, "multiprocessing_context": context, "prefetch_factor": 1}
            calls.append(iter(DataLoader(range(100), num_workers=1, **options)).__next__)
    return calls


if __name__ == "__main__":
    with hpctrain.Run("workers", "run.curves=false", dir="run") as run, ExitStack() as stack:
        is_last = run.world.rank == run.world.size - 1
        calls = start_workers(stack) if is_last else []
        total = np.zeros(1)
        run.track(total=total)
        for _ in run.steps(4):
            if is_last and run.num_steps == 1 and not Path("ready").exists():
                Path("ready").touch()
                while not run.stop_request:
                    time.sleep(0.01)
                time.sleep(0.5)  # the signal reaches the workers too
            for call in 2 * calls:  # a loader may have read one batch ahead
                assert call() == [RANK]
            total += run.num_steps + 1
            run.step()
        if is_last:
            print(f"total {total[0]:.0f} with {len(calls)} workers", flush=True)
