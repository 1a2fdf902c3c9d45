"""A script's file is replaced by the kept one, or not at all."""

import sys
from pathlib import Path

import pytest

from hpctrain.adopt.kept_files import KeptFiles
from hpctrain.security.cipher import SecretKey


@pytest.mark.parametrize("key", [None, SecretKey.new()], ids=["links", "encrypted copies"])
def test_a_file_stays_until_its_replacement_is_there(tmp_path, key):
    (tmp_path / "kept").mkdir()
    files, file = KeptFiles(tmp_path / "kept", key), tmp_path / "last.ckpt"
    file.write_text("first")
    name = files.keep(file, may_copy=True)
    file.unlink()
    file.write_text("second")

    with pytest.raises(FileNotFoundError):
        files.restore("lost", file)
    assert file.read_text() == "second"

    files.restore(name, file)
    assert file.read_text() == "first"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["kept", "last.ckpt"]


def test_a_link_that_a_killed_start_has_left_does_no_harm(tmp_path, monkeypatch):
    """In a container, the next start may have the same process id."""
    (tmp_path / "kept").mkdir()
    files, file = KeptFiles(tmp_path / "kept", None), tmp_path / "last.ckpt"
    file.write_text("first")
    name = files.keep(file, may_copy=True)
    file.unlink()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", lambda *_: sys.exit(137))
        with pytest.raises(SystemExit):
            files.restore(name, file)

    files.restore(name, file)
    assert file.read_text() == (tmp_path / "kept" / name).read_text() == "first"
