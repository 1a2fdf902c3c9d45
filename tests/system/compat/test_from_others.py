"""The pages about moving from another library lead to the examples, and those learn what one process learns.

Of the libraries' own loops that for mpi4py runs too, and that for Horovod in test_horovod_suite.py. BlueFog does not
run with a current torch, and DeepSpeed is too much to install for a test.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

LOOPS = {
    "Horovod": ("from_horovod", "horovod_loop"),
    "BlueFog": ("from_horovod", "gossip_loop"),
    "mpi4py": ("from_horovod", "distributed_loop"),
    "DeepSpeed": ("from_torchrun", "sharded_loop"),
}


@pytest.mark.slow
def test_the_loops_learn_the_same(launch: Callable, repository: Path, tmp_path: Path) -> None:
    """Two ranks are all neighbours of each other, so gossip averages all weights."""
    (tmp_path / "from_mpi4py.py").write_text(original(repository, "mpi4py"))
    names = "plain_loop", "horovod_loop", "sharded_loop", "gossip_loop", "torch_distributed_loop"
    ours = (f"examples/{name}.py" for name in names)
    programs = *ours, str(tmp_path / "from_mpi4py.py")
    done = launch(
        "python",
        "tests/support/programs/run_all.py",
        *programs,
        ranks=2,
        env={"PYTHONPATH": str(repository)},
        timeout=120,
    )
    assert done.returncode == 0
    losses = [float(loss) for loss in re.findall(r"test loss ([\d.]+)", done.stdout)]
    assert len(losses) == 2 + 5  # all ranks run the plain loop
    assert max(losses) - min(losses) < 1e-5 * losses[0]


@pytest.mark.parametrize("library", LOOPS)
def test_the_pages_show_the_loops_as_they_are(repository: Path, library: str) -> None:
    theirs = original(repository, library)
    compile(theirs, library, "exec")
    assert "import hpctrain" not in theirs


def original(repository: Path, library: str) -> str:
    """The example before the diff of the library's section; fails unless each part of it fits in one place."""
    page, example = LOOPS[library]
    section = (repository / "docs" / f"{page}.md").read_text().partition(f"\n## {library}\n")[2]
    diff = re.findall(r"```diff\n(.*?)```", section, re.DOTALL)[0]
    ours = (repository / "examples" / f"{example}.py").read_text()
    loop = f"\n{ours}"
    for part in diff.split("@@\n"):
        lines = part.splitlines(keepends=True)
        old, new = ("\n" + "".join(line[1:] for line in lines if line[0] in kinds) for kinds in (" -", " +"))
        assert loop.count(new) == 1, new
        loop = loop.replace(new, old)
    return loop[1:]
