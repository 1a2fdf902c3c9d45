"""A loop without torch whose last rank fails: `failing_loop.py HOW@STEP ...`, each once; `HOW@STEP!` each time."""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import numpy as np

import hpctrain


def fail(how):
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "launcher":
        os.kill(os.getppid(), signal.SIGKILL)
    elif how == "crash":
        raise RuntimeError("a bit has flipped")
    elif how == "input":
        raise hpctrain.DataError("sample 7 is no image")
    elif how == "standby":
        while "--fork" not in sys.orig_argv and not any(b"supervise.standby" in line for line in beside_launcher()):
            time.sleep(0.1)
        fail("kill")
    elif how == "pause":
        while not run.stop_request:
            time.sleep(0.05)
        return
    threading.Event().wait()


def beside_launcher():
    supervisor = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1]
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    return [Path(f"/proc/{child}/cmdline").read_bytes() for child in children if int(child) != os.getppid()]


with hpctrain.Run("loop", "checkpoint.every_steps=4", "run.curves=false") as run:
    Path(f"launch-{os.getpid()}").write_text(f"{os.environ['HPCTRAIN_LAUNCH']} {' '.join(sys.orig_argv)}")
    Path(f"maps-{os.getpid()}").write_bytes(Path("/proc/self/maps").read_bytes())
    total = np.zeros(1)
    run.track(total=total)
    for step in run.steps(20):
        for fault in sys.argv[1:] if run.world.rank == run.world.size - 1 else ():
            how, when = fault.rstrip("!").split("@")
            if step == int(when) and (fault.endswith("!") or not Path(fault).exists()):
                Path(fault).touch()
                fail(how)
        total += run.world.all_reduce(np.full(1, float(step)))
        run.step(loss=1 / (1 + step))
    run.log(total=total[0])
