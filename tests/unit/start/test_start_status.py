"""The status, the patience and the files of a run that is started again."""

import json
import shutil
from pathlib import Path

import pytest
from support.histories.machine import checkpoints_in
from support.histories.tables import add_base, age, purge

from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.status import read_status
from hpctrain.watch.snapshot import Watcher

RUN = ("run.dir=r", "run.resume=auto", "data.test_path=val.csv", "checkpoint.every_steps=2")
SUMMARY = Path("r/summary.json")


def status():
    return read_status(RunDir(Path("r"))).name


@pytest.mark.parametrize("script", [None, ["own", "0", "0.5", "9"]])
@pytest.mark.parametrize("after", [1, 3])  # before and after its next checkpoint
def test_a_resumed_run_that_is_killed_is_not_completed(commands, script, after):
    settings = [setting for setting in RUN if not (script and setting.startswith("data."))]
    commands.run([*settings, "training.max_steps=4"], script)
    completed = SUMMARY.read_bytes()
    commands.run([*settings, "training.max_steps=9"], script, fate="kill", after=after)
    assert not SUMMARY.exists()

    SUMMARY.write_bytes(completed)  # as earlier releases have left it
    commands.run([*settings, "training.max_steps=3"], script)  # it makes no step
    assert (status(), Watcher(RunDir(Path("r"))).look().summary) == ("", None)
    shutil.rmtree("r/logs")
    assert status() == ""


def test_the_settings_of_its_checkpoint_complete_a_run_whose_extension_was_killed(commands):
    first = [*RUN, "training.max_steps=4", "optimizer.lr=0.1"]
    commands.run(first)
    final, lines = json.loads(SUMMARY.read_text())["final"], Path("r/metrics.jsonl").read_text().splitlines()
    commands.run([*RUN, "training.max_steps=9", "optimizer.lr=0.3"], fate="kill", after=1)
    commands.run([*RUN, "training.max_steps=4"])
    assert status() == ""  # step 4 was not trained at 0.3
    commands.run(first)
    assert (status(), json.loads(SUMMARY.read_text())["final"]) == ("completed", final)
    assert json.loads(Path("r/job.json").read_text())["optimizer"]["lr"] == 0.1
    assert Path("r/metrics.jsonl").read_text().splitlines()[: len(lines) - 1] == lines[:-1]


def test_a_roll_back_without_a_step_says_that_it_is_not_made(commands):
    commands.run([*RUN, "training.max_steps=4"])
    done = commands.run([*RUN, "run.resume=r/checkpoints/step-00000002", "training.max_steps=2"])
    assert "It is not rolled back" in done.output
    assert json.loads(SUMMARY.read_text())["steps"] == 4


def test_a_resumed_run_that_its_supervisor_gives_up_has_failed(commands):
    commands.run([*RUN, "training.max_steps=4"])
    commands.run(["--restarts=0", *RUN, "training.max_steps=9"], is_supervised=True, fate="kill", after=3)
    assert status() == "failed"
    assert "final" not in json.loads(SUMMARY.read_text())


def test_a_run_that_is_completed_by_a_start_without_steps_stays_completed(commands):
    commands.run([*RUN, "training.max_steps=4"])
    SUMMARY.write_text(SUMMARY.read_text().replace('"completed"', '"preempted"'))  # in its last evaluation
    commands.run(RUN)
    assert commands.run([*RUN, "run.seed=5"]).code == 2
    assert status() == "completed"
    shutil.rmtree("r/logs")
    assert status() == "completed"


def test_the_backup_does_not_bring_back_the_summary_of_an_earlier_start(commands):
    commands.run([*RUN, "training.max_steps=4", "checkpoint.backup=store"])
    shutil.copytree("store", "early")
    commands.run([*RUN, "training.max_steps=9"], fate="kill", after=1)
    for store in ("store", "early"):
        assert commands.checkpoint("restore", store, "r").code == 0
        assert not SUMMARY.exists()


def test_a_supervisor_does_not_resume_another_command_that_asks_for_a_new_run(commands):
    first = [*RUN, "run.resume=no", "training.max_steps=4"]
    assert commands.run(first, is_supervised=True, fate="stop", after=1).code == 75
    assert commands.run(first, is_supervised=True).code == 0
    record = Path("r/job.json").read_bytes()
    done = commands.run([*first, "optimizer.lr=0.5"], is_supervised=True)
    assert (done.code, Path("r/job.json").read_bytes()) == (2, record)


STOPPING = 'training.early_stopping={metric="loss",patience=2}'


@pytest.mark.parametrize("watch", [[STOPPING], ["schedule.name=plateau", "schedule.patience=1"]])
def test_the_patience_begins_again_on_other_validation_data(commands, watch):
    """All losses on train.csv are higher than those on val.csv, and fall."""
    commands.run([*RUN, *watch, "optimizer.lr=0.02", "training.max_steps=4"])
    other = [*RUN, "data.test_path=train.csv", "training.max_steps=12"]
    done = commands.run(other, is_supervised=True, fate="kill", after=3)
    assert done.output.count("the patience for test_loss begins again") == 1
    assert "has not improved" not in done.output
    assert json.loads(SUMMARY.read_text())["steps"] == 12


def test_a_run_that_has_stopped_early_goes_on_only_if_its_training_is_changed(commands):
    commands.run([*RUN, STOPPING, "optimizer.lr=0.1", "training.max_steps=20"])
    stopped = SUMMARY.read_bytes()
    done = commands.run([*RUN, "data.test_path=train.csv"])
    assert SUMMARY.read_bytes() == stopped, done.output
    commands.run([*RUN, "data.test_path=train.csv", "training.max_steps=10"])
    assert json.loads(SUMMARY.read_text())["steps"] == 10


def test_another_loss_is_not_compared_with_the_earlier_best(commands):
    Path("train.csv").write_text("a,b,y\n1,0,p\n-1,0,q\n2,1,p\n-2,1,q\n")
    job = [*RUN, "data.test_path=train.csv", "training.loss=cross_entropy", "optimizer.lr=0.5"]
    commands.run([*job, STOPPING, "checkpoint.keep_best=loss", "training.max_steps=20"])
    for steps in (28, 30):
        commands.run([*job, "training.label_smoothing=0.5", f"training.max_steps={steps}"])
    summary = json.loads(SUMMARY.read_text())
    assert (summary["steps"], summary["best"]["step"], summary["comparable_after"]) == (30, 30, 20)
    assert [best["step"] for best in json.loads(Path("r/checkpoints/best.json").read_text())["others"]] == [20]


def test_what_a_new_checkpoint_needs_outlasts_a_purge_by_age(commands):
    commands.run([*RUN, "optimizer.lr=0.1", "checkpoint.keep_best=loss", "training.max_steps=4"])
    code = Path("r/code/hpctrain")
    code.mkdir(parents=True)
    needed = [add_base("r"), code / "version.py", code.with_name("train.py")]
    for path in needed[1:]:
        path.touch()
    commands.run([*RUN, "checkpoint.backup=store", "training.max_steps=6"])
    age("r", "store", days=40)
    commands.run([*RUN, "training.max_steps=8"])
    purge("r", "store", days=30)
    assert all(path.exists() for path in needed)
    assert sorted(checkpoints_in(Path("r"))) == [2, 8]

    shutil.rmtree("r")
    assert commands.checkpoint("restore", "store", "r").code == 0
    assert (needed[0].exists(), sorted(checkpoints_in(Path("r")))) == (True, [2, 8])
