from __future__ import annotations

import json
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.comm.solo import Solo
from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.environment_json import environment_facts, package_versions
from hpctrain.launch.git_state import git_state


def test_facts_of_a_world_of_one() -> None:
    found = environment_facts(Solo(), detect_launcher({}))
    assert found["world_size"] == 1
    assert found["python"] == platform.python_version()
    assert found["launcher"] == "none"
    assert [node["ranks"] for node in found["nodes"]] == [[0]]
    assert found["command"] == sys.orig_argv
    assert json.loads(json.dumps(found)).keys() == found.keys()


def test_no_secret_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MY_API_TOKEN", "do-not-tell")
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setattr(sys, "orig_argv", ["python", "data.path=ftp://me:do-not-tell@host/a.csv"])
    text = json.dumps(environment_facts(Solo(), detect_launcher({})))
    assert "do-not-tell" not in text
    assert '"OMP_NUM_THREADS": "3"' in text


def test_versions_come_without_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "cupy", raising=False)  # another test may have loaded the stand-in
    versions = package_versions()
    assert versions["numpy"]
    assert versions["pydantic"]
    assert "cupy" not in sys.modules


def test_git_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def git(*arguments: str) -> None:
        subprocess.run(
            ["git", "-c", "user.name=n", "-c", "user.email=e", *arguments],
            cwd=tmp_path,
            check=True,
            capture_output=True,
        )

    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    monkeypatch.chdir(tmp_path)
    assert git_state() is None
    git("init")
    assert git_state() is None  # no commit yet
    (tmp_path / "file").write_text("a")
    git("add", "file")
    git("commit", "-m", "first")
    clean = git_state()
    assert clean is not None
    assert len(clean["commit"]) == 40
    assert clean["dirty"] is False
    (tmp_path / "file").write_text("b")
    assert git_state() == {"commit": clean["commit"], "dirty": True}
    monkeypatch.setenv("PATH", "")
    assert git_state() is None
