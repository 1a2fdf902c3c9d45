"""docs/from_torchrun.md shows what makes a script for torchrun one for mpirun, and both learn the same."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.fixture
def theirs(repository: Path, tmp_path: Path) -> Path:
    """The script before the page's changes."""
    page = (repository / "docs" / "from_torchrun.md").read_text()
    changes = re.findall(r"```diff\n(.*?)```", page, re.DOTALL)[0].splitlines()
    ours = (repository / "examples" / "torch_distributed_loop.py").read_text()
    added_import, before, after = (f"{line[1:]}\n" for line in changes)
    assert added_import in ours
    assert after in ours
    (tmp_path / "theirs.py").write_text(ours.replace(added_import, "").replace(after, before))
    return tmp_path / "theirs.py"


def test_the_page_shows_the_loop_as_it_is(theirs: Path) -> None:
    """test_from_others.py runs it."""
    compile(theirs.read_text(), theirs, "exec")


@pytest.mark.slow
@pytest.mark.parametrize("is_changed", [False, True])
def test_the_loop_under_torchrun(launch: Callable, repository: Path, theirs: Path, is_changed: bool) -> None:
    """The script for mpirun goes on to run there. test_from_others.py compares it with the plain loop under mpirun."""
    env = {"PYTHONPATH": str(repository), "GLOO_SOCKET_IFNAME": "lo"}
    torchrun = "python", "-m", "torch.distributed.run", "--nproc-per-node", "2"
    printed = [
        launch(*torchrun, "examples/torch_distributed_loop.py" if is_changed else str(theirs), env=env, timeout=120),
        launch("python", "examples/plain_loop.py", env=env, timeout=120),
    ]
    assert [done.returncode for done in printed] == [0, 0]
    losses = [float(re.findall(r"test loss ([\d.]+)", done.stdout)[0]) for done in printed]
    assert max(losses) - min(losses) < 1e-5 * losses[0]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("ends", "told"),
    [
        ('raise RuntimeError("no such luck")', 'fails.py", line 8.*rank 1 of 2 .*no such luck'),
        ("sys.exit()", 'fails.py", line 9.*rank 0 of 2 .*rank 1: nothing'),
    ],
)
@pytest.mark.slow
def test_one_rank_that_ends_early_ends_all(
    launch: Callable, repository: Path, tmp_path: Path, ends: str, told: str
) -> None:
    script = tmp_path / "fails.py"
    script.write_text(f"""
import os
import sys
import torch.distributed as dist
import hpctrain.compat.torch_distributed
dist.init_process_group("hpctrain")
if int(os.environ["LOCAL_RANK"]) == 1:
    {ends}
dist.barrier()
""")
    done = launch("python", str(script), ranks=2, env={"PYTHONPATH": str(repository)}, timeout=60)
    assert done.returncode == 1
    assert re.search(told, done.stderr, re.DOTALL)


@pytest.mark.slow
def test_groups_of_gloo_beside_the_backend_mpi(launch: Callable, repository: Path, tmp_path: Path) -> None:
    """PyTorch-Ignite, Lightning and torch's DataLoader create them."""
    script = tmp_path / "both.py"
    script.write_text("""
import torch
import torch.distributed as dist
import hpctrain.compat.torch_distributed
dist.init_process_group("mpi")
number = torch.tensor(dist.get_rank() + 1)
for group in (dist.new_group(backend="gloo"), dist.new_group([0, 1])):
    dist.all_reduce(number, group=group)
assert number == 6
""")
    env = {"PYTHONPATH": str(repository), "GLOO_SOCKET_IFNAME": "lo"}
    done = launch("python", str(script), ranks=2, env=env, timeout=60)
    assert done.returncode == 0, done.stderr
