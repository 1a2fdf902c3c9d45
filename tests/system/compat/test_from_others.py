"""The pages about moving from another library lead to the examples, and those learn what one process learns.

Of the libraries' own loops that for mpi4py runs too, and that for Horovod in test_horovod_suite.py. BlueFog does not
run with a current torch, and DeepSpeed is too much to install for a test.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from difflib import ndiff
from pathlib import Path

import pytest

LOOPS = {"from_bluefog": "gossip_loop", "from_deepspeed": "sharded_loop", "from_mpi4py": "distributed_loop"}


@pytest.mark.slow
def test_the_loops_learn_the_same(launch: Callable, repository: Path, tmp_path: Path) -> None:
    """Two ranks are all neighbours of each other, so gossip averages all weights."""
    for page, loop in LOOPS.items():
        text = (repository / "docs" / "howto" / f"{page}.md").read_text()
        theirs = before(text, (repository / "examples" / f"{loop}.py").read_text())
        compile(theirs, page, "exec")
        (tmp_path / f"{page}.py").write_text(theirs)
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


def test_horovods_page_shows_the_loops_as_they_are(repository: Path) -> None:
    page = (repository / "docs" / "howto" / "from_horovod.md").read_text()
    first, second = (set(shown.splitlines()) for shown in re.findall(r"```diff\n(.*?)```", page, re.DOTALL)[::2])
    loops = [(repository / "examples" / name).read_text() for name in ("horovod_loop.py", "distributed_loop.py")]
    assert {line.removeprefix("+") for line in first if line.startswith("+")} < set(loops[0].splitlines())
    changed = {line[0] + line[2:] for line in ndiff(*map(str.splitlines, loops)) if line[0] in "+-"}
    assert second == changed


def before(page: str, ours: str) -> str:
    """What the page's diff makes `ours` of; fails unless each part of it fits in one place."""
    (diff,) = re.findall(r"```diff\n(.*?)```", page, re.DOTALL)
    loop = f"\n{ours}"
    for part in diff.split("@@\n"):
        lines = part.splitlines(keepends=True)
        old, new = ("\n" + "".join(line[1:] for line in lines if line[0] in kinds) for kinds in (" -", " +"))
        assert loop.count(new) == 1, new
        loop = loop.replace(new, old)
    return loop[1:]
