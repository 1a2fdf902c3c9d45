"""README and the pages for your own code do what they say: commands work as printed, and the loops learn the same.

Blocks that a page marks `runnable` are run line by line, in their order, in a directory that holds nothing of the
repository, only a table like the one that README speaks of. Three things make README quick: each training
gets `training.max_steps=3` appended, `model.engine=numpy` as well unless it is a task, and only the one that goes on,
whose files are looked at, draws curves.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

RUNNABLE = re.compile(r"^```(sh|console) runnable\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SECONDS = 120.0  # for one command, on a very busy machine


@pytest.fixture
def readme(repository: Path) -> str:
    return (repository / "README.md").read_text()


@pytest.fixture
def folder(tmp_path: Path, readme: str) -> Path:
    """What a person has who reads README: files of their own."""
    (job,) = re.findall(r"```toml\n(.*?)```", readme, re.DOTALL)
    (tmp_path / "houses.toml").write_text(job)
    rows = [f"{rooms},{area},{1000 * area + 500 * rooms}.5" for rooms in range(1, 8) for area in range(30, 120, 7)]
    (tmp_path / "houses.csv").write_text("\n".join(["rooms,area,price", *rows]))
    return tmp_path


def shortened(command: str) -> str:
    if "hpctrain.train" not in command or "--help" in command:
        return command
    engine = "" if "task" in command else " model.engine=numpy"
    curves = "" if "run.resume" in command else " run.curves=false"
    return f"{command} training.max_steps=3{engine}{curves}"


def commands(readme: str) -> list[tuple[str, str]]:
    """Each command that can be run, and the output that README shows for it, if any."""
    found = []
    for kind, text in RUNNABLE.findall(readme):
        if kind == "console":
            found += re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", text, re.MULTILINE)
        else:
            found += [(line.partition("  #")[0].strip(), "") for line in text.splitlines()]
    return found


def labels(output: str) -> list[str]:
    """The names of the rows of a header or a closing table."""
    return [line[2:16].strip() for line in output.splitlines() if re.match(r"  \w", line)]


def loss(output: str) -> float:
    (number,) = re.findall(r"test loss ([\d.]+)", output)  # one rank speaks for all
    return float(number)


def run_commands(launch: Callable, page: str, folder: Path, change: Callable[[str], str] = str) -> list[str]:
    """What each has printed."""
    printed = []
    for command, output in commands(page):
        done = launch("sh", "-c", change(command), cwd=folder, timeout=SECONDS)
        assert done.returncode == 0, command
        if "test loss" in output:  # other processors round otherwise
            assert loss(done.stdout) == pytest.approx(loss(output), rel=1e-3), command
        elif output:
            assert done.stdout == output, command
        printed.append(done.stdout)
    return printed


@pytest.mark.parametrize(
    "name",
    [
        "collectives",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("run", "task", "own_loop", "own_model", "examples")),
    ],
)
def test_the_commands_of_a_page_work(launch: Callable, repository: Path, tmp_path: Path, name: str) -> None:
    assert len(run_commands(launch, (repository / "docs" / "howto" / f"{name}.md").read_text(), tmp_path)) >= 2


def test_the_commands_work_as_printed(launch: Callable, repository: Path, folder: Path, readme: str) -> None:
    printed = run_commands(launch, readme, folder, shortened)
    assert_the_first_screen_is_of_today(readme, next(output for output in printed if "  digits_cnn\n" in output))
    assert_the_run_directory_is_documented(folder / "runs" / "digits_cnn" / "latest", repository)


def assert_the_first_screen_is_of_today(readme: str, printed: str) -> None:
    shown = readme.split("```")[1]
    assert shown.startswith("console\n$ make train\n")
    header, *_, closing = shown.split("\n\n")
    assert labels(header) == labels(printed.split("\n\n")[0])
    assert set(labels(closing)) < set(labels(printed))


def assert_the_run_directory_is_documented(run_dir: Path, repository: Path) -> None:
    """Every file and every key stands on the page about them."""
    page = (repository / "docs" / "howto" / "read_a_run.md").read_text()
    names = {path.name for path in run_dir.iterdir()} - {"logs", "checkpoints"}
    assert names >= {"job.json", "environment.json", "metrics.jsonl", "summary.json"}
    for file in ("summary.json", "environment.json"):
        names |= keys(json.loads((run_dir / file).read_text()), depth=2 if file == "summary.json" else 1)
    for line in (run_dir / "metrics.jsonl").read_text().splitlines():
        names |= keys(json.loads(line), depth=2)
    assert {name for name in names if not re.search(rf'[`"]{re.escape(name)}[`"]', page)} == set()


def keys(value: Any, depth: int) -> set[str]:
    if not isinstance(value, dict) or not depth:
        return set()
    return set(value).union(*(keys(inner, depth - 1) for inner in value.values()))


def test_make_train_is_the_main_job(launch: Callable, repository: Path) -> None:
    done = launch("make", "--dry-run", "--no-print-directory", "train", cwd=repository)  # these may be run by make too
    assert done.returncode == 0
    assert done.stdout.rstrip().endswith("mpirun -n 8 python -m hpctrain.train")


@pytest.mark.slow
def test_the_loops_on_all_ranks_learn_what_the_plain_one_learns(
    launch: Callable, repository: Path, tmp_path: Path
) -> None:
    programs = [f"examples/{name}_loop.py" for name in ("plain", "distributed", "pipeline", "tensor")]
    page = (repository / "docs" / "howto" / "pipeline.md").read_text()
    loop = (repository / programs[2]).read_text()
    (shown,) = re.findall(r"```diff\n(.*?)```", page, re.DOTALL)
    before, after = ("".join(re.findall(rf"^[{sign}](.*\n)", shown, re.MULTILINE)) for sign in "-+")
    assert before in loop
    (tmp_path / "deferred.py").write_text(loop.replace(before, after))
    programs.append(str(tmp_path / "deferred.py"))
    env = {"PYTHONPATH": str(repository)}
    done = launch("python", "tests/support/programs/run_all.py", *programs, ranks=4, env=env, timeout=SECONDS)
    assert done.returncode == 0
    losses = [float(number) for number in re.findall(r"test loss ([\d.]+)", done.stdout)]
    assert len(losses) == 4 + 4  # all ranks run the plain loop
    assert losses[0] < 0.5
    assert losses == pytest.approx([losses[0]] * len(losses), rel=1e-5)
