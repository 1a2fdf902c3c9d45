"""A script with `Run`, whose last rank gets SIGUSR1 in a step. It needs no torch.

mpirun -n 2 python tests/support/programs/stopped_at_step.py STEP SCRIPT ARGUMENTS...
"""

import runpy
import signal
import sys

import hpctrain

stop_at, *sys.argv = sys.argv[1:]
step = hpctrain.Run.step


def step_after_signal(run, **values):
    if run.num_steps + 1 == int(stop_at) and run.world.rank == run.world.size - 1:
        signal.raise_signal(signal.SIGUSR1)
    step(run, **values)


hpctrain.Run.step = step_after_signal
sys.path.insert(0, "")
runpy.run_path(sys.argv[0], run_name="__main__")
