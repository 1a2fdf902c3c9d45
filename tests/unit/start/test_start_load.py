"""A continued run takes the settings that are not given from its job.json."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from hpctrain.errors import DataError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.job.record import record_content
from hpctrain.job.settings import Job
from hpctrain.run.start.load import load_command, load_continued
from hpctrain.run.start.request import Command
from hpctrain.run_dir.find_run import find_run
from hpctrain.run_dir.run_dir import RunDir

AGAIN = ("run.dir=run", "run.resume=auto")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path / "a" / "project"
    (folder / "data").mkdir(parents=True)
    (folder / "data" / "t.csv").touch()
    monkeypatch.chdir(folder)
    return folder


def recorded(settings: str, file: str | None = None, chosen: str = "", place: str = "run.dir=run") -> Job:
    """A run with a checkpoint; `chosen` are the settings after an automatic choice."""
    asked = load_job(file, [*place.split(), *settings.split()])
    job = load_job(file, [*place.split(), *chosen.split()]) if chosen else asked
    run_dir = RunDir.open(job.run)
    (run_dir.checkpoints / "step-00000004").mkdir()
    (run_dir.checkpoints / "step-00000004/manifest.json").touch()
    run_dir.job.write_text(json.dumps(record_content(job, asked)))
    return job


def continued(settings: str = "", file: str | None = None, num_ranks: int | None = None) -> Job:
    return load_continued(file, [*AGAIN, *settings.split()], num_ranks, by_mpi=bool(num_ranks)).job


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "model.kind=mlp optimizer.name=momentum optimizer.momentum=0.5 schedule.name=step schedule.gamma=0.3",
        "data.source=csv data.path=data/t.csv data.scale=16 run.name=other run.threads=3",
        "model.factory=a:b model.options.width=3 run.local_ranks=4 parallel.pipeline=2 parallel.cut=[1]",
    ],
)
def test_nothing_needs_to_be_given_again(settings: str) -> None:
    before = recorded(settings)
    assert continued().model_dump(exclude={"run": {"resume"}}) == before.model_dump(exclude={"run": {"resume"}})
    assert Job.model_validate_json(Path("run/job.json").read_text()).model_dump() == before.model_dump()


def test_given_settings_count_and_are_told() -> None:
    Path("job.toml").write_text("[optimizer]\nlr = 0.5\n")
    recorded("optimizer.lr=0.1 training.clip_norm=2 model.factory=a:b model.options={a=1,b=2}", "job.toml")
    loaded = load_continued("job.toml", [*AGAIN, "model.options.b=3"])
    assert (loaded.job.optimizer.lr, loaded.job.training.clip_norm) == (0.5, 2)
    assert loaded.job.model.options == {"a": 1, "b": 3}
    assert "training.clip_norm=2.0" in loaded.notes[0]
    assert "optimizer.lr was 0.1 and is 0.5" in loaded.notes[1]


def test_the_same_command_gets_no_note() -> None:
    recorded("model.kind=mlp")
    assert load_continued(None, [*AGAIN, "model.kind=mlp"]).notes == ()


def test_other_epochs_replace_recorded_steps() -> None:
    recorded("training.epochs=3 training.max_steps=40")
    assert continued("training.epochs=3").training.max_steps == 40
    assert continued("training.epochs=4").training.max_steps == 0


def test_consent_to_changes_is_for_one_start() -> None:
    recorded("data.changed=accept parallel.compression=sign parallel.error_feedback=reset")
    job = continued()
    assert (job.data.changed, job.parallel.compression, job.parallel.error_feedback) == ("refuse", "sign", "keep")


def test_settings_hold_before_the_first_checkpoint_unless_the_start_has_failed() -> None:
    recorded("optimizer.lr=9")
    shutil.rmtree("run/checkpoints/step-00000004")
    assert continued().optimizer.lr == 9
    Path("run/summary.json").write_text('{"status": "failed"}')
    assert continued().optimizer.lr == load_job().optimizer.lr


def test_a_private_run_keeps_evaluating_its_held_out_records_if_its_release_did() -> None:
    recorded("privacy.noise=1 data.normalize=none")
    assert not continued().privacy.public_holdout
    older = Path("run/job.json").read_text().replace('"format": 2', '"format": 1')
    Path("run/job.json").write_text(older.replace('"public_holdout": false, ', ""))
    assert continued().privacy.public_holdout


def test_a_private_task_states_no_digest_of_its_data() -> None:
    recorded("privacy.noise=1 task.factory=a:B")
    command = Command(None, [], ["task.factory=a:B", *AGAIN], "B", {"fold": "1", "rows": "data 9c04"})
    assert load_command(command).start.request.statement.arguments == {"fold": "1"}


def test_a_checkpoint_by_its_path_brings_the_settings_of_its_run() -> None:
    recorded("optimizer.lr=9 run.name=first")
    job = load_continued(None, ["run.resume=run/checkpoints/step-00000004"]).job
    assert (job.optimizer.lr, job.run.dir, job.run.name) == (9, "", "digits_cnn")


def test_recorded_parallelism_yields_to_another_strategy_or_world() -> None:
    recorded("parallel.pipeline=2 parallel.cut=[1] parallel.shard=optimizer parallel.data=2")
    assert continued(num_ranks=4).parallel.cut == [1]
    assert continued("parallel.pipeline=4", num_ranks=4).parallel.cut == "auto"
    on_three = continued(num_ranks=3).parallel
    assert (on_three.pipeline, on_three.data, on_three.shard) == (1, 0, "optimizer")
    assert continued("parallel.strategy=hogwild", num_ranks=4).parallel.pipeline == 1
    assert continued("parallel.gradient_sync=replicated", num_ranks=4).parallel.shard == "none"


def test_recorded_shard_groups_yield_to_a_world_that_they_do_not_divide() -> None:
    recorded("parallel.shard=gradients parallel.shard_group=4")
    assert [continued(num_ranks=size).parallel.shard_group for size in (1, 6, 8)] == [4, "all", 4]
    assert continued("parallel.shard=none").parallel.shard_group == "all"


def test_other_recorded_settings_do_not_yield() -> None:
    recorded("training.reproducible=true")
    with pytest.raises(SettingsError, match=r"run/job\.json: training\.reproducible=true and parallel\.compression"):
        continued("parallel.compression=sign")


def test_local_ranks_are_not_started_under_another_launcher() -> None:
    recorded("run.local_ranks=4")
    assert [load_continued(None, AGAIN, size).job.run.local_ranks for size in (None, 4, 2)] == [4, 4, 0]
    assert continued(num_ranks=4).run.local_ranks == 0


@pytest.mark.parametrize("given", ["", "parallel.strategy=auto"])
def test_an_automatic_choice_stays_open(given: str) -> None:
    recorded("parallel.strategy=auto parallel.tensor=1", chosen="parallel.pipeline=2")
    assert continued(given, num_ranks=2).parallel.model_dump(exclude_unset=True) == {"strategy": "auto", "tensor": 1}


def test_credentials_must_be_given_again() -> None:
    recorded("data.source=csv data.path=s3://key:secret@bucket/t.csv")
    with pytest.raises(SettingsError, match=r"records data\.path without its credentials"):
        continued()
    assert "secret" not in str(load_continued(None, [*AGAIN, "data.path=s3://key:secret@bucket/u.csv"]).notes)


def test_a_newer_or_damaged_record_is_refused_by_name() -> None:
    recorded("")
    Path("run/job.json").write_text('{"format": 3}')
    with pytest.raises(SettingsError, match=r"job\.json has format 3, but this version of hpctrain reads format 2"):
        continued()
    for text in ("{", "[]", '{"data": 3}'):
        Path("run/job.json").write_text(text)
        with pytest.raises(DataError, match=r"job\.json (cannot be read|is damaged)"):
            continued()


@pytest.mark.parametrize("is_absolute", [False, True])
@pytest.mark.parametrize("place", ["run.dir=run", "run.name=job"])
def test_data_are_found_after_a_move(
    is_absolute: bool, place: str, project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded(f"data.source=csv data.path={project if is_absolute else '.'}/data/t.csv", place=place)
    moved = project.rename(tmp_path / "moved")
    (tmp_path / "b" / "data").mkdir(parents=True)
    (tmp_path / "b" / "data" / "t.csv").touch()  # of another project
    monkeypatch.chdir(tmp_path / "b")
    run = moved / ("run" if place == "run.dir=run" else "runs/job/latest")
    assert load_continued(None, [f"run.dir={run}", "run.resume=auto"]).job.data.path == str(moved / "data/t.csv")


def test_data_are_found_when_only_the_run_has_moved(
    project: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded("data.source=csv data.path=data/t.csv")
    (project / "run").rename(tmp_path / "run")
    assert load_continued(None, [f"run.dir={tmp_path}/run", "run.resume=auto"]).job.data.path == "data/t.csv"
    monkeypatch.chdir(tmp_path)
    assert continued().data.path == str(project / "data/t.csv")


def test_a_copy_without_the_link_to_the_latest_run() -> None:
    recorded("optimizer.lr=9", place="run.name=job")
    latest = Path("runs/job/latest")
    run = latest.resolve()
    latest.unlink()
    assert find_run(str(latest)).path.resolve() == run
    assert load_continued(None, [f"run.dir={latest}", "run.resume=auto"]).job.optimizer.lr == 9
    shutil.copytree(run, latest)  # as scp -r does
    recorded("", place="run.name=job")
    assert find_run(str(latest)).path.resolve() not in (run, latest.resolve())
    assert len([*latest.parent.iterdir()]) == 3


def test_a_task_is_continued_with_only_what_it_was_given() -> None:
    recorded("task.factory=rain:Rain task.options.width=3 training.epochs=2")
    (note,) = load_continued(None, AGAIN).notes
    assert note.endswith('job.json: task.factory="rain:Rain" task.options={width = 3} training.epochs=2')


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("model.kind=mlp", "task.factory=a:B"),
        ("task.factory=a:B", "model.kind=mlp"),
        ("task.factory=a:B", "task.factory="),
    ],
)
def test_a_task_and_another_job_do_not_continue_each_other(before: str, now: str) -> None:
    recorded(before)
    with pytest.raises(SettingsError, match=r"cannot continue: .*training.initial_weights"):
        continued(now)


@pytest.mark.parametrize(("version", "is_public"), [(1, True), (2, False)])
def test_a_private_task_keeps_steering_by_its_validation_data_if_its_release_did(version: int, is_public: bool) -> None:
    Path("rain.py").touch()
    recorded("privacy.noise=1 task.factory=rain:Rain")
    Path("run/job.json").write_text(Path("run/job.json").read_text().replace('"format": 2', f'"format": {version}'))
    assert continued().privacy.public_holdout == is_public


def test_a_run_with_random_k_has_chosen_its_ratio() -> None:
    recorded("parallel.compression=random_k")
    assert continued().parallel.model_dump(exclude_unset=True)["compression_ratio"] == 0.01
