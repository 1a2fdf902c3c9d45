"""Folders that a library writes are parts of checkpoints."""

import os
import pickle
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.library_folders import LibraryFolders
from hpctrain.checkpoint import library_files
from hpctrain.checkpoint.__main__ import main
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.errors import CheckpointError


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    @contextmanager
    def started(settings="run.dir=run"):
        monkeypatch.setenv("HPCTRAIN_SETTINGS", f"run.resume=auto checkpoint.keep=2 {settings}")
        monkeypatch.setattr("hpctrain.run.transaction.OPENED", set())
        with AdoptedRun("script") as run:
            run.take_over("library")
            yield run

    return started


def save(run, name, text):
    run.library_folders.use("the library", "it is tested")
    run.begin_training()
    run.agree_on_step({}, local_samples=1, epoch=0, epochs_done=0.0)
    with run.library_folders.writing(name) as folder:
        (folder / "inner").mkdir()
        (folder / "inner/weights").write_text(text)
        (folder / "inner/weights").chmod(0o644)
    run.save_now()


def read(run, name):
    return (run.library_folders.path(name) / "inner/weights").read_text()


def test_folders_follow_their_checkpoints(start, tmp_path):
    with start("run.dir=run run.private=true") as run:
        save(run, "first", "finished")
        for text in ("a", "b", "c"):
            save(run, "second", text)
        with run.library_folders.writing("second") as folder:  # no checkpoint gets it
            (folder / "half").touch()
    (tmp_path / "run").rename(tmp_path / "moved")
    checkpoints = tmp_path / "moved/checkpoints"
    with start("run.dir=moved") as run:
        assert (read(run, "first"), read(run, "second")) == ("finished", "c")
        save(run, "third", "d")
    assert sorted(path.name for path in checkpoints.iterdir()) == ["step-00000004", "step-00000005"]
    status = (checkpoints / "step-00000005/first/inner/weights").stat()
    assert (status.st_nlink, status.st_mode & 0o777) == (2, 0o600)


def test_a_damaged_folder_is_never_loaded(start, tmp_path, capsys):
    with start() as run:
        save(run, "call", "older")
        save(run, "call", "newer")
    (tmp_path / "run/checkpoints/step-00000002/call/inner/weights").write_text("cut")
    assert main(["verify", "run"]) == 1
    assert "call/inner/weights is damaged: it has 3 bytes of 5" in capsys.readouterr().out
    assert main(["export", "run", "model.safetensors"]) == 2
    with start() as run:
        assert read(run, "call") == "older"
    shutil.rmtree(tmp_path / "run/checkpoints/step-00000001/call")
    with pytest.raises(CheckpointError, match=r"no readable checkpoint.*call/inner/weights"), start():
        pass


def test_a_checkpoint_that_has_lost_a_file_does_not_displace_a_whole_one(start):
    with start() as run:
        save(run, "call", "whole")
        save(run, "call", "lost")
        Path("run/checkpoints/step-00000002/call/inner/weights").unlink()
        save(run, "call", "newest")
    assert verdicts() == [0, 1, 0]


def write_shards(run, num_ranks=2, second_node_sees=None):
    """Write the files of the next step as torch does. Each shard holds the number of the step."""
    run.library_folders.use("the library", "it is tested")
    run.begin_training()
    run.agree_on_step({}, local_samples=1, epoch=0, epochs_done=0.0)
    names = [f"__{rank}_0.distcp" for rank in range(num_ranks)]
    with run.library_folders.writing("call") as folder:
        (folder / names[0]).write_text(str(run.num_steps))
        for name in names[1:]:
            Path(second_node_sees or folder, name).write_text(str(run.num_steps))
        (folder / ".metadata").write_bytes(pickle.dumps(names))
    return folder


def save_shards(run, **options):
    folder = write_shards(run, **options)
    run.save_now()
    return folder


def shard(step, run="run"):
    return Path(f"{run}/checkpoints/step-{step:08d}/call/__1_0.distcp")


def verdicts(run="run"):
    return [main(["verify", str(path)]) for path in sorted(Path(run).glob("checkpoints/step-*"))]


