"""The end of a process with MPI: a hang in MPI_Finalize, open windows, and receives of closed groups."""

import pytest

# The callback is C's `pause`, so it also runs after the interpreter has ended, where a script's MPI_Finalize is.
HANG = """
import ctypes
from hpctrain.launch import mpi_end
mpi_end._FEWEST_SECONDS = 1

def hang_in_finalize():
    from mpi4py import MPI
    mpi, libc, key = ctypes.CDLL(MPI.__file__), ctypes.CDLL(None), ctypes.c_int()
    mpi.MPI_Comm_create_keyval(libc.getpid, libc.pause, ctypes.byref(key), None)
    mpi.MPI_Comm_set_attr(ctypes.c_void_p(MPI.COMM_SELF.handle), key, None)
"""
SLOW_HANDLER = """
import atexit, time
from mpi4py import MPI

@atexit.register  # before ours, so it runs after them; it takes longer than the timer
def back_up():
    if MPI.COMM_WORLD.rank == 1:
        time.sleep(7)
        print("backed up")

import hpctrain
hpctrain.init(stall_seconds=4)
hang_in_finalize()

class Archive:
    def __del__(self, sleep=time.sleep, write=__import__("os").write):
        sleep(7)
        write(1, b"archived\\n")

archive = Archive()
"""
JOB = """
import atexit, runpy
atexit.register(hang_in_finalize)
runpy.run_module("hpctrain.train", run_name="__main__", alter_sys=True)
"""
STOPPED = """
import os, signal
import hpctrain
hpctrain.init()
hang_in_finalize()
with hpctrain.Run("stopped", "run.curves=false", "comm.stall_seconds=4", dir="run") as run:
    os.kill(os.getpid(), signal.SIGUSR1)
    for _ in run.steps(10**6):
        run.step()
"""
LEFT_OPEN = """
import sys
import numpy as np
from mpi4py import MPI
report = lambda *_: print("window is open:", bool(window), flush=True)
MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=report), True)

import hpctrain
from hpctrain.errors import CommunicationError
world = hpctrain.init(stall_seconds=0)
group = world.split(0)
group.comm.window(64)
window = sys.modules["hpctrain.comm.mpi"]._OPEN_WINDOWS[0]._window
assert window
receive = group.comm.irecv(np.zeros(1), 1 - world.rank)
group.close()
try:
    receive.test()
except CommunicationError as error:
    print(error, flush=True)
if sys.argv[1] == "itself":
    MPI.Finalize()
    print("own work", flush=True)
else:
    from hpctrain.launch.fast_exit import fast_exit
    fast_exit(0)
"""
LINE = "all ranks are done, but MPI_Finalize hangs"


@pytest.mark.slow
def test_a_script_ends_after_its_slowest_exit_handler_and_its_destructors(launch):
    done = launch("python", "-c", HANG + SLOW_HANDLER, ranks=2)
    assert (done.returncode, done.stderr.count(LINE)) == (0, 1), done.stderr
    assert done.stdout.splitlines() == ["backed up", "archived", "archived"]


@pytest.mark.slow
def test_a_completed_job_ends(launch, tmp_path):
    settings = "model.engine=numpy", "training.max_steps=2", "run.curves=false", "comm.stall_seconds=4"
    done = launch("python", "-c", HANG + JOB, *settings, ranks=2, cwd=tmp_path)
    assert (done.returncode, done.stderr.count(LINE)) == (0, 1), done.stderr


@pytest.mark.slow
def test_a_stopped_script_keeps_its_code(launch, tmp_path):
    done = launch("python", "-c", HANG + STOPPED, ranks=2, cwd=tmp_path)
    assert (done.returncode, done.stderr.count(LINE)) == (75, 1), done.stderr


@pytest.mark.parametrize("finalizes", ["itself", "as a job"])
def test_no_window_or_receive_is_left_open(launch, finalizes):
    done = launch("python", "-c", LEFT_OPEN, finalizes, ranks=2)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("window is open: False") == done.stdout.count("the group was closed") == 2
    assert done.stdout.count("own work") == (2 if finalizes == "itself" else 0)


def test_an_exit_under_mpi4pys_runner_still_ends_all_ranks(launch):
    script = "import hpctrain\nworld = hpctrain.init(stall_seconds=0)\nexit(3) if world.rank else world.barrier()"
    assert launch("python", "-m", "mpi4py", "-c", script, ranks=2).returncode == 3


def test_a_script_may_finalize_while_another_rank_is_late(launch):
    script = "import time, hpctrain\nfrom mpi4py import MPI\ntime.sleep(3 * hpctrain.init().rank)\nMPI.Finalize()"
    done = launch("python", "-m", "mpi4py", "-c", script, ranks=2)
    assert done.returncode == 0, done.stderr


def test_an_exit_with_an_error_ends_ranks_that_wait_in_mpi4py(launch):
    script = """
import sys, hpctrain
from mpi4py import MPI
from hpctrain.resilience import stall
stall._SECONDS_AFTER_FAILURE = 1
sys.exit(3) if hpctrain.init().rank else MPI.COMM_WORLD.Barrier()
"""
    done = launch("python", "-c", script, ranks=2)
    assert (done.returncode, done.stderr.count("rank 1 of 2 has exited with code 3")) == (3, 1), done.stderr


def test_a_rank_that_leaves_out_its_own_finalize_ends_the_job(launch, tmp_path):
    (tmp_path / "own.py").write_text("""
import sys
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
import hpctrain
MPI.Init_thread()
world = hpctrain.init(stall_seconds=0)
if world.rank == 0:
    sys.exit(3)
world.barrier()
MPI.Finalize()
""")
    assert launch("python", "own.py", ranks=2, cwd=tmp_path).returncode == 3
