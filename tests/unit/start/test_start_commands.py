"""What single commands do to a run. test_start_histories.py tries sequences of them."""

import json
import os
import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
from support.histories.commands import Killed

import hpctrain
from hpctrain.checkpoint.folder import Folder
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Optimizer
from hpctrain.key import main as key_main
from hpctrain.launch.supervision import supervision
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.services.backup.store import BackupStore

JOB = ("data.test_path=val.csv", "checkpoint.every_steps=2", "training.max_steps=6")
AGAIN = ("run.dir=r", "run.resume=auto")
FOLDS = ["own", "01", "0.5", "6"]


def spans(done):
    return [(visit.first_step, visit.last_step) for visit in done.visits]


def identity(path):
    return RunIdentity.read(RunDir(Path(path)))


def steps_in(path):
    return sorted(int(name[5:]) for name in RunDir(Path(path)).storage.names())


def counting(*settings, name="count", steps=6, add=lambda step: 1.0, **options):
    with hpctrain.Run(name, "run.curves=false", "checkpoint.every_steps=2", *settings, **options) as run:
        total = np.zeros(1)
        run.track(total=total)
        for step in run.steps(steps):
            total += add(step)
            run.step()
    return float(total[0])


@pytest.mark.quick_cases(6)
@pytest.mark.parametrize("kind", ["job", "script", "script without a directory"])
@pytest.mark.parametrize("launcher", ["none", "supervise", "batch script", "array"])
@pytest.mark.parametrize("given", ["", "run.dir=a b", "run.resume=first/checkpoints/step-00000002"])
def test_the_printed_line_resumes_the_run(commands, monkeypatch, kind, launcher, given):
    script, settings = (None, [*JOB]) if kind == "job" else ([], [])
    commands.script = lambda: counting(dir="own" if kind == "script" else None) and 0
    if "resume" in given:
        commands.run([*settings, "run.dir=first"], script)

    def run(number, settings, **fate):
        if launcher in ("batch script", "array"):  # as train.sbatch.in
            monkeypatch.setenv("SLURM_JOB_ID", number)
            named = [f"run.dir=slurm-{number}", *(text for text in settings if text.startswith("run.dir="))][-1]
            settings = [*settings, named + "/3" * (launcher == "array")]
        if launcher == "array":
            monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "3")
        return commands.run(settings, script, is_supervised=launcher != "none", **fate)

    settings += filter(None, [given])
    stopped = run("7", settings, fate="stop", after=1)
    line = re.search(r"continue with +the same command(?: and |, with )?(.*?)(?: before the --)?\n", stopped.output)[1]
    more = shlex.split(line)
    if line.startswith("HPCTRAIN_SETTINGS="):
        settings, more = [], shlex.split(more[0].partition("=")[2])
    done = run("8", [*settings, *more])
    assert (stopped.code, done.code) == (75, 0), done.output
    assert (spans(done), done.visits[0].dir) == ([(stopped.visits[0].last_step, 6)], stopped.visits[0].dir)


def test_a_line_of_history_has_one_id(commands):
    assert "start          new: " in commands.run([*JOB, *AGAIN]).output
    first = identity("r")
    Path("r/mlflow").mkdir()
    Path("r/mlflow/run.json").touch()
    shutil.copytree("r", "copy")
    os.rename("r", "moved")
    for folder in ("copy", "moved"):
        commands.run([f"run.dir={folder}", "run.resume=auto", "training.max_steps=8"])
    assert (identity("moved").id, identity("copy").parent.id) == (first.id, first.id)
    assert [Path(folder, "mlflow/run.json").exists() for folder in ("copy", "moved")] == [False, True]
    back = commands.run(["run.dir=moved", "run.resume=moved/checkpoints/step-00000004", "training.max_steps=5"])
    assert "start          roll back: " in back.output
    assert (identity("moved/set-aside/1").id, identity("moved").parent.step) == (first.id, 4)
    assert (steps_in("moved"), steps_in("moved/set-aside/1")) == ([4, 5], [6, 8])
    assert '"step": 8' in Path("moved/set-aside/1/metrics.jsonl").read_text()
    assert len({first.id, identity("copy").id, identity("moved").id}) == 3
    os.renames("moved", "runs/by-name")
    assert hpctrain.load_model("by-name").step == 5


