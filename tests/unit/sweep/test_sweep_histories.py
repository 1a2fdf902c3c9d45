"""A row's settings, status and figures belong to one state of one run: see support/histories/tables.py."""

import json
import shutil
from pathlib import Path

import pytest
from support.histories.commands import Killed
from support.histories.machine import check_histories
from support.histories.tables import Analyst, compared, loss_of, read_rows

JOB = ("data.test_path=val.csv", "checkpoint.every_steps=2", "training.max_steps=4")
SWEEP = ("job.toml", *JOB, "--out=s")
RATES = (*SWEEP, "--over=optimizer.lr=0.01")
RUN = Path("s/runs/001-lr-0.01")
BY_HAND = (f"run.dir={RUN}", "run.resume=auto", "data.test_path=val.csv", "optimizer.lr=0.1", "training.max_steps=8")


@pytest.mark.parametrize(
    ("number", "histories", "moves"), [(0, 3, 6), pytest.param(1, 100, 10, marks=pytest.mark.slow)]
)
def test_the_invariant_holds_after_every_move(number, histories, moves):
    assert check_histories(Analyst, number, histories, moves) >= histories


@pytest.mark.parametrize(("rate", "is_restored"), [(0.01, True), (0.1, False)])
def test_a_removed_sweep_is_only_restored_for_the_same_settings(commands, rate, is_restored):
    words = *SWEEP, "checkpoint.backup=store", "--over=run.seed=0"
    commands.sweep(*words, "optimizer.lr=0.01")
    (before,) = read_rows("s/results.csv")
    shutil.rmtree("s")
    done = commands.sweep(*words, f"optimizer.lr={rate}")
    assert (done.code, done.visits[0].first_step) == (0, 4 if is_restored else 0)
    assert (read_rows("s/results.csv") == [before]) == is_restored


def test_a_sweep_does_not_mix_old_and_new_data(commands):
    longer = (*SWEEP, "--over=optimizer.lr=0.01,0.02")
    assert commands.sweep(*RATES).code == 0
    table = Path("train.csv").read_text()
    Path("train.csv").write_text(table.replace("5.0", "6.0"))
    for words in (RATES, longer):
        refused = commands.sweep(*words)
        assert (refused.code, "train.csv has changed since 001-lr-0.01" in refused.output) == (2, True)
    assert commands.sweep(*RATES, "data.changed=accept").code == 0
    Path("train.csv").write_text(table)
    assert commands.sweep(*longer).code == 0


@pytest.mark.parametrize(("version", "code"), [(1, 0), (2, 2)])
def test_only_runs_that_have_guessed_their_encoding_match_any(commands, version, code):
    commands.sweep(*RATES)
    record = json.loads((RUN / "job.json").read_text())
    (RUN / "job.json").write_text(json.dumps({**record, "format": version}))
    assert commands.sweep(*RATES, "data.encoding=cp1252").code == code


def test_a_command_may_spell_out_what_the_runs_have_had(commands):
    commands.sweep(*RATES, "data.normalize_targets=none")
    content = json.loads(Path("s/sweep.json").read_text())
    for run in content["runs"]:
        del run["settings"]["data.normalize_targets"]  # it was the default then
    Path("s/sweep.json").write_text(json.dumps(content))
    assert commands.sweep(*RATES, "data.normalize_targets=none").code == 0
    assert len(json.loads(Path("s/sweep.json").read_text())["runs"]) == len(content["runs"])


def begin_as_0_6(commands, *words, **settings):
    """Its files have format 1, and its sweep.json has these further settings."""
    commands.sweep(*words)
    content = {**json.loads(Path("s/sweep.json").read_text()), "format": 1}
    for run in content["runs"]:
        run["settings"] |= settings
    Path("s/sweep.json").write_text(json.dumps(content))


@pytest.mark.parametrize("settings", [{}, {"data.legacy_partition": "true", "run.compat": "0.4"}])
def test_a_sweep_of_0_6_goes_on_without_the_settings_that_it_has_lost(commands, settings):
    begin_as_0_6(commands, *RATES, **settings)
    for rates in "0.01,0.02", "0.01,0.02,0.03":
        done = commands.sweep(*SWEEP, f"--over=optimizer.lr={rates}")
        assert (done.code, len(done.visits)) == (0, 1)


