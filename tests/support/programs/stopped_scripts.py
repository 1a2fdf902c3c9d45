"""Scripts one after the other in one world, each with SIGUSR1 for the last rank in a step; prints their exit codes.

    mpirun -n 2 python tests/support/programs/stopped_scripts.py STEP COMMAND...

STEP counts from the start of each script; 0: no signal. A COMMAND is a script and its arguments, in one word.
"""

from __future__ import annotations

import runpy
import shlex
import signal
import sys
from itertools import count

from torch.optim.optimizer import register_optimizer_step_post_hook

import hpctrain
from hpctrain.launch.fast_exit import fast_exit
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded


def exit_code(command: str, stop_at: int) -> object:
    steps, world = count(1), hpctrain.init()

    def signal_in_time(*_: object) -> None:
        if next(steps) == stop_at and world.rank == world.size - 1:
            signal.raise_signal(signal.SIGUSR1)

    sys.argv = shlex.split(command)
    with register_optimizer_step_post_hook(signal_in_time):
        try:
            runpy.run_path(sys.argv[0], run_name="__main__")
        except SystemExit as ending:
            return ending.code
    return 0


if __name__ == "__main__":
    leave_compiler_unloaded()
    step, *commands = sys.argv[1:]
    codes = [exit_code(command, int(step)) for command in commands]
    if hpctrain.init().rank == 0:
        print("exit codes", *codes)
    fast_exit(0)
