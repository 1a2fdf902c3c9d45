"""How `make test-all` runs, records and resumes its parts, with fake parts in a tiny repository."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from scripts.tiers.__main__ import main
from scripts.tiers.features import FEATURES, TESTS, all_files
from scripts.tiers.parts import (
    THIRD,
    Command,
    Parts,
    all_parts,
    core_parts,
    feature_parts,
    older_torch_parts,
    parts_of,
    story_parts,
)
from scripts.tiers.record import Record, tree_of
from scripts.tiers.runner import run_parts


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):  # a hook of git sets them
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)
    Path(".gitignore").write_text("/build/\n/ran\n/broken\n")
    Path("code.py").write_text("first")
    subprocess.run("git init -q && git add .", shell=True, check=True)
    return tmp_path


def fake(name: str, then: str = "true") -> list[Command]:
    return [Command(f"echo {name} >> ran; printf '\\033[32m=== 3 passed in 0.10s ===\\033[0m\\n'; {then}")]


def run(root: Path, parts: Parts, resume: bool = True) -> tuple[int, list[str]]:
    """The exit code, and the parts that ran."""
    Path("ran").write_text("")
    code = run_parts(parts, has_emulator=False, record=Record(root), resume=resume)
    return code, Path("ran").read_text().split()


def test_the_end_repeats_why_a_command_has_failed(root: Path, capfd: pytest.CaptureFixture[str]) -> None:
    run(root, {"a": [Command("echo no launcher >&2; exit 213")], "b": fake("b")})
    assert "[a] ended with:\nno launcher\n" in capfd.readouterr().out


def test_the_end_says_why_tests_were_skipped(root: Path, capfd: pytest.CaptureFixture[str]) -> None:
    Path("test_some.py").write_text(
        "import pytest\n"
        "def test_a(): pytest.skip('no Slurm: install it')\n"
        "def test_b(): pytest.skip('no Slurm: install it')\n"
    )
    run(root, {"a": [Command(f"{sys.executable} -P -m pytest -rs test_some.py")]})
    skipped, counts, *_ = capfd.readouterr().out.partition("Summary of the parts\n")[2].splitlines()
    assert skipped.split(maxsplit=1) == ["a", "2 skipped: no Slurm: install it"]
    assert re.fullmatch(r"a +2 skipped in [\d.]+s", counts)


def test_no_command_meets_what_a_killed_mpirun_has_left(root: Path) -> None:
    leave = Command('mkdir "${PRTE_MCA_prte_tmpdir_base:?}/ompi.1" && echo left >> ran')
    assert run(root, {"a": [leave, leave]}) == (0, ["left", "left"])


def test_it_goes_on_with_the_parts_that_have_not_passed(root: Path, capfd: pytest.CaptureFixture[str]) -> None:
    parts = {"a": fake("a"), "b": fake("b", "test ! -e broken"), "c": fake("c")}
    Path("broken").touch()
    assert run(root, parts) == (1, ["a", "b", "c"])
    *_, second, third, verdict = capfd.readouterr().out.splitlines()
    assert second.split(maxsplit=1) == ["b", "FAILED with exit code 1: 3 passed in 0.10s"]
    assert third.split(maxsplit=1) == ["c", "3 passed in 0.10s"]
    assert verdict.startswith("FAILED: b (")

    Path("broken").unlink()
    assert run(root, parts) == (0, ["b"])
    assert run(root, parts) == (0, [])


def test_a_named_part_runs_again_and_a_failure_undoes_its_record(root: Path) -> None:
    parts = {"a": fake("a", "test ! -e broken")}
    assert run(root, parts, resume=False) == (0, ["a"])
    assert run(root, parts) == (0, [])
    Path("broken").touch()
    assert run(root, parts, resume=False) == (1, ["a"])
    assert run(root, parts) == (1, ["a"])


@pytest.mark.parametrize("change", ["echo second > code.py", "touch new.py", "rm code.py", "mv code.py other.py"])
def test_an_uncommitted_change_repeats_all_parts(root: Path, change: str) -> None:
    assert run(root, {"a": fake("a")}) == (0, ["a"])
    subprocess.run(change, shell=True, check=True)
    assert run(root, {"a": fake("a")}) == (0, ["a"])


def test_only_the_content_counts(root: Path) -> None:
    Path("new.py").touch()
    Path("code.py").unlink()
    before = tree_of(root)
    subprocess.run("git add -A && touch new.py broken", shell=True, check=True)
    assert tree_of(root) == before


def test_a_part_during_which_files_change_is_not_recorded(root: Path) -> None:
    assert run(root, {"a": fake("a", "echo second > code.py")}) == (0, ["a"])
    assert not Record(root).has_passed("a")
    Path("code.py").write_text("first")
    assert not Record(root).has_passed("a")


def test_a_part_is_recorded_only_if_all_its_commands_ran_and_passed(root: Path) -> None:
    parts = {
        "half": [*fake("first", "false"), *fake("second")],
        "emulated": [Command("echo emulated >> ran", needs_emulator=True)],
        "empty": [Command("exit 5")],
        "may be empty": [Command("exit 5", may_be_empty=True)],
    }
    assert run(root, parts) == (1, ["first", "second"])
    assert [name for name in parts if Record(root).has_passed(name)] == ["may be empty"]


@pytest.mark.parametrize(("tier", "listed"), [("features", "pipeline"), ("all", "without-mpi")])
def test_an_unknown_name_lists_the_names(tier: str, listed: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([tier, "pipline"])
    assert f" {listed}," in capsys.readouterr().err


def test_the_parts_name_paths_that_exist() -> None:
    tiers = [core_parts(), story_parts(), feature_parts(), older_torch_parts(), all_parts()]
    tiers += [parts_of(each) for each in FEATURES.values()]
    words = {word for parts in tiers for part in parts.values() for one in part for word in shlex.split(one.line)}
    paths = {word.partition("::")[0] for word in words if word.startswith("tests/")}
    assert len(paths) > 100
    assert [path for path in paths if not (TESTS.parent / path).exists()] == []


def test_each_system_file_is_in_one_part() -> None:
    def holds(words: list[str], prefix: str, file: Path) -> bool:
        return any(
            file.is_relative_to(word.removeprefix(prefix)) for word in words if word.startswith(f"{prefix}tests")
        )

    lines = [shlex.split(command.line) for part in all_parts().values() for command in part]
    for file in (Path("tests", name) for name in all_files() if name.startswith("system/")):
        found = [words for words in lines if "not older_torch" in words and holds(words, "", file)]
        assert sum(not holds(words, "--ignore=", file) for words in found) == 1, file


@pytest.mark.parametrize(("option", "code"), [("--no-skips", 1), ("-q", 0)])
def test_a_skip_fails_the_core(tmp_path: Path, option: str, code: int) -> None:
    (tmp_path / "conftest.py").write_text((TESTS / "conftest.py").read_text())
    (tmp_path / "test_it.py").write_text("import pytest\ndef test_it():\n    pytest.skip()")
    command = [sys.executable, "-m", "pytest", "-o", f"pythonpath={shlex.quote(str(TESTS))}", option]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "1 skipped" in done.stdout
    assert done.returncode == code


def collected(line: str, paths: str) -> set[str]:
    """The tests that a command of a part selects from some of its paths."""
    words = [word for word in shlex.split(line.partition(" pytest ")[2]) if not word.startswith("tests/")]
    command = [sys.executable, "-m", "pytest", *words, "-n0", "--collect-only", "-q", *paths.split()]
    listed = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True, check=True).stdout
    return {line for line in listed.splitlines() if "::" in line}


def test_of_the_slow_system_tests_only_stories_are_selected() -> None:
    line = feature_parts()["quick-system"][0].line
    names = collected(line, "tests/system/adopt/test_plain_scripts.py")
    assert {name.removeprefix("tests/system/") for name in names} >= {*FEATURES["scripts"].stories}
    assert "tests/system/adopt/test_plain_scripts.py::test_a_script_is_a_run[-m loop]" in names
    assert not [name for name in names if "begins_again" in name]


def test_each_command_of_ci_has_a_budget() -> None:
    parts = core_parts() | story_parts() | older_torch_parts()
    assert [name for name, commands in parts.items() if any(its.most_launches is None for its in commands)] == []


@pytest.mark.parametrize(("budget", "code"), [(2, 0), (1, 1)])
def test_a_part_fails_beyond_its_budget_of_launches(root: Path, capfd, budget: int, code: int) -> None:
    (root / "code.py").unlink()  # it would hide the module of that name
    (root / "conftest.py").write_text((TESTS / "conftest.py").read_text())
    (root / "test_it.py").write_text(
        "import subprocess, sys\n"
        "def test_it():\n"
        "    for command in [sys.executable, '-V'], ['sh', '-c', 'type mpirun'], ['ls', '/python/hpctrain/']:\n"
        "        subprocess.run(command)\n"
    )
    line = shlex.join([sys.executable, "-m", "pytest", "-o", f"pythonpath={TESTS}"])
    assert run_parts({"part": [Command(line, most_launches=budget)]}, has_emulator=False) == code
    assert f"2 of {budget} launches" in capfd.readouterr().out


def test_of_each_slow_test_a_third_of_the_cases_runs(root: Path) -> None:
    (root / "code.py").unlink()  # it would hide the module of that name
    (root / "test_it.py").write_text(
        "import pytest\n"
        "nine, slow = pytest.mark.parametrize('n', range(9)), pytest.mark.slow\n"
        "@nine\ndef test_quick(n): pass\n"
        "@nine\n@slow\ndef test_slow(n): pass\n"
        "@slow\ndef test_single(): pass\n"
        "@nine\n@slow\n@pytest.mark.every_case\ndef test_whole(n): pass\n"
    )
    command = [sys.executable, "-m", "pytest", *shlex.split(THIRD), "--collect-only", "-q"]
    variables = {**os.environ, "PYTHONPATH": str(TESTS.parent)}
    listed = subprocess.run(command, env=variables, capture_output=True, text=True, check=True).stdout
    assert Counter(re.findall(r"(?m)^test_it.py::test_([a-z]+)", listed)) == {
        "quick": 9,
        "slow": 3,
        "single": 1,
        "whole": 9,
    }