@pytest.mark.parametrize(("fate", "status", "steps"), [("end", "completed", "8"), ("kill", "unfinished", "")])
def test_a_row_has_the_settings_of_a_run_that_is_trained_on_by_hand(commands, fate, status, steps):
    commands.sweep(*RATES)
    commands.run(BY_HAND, fate=fate, after=3)
    (row,) = compared(commands, "s")
    assert (row["optimizer.lr"], row["training.max_steps"]) == ("0.1", "8")
    assert (row["status"], row.get("steps", "")) == (status, steps)
    done = commands.sweep(*RATES)
    assert done.code == (0 if fate == "end" else 1)
    assert "other settings than its sweep gave it: training.max_steps=8 optimizer.lr=0.1" in done.output

    RUN.rename("s/runs/mine")
    assert commands.sweep(*RATES).code == 0
    assert [(row["run"], row["optimizer.lr"]) for row in compared(commands, "s")] == [
        (RUN.name, "0.01"),
        ("mine", "0.1"),
    ]


def test_a_failed_run_that_is_completed_by_hand_is_completed(commands):
    assert commands.sweep(*RATES, "--restarts=0", fate="kill", after=3).code == 1
    assert [row["status"] for row in compared(commands, "s")] == ["failed"]
    commands.run(BY_HAND[:3])
    assert [(row["status"], row["error"]) for row in compared(commands, "s")] == [("completed", "")]
    assert commands.sweep(*RATES).visits == []


def test_a_sweep_resumes_a_job_that_says_not_to(commands):
    commands.sweep(*RATES, "run.resume=no", fate="stop", after=1)
    done = commands.sweep(*RATES, "run.resume=no", "run.log_every=2")
    assert (done.code, done.visits[0].first_step) == (0, 2)


@pytest.mark.parametrize(
    ("setting", "inside"),
    [
        ("run.resume", "checkpoints/step-00000002"),
        ("training.initial_weights", "."),
        ("--over=training.initial_weights", "checkpoints/step-00000002/model.safetensors"),
    ],
)
def test_a_sweep_is_not_repeated_from_other_weights(commands, setting, inside):
    for name, rate in {"weak": 0.001, "strong": 0.1}.items():
        commands.run([*JOB, f"run.dir={name}", f"optimizer.lr={rate}"])
    weak, strong = (f"{setting}={Path(name, inside)}" for name in ("weak", "strong"))
    assert commands.sweep(*RATES, weak).code == 0
    assert commands.sweep(*RATES, weak).visits == []
    if not setting.startswith("--over"):
        for words in ([strong], []):
            done = commands.sweep(*RATES, *words)
            assert (done.code, f"{setting} was weak" in done.output) == (2, True)
    shutil.rmtree("weak")
    Path("strong").rename("weak")
    done = commands.sweep(*RATES, weak)
    assert (done.code, "holds other weights than before" in done.output) == (2, True)


def test_a_sweep_knows_its_checkpoint_under_another_path_and_else_by_its_path(commands):
    commands.run([*JOB, "run.dir=r"])
    checkpoint = Path("r/checkpoints/step-00000002")
    assert commands.sweep(*RATES, f"run.resume={checkpoint}").code == 0
    assert commands.sweep(*RATES, f"run.resume={checkpoint.absolute()}").code == 0
    record = json.loads(Path("s/sweep.json").read_text())
    del record["runs"][0]["origin"]  # as 0.3.0 wrote it
    Path("s/sweep.json").write_text(json.dumps(record))
    assert commands.sweep(*RATES, "run.resume=r/checkpoints/step-00000004").code == 2
    assert commands.sweep(*RATES, f"run.resume={checkpoint}").code == 0
    shutil.rmtree("r")
    assert commands.sweep(*RATES).code == 0
    done = commands.sweep(*SWEEP, "--over=optimizer.lr=0.01,0.02")
    assert (done.code, "002-lr-0.02 cannot begin" in done.output) == (2, True)


