"""Backups of a run directory: what counts as a copy, what comes back, and what a failing store does to a run."""

from __future__ import annotations

import errno
import json
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from support.s3 import moto_s3
from support.waiting import wait_for

from hpctrain.checkpoint import reader
from hpctrain.checkpoint.__main__ import main
from hpctrain.checkpoint.best import Best, best_name, write_best
from hpctrain.checkpoint.publish import save
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import CheckpointError, SettingsError
from hpctrain.job.run_settings import RunSettings, script_settings
from hpctrain.launch.directory_lock import hold
from hpctrain.layout.shards import Shard, whole
from hpctrain.run.saving.checkpoint_saver import find_checkpoint
from hpctrain.run.start.load import load_command
from hpctrain.run.start.request import Command
from hpctrain.run_dir.backup_identity import BackupIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.services.backup import index
from hpctrain.services.backup.find import find_backup
from hpctrain.services.backup.run_backup import RunBackup
from hpctrain.services.backup.store import BackupStore
from hpctrain.services.backup.upload import Uploader

Patch = pytest.MonkeyPatch


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: Patch) -> None:
    monkeypatch.setattr("hpctrain.services.backup.run_backup.LOOK_SECONDS", 0.02)
    monkeypatch.setattr("hpctrain.services.backup.run_backup.RETRY_SECONDS", 0.02)
    monkeypatch.setattr("hpctrain.data.sources.retries.FIRST_WAIT_SECONDS", 0.0)


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    return RunDir(tmp_path / "runs" / "a [1]")


@pytest.fixture
def place(tmp_path: Path) -> str:
    return str(tmp_path / "backups")


@pytest.fixture(params=["folder", "memory", pytest.param("s3", marks=pytest.mark.slow)])
def any_place(request: pytest.FixtureRequest, place: str) -> Iterator[str]:
    if request.param == "s3":
        with moto_s3():
            yield "s3://bucket/backups/"
    else:
        yield place if request.param == "folder" else f"memory://{place}"


def write(run: RunDir, step: int, keep: int | None = None, size: int = 100) -> None:
    weights = np.full(size, step, np.float32)
    save(Solo(), run.storage, step, {}, [(Shard("model/w", (size,), whole((size,)), (0,)), weights)], keep)


def damage(folder: Path | str, step: int) -> None:
    (file,) = Path(folder).rglob(f"step-{step:08d}*/model*")
    file.write_bytes(file.read_bytes()[:-1] + b"\x01")


def back_up(run: RunDir, place: str, *steps: int, keep: int = 2, warn: Callable = pytest.fail) -> Uploader:
    run.checkpoints.mkdir(parents=True, exist_ok=True)
    uploader = Uploader(BackupStore(place), run, BackupIdentity.read(run) or BackupIdentity.draw(run), keep, warn)
    uploader.register()
    for step in steps:
        write(run, step)
        uploader.update()
    return uploader


def copied(run: RunDir, place: str) -> list[int]:
    found = find_backup(BackupStore(place), run)
    return [int(copy.name[5:]) for copy in found.index.checkpoints] if found else []


def stored(uploader: Uploader) -> list[int]:
    return [int(name[5:13]) for name in uploader.store.names(uploader.identity.folder) if name.startswith("step")]


@contextmanager
def started(run: RunDir, place: str, resume: str = "auto") -> Iterator[Any]:
    """As `Run` does it."""
    own = [f'run.dir="{run.path}"', f"run.resume={resume}", f'checkpoint.backup="{place}"']
    loaded, said = load_command(Command(None, [], own)), []
    run.checkpoints.mkdir(parents=True, exist_ok=True)
    settings = RunSettings.of_job(loaded.job)
    with closing(RunBackup(settings, run, Solo(), said.append, said.append, settings.run.access)) as backup:
        checkpoint, _ = backup.open(loaded.start, partial(find_checkpoint, loaded.start, run, Group(Solo())))
        backup.start(None)
        assert checkpoint is None or (checkpoint.read("model/w") == checkpoint.step).all()
        yield SimpleNamespace(step=checkpoint and checkpoint.step, said=said, finish=backup.finish)


def resumed(run: RunDir, place: str, resume: str = "auto") -> int | None:
    with started(run, place, resume) as start:
        start.finish(bool)
    return start.step


