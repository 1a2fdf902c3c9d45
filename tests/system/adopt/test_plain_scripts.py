"""Scripts for torchrun with their own loops, unchanged under the supervisor."""

import json
import shutil
import signal
import sys

import pytest

SECONDS = 400
slow = pytest.mark.slow


@pytest.fixture
def supervise(start, repository, tmp_path):
    shutil.copy(repository / "tests/support/programs/torchrun_loop.py", tmp_path / "loop.py")

    def supervise(arguments, options="", program="loop.py", ranks=2):
        line = f"hpctrain supervise --ranks {ranks} {options} run.dir=run run.curves=false -- {program} {arguments}"
        return start(*line.split(), cwd=tmp_path)

    return supervise


def summary(folder):
    return json.loads((folder / "run" / "summary.json").read_text())


def weights_alone():
    """Those of the loop, if one process has the samples of both ranks."""
    import torch

    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for done in range(12):
        optimizer.zero_grad()
        model(torch.tensor([[done % 3, 1.0], [done % 3, 2.0]])).square().mean().backward()
        optimizer.step()
    return model.weight[0].tolist()


@pytest.mark.parametrize("program", ["-m loop", pytest.param("./command", marks=slow)])
def test_a_script_is_a_run(supervise, tmp_path, program):
    (tmp_path / "command").write_text(f"#!{sys.executable}\nimport sys\nfrom loop import main\nsys.exit(main())\n")
    (tmp_path / "command").chmod(0o755)
    done = supervise("", "checkpoint.backup=elsewhere", program).finish(SECONDS)
    assert done.returncode == 0
    assert (summary(tmp_path)["status"], summary(tmp_path)["steps"]) == ("completed", 12)
    assert done.stdout.count("resumes only from its own files") == 1
    assert "no effect of checkpoint.backup" in done.stdout
    assert {path.name for path in (tmp_path / "work").iterdir()} == {"last.pt", "result.txt"}


@slow
@pytest.mark.parametrize(("fault", "launcher"), [("raise", "mpirun"), ("kill", "local")])
def test_a_restart_names_the_rank_that_failed_first(supervise, tmp_path, fault, launcher):
    killed = "rank 1 of 2", "rank 1 was killed"  # rank 0 or the launcher is first
    cause = killed if fault == "kill" else "rank 1: ValueError: a bad sample"
    assert supervise(f"--fault {fault}", f"--launcher {launcher}").finish(SECONDS).returncode == 0
    result = summary(tmp_path)
    assert (result["steps"], result["restarts"], result["lost_steps"]) == (12, 1, 1)
    assert result["restart_causes"][0].startswith(cause)
    assert json.loads((tmp_path / "work" / "result.txt").read_text())[0] == pytest.approx(weights_alone(), rel=1e-5)


@slow
@pytest.mark.parametrize("forgets", [False, True])
def test_restarts_go_on_unless_the_script_begins_again(supervise, tmp_path, forgets):
    arguments = f"--steps 25 --optimizer SGD --fault kill --faults 4 --rank 0 {'--forgets' * forgets}"
    done = supervise(arguments, ranks=1).finish(SECONDS)
    assert done.returncode == int(forgets)
    assert ("3 starts without progress" in done.stderr) == ("seems to have begun again" in done.stdout) == forgets
    assert forgets or summary(tmp_path)["restarts"] == 4


@slow
@pytest.mark.parametrize(
    ("fault", "shown"), [("hang", "rank 1: in read_from_dead_disk"), ("freeze --rank 0", "rank 0: silent")]
)
def test_a_stall_is_reported_with_each_stack(supervise, tmp_path, fault, shown):
    done = supervise(f"--fault {fault}", "--restarts 0 comm.stall_seconds=5").finish(SECONDS)
    assert done.returncode == 1
    assert shown in done.stderr
    assert "backward" in done.stderr
    assert "stall" in summary(tmp_path)["error"]


@slow
@pytest.mark.parametrize(("handled", "launcher"), [("", "mpirun"), ("SIGTERM", "local"), ("SIGUSR1", "mpirun")])
def test_a_stop_request_reaches_its_handlers_once_and_is_no_completion(supervise, tmp_path, handled, launcher):
    running = supervise(f"--steps 99 --fault wait --handles={handled}", f"--launcher {launcher}")
    running.wait_until(lambda: "waits" in running.stdout(), "the 7th step", SECONDS)
    running.process.send_signal(signal.SIGUSR1)
    done = running.finish(SECONDS)
    assert (done.returncode, summary(tmp_path)["status"]) == (75, "preempted")
    assert [done.stdout.count(f"rank {rank} has heard") for rank in range(2)] == [bool(handled)] * 2


@slow
@pytest.mark.parametrize(
    ("arguments", "options", "message"), [("--stpes 3", "", "unrecognized"), ("", "privacy.noise=1", "get no noise")]
)
def test_bad_input_is_not_retried(supervise, arguments, options, message):
    done = supervise(arguments, options).finish(SECONDS)
    assert done.returncode == 2
    assert message in done.stderr
    assert "restart" not in done.stderr


ANY_OPTIMIZERS = """
import os, torch
class Own(torch.optim.SGD):
    def step(self):
        super().step()
torch.distributed.init_process_group("gloo")
first, second, later = (kind([torch.ones(1)], 0.1) for kind in (Own, torch.optim.SGD, torch.optim.Adam))
compiled = torch.compile(lambda: later.step(), backend="eager")
if os.environ["RANK"] == "0":
    for _ in range(3):
        first.step()
        second.step()
    for _ in range(4):
        compiled()
"""
PARAMETER_SERVER = """
import torch
from mpi4py import MPI

comm, weights = MPI.COMM_WORLD, torch.zeros(1, requires_grad=True)
optimizer = torch.optim.SGD([weights], lr=1.0)
for _ in range(3):
    weights.grad = torch.tensor([comm.allreduce(-1.0)])
    if comm.rank == 0:
        optimizer.step()
    comm.Bcast(weights.detach().numpy())
print("weight", weights.item())
"""


@slow
@pytest.mark.parametrize("is_server", [False, True])
def test_ranks_may_make_different_steps(supervise, tmp_path, is_server):
    (tmp_path / "loop.py").write_text(PARAMETER_SERVER if is_server else ANY_OPTIMIZERS)
    done = supervise("", "--restarts 0").finish(SECONDS)
    assert done.returncode == 0
    assert done.stdout.count("weight 6.0") == 2 if is_server else summary(tmp_path)["steps"] == 7


def test_a_script_that_imports_its_run_in_a_hidden_way_keeps_it(supervise, tmp_path):
    (tmp_path / "loop.py").write_text("__import__('hidden')")
    (tmp_path / "hidden.py").write_text("import hpctrain\nwith hpctrain.Run() as run:\n    run.step(loss=1)\n")
    assert supervise("").finish(SECONDS).returncode == 0
    assert summary(tmp_path)["final"] == {"train_loss": 1}
    assert not (tmp_path / "run" / "run-2").exists()


@slow
def test_a_script_may_import_mpi4py_itself(supervise, tmp_path):
    (tmp_path / "loop.py").write_text("import mpi4py.MPI\nprint('sum', mpi4py.MPI.COMM_WORLD.allreduce(1))")
    done = supervise("", "--launcher mpirun").finish(SECONDS)
    assert (done.returncode, done.stdout.count("sum 2")) == (0, 2)