@pytest.mark.parametrize("is_supervised", [False, True])
def test_the_directory_of_another_run_is_refused(commands, is_supervised):
    for folder in "ab":
        commands.run([*JOB, f"run.dir={folder}"])
    done = commands.run(["run.dir=b", "run.resume=a/checkpoints/step-00000002"], is_supervised=is_supervised)
    assert (done.code, steps_in("b")) == (2, [2, 4, 6])
    assert "b holds another run" in done.output


def test_a_requeued_roll_back_goes_on_although_its_checkpoint_is_pruned(commands, monkeypatch):
    commands.run([*JOB, "run.dir=r"])
    back = ["run.dir=r", "run.resume=r/checkpoints/step-00000002", "training.max_steps=9", "checkpoint.keep=1"]
    assert spans(commands.run(back, is_supervised=True, fate="stop", after=3)) == [(2, 6)]
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert spans(commands.run(back, is_supervised=True)) == [(6, 9)]


@pytest.mark.parametrize("left", ["identity.json", "summary.json", "rank-0000.log", "backup.json"])
def test_any_trace_of_checkpoints_keeps_a_run_from_step_0(commands, left):
    commands.run([*JOB, *AGAIN, "checkpoint.backup=store"])
    shutil.rmtree("store")
    for path in Path("r").rglob("*.*"):
        if path.name != left:
            path.unlink()
    refused = commands.run([*JOB, *AGAIN])
    assert refused.code == 2
    assert f"as its {left} shows" in refused.output
    assert spans(commands.run([*JOB, *AGAIN, refused.output.split()[-1]])) == [(0, 6)]


def test_settings_outlive_their_file_but_do_not_come_from_a_strangers_checkpoint(commands):
    commands.run([*JOB, *AGAIN, "checkpoint.keep=7"])
    shutil.copytree("r/checkpoints", "other/checkpoints")
    os.remove("r/job.json")
    for folder, keep in {"r": 7, "other": 3}.items():
        done = commands.run([*JOB, *AGAIN, f"run.dir={folder}", "training.max_steps=7"])
        assert done.visits[0].run.settings.checkpoint.keep == keep


def test_the_newest_run_is_that_which_has_saved_and_a_refusal_leaves_the_link(commands):
    first, second = (commands.run(JOB).visits[0].dir for _ in range(2))
    assert commands.run([*JOB, "data.target=nothing"]).code == 2
    assert os.readlink("runs/job/latest") == second.name != first.name
    assert commands.run(["run.resume=auto"]).visits[0].dir == second


def test_a_failed_last_backup_is_in_the_summary_until_it_is_made(commands):
    commands.run([*JOB, *AGAIN, "checkpoint.backup=store"])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BackupStore, "_create", lambda *_: open("/", "wb"))  # noqa: SIM115
        commands.run([*AGAIN, "training.max_steps=8"])
    assert "not backed up" in json.loads(Path("r/summary.json").read_text())["backup_error"]
    commands.run(AGAIN)
    assert "backup_error" not in json.loads(Path("r/summary.json").read_text())
    assert any(Path("store").rglob("step-00000008.*"))


def test_a_save_does_not_open_all_manifests(commands, monkeypatch):
    opened, original = [], Folder.open
    monkeypatch.setattr(Folder, "open", lambda *arguments: opened.append(arguments) or original(*arguments))
    commands.run([*JOB, "checkpoint.every_steps=1", "checkpoint.keep=15", "training.max_steps=20"])
    assert len(opened) <= 20