def before(monkeypatch: Patch, owner: type, method: str, action: Callable[[], object]) -> None:
    original = getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *args, **options: (action(), original(*args, **options))[1])


def throw(error: BaseException) -> None:
    raise error


def test_the_newest_and_the_best_are_kept_and_come_back(run: RunDir, any_place: str) -> None:
    write(run, 1)
    write_best(run.checkpoints, Best("loss", "min", 0.5, 1))
    run.job.write_text("{}")
    run.metrics.write_text("lines")
    assert stored(back_up(run, any_place, 2, 3, 4)) == [1, 3, 4]
    shutil.rmtree(run.path.parent)
    assert resumed(run, any_place) == 4
    assert reader.read(run.checkpoints / best_name(run.checkpoints), Solo()).step == 1
    assert (run.job.read_text(), run.metrics.read_text()) == ("{}", "lines")


@pytest.mark.slow
def test_s3_takes_a_file_in_several_parts_and_gets_no_new_bucket(run: RunDir) -> None:
    with moto_s3():
        with pytest.raises(SettingsError, match=r"s3://bukket/b cannot be written: .*bucket does not exist"):
            resumed(run, "s3://bukket/b")
        write(run, 1, size=15 * 2**20)
        back_up(run, "s3://bucket").update()
        shutil.rmtree(run.path)
        assert main(["restore", "s3://bucket", str(run.path)]) == 0
    assert reader.newest(run.storage, Solo())[0].step == 1


def test_a_copy_that_is_interrupted_anywhere_counts_wholly_or_not_at_all(tmp_path: Path, place: str) -> None:
    """The files of this store are visible from their first byte, so the index is torn too."""
    place, steps = f"memory://{place}", []
    for moment in count():
        run = RunDir(tmp_path / f"run{moment}")
        uploader = back_up(run, place, 1, keep=1)
        write(run, 2)
        with Patch.context() as patch:
            left = count(moment, -1)
            for method in ("_copy", "remove"):
                before(patch, BackupStore, method, lambda left=left: next(left) or throw(SystemExit()))
            try:
                uploader.update()
                break
            except SystemExit:
                pass
        other = RunDir(tmp_path / f"other{moment}")
        assert main(["restore", place, str(other.path), "--run", uploader.identity.folder]) == 0
        steps.append(reader.newest(other.storage, Solo())[0].step)
        uploader.update()
        assert stored(uploader) == [2]
    assert steps == sorted(steps)
    assert {*steps} == {1, 2}


def test_a_copy_that_reads_back_wrong_does_not_count(run: RunDir, place: str, monkeypatch: Patch) -> None:
    uploader = back_up(run, place, 1, keep=1)
    write(run, 2)
    before(
        monkeypatch, BackupStore, "download", lambda: any(Path(place).rglob("step-*02.*/model*")) and damage(place, 2)
    )
    with pytest.raises(CheckpointError, match="differs from what was written"):
        uploader.update()
    assert copied(run, place) == stored(uploader) == [1]


def test_a_damaged_checkpoint_displaces_no_copy(run: RunDir, place: str) -> None:
    said: list[str] = []
    uploader = back_up(run, place, 1, keep=1, warn=said.append)
    write(run, 2)
    damage(run.path, 2)
    assert uploader.update() == "step-00000001"
    assert said[0].startswith(f"not backed up: {run.checkpoints}/step-00000002")


@pytest.mark.parametrize("has_links", [True, False])
def test_a_checkpoint_may_be_pruned_under_its_copy(run: RunDir, place: str, has_links: bool) -> None:
    uploader = back_up(run, place)
    write(run, 1)
    with Patch.context() as patch:
        if not has_links:
            patch.setattr(os, "link", lambda *_: throw(OSError(errno.EPERM, "no links")))
        before(patch, BackupStore, "upload", lambda: write(run, 2, keep=1))
        uploader.update()
    assert run.storage.names() == ["step-00000002"]
    assert not [*run.path.glob(".backup*")]
    shutil.rmtree(run.path)
    assert resumed(run, place) == 1


def test_damaged_checkpoints_and_copies_are_passed_over(run: RunDir, place: str) -> None:
    back_up(run, place, 1, 2)
    for folder, step in [(run.path, 1), (run.path, 2), (place, 2)]:
        damage(folder, step)
    with started(run, place) as start:
        start.finish(bool)
    assert start.step == 1
    assert start.said[0].startswith("copy of step 2 skipped")
    damage(place, 1)
    shutil.rmtree(run.path)
    for _ in range(2):  # nor does a later start begin anew
        with pytest.raises(CheckpointError, match="no readable backup"):
            resumed(run, place)


