"""With run.private=auto, outputs are no more open than the data files of their job."""

import os
import stat
import struct
import tempfile
from pathlib import Path

import pytest

from hpctrain.errors import EnvironmentProblem
from hpctrain.job.data_access import new_access
from hpctrain.job.load import job_of
from hpctrain.job.record import read_record
from hpctrain.job.source import JobSource
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access, present_umask, strictest
from hpctrain.security.readers import ACL, readers_of

GID, NOBODY = os.getegid(), frozenset()
OTHER_GID = GID + 1


@pytest.fixture(autouse=True)
def project(monkeypatch):
    """Only its owner can pass the folders above pytest's tmp_path, so all data there are private."""
    before = os.umask(0o022)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, monkeypatch.context() as patch:
        os.chmod(folder, 0o755)
        patch.chdir(folder)
        Path("data").mkdir()
        Path("data/ward.csv").touch()
        yield
    os.umask(before)


def mode(path):
    return stat.S_IMODE(Path(path).stat().st_mode)


def access_of(*settings):
    return new_access(job_of(JobSource(None, settings, is_empty=True), is_complete=False))


@pytest.mark.parametrize("name", ["data/ward.csv", "data", "data/*.csv", "link.csv", "links"])
@pytest.mark.parametrize(
    ("of_folder", "of_file", "expected"),
    [
        (0o755, 0o644, None),
        (0o711, 0o644, None),
        (0o755, 0o600, NOBODY),
        (0o700, 0o644, NOBODY),
        (0o755, 0o640, {GID}),
        (0o750, 0o644, {GID}),
        (0o705, 0o640, NOBODY),
    ],
)
def test_the_readers_are_those_of_each_file_and_of_the_folders_above_it(name, of_folder, of_file, expected):
    Path("links").mkdir()
    Path("links/loop").symlink_to(".")
    Path("links/ward.csv").symlink_to("../data/ward.csv")
    Path("link.csv").symlink_to("data/ward.csv")
    Path("data/.DS_Store").touch(0o600)
    Path("data").chmod(of_folder)
    Path("data/ward.csv").chmod(of_file)
    assert readers_of([name]) == expected


@pytest.mark.parametrize(("named", "expected"), [((0x02, 4, 12345), NOBODY), ((0x08, 4, OTHER_GID), {OTHER_GID})])
def test_the_mask_of_an_acl_is_no_right_of_the_group(named, expected):
    entries = sorted([(0x01, 6, -1), named, (0x04, 0, -1), (0x10, 4, -1), (0x20, 0, -1)])
    os.setxattr("data/ward.csv", ACL, struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *row) for row in entries))
    assert mode("data/ward.csv") == 0o640
    assert readers_of(["data/ward.csv"]) == expected


@pytest.mark.parametrize(
    "setting",
    [
        "data.path=data/ward.csv",
        "data.test_path=data/ward.csv",
        'data.mix={"data/ward.csv" = 1}',
        "training.initial_weights=data",
        "task.options.root=data",
        'task.options.files=["data/ward.csv"]',
    ],
)
def test_each_way_to_name_data_counts(setting):
    assert not access_of(setting).limits
    Path("data/ward.csv").chmod(0o600)
    assert access_of(setting) == Access(readers=NOBODY)
    assert not access_of(setting, "run.private=false").limits
    assert access_of(setting, f"run.group={GID}") == Access(group=str(GID))


@pytest.mark.parametrize("setting", ["task.options.separator=/", "task.options.out=.", "data.path=s3://bucket/a.csv"])
def test_other_texts_are_no_data_files(setting):
    Path("data/ward.csv").chmod(0o600)
    assert not access_of(setting).limits


@pytest.mark.parametrize(("readers", "expected"), [(None, 0o755), ({GID}, 0o750), ({OTHER_GID}, 0o700), ((), 0o700)])
@pytest.mark.parametrize("directory", ["", "runs/ward"])
def test_only_the_new_directory_loses_rights(readers, expected, directory):
    access = Access(readers=None if readers is None else frozenset(readers))
    settings = job_of(JobSource(None, [f"run.dir={directory}"] if directory else [])).run
    run_dir = RunDir.open(settings, access)
    assert (mode(run_dir.path), mode("runs"), os.listxattr(run_dir.path)) == (expected, 0o755, [])
    with access.umask(run_dir.path):
        assert present_umask() == 0o022  # for the files that the user's code writes elsewhere


def test_a_folder_of_the_user_keeps_its_mode_and_gets_private_files():
    access = Access(readers=NOBODY)
    run_dir = RunDir.open(job_of(JobSource(None, ["run.dir=."])).run, access)
    with access.umask(run_dir.path):
        run_dir.job.touch()
    assert [*map(mode, [".", "data", "checkpoints", "logs", "job.json"])] == [0o755, 0o755, 0o700, 0o700, 0o600]


def test_a_file_system_without_modes_is_refused_unless_a_folder_above_is_closed(monkeypatch):
    Path("closed").mkdir(0o700)
    monkeypatch.setattr(os, "chmod", lambda *_: None)  # as on FAT
    with pytest.raises(EnvironmentProblem, match=r"or set run\.private=false"):
        Access(readers=NOBODY).make_folder(Path("run"))
    assert not Path("run").exists()
    Access(readers=NOBODY).make_folder(Path("closed/run"))
    assert Path("closed/run").is_dir()


def test_an_output_of_several_runs_is_for_those_who_may_read_all():
    of_group, of_both = Access(readers=frozenset([GID])), Access(readers=frozenset([GID, OTHER_GID]))
    assert strictest([Access(), of_both, of_group]) == of_group
    assert strictest([Access(), Access(group="lab")]) == Access(group="lab")
    assert strictest([of_group, Access(group="lab")]) == Access(private=True)
    assert strictest([]) == Access()


@pytest.mark.parametrize(
    ("version", "stored", "expected"), [(1, "false", "auto"), (1, "true", True), (2, "false", False)]
)
def test_only_a_record_of_the_present_format_opts_out(version, stored, expected):
    record = read_record(Path("job.json"), f'{{"format": {version}, "run": {{"private": {stored}}}}}')
    assert record.job().run.private == expected
