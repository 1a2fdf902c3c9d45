"""No command shows other users what they could not read in the data files of a job."""

import os
import shutil
import stat
import tempfile
from pathlib import Path

import pytest
from support.result_tasks import command

from hpctrain import compare
from hpctrain.checkpoint.__main__ import main as checkpoint
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

JOB = "data.source=csv data.path=ward.csv model.kind=mlp model.engine=numpy run.curves=false schedule.name=constant"


@pytest.fixture(autouse=True)
def project(world, monkeypatch):
    """Only its owner can pass the folders above pytest's tmp_path, so all data there are private."""
    before = os.umask(0o022)

    def create():
        folder = Path(tempfile.mkdtemp(dir="/tmp"))
        folder.chmod(0o755)
        rows = [f"{number % 7}.5,{'ill' if number % 7 > 3 else 'well'}\n" for number in range(100)]
        for name in ("ward.csv", "new.csv"):
            (folder / name).write_text("".join(["dose,label\n", *rows]))
        return folder

    folder = world.ranks.once(create)
    with monkeypatch.context() as patch:
        patch.chdir(folder)
        yield
    os.umask(before)
    world.ranks.each(lambda: None)
    world.ranks.once(lambda: shutil.rmtree(folder))


def train(world, *settings):
    words = [*JOB.split(), "run.dir=run", "run.resume=auto", "training.max_steps=2", *settings]
    loaded = world.ranks.once(lambda: load_continued(None, words))
    run_job(run_of(loaded.job, world), loaded)


def chmod(world, name, mode):
    world.ranks.once(lambda: Path(name).chmod(mode))


def use_run(world, *words):
    assert command(world, "predict", "run", "--data", "new.csv", "--out", "predicted", *words) == 0
    assert command(world, "evaluate", "run", "--data", "new.csv", "--out", "scores.json", *words) == 0
    assert world.ranks.once(lambda: checkpoint(["export", "run", "model.safetensors"])) == 0
    assert world.ranks.once(lambda: compare.main(["run", "--out", "runs.csv"])) == 0


def open_outputs(world, right=stat.S_IROTH):
    """The outputs of which others, or the group, can read at least one file."""

    def is_open(path):
        if path.is_dir():
            return bool(path.stat().st_mode & right >> 2) and any(map(is_open, path.iterdir()))
        return bool(path.stat().st_mode & right)

    return world.ranks.once(lambda: {path.stem for path in Path().iterdir() if is_open(path)} - {"ward", "new"})


ALL = {"run", "backup", "predicted", "scores", "model", "runs"}


@pytest.mark.parametrize(
    ("mode", "settings", "for_others", "for_group"),
    [
        (0o644, (), ALL, ALL),
        (0o640, (), set(), ALL),
        (0o600, (), set(), set()),
        (0o600, ["run.private=false"], ALL, ALL),
    ],
)
def test_each_output_follows_the_training_data(world, mode, settings, for_others, for_group):
    chmod(world, "ward.csv", mode)
    train(world, "checkpoint.backup=backup", *settings)
    use_run(world)
    assert (open_outputs(world), open_outputs(world, stat.S_IRGRP)) == (for_others, for_group)

    world.ranks.once(lambda: shutil.rmtree("run"))
    assert world.ranks.once(lambda: checkpoint(["restore", "backup", "run"])) == 0
    assert open_outputs(world) == for_others


@pytest.mark.parametrize(("words", "closed"), [((), {"predicted", "scores"}), (["run.private=false"], set())])
def test_the_results_of_an_open_run_follow_their_own_data(world, words, closed):
    train(world, "checkpoint.backup=backup")
    chmod(world, "new.csv", 0o600)
    use_run(world, *words)
    assert open_outputs(world) == ALL - closed


def test_a_run_stays_private_without_its_data(world):
    chmod(world, "ward.csv", 0o600)
    train(world)
    world.ranks.once(Path("ward.csv").unlink)
    use_run(world)
    assert open_outputs(world) == set()


def test_an_existing_run_stays_open(world):
    train(world)
    chmod(world, "ward.csv", 0o600)
    train(world, "training.max_steps=4")
    assert all(path.stat().st_mode & stat.S_IROTH for path in (Path("run"), *Path().glob("run/checkpoints/**/*")))


def test_a_resume_keeps_a_run_private_in_an_open_folder_of_the_user(world):
    world.ranks.once(Path("run").mkdir)
    chmod(world, "ward.csv", 0o600)
    train(world)
    train(world, "training.max_steps=4")
    assert stat.S_IMODE(Path("run").stat().st_mode) == 0o755
    assert {path.name for path in Path("run").iterdir() if path.stat().st_mode & 0o077} <= {".lock"}
