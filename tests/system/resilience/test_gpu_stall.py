"""Ranks that hang in a wait for their GPU, behind an operation of NCCL, are reported. On the stand-in for CuPy."""

import re
from pathlib import Path

import pytest

SCRIPT = f"""
import sys, threading
sys.path.insert(0, {str(Path(__file__).parents[2] / "without_gpu")!r})
import cupy
import hpctrain
from cupy.cuda.nccl import NcclCommunicator

def read_loss():
    threading.Event().wait()

how = sys.argv[1]
world = hpctrain.init(**dict(stall_seconds=3, stall_action="stop") if how in ("absent", "network") else dict())
cupy.cuda.Device(world.rank).use()
gradients = cupy.ones(10 + (world.rank if how == "sizes" else 0), "float32")
transport = world.transport(gradients)
NcclCommunicator.allReduce, cupy.cuda.Event.done = lambda *_: None, False  # it is queued, and never ends
if world.rank == 0 or how != "absent":
    transport.all_reduce(gradients).wait()
if world.rank == 1 and how == "error":
    NcclCommunicator.error = "NCCL_ERROR_SYSTEM_ERROR: unhandled system error"
read_loss()
"""
CALL = r"device all_reduce\(sum\) of float32 x 10, call 1 of ranks 0-1 #2, \S+/script.py:\d+"


@pytest.mark.parametrize(
    ("how", "message"),
    [
        ("absent", rf"rank 0 has waited for \d+ s in {CALL}, and rank 1 is not in it"),
        ("error", "NCCL has failed: rank 1: NCCL_ERROR_SYSTEM_ERROR"),
        pytest.param("network", rf"{CALL}, and all its ranks are in it. Run with NCCL_DEBUG", marks=pytest.mark.slow),
        pytest.param("sizes", r"x 1[01] instead: NCCL needs the same call on all ranks", marks=pytest.mark.slow),
    ],
)
def test_the_job_ends_with_the_operation_and_its_cause(launch, tmp_path, how, message):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = launch("python", str(tmp_path / "script.py"), how, ranks=2, timeout=60)
    assert (done.returncode, done.timed_out) == (1, False)
    assert re.search(message, done.stderr.rpartition("hpctrain: ")[2]), done.stderr
