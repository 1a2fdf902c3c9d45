"""Permissions of private runs, and directories from which no run continues."""

import errno
import os
import stat
import struct
import subprocess
from pathlib import Path

import pytest

from hpctrain.comm.solo import Solo
from hpctrain.errors import EnvironmentProblem, SettingsError
from hpctrain.job.run_settings import script_settings
from hpctrain.job.settings import Run
from hpctrain.launch.command import in_shell
from hpctrain.run.start.load import load_continued
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.trust import notes_on_access
from hpctrain.security.access import Access
from hpctrain.services.stage.stage import Roots, stage
from hpctrain.slurm.project_files import ProjectFiles
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.snapshot import CodeSnapshot
from hpctrain.supervise.launch import _lines_before_python

STRANGER = 65534
GROUP = str(os.getegid())
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = os.umask(0o002)
    yield
    os.umask(before)


def modes(folder):
    return {stat.S_IMODE(path.stat().st_mode) for path in (Path(folder), *Path(folder).rglob("*"))}


def earlier_run(**settings):
    run_dir = RunDir.open(Run(dir="run", **settings))
    (run_dir.checkpoints / "step-00000001").mkdir()
    (run_dir.checkpoints / "step-00000001/manifest.json").touch()
    run_dir.job.write_text('{"run": {"trust_dir": true}}')
    return run_dir


@pytest.mark.parametrize(
    ("settings", "expected"), [({"private": True}, {0o700, 0o600}), ({"group": GROUP}, {0o2770, 0o660})]
)
def test_an_inherited_acl_is_replaced(settings, expected):
    entries = [(1, 7, -1), (2, 7, os.getuid() or STRANGER), (4, 7, -1), (0x10, 7, -1), (0x20, 5, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(".", "system.posix_acl_default", acl)
    run_dir = earlier_run(**settings)
    assert modes("run") == expected
    assert "system.posix_acl_access" not in [*os.listxattr("run"), *os.listxattr(run_dir.job)]


def test_without_acls_the_group_reads_at_once_and_writes_after_the_run(monkeypatch):
    def unsupported(*_):
        raise OSError(errno.EOPNOTSUPP, "")

    monkeypatch.setattr(os, "setxattr", unsupported)
    access, run_dir = Access(group=GROUP), RunDir.open(Run(dir="run", group=GROUP))
    with access.umask(run_dir.path):
        run_dir.job.touch()
    assert modes(run_dir.job) == {0o640}
    run_dir.restrict(access)
    assert modes("run") == {0o2770, 0o660}


def test_an_earlier_run_becomes_private_but_not_what_it_links_to():
    os.umask(0o022)
    run_dir = earlier_run()
    Path("data").touch()
    run_dir.stalls.symlink_to("../../data")
    RunDir.open(Run(dir="run", resume="auto", private=True))
    run_dir.stalls.unlink()
    assert (modes("run"), modes("data")) == ({0o700, 0o600}, {0o644})


def test_new_folders_and_snapshots_of_code_are_private():
    run_dir = RunDir.open(Run(private=True))
    CodeSnapshot(ProjectFiles(SlurmResources())).take(run_dir.path / "code", Access(private=True))
    assert modes("runs") == {0o700, 0o600}


def test_what_cannot_be_restricted_is_refused(monkeypatch):
    Path().chmod(0o755)
    with pytest.raises(SettingsError, match="is a working, home or temporary directory"):
        RunDir.open(Run(dir=".", private=True))
    with pytest.raises(SettingsError, match='is "no such group", but must be a group of'):
        RunDir.open(Run(dir="run", group="no such group"))
    assert modes(".") == {0o755}
    Path("run").mkdir()
    monkeypatch.setattr(os, "chmod", lambda *_: None)  # as on FAT
    with pytest.raises(EnvironmentProblem, match="it stays drwxrwxr-x"):
        RunDir.open(Run(dir="run", private=True))


@pytest.mark.parametrize("name", ["", "job.json", "checkpoints", "checkpoints/step-00000001/manifest.json"])
@pytest.mark.parametrize("private", [False, True])
def test_a_run_that_all_can_write_is_not_continued(name, private):
    run_dir = earlier_run(private=private)
    Path("run", name).chmod(0o777)
    for _ in range(2):
        with pytest.raises(SettingsError, match=f"all users can write .*{name}. If you trust"):
            RunDir.open(Run(dir="run", resume="auto", private=private))
    assert RunDir.open(Run(dir="run", resume="auto", private=private, trust_dir=True)) == run_dir


@pytest.mark.parametrize("resume", ["auto", "run/checkpoints/step-00000001"])
def test_a_record_cannot_vouch_for_itself(resume):
    run_dir, settings = earlier_run(), ["run.dir=run", f"run.resume={resume}"]
    assert not load_continued(None, settings).job.run.trust_dir
    run_dir.path.chmod(0o777)
    with pytest.raises(SettingsError, match="all users can write"):
        load_continued(None, settings)
    assert "chmod -R o-w run" in notes_on_access(Run(), run_dir.path, Access())[0]


@pytest.mark.outside_core
@as_root
def test_a_project_group_is_a_stranger_only_to_private_runs():
    os.chown(".", -1, STRANGER)
    Path().chmod(0o2775)
    run_dir = earlier_run()
    os.chown(run_dir.job, STRANGER, -1)
    assert RunDir.open(Run(dir="run", resume="auto")) == run_dir
    with pytest.raises(SettingsError, match="because the group"):
        RunDir.open(Run(dir="run", resume="auto", private=True))
    assert RunDir.open(Run(dir="run", resume="auto", group=str(STRANGER))) == run_dir
    with pytest.raises(SettingsError, match=r"job\.json belongs to the user"):
        RunDir.open(Run(dir="run", private=True))


@pytest.mark.outside_core
@as_root
def test_no_rank_starts_in_the_memory_folder_of_a_stranger(tmp_path):
    command = in_shell("true", _lines_before_python({"NAME": ""}, tmp_path / "memory/launch-1"))
    assert subprocess.run(command, check=False).returncode == 0
    assert modes("memory") == {0o700}
    os.chown("memory", STRANGER, -1)
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert done.returncode == 2
    assert "belongs to another user" in done.stderr


@pytest.mark.parametrize("setting", ["checkpoint.encryption=true", "privacy.noise=1.0"])
def test_encryption_and_privacy_imply_it(setting):
    assert script_settings([setting, "run.private=false"]).run.access.private
    assert not script_settings([]).run.access


def test_staged_copies_are_private(tmp_path):
    Path("data").mkdir()
    Path("data/samples").write_text("secret")
    staged = stage(Solo(), Run(group=GROUP, stage_dir=str(tmp_path)), Roots((), (), [tmp_path / "data"]))
    (cache,) = tmp_path.glob("hpctrain*")
    assert modes(cache) == {0o700, 0o600}
    staged.release()