def test_no_folder_has_the_name_of_an_earlier_one(start):
    with start() as run:
        folders = [save_shards(run), write_shards(run)]
    with start() as run:
        folders += [write_shards(run), save_shards(run)]
    assert len(set(folders)) == 4
    assert not any(folder.exists() for folder in folders)


def test_a_shard_of_another_step_is_found_in_a_copy(start, capsys):
    with start() as run:
        save_shards(run)
        save_shards(run)
    shutil.copy2(shard(1), shard(2))
    shutil.copytree("run", "copy", copy_function=shutil.copy)
    assert verdicts("copy") == [0, 1]
    assert "__1_0.distcp is damaged or was replaced" in capsys.readouterr().out
    assert main(["prune", "copy", "--keep", "1"]) == 0
    with start("run.dir=copy") as run:
        assert run.num_steps == 1


def test_a_finished_call_keeps_its_checksums_after_a_restart(start):
    with start() as run:
        save_shards(run)
    with start() as run:
        save(run, "later", "text")
    shard(2).unlink()
    shard(2).write_text("9")
    assert verdicts() == [0, 1]


def test_no_checkpoint_is_published_without_a_shard(start, tmp_path):
    with start() as run:
        save_shards(run)
        with pytest.raises(CheckpointError, match=r"cannot write .*__1_0\.distcp"):
            save_shards(run, second_node_sees=tmp_path)
        (write_shards(run) / "__1_0.distcp").unlink()
        with pytest.raises(CheckpointError, match=r"cannot write .*__1_0\.distcp"):
            run.save_now()
    assert verdicts() == [0]


def test_a_rank_reads_only_its_own_shard(start, monkeypatch):
    with start() as run:
        save_shards(run, num_ranks=12)
    hashed, sha256_of = [], library_files.sha256_of
    monkeypatch.setattr(library_files, "sha256_of", lambda path: hashed.append(path.name) or sha256_of(path))
    checkpoint = Checkpoint(Folder(Path("run/checkpoints")), "step-00000001")
    checkpoint.check_folders(11, 12)
    assert hashed == ["__11_0.distcp"]
    hashed.clear()
    for rank in range(5):
        checkpoint.check_folders(rank, 5)
    assert sorted(hashed) == sorted(os.listdir(shard(1).parent))


@pytest.mark.parametrize("evidence", ["times", "next checkpoint"])
def test_a_misplaced_shard_is_found_without_checksums(start, monkeypatch, evidence):
    with monkeypatch.context() as old, start("run.dir=run checkpoint.keep=3") as run:
        old.setattr(LibraryFolders, "state", lambda self: {"library_folders": self._sizes})
        old.setattr("hpctrain.adopt.library_folders.reported_shards", lambda *_: set())
        save_shards(run)
        save_shards(run)
        assert verdicts() == [0, 0]
        save_shards(run, second_node_sees=shard(2).parent)
    for path in shard(1).parent.iterdir():  # as links from a later checkpoint do
        path.touch()
    if evidence == "times":
        shutil.rmtree(shard(3).parents[1])
        published = (shard(2).parents[1] / "manifest.json").stat().st_mtime
        os.utime(shard(2).with_name(".metadata"), (0, published - 1))
        os.utime(shard(2), (0, published + 1))  # by the clock of another node
        assert verdicts() == [0, 0]
        os.utime(shard(2), (0, published + 20))
        of_rank_0 = shard(2).with_name("__0_0.distcp")
        os.utime(of_rank_0, (0, published + 20))  # as after a slow copy
        assert verdicts() == [0, 0]
        os.utime(of_rank_0, (0, published - 1))
        assert verdicts() == [0, 1]
    else:
        os.utime(shard(2), (0, 0))
        assert verdicts() == [0, 1, 1]
    with start() as run:
        assert run.num_steps == 1


def test_stored_checksums_are_read_and_newer_ones_refused(tmp_path):
    shutil.copytree(Path(__file__).with_name("library_checksums_1"), tmp_path / "stored")
    checkpoint = Checkpoint(Folder(tmp_path), "stored").verify().check_folders()
    (tmp_path / "stored/call/__1_0.distcp").write_text("9")
    with pytest.raises(CheckpointError, match="SHA-256"):
        checkpoint.check_folders()
    checkpoint.state["library_checksums"]["format"] = 2
    with pytest.raises(CheckpointError, match="newer version"):
        checkpoint.check_folders()