def test_the_arguments_of_a_script_are_those_that_it_has_got(commands):
    commands.script = lambda _, rate, length: commands.folds("own", "01", rate, length.partition("=")[2])
    words = "--over=rate=0.5", "--out=s", "--", "folds.py", "--rate", "{rate}", "--length=2"
    assert commands.sweep(*words).code == 0
    commands.run(["run.dir=s/runs/001-rate-0.5"], ["--rate", "0.25", "--length=4"], fate="kill", after=4)
    rows = [(row["rate"], row["script --length"], row["status"]) for row in compared(commands, "s")]
    assert rows == [("0.25", "4", "completed"), ("0.25", "4", "unfinished")]


def test_a_script_that_fails_after_its_run_is_tried_again(commands):
    def script(rate):
        commands.folds("own", "0", rate, 2)
        if not Path("mended").exists():
            raise Killed

    commands.script = script
    words = "--over=rate=0.5", "--restarts=0", "--out=s", "--", "folds.py", "{rate}"
    assert commands.sweep(*words).code == 1
    assert [row["status"] for row in compared(commands, "s")] == ["failed"]
    Path("mended").touch()
    assert commands.sweep(*words).code == 0


def test_compare_finds_nested_and_linked_runs_once_and_names_what_it_leaves_out(commands):
    commands.run([*JOB, "run.dir=runs/a"])
    for copy in ("runs/job/slurm-7/0", "runs/job/slurm-7/0/run-2", "elsewhere/b", "runs/purged"):
        shutil.copytree("runs/a", copy)
    Path("runs/purged/job.json").unlink()
    for link, target in {"runs/0": "a", "runs/linked": "../elsewhere", "runs/job/up": "../.."}.items():
        Path(link).symlink_to(target)
    assert [row["run"] for row in compared(commands, "runs")] == [
        "a",
        "job/slurm-7/0",
        "job/slurm-7/0/run-2",
        "linked/b",
    ]
    assert "runs/purged is left out" in commands.call("compare", "runs").output


def test_the_best_loss_is_of_the_present_validation_data(commands):
    commands.run([*JOB, "run.dir=r", "optimizer.lr=0.02"])
    for steps in (8, 10):
        commands.run(["run.dir=r", "run.resume=auto", "data.test_path=train.csv", f"training.max_steps={steps}"])
    (row,) = compared(commands, "r")
    assert row["best_test_loss"] == row["test_loss"]


def test_scores_of_different_files_with_one_name_get_a_warning(commands):
    def has_warning_after_evaluation(run):
        commands.run([*JOB, f"run.dir=runs/{run}"])
        commands.call("inference.evaluate", f"runs/{run}", "--data=other.csv", f"--out=runs/{run}/scores.json")
        return "different files with that name" in commands.call("compare", "runs").output

    assert not has_warning_after_evaluation("a")
    assert not has_warning_after_evaluation("b")
    Path("other.csv").write_text(Path("val.csv").read_text())
    assert has_warning_after_evaluation("c")


def test_scores_are_shown_until_their_weights_are_replaced(commands):
    commands.run([*JOB, "run.dir=r", "optimizer.lr=0.1", "checkpoint.keep_best=loss"])
    for out, which in {"r/last.json": "last", "best.json": "best", "old.json": "last"}.items():
        assert (
            commands.call("inference.evaluate", "r", "--data=other.csv", "--checkpoint", which, "--out", out).code == 0
        )
    old = json.loads(Path("old.json").read_text())
    old["origin"] = {"format": 1, "run": "r", "data": "old.csv"}
    Path("old.json").write_text(json.dumps(old))
    (row,) = compared(commands, "r", "--scores", "best.json", "old.json")
    assert (
        float(row["other.csv:loss"]) == float(row["old.csv:loss"]) == loss_of(Path("r/checkpoints/step-00000004"), 0.6)
    )
    assert float(row["best other.csv:loss"]) == loss_of(Path("r/checkpoints/step-00000002"), 0.6)

    commands.run([*JOB, "run.dir=r", "run.resume=r/checkpoints/step-00000002", "optimizer.lr=0.01"])
    assert "other.csv:loss" not in compared(commands, "r")[0]
    assert "r/last.json is left out" in commands.call("compare", "r").output
    assert "other.csv:loss" in compared(commands, "r/set-aside/1", "--scores=r/last.json")[0]
    assert commands.call("compare", "r", "--scores=r/job.json").code == 2