def test_the_runs_of_a_script_lie_below_the_directory_of_its_job(commands):
    assert [str(visit.dir) for visit in commands.run(["run.dir=j"], FOLDS).visits] == ["j", "j/run-2"]
    done = commands.run(["run.dir=j", "run.resume=j/run-2/checkpoints/step-00000006"], ["own", "210", "0.5", "7"])
    assert [str(visit.dir) for visit in done.visits] == ["j/run-3", "j/run-2", "j"]
    assert spans(done) == [(0, 7), (6, 7), (6, 7)]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("settings", [[], ["run.dir=j"]])
@pytest.mark.parametrize("names", ["abc", "aaa"])
def test_runs_without_directories_are_known_by_their_names_or_begin_again(commands, settings, names):
    results = {}

    def script():
        for fold in sorted({0, 1, 2} - {*results}):
            results[fold] = counting(name=names[fold], add=lambda _, fold=fold: fold + 1)

    commands.script = script
    done = commands.run(settings, [], is_supervised=True, fate="kill", after=11)
    assert (done.code, results) == (0, {0: 6, 1: 12, 2: 18})
    assert spans(done)[2] == (4 if names == "abc" else 0, 6)
    assert ("nothing tells this run" in done.output) == (names == "aaa")


def test_runs_that_state_the_same_are_resumed_by_their_order_on_request(commands):
    commands.script = lambda: [counting() for _ in range(3)] and 0
    done = commands.run(["run.dir=j", "run.match_by_order=true"], [], is_supervised=True, fate="kill", after=11)
    assert spans(done) == [(0, 6), (0, 5), (6, 6), (4, 6), (0, 6)]


@pytest.mark.parametrize(("made", "folder", "first_steps"), [("01", "j/run-2", [0, 4, 0]), ("0", "j", [4, 0, 0])])
def test_a_branch_of_one_fold_is_not_the_start_of_the_others(commands, made, folder, first_steps):
    commands.run(["run.dir=j", "checkpoint.every_steps=4"], ["own", made, "0.5", "6"])
    done = commands.run(["run.dir=b", f"run.resume={folder}/checkpoints/step-00000004"], ["own", "012", "0.5", "6"])
    assert [visit.first_step for visit in done.visits] == first_steps


def test_a_restored_step_outlasts_the_loss_of_the_directory(commands):
    for steps in (4, 6):
        commands.run([*JOB, *AGAIN, "checkpoint.backup=store", f"training.max_steps={steps}"])
    assert "goes on after step 4" in commands.checkpoint("restore", "store", "r", "--step", 4).output
    shutil.rmtree("r")
    assert spans(commands.run([*AGAIN, "checkpoint.backup=store"])) == [(4, 6)]


def test_a_new_key_unlocks_all_runs_in_the_directory(commands):
    for name in ("old", "new"):
        key_main(["new", name])
    commands.run(["run.dir=j", "checkpoint.every_steps=4", "checkpoint.key_file=old"], FOLDS)
    commands.run(["run.dir=j", "run.resume=j/checkpoints/step-00000004"], FOLDS)
    assert key_main(["rotate", "j", "--new-key-file", "new"]) == 0
    os.remove("old")
    assert [commands.checkpoint("verify", path).code for path in ("j", "j/run-2", "j/set-aside/1")] == [0, 0, 0]


def test_a_time_in_a_name_is_the_same_run_and_a_random_one_is_not_requeued_for_ever(commands):
    names = iter(["x/2026-11-21_10-15-30", "x/2026-11-21_11-00-02", *"abcd"])
    commands.script = lambda: counting(dir=next(names)) and 0
    assert spans(commands.run(["run.dir=j"], [], is_supervised=True, fate="kill", after=5)) == [(0, 5), (4, 6)]
    codes = [commands.run(["run.dir=k"], [], is_supervised=True, fate="stop", after=1).code for _ in range(4)]
    assert codes == [75, 75, 75, 2]


def test_the_step_limit_of_a_script_holds_until_it_is_reached(commands):
    commands.script = lambda: counting(dir="r") and 0
    commands.run(["training.max_steps=4"], [], fate="stop", after=1)
    assert [spans(commands.run([], [])) for _ in range(2)] == [[(2, 4)], [(4, 6)]]