def test_a_run_that_went_back_is_restored_where_it_was_last(run: RunDir, place: str) -> None:
    back_up(run, place, 5, 6, 2, 2)
    assert copied(run, place) == [2, 6, 5]


def test_runs_that_share_a_place_keep_their_own_copies(run: RunDir, place: str, tmp_path: Path) -> None:
    first = back_up(run, place, 1, 2)
    namesake, copy = RunDir(tmp_path / "other" / "runs" / run.path.name), RunDir(run.path.with_name("a (1)"))
    assert resumed(namesake, place) is None
    back_up(namesake, place, 11, 12)
    shutil.copytree(run.path, copy.path)
    back_up(copy, place, 21, 22)
    shutil.rmtree(run.path)
    assert resumed(run, place) == 2
    back_up(run, place, 3, 4)
    assert [copied(each, place) for each in (run, namesake, copy)] == [[4, 3], [12, 11], [22, 21]]
    assert stored(first) == [1, 2]


def test_a_new_run_does_not_fall_back_to_the_one_before_it(run: RunDir, place: str) -> None:
    back_up(run, place, 1)
    shutil.rmtree(run.path)
    assert resumed(run, place, "no") is None
    assert resumed(run, place) is None
    shutil.rmtree(run.path)
    assert resumed(run, place) is None


def test_a_run_that_is_lost_again_before_its_first_copy_is_found(run: RunDir, place: str) -> None:
    back_up(run, place, 1)
    shutil.rmtree(run.path)
    assert main(["restore", place, str(run.path)]) == 0
    back_up(run, place)
    shutil.rmtree(run.path)
    assert resumed(run, f"{place}-misspelt") is None
    assert resumed(run, place) == 1


