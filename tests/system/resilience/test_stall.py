"""Ranks that wait in vain: it is told which ones, for whom, and what those do instead."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from support.launches import Finished
from support.waiting import has_saved, wait_for

SCRIPT = """
import ctypes, os, signal, sys, tempfile, time
import numpy as np
import hpctrain

def load_batch():
    while True:
        pass

how, odd, action = sys.argv[1], int(sys.argv[2]), sys.argv[3]
tempfile.tempdir = os.path.dirname(__file__)
world = hpctrain.init(stall_seconds=3, stall_action=action, check=how == "checked")
gradients = np.ones(10, np.float32)
for step in range(17):
    world.all_reduce(gradients)
if world.rank == odd:
    if how == "loop":
        load_batch()
    elif how == "stopped":
        os.kill(os.getpid(), signal.SIGSTOP)
    elif how == "held":
        ctypes.PyDLL(None).sleep(60)  # in C, without giving the interpreter to others
    elif how == "other":
        world.recv(gradients, 0)
    elif how == "asynchronous":
        world.all_reduce_async(gradients).wait()
    elif how == "checked":
        world.broadcast(gradients)
    elif how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    elif how == "ended":
        sys.exit()
    elif how == "slow":
        while not [name for name in os.listdir(tempfile.tempdir) if name.startswith("reported")]:
            time.sleep(0.1)
world.all_reduce(gradients)  # call 18
print("rank", world.rank, "went on", flush=True)
"""

OWN_LOOP = """
import numpy as np
import hpctrain
from hpctrain.nn.linear import Linear
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam

world = hpctrain.init(stall_seconds=3, stall_action="stop")
model = Sequential([Linear(np, 5, 3, "float32")])
optimizer = Adam(model.named_parameters(), lr=0.1)
hpctrain.distribute(model, optimizer)
for batch in range(2 if world.rank == 1 else 3):
    optimizer.zero_grad()
    model.backward(model.forward(np.ones((2, 5), np.float32)))
    optimizer.step()
"""

TASK = """
import sys, time
import torch
import hpctrain

class Sleeper(hpctrain.Task):
    num_steps = -1

    def model(self):
        return torch.nn.Linear(6, 2)

    def datasets(self):
        return torch.utils.data.TensorDataset(torch.rand(80, 6)), None

    def loss(self, outputs, batch):
        self.num_steps += 1
        if self.num_steps == 4 and hpctrain.init().rank == 1:
            time.sleep(60)
        return outputs.square().sum(1)