def test_values_that_are_not_finite_do_not_displace_the_last_good_checkpoint(commands):
    commands.script = lambda: (
        counting("checkpoint.keep=1", dir="r", steps=12, add=lambda step: [1, np.nan][step > 4]) and 0
    )
    done = commands.run(["checkpoint.backup=store", "checkpoint.backup_keep=1"], [])
    assert steps_in("r") == [4, 12]
    assert any(Path("store").rglob("step-00000004.*"))
    assert "total has values that are not finite after step 6" in done.output


def test_a_supervisor_that_gives_up_saves_the_snapshot(commands):
    def add(step):
        if step == 3:
            raise Killed
        return 1

    commands.script = lambda: counting("checkpoint.every_steps=9", dir="r", add=add)
    done = commands.run(["checkpoint.snapshot_seconds=1e-9"], [], is_supervised=True)
    assert (done.code, steps_in("r")) == (1, [3])
    assert counting(dir="r", add=lambda _: 10) == 33


@pytest.mark.parametrize("settings", [[], ["comm.stall_action=report"]])
def test_a_script_can_tell_the_supervisor_to_outwait_stalls(commands, settings):
    told = []
    commands.script = lambda: counting(*settings) and told.extend(supervision().read_runs())
    commands.run([], [], is_supervised=True)
    assert [run.outwaits_stalls for run in told] == [bool(settings)]


def test_format_1_of_the_identity_is_read_and_a_newer_one_refused():
    content = json.loads(Path(__file__).with_name("identity_1.json").read_text())
    assert RunIdentity.of(content).content() == content | {"statement": content["statement"] | {"loops": ""}}
    with pytest.raises(SettingsError, match="has format 2"):
        RunIdentity.of({**content, "format": 2})


def test_a_line_that_is_deleted_from_the_job_file_gets_its_default(commands):
    def optimizer_after(steps, *settings, file="job.toml"):
        words = [*[file] * bool(file), *JOB, *AGAIN, f"training.max_steps={steps}", *settings]
        assert commands.call("train.__main__", *words).code == 0
        recorded = json.loads(Path("r/job.json").read_text())["optimizer"]
        return recorded["lr"], recorded["weight_decay"]

    plain = Path("job.toml").read_text()
    Path("job.toml").write_text(f"{plain}lr = 0.05\nweight_decay = 0.25")
    assert optimizer_after(2, "optimizer.lr=0.02") == (0.02, 0.25)
    assert optimizer_after(4, file="") == (0.02, 0.25)
    Path("job.toml").write_text(plain)
    assert optimizer_after(6) == (0.02, Optimizer().weight_decay)
    Path("job.toml").write_text(f"{plain}weight_decay = 0.25")
    optimizer_after(8)
    Path("longer.toml").write_text("")
    assert optimizer_after(10, file="longer.toml") == (0.02, 0.25)


def test_a_failed_first_start_is_not_resumed_as_the_built_in_job(commands):
    assert commands.run([*JOB, *AGAIN, "data.target=nothing"]).code == 2
    for more in ([], ["data.test_fraction=0.5"]):
        refused = commands.call("train.__main__", *AGAIN, *more)
        assert (refused.code, "give the whole command again, with job.toml" in refused.output) == (2, True)
    assert spans(commands.run([*JOB, *AGAIN])) == [(0, 6)]


def test_a_backup_on_a_disk_that_is_away_lets_no_new_run_begin(commands):
    words = [*JOB, *AGAIN, "checkpoint.backup=disk/store"]
    assert spans(commands.run(words)) == [(0, 6)]
    shutil.rmtree("r")
    os.rename("disk", "away")
    os.mkdir("disk")
    refused = commands.run(words)
    assert (refused.code, "as if its disk were not mounted" in refused.output) == (2, True)
    os.rename("away", "disk")
    assert spans(commands.run([*words, "training.max_steps=8"])) == [(6, 8)]
