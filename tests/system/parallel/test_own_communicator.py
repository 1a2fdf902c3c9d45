"""Some ranks of a job train, and another one does something else."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

SCRIPT = """
import numpy as np
import torch
from mpi4py import MPI

import hpctrain
import hpctrain.compat.torch_distributed

everyone = MPI.COMM_WORLD
trains = everyone.rank > 0
part = everyone.Split(0 if trains else MPI.UNDEFINED, key=-everyone.rank)


def train(mine=slice(None)):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if trains:
        hpctrain.distribute(model, optimizer)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.arange(24.0, dtype=torch.float64).view(8, 3)[mine]).square().mean().backward()
        optimizer.step()
    return model.weight.detach().numpy().copy()


def refused(comm):
    try:
        hpctrain.init(comm=comm)
    except hpctrain.SettingsError as error:
        return str(error)


if trains:
    bridge = part.Create_intercomm(0, everyone, 0)
    problems = [refused(comm) for comm in (bridge, MPI.COMM_NULL, 3)]
    world = hpctrain.init(comm=part)
    assert (world.rank, world.size) == (part.rank, 2)
    assert hpctrain.init() is world and hpctrain.init(comm=part) is world and hpctrain.init(comm=part.Dup()) is world
    problems.append(refused(everyone))
    weights = train(slice(4 * world.rank, 4 * world.rank + 4))
    everyone.send((problems, weights), 0)
    torch.distributed.init_process_group("hpctrain")
    assert torch.distributed.group.WORLD.group.comm.library == world.comm.library
    torch.distributed.destroy_process_group()
else:
    bridge = MPI.COMM_SELF.Create_intercomm(0, everyone, 2)
    expected = train()
    for _ in range(2):
        problems, weights = everyone.recv()
        np.testing.assert_allclose(weights, expected, rtol=1e-12)
    print(*problems, sep="\\n")
"""


@pytest.mark.slow
def test_two_of_three_ranks_train(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "coupled.py").write_text(SCRIPT)
    done = launch("python", str(tmp_path / "coupled.py"), ranks=3, timeout=180)
    assert done.returncode == 0
    inter, null, number, other = done.stdout.splitlines()
    assert "an inter-communicator connects two groups: pass that of one group" in inter
    assert "this rank is not in the communicator (MPI.COMM_NULL)" in null
    assert "init(comm=3): it must be a communicator of mpi4py" in number
    assert "init(comm=...) with 3 ranks: this process has already joined others, as rank " in other


AGAIN = """
import os

os.environ.pop("OMP_NUM_THREADS", None)

import numpy as np
from mpi4py import MPI

import hpctrain

everyone = MPI.COMM_WORLD
for color in (everyone.rank // 2, everyone.rank % 2):  # some ranks keep their number, and their number of ranks
    part = everyone.Split(color)
    world = hpctrain.init(comm=part)
    assert world.all_reduce(np.full(1, everyone.rank)) == part.allreduce(everyone.rank)
    world.close()
assert int(os.environ["OMP_NUM_THREADS"]) == max(1, len(os.sched_getaffinity(0)) // everyone.size)
"""


def test_ranks_join_others_after_one_another(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "again.py").write_text(AGAIN)
    done = launch("python", str(tmp_path / "again.py"), ranks=3, timeout=60)
    assert done.returncode == 0, done.stderr


def test_ranks_that_mpi_has_not_connected_are_refused(launch: Callable, tmp_path: Path) -> None:
    """Each would train alone."""
    (tmp_path / "alone.py").write_text("from mpi4py import MPI; import hpctrain; hpctrain.init(comm=MPI.COMM_WORLD)")
    script = str(tmp_path / "alone.py")
    torchrun = {"TORCHELASTIC_RUN_ID": "1", "RANK": "0", "WORLD_SIZE": "2"}
    assert "they are separate copies of the job" in launch("python", script, env=torchrun).stderr
    assert "local ranks are started without it" in launch("python", "-m", "hpctrain.local", "-n", "2", script).stderr


LEFT_OVER = """
import numpy as np

import hpctrain

world = hpctrain.init().comm
other, found = 1 - world.rank, np.zeros(1)
old = world.split(0, world.rank)
old.send(np.array([-1.0]), other)
world.barrier()
old.close()
new = world.split(0, world.rank)
new.send(np.array([1.0]), other)
new.recv(found, other)
assert found[0] == 1
"""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("library", ["Open MPI", "MPICH", "none"])
def test_a_message_left_in_a_closed_group_does_not_reach_the_next(
    launch: Callable, mpich_venv: Path, tmp_path: Path, library: str
) -> None:
    """An exception in a pipeline leaves such messages. Libraries give the context of a closed group to a new one."""
    script = tmp_path / "left_over.py"
    script.write_text(LEFT_OVER)
    if library == "none":
        done = launch("python", "-m", "hpctrain.local", "-n", "2", str(script))
    else:
        done = launch("python", str(script), ranks=2, **({"venv": mpich_venv} if library == "MPICH" else {}))
    assert done.returncode == 0, done.stderr