def test_without_a_directory_the_last_run_of_the_job_is_restored(
    tmp_path: Path, place: str, monkeypatch: Patch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name, step in [("2026-11-21T10-15-30", 7), ("2026-11-21T10-15-31", 3), ("named", 9)]:
        back_up(RunDir(Path("runs/job", name)), place, step)
    for lost in ("runs/job/2026-11-21T10-15-31", "runs"):
        shutil.rmtree(lost)
        own = ["run.name=job", "run.resume=auto", f"checkpoint.backup={place}"]
        assert resumed(RunDir(load_command(Command(None, [], own)).start.run.path), place) == 3


def test_transient_errors_are_retried(run: RunDir, place: str, monkeypatch: Patch) -> None:
    calls = count()
    before(monkeypatch, MemoryFileSystem, "_open", lambda: next(calls) % 2 or throw(ConnectionResetError()))
    assert stored(back_up(run, f"memory://{place}", 1)) == [1]


@pytest.mark.parametrize("error", [ConnectionResetError(), OSError(errno.ENOSPC, "full")])
def test_a_failing_store_warns_once_and_is_caught_up(run: RunDir, place: str, monkeypatch: Patch, error: Any) -> None:
    calls, is_back = [], threading.Event()
    before(monkeypatch, BackupStore, "_create", lambda: is_back.is_set() or calls.append(1) or throw(error))
    with started(run, place, "no") as start:
        write(run, 1)
        wait_for(lambda: len(calls) > 12)
        is_back.set()
        wait_for(lambda: "works again" in start.said[-1])
        assert sum("Training goes on" in line for line in start.said) == 1
        is_back.clear()
        write(run, 2)
        start.finish(bool)
    assert "the last checkpoint is not backed up" in start.said[-1]
    assert copied(run, place) == [1]


def test_a_hung_store_holds_up_no_stop_and_the_next_start_catches_up(run: RunDir, place: str) -> None:
    hangs, answers = threading.Event(), threading.Event()
    with Patch.context() as patch, started(run, place) as start:
        before(patch, BackupStore, "upload", lambda: hangs.set() or answers.wait(60))
        write(run, 1)
        assert hangs.wait(60)
        start.finish(lambda: True)
    answers.set()
    assert copied(run, place) == []
    with started(run, place):
        wait_for(lambda: copied(run, place) == [1])


def test_a_store_that_is_down_does_not_pass_for_an_empty_one(run: RunDir, place: str, monkeypatch: Patch) -> None:
    before(monkeypatch, MemoryFileSystem, "ls", lambda: throw(ConnectionRefusedError()))
    with pytest.raises(CheckpointError, match=r"cannot look for a backup: .* refused \(5 requests"):
        resumed(run, f"memory://{place}")


@pytest.mark.parametrize("resume", ["no", "auto"])
def test_a_wrong_place_is_refused(run: RunDir, resume: str) -> None:
    wrong = {f"{__file__}/b": "Not a directory", "nosuch://b": "not known", f"{run.path}/b": "lost with the run"}
    for place, reason in wrong.items():
        with pytest.raises(SettingsError, match=f"checkpoint.backup.*{reason}"):
            resumed(run, place, resume)


def test_credentials_are_neither_shown_nor_recorded(run: RunDir, place: str, monkeypatch: Patch) -> None:
    place = f"memory://me:sesame@host{place}"
    back_up(run, place, 1)
    run.job.write_text("{}")
    before(monkeypatch, MemoryFileSystem, "_open", lambda: throw(PermissionError(f"sesame has expired for {place}")))
    with started(run, place) as start:  # not refused: the place has worked before
        start.finish(bool)
    assert "*** has expired" in start.said[-1]
    recorded = json.dumps(script_settings([f"checkpoint.backup={place}"]).tables())
    assert "sesame" not in f"{start.said} {run.backup.read_text()} {recorded}"


def test_format_1_is_restored_and_a_newer_one_refused(run: RunDir, monkeypatch: Patch, capsys: Any) -> None:
    place = Path(__file__).with_name("format_1")
    folder = str(next(place.glob("*/*")).relative_to(place))
    command = ["restore", str(place), str(run.path), "--run", folder]
    assert main(command[:3]) == 2
    assert f"choose one with --run: {folder}" in capsys.readouterr().err
    assert main(command) == 0
    assert reader.newest(run.storage, Solo())[0].read("model/w").tolist() == [7, 7]
    monkeypatch.setattr(index, "READ_FORMATS", ())
    assert main(command) == 2
    assert "has format 1, but this version of hpctrain reads 3" in capsys.readouterr().err


def test_format_2_is_restored_with_the_id_of_its_run(run: RunDir) -> None:
    place = Path(__file__).with_name("format_2")
    folder = str(next(place.glob("*/*")).relative_to(place))
    assert main(["restore", str(place), str(run.path), "--run", folder]) == 0
    assert reader.newest(run.storage, Solo())[0].read("model/w").tolist() == [7, 7]
    assert json.loads(run.identity.read_text())["id"] == "5d41402abc4b2a76"


def test_restore_leaves_running_jobs_and_other_runs_alone(
    run: RunDir, place: str, monkeypatch: Patch, capsys: Any
) -> None:
    monkeypatch.setattr("hpctrain.launch.directory_lock.SECONDS_FOR_THE_DYING", 0.0)
    folder, other = back_up(run, place, 1, 2).identity.folder, RunDir(run.path.with_name("b"))
    with hold(run.path, ""):
        assert main(["restore", place, str(run.path)]) == 2
        assert main(["restore", place, str(other.path), "--run", folder, "--step", "3"]) == 2
        assert main(["restore", place, str(other.path), "--run", folder, "--step", "1"]) == 0
    assert other.storage.names() == ["step-00000001"]
    assert main(["restore", place, str(run.path), "--run", back_up(other, place, 5).identity.folder]) == 2
    said = capsys.readouterr().err
    assert all(words in said for words in ("in use by another job", "only of 2, 1", "checkpoints of another run"))


def test_prune_keeps_whole_checkpoints_the_best_and_the_draft_of_a_job(run: RunDir) -> None:
    for step in range(1, 6):
        write(run, step)
    write_best(run.checkpoints, Best("loss", "min", 0.5, 2))
    damage(run.path, 5)
    draft = run.storage.begin("step-00000006")
    assert main(["prune", str(run.path), "--keep", "0"]) == 2
    assert main(["prune", str(run.path), "--keep", "1", "--dry-run"]) == 0
    assert len(run.storage.names()) == 5
    assert main(["prune", str(run.path), "--keep", "1"]) == 0
    assert sorted(int(name[5:]) for name in run.storage.names()) == [2, 4, 5]
    assert Path(draft).is_dir()