hpctrain.fit(Sleeper(), "training.batch_size=8", "comm.stall_seconds=3", "comm.stall_action=stop", *sys.argv[1:])
"""

CALL = r"all_reduce\(sum\) of float32 x 10, call 18 of ranks 0-2, \S+/script.py:\d+"
TIME = r"\d\d:\d\d:\d\d"


@pytest.fixture
def script(tmp_path: Path) -> Path:
    """In a folder of its own, where it also keeps its temporary files."""
    path = tmp_path / "script.py"
    path.write_text(SCRIPT)
    return path


@pytest.fixture
def run(launch: Callable, script: Path) -> Callable[..., Finished]:
    """`run(launcher, *arguments)`: run the script on three ranks, over MPI or without."""

    def run(launcher: str, *arguments: str) -> Finished:
        if launcher == "mpirun":
            return launch("python", str(script), *arguments, ranks=3, timeout=60)
        return launch("python", "-m", "hpctrain.local", "-n", "3", str(script), *arguments, timeout=60)

    return run


def ended_with(done: Finished, *lines: str, woken: bool = False) -> None:
    """One report, that holds these lines, and the end of all ranks."""
    assert done.returncode == 1
    assert not done.timed_out
    for line in lines:
        assert re.search(f"^{line}$", done.stderr, re.MULTILINE), line
    assert done.stderr.count("has waited for") == 2  # on top of the report, and as the last word
    assert "failed: rank " in done.stderr.rpartition("hpctrain: ")[2]
    assert woken or "went on" not in done.stdout


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("launcher", "odd"), [("mpirun", 0), ("local", 1)])
def test_an_endless_loop_is_named_with_its_line(run: Callable[..., Finished], launcher: str, odd: int) -> None:
    done = run(launcher, "loop", str(odd), "stop")
    others = {0: "1-2", 1: "0, 2"}[odd]
    ended_with(
        done,
        rf"hpctrain: rank \d has waited for \d+ s in {CALL}, and rank {odd} is not in it\.",
        rf"  ranks {others}: in {CALL}, since {TIME}",
        rf"  rank {odd}: in load_batch \(\S+/script.py:\d+\); did not call it; the last that it called is .*"
        rf"call 17 of ranks 0-2, \S+/script.py:\d+, done at {TIME}",
        r"    load_batch \(\S+/script.py:\d+\)",
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("launcher", "how", "odd"), [("mpirun", "stopped", 0), ("local", "stopped", 1), ("mpirun", "held", 2)]
)
def test_a_rank_that_does_not_answer_is_named(run: Callable[..., Finished], launcher: str, how: str, odd: int) -> None:
    done = run(launcher, how, str(odd), "stop")
    ended_with(
        done,
        rf"hpctrain: rank \d has waited for \d+ s in {CALL}, and rank {odd} is not in it\.",
        rf"  rank {odd}: (no message so far|no answer): it is stopped, dead, or in code that holds the interpreter.*",
        woken=launcher == "mpirun" and how == "stopped",  # Open MPI continues what is stopped, and then ends it
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("how", "call"),
    [
        ("other", "recv of float32 x 10, from rank 0, in the group of ranks 0-2"),
        ("asynchronous", "wait for all_reduce of float32 x 10, call 18 of ranks 0-2"),
    ],
)
def test_ranks_in_different_calls_stand_side_by_side(run: Callable[..., Finished], how: str, call: str) -> None:
    done = run("mpirun", how, "1", "stop")
    other = rf"{call}, \S+/script.py:\d+"
    ended_with(done, rf"  ranks 0, 2: in {CALL}, since {TIME}", rf"  rank 1: in {other}, since {TIME}")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("launcher", ["mpirun", "local"])
def test_where_calls_are_checked_nobody_waits(run: Callable[..., Finished], launcher: str) -> None:
    done = run(launcher, "checked", "1", "stop")
    assert done.returncode == 1
    array = r"of float32 \(10,\)"
    sides = rf"ranks 0, 2: all_reduce\(sum\) {array}, call 18, \S+; rank 1: broadcast {array}, from rank 0, call 18"
    assert re.search(rf"hpctrain: rank \d of 3 on \S+ failed: all ranks of a group .*: {sides}", done.stderr)
    assert "has waited for" not in done.stderr


@pytest.mark.slow
def test_a_rank_that_ends_while_others_wait_is_named(run: Callable[..., Finished]) -> None:
    """Ranks without MPI may see it by themselves."""
    ended_with(run("mpirun", "ended", "0", "stop"), r"  rank 0: ended", rf"  ranks 1-2: in {CALL}, since {TIME}")
    done = run("local", "ended", "0", "stop")
    assert done.returncode == 1
    assert re.search("  rank 0: ended$|waits for rank 0", done.stderr, re.MULTILINE)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("how", "reason"),
    [("asynchronous", r"Rank 1 is in wait for all_reduce .* instead: all ranks must"), ("ended", "Rank 1 has ended")],
)
def test_ranks_that_can_never_continue_end_within_seconds(
    launch: Callable, script: Path, how: str, reason: str
) -> None:
    """Without a request to stop, and long before a call takes too long."""
    script.write_text(SCRIPT.replace("stall_seconds=3", "stall_seconds=300"))
    done = launch("python", str(script), how, "1", "report", ranks=3, timeout=60)
    assert (done.returncode, done.timed_out) == (1, False)
    assert re.search(rf"failed: rank \d has waited for \d+ s in {CALL}, and .*\. {reason}", done.stderr)


@pytest.mark.slow
def test_a_rank_with_fewer_batches_is_named(launch: Callable, tmp_path: Path) -> None:
    """The commonest hang of somebody's own loop; ranks wait in shared memory here."""
    (tmp_path / "loop.py").write_text(OWN_LOOP)
    done = launch("python", str(tmp_path / "loop.py"), ranks=3, timeout=60)
    assert done.returncode == 1
    step = r"step 3 of ranks 0-2, \S+/loop.py:14"
    words = (
        rf"rank \d has waited for \d+ s in backward\(\), {step}, and rank 1 is not in it\. Rank 1 has left the training"
    )
    assert re.search(rf"{words} loop, and ranks 0, 2 wait in step 3: ranks must make equally many steps", done.stderr)


def test_a_task_that_waits_for_gradients_in_shared_memory_stalls(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "task.py").write_text(TASK)
    done = launch("python", str(tmp_path / "task.py"), f"run.dir={tmp_path / 'run'}", ranks=2, timeout=120)
    assert done.returncode == 1
    assert re.search(r"in the average of gradients, step \d of ranks 0-1, \S+, and rank 1 is not in it", done.stderr)


def test_a_report_is_all_unless_more_is_asked_for(start: Callable, script: Path) -> None:
    running = start("python", str(script), "slow", "1", "report", ranks=3)
    wait_for(lambda: "has waited for" in running.stderr())
    (script.parent / "reported").touch()
    done = running.finish(timeout=60)
    assert done.returncode == 0
    assert done.stdout.count("went on") == 3
    assert done.stderr.count("has waited for") == 1
    assert list(script.parent.glob("*.flight")) == []  # a clean end leaves nothing behind


def test_what_a_killed_job_did_last_can_be_read(run: Callable[..., Finished], launch: Callable, script: Path) -> None:
    assert run("mpirun", "killed", "1", "report").returncode != 0
    files = sorted(script.parent.glob("hpctrain-*-rank-000?-*.flight"))
    assert len(files) == 3
    table = launch("python", "-m", "hpctrain.flight", *map(str, files), "--last", "2")
    assert table.returncode == 0
    done = r"  \S+ +[0-9.]+ ms +17    all_reduce\(sum\) of float32 x 10  0-2    \S+/script.py:\d+"  # padded
    assert re.search(rf"^rank 1 of 3, process \d+ on \S+\n.*\n.*\n{done}$", table.stdout, re.MULTILINE)
    assert "rank 1: did not call it" in table.stdout or "ranks 0-2: done with it" in table.stdout  # who came how far


