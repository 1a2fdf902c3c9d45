"""Asking for the commit leaves the user's repository alone."""

import os
import subprocess

from hpctrain.launch.git_state import git_state


def test_the_index_is_not_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "loop.py").write_text("x = 1")
    for words in ("init -q", "add loop.py", "-c user.name=a -c user.email=a@example.org commit -q -m a"):
        subprocess.run(["git", *words.split()], check=True)
    os.utime("loop.py", (1, 1))  # a plain `git status` would now refresh the index, under a lock
    index = (tmp_path / ".git/index").read_bytes()
    assert git_state()["commit"]
    assert (tmp_path / ".git/index").read_bytes() == index
