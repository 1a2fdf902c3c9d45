"""Which folders a fresh look opens. tests/system/nfs shows that this is what NFS needs."""

import os
from pathlib import Path

import pytest

from hpctrain.base.fresh_files import afresh, version_of


@pytest.mark.parametrize(
    ("path", "is_polled", "expected"),
    [
        ("a/b", False, [".", "a", "a/b"]),
        ("a/b/file", False, [".", "a", "a/b"]),
        ("a/b/file", True, ["a/b"]),
        ("a/missing/file", True, [".", "a"]),
        ("a/pipe", False, [".", "a"]),
        ("a/\0", False, [".", "a"]),
    ],
)
def test_it_opens_only_folders_from_the_top(tmp_path, monkeypatch, path, is_polled, expected):
    monkeypatch.chdir(tmp_path)
    Path("a/b").mkdir(parents=True)
    Path("a/b/file").touch()
    os.mkfifo("a/pipe")
    opened, real_open = [], os.open

    def record(folder, flags):
        descriptor = real_open(folder, flags)
        opened.append(str(folder))
        return descriptor

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", record)
        assert afresh(path, is_polled=is_polled) == Path(path)
    assert opened == expected


def test_the_version_changes_with_the_file(tmp_path):
    path = tmp_path / "file"
    assert version_of(path) == ""
    path.touch()
    empty = version_of(path)
    assert version_of(path) == empty != ""
    path.write_text("news")
    assert version_of(path) not in ("", empty)