def test_a_training_run_that_stalls_ends_and_says_why(start: Callable, launch: Callable, tmp_path: Path) -> None:
    settings = ("model.engine=numpy", "training.epochs=4000", "checkpoint.every_steps=5", "run.log_every=1")
    settings += ("comm.stall_seconds=3", "comm.stall_action=stop", "parallel.gradient_sync=replicated")
    settings += ("run.curves=false",)
    run_dir = tmp_path / "run"
    running = start("python", "-m", "hpctrain.train", f"run.dir={run_dir}", *settings, ranks=3)
    wait_for(has_saved(run_dir))
    wait_for(lambda: all((run_dir / "logs" / f"rank-000{rank}.flight").exists() for rank in range(3)))
    time.sleep(1)  # until it has been heard of
    os.kill(process_of(launch, run_dir, 2), signal.SIGSTOP)
    done = running.finish(timeout=60)
    assert done.returncode == 1
    # Another rank may have left the call, if rank 2 is stopped in the middle of it.
    assert re.search(r"and (rank 2 is|ranks [^.]*2 are) not in it", done.stderr.rpartition("hpctrain: ")[2])
    report = (run_dir / "logs" / "stalls.txt").read_text()
    assert (
        "  rank 2: no answer: it is stopped, dead, or in code that holds the interpreter lock; last message "
    ) in report
    assert report.strip() in done.stderr
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["status"] == "failed"
    assert "CommunicationError: rank " in summary["error"]
    assert "has waited for" in (run_dir / "logs" / "rank-0000.log").read_text()


STAGE = """
import os, runpy, signal, time
from hpctrain.nn.linear import Linear

forward, moments = Linear._forward, []

def stops(self, x):
    moments.append(time.monotonic())
    if os.environ["OMPI_COMM_WORLD_RANK"] == "2" and moments[-1] - moments[0] > 2:  # when it has been heard of
        os.kill(os.getpid(), signal.SIGSTOP)
    return forward(self, x)

Linear._forward = stops
runpy.run_module("hpctrain.train", run_name="__main__")
"""


@pytest.mark.slow
def test_stages_say_what_they_wait_for(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "stage.py").write_text(STAGE)
    settings = ("parallel.pipeline=3", "model.kind=mlp", "model.hidden=[16, 16]", "model.engine=numpy")
    settings += ("training.epochs=4000", "training.evaluate_every=0", "comm.stall_seconds=3", "comm.stall_action=stop")
    done = launch("python", str(tmp_path / "stage.py"), f"run.dir={tmp_path}/run", *settings, ranks=3, timeout=60)
    assert done.returncode == 1
    waits = [
        rf"in wait for the gradients of chunk {rank}, micro-batch \d+, from rank {rank + 1}, in the group of .*"
        for rank in (0, 1)
    ]
    for rank, wait in enumerate(waits):
        assert re.search(rf"^  rank {rank}: {wait}", done.stderr, re.MULTILINE)
    assert re.search(
        rf"rank [01] has waited for \d+ s ({'|'.join(waits)})\S+, and rank 2 waits for nobody", done.stderr
    )


LATE = """
import os, sys, time
import hpctrain.comm.mpi as mpi
mpi._SECONDS_TO_START = 1
while os.environ["OMPI_COMM_WORLD_RANK"] == "0" and not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
import hpctrain
hpctrain.init()
"""


def test_who_waits_in_mpi_init_says_so(start: Callable, tmp_path: Path) -> None:
    (tmp_path / "late.py").write_text(LATE)
    running = start("python", str(tmp_path / "late.py"), str(tmp_path / "go"), ranks=2)
    wait_for(lambda: "has waited for 1 s in MPI_Init" in running.stderr())
    (tmp_path / "go").touch()
    done = running.finish(timeout=60)
    assert done.returncode == 0
    assert f'File "rank 1 of 2 on {socket.gethostname()} has waited' in done.stderr
    assert "rank 0 of 2" not in done.stderr


def test_who_waits_in_mpi_init_ends_where_stalls_do(launch: Callable, tmp_path: Path) -> None:
    settings = 'stall_seconds=1, stall_action="stop"'
    (tmp_path / "late.py").write_text(LATE.replace("init()", f"init({settings})"))
    done = launch("python", str(tmp_path / "late.py"), str(tmp_path / "never"), ranks=2, timeout=60)
    assert (done.returncode, done.timed_out) == (1, False)
    assert "has waited for 1 s in MPI_Init" in done.stderr


def process_of(launch: Callable, run_dir: Path, rank: int) -> int:
    """The process of a rank, as its flight record tells it."""
    table = launch("python", "-m", "hpctrain.flight", str(run_dir), "--last", "1").stdout
    return int(re.search(rf"^rank {rank} of \d+, process (\d+) on ", table, re.MULTILINE)[1])
