"""The commands, from their words to what is printed; no run is started but by a launcher that runs nothing."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from made_runs import MadeRuns, with_steps_of

from hpctrain import submit
from hpctrain.errors import EnvironmentProblem, HpctrainError, InputError, Preempted
from hpctrain.launch import directory_lock
from hpctrain.launch.environment import Launcher
from hpctrain.study.__main__ import main
from hpctrain.study.report import write
from hpctrain.study.report.findings import Findings
from hpctrain.study.report.form import form_tables
from hpctrain.study.results import Study
from hpctrain.study.runs import commands
from hpctrain.study.runs.arguments import ExistingStudy, NewStudy, parse
from hpctrain.study.runs.slurm_jobs import StudyJob
from hpctrain.study.runs.study_plan import keep_plan, make_plan, read_plan

SMALL = ("model.engine=numpy", "--ranks", "1,2", "--repeats", "1", "--launcher", "mpirun -n {ranks}")


@pytest.fixture(autouse=True)
def reports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Study]]:
    """The studies that a report was asked for; in a directory of the test's own, and with its own signals."""
    written: list[Study] = []
    monkeypatch.setattr(write, "write_report", lambda study, out: written.append(study))
    monkeypatch.chdir(tmp_path)
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    yield written
    for number, handler in before.items():
        signal.signal(number, handler)


def run(*arguments: str, start: MadeRuns | None = None) -> int:
    asked = parse(arguments)
    if isinstance(asked, ExistingStudy):
        return commands.ask_old(asked, start or MadeRuns())
    return commands.run_new(asked, start or MadeRuns())


def test_a_study_runs_and_is_reported(reports: list[Study], capsys: pytest.CaptureFixture) -> None:
    assert run(*SMALL, "--forecast", "weak", "--link", "hdr200") == 0
    out = Path("runs/digits_cnn/study")
    assert (out / "results.csv").read_text().count("completed") == 4  # both modes
    assert len(reports) == 1
    assert list(reports[0].forecasts) == [""]
    assert reports[0].command == (
        "python -m hpctrain.study model.engine=numpy --ranks 1,2 --repeats 1 --launcher 'mpirun -n {ranks}' "
        "--forecast weak --link hdr200"
    )
    assert f"the report is {out}/report.html" in capsys.readouterr().out


def test_it_resumes_and_continues(capsys: pytest.CaptureFixture) -> None:
    fails = MadeRuns(lambda summary: summary if summary["world_size"] == 1 else None)
    assert run(*SMALL, "--out", "s", start=fails) == 1
    assert "2 of 4 runs did not complete; `python -m hpctrain.study continue s` tries again" in capsys.readouterr().out
    again = MadeRuns()
    assert run("continue", "s", start=again) == 0
    assert len(again.commands) == 2
    assert run(*SMALL, "--out", "s", start=again) == 0
    assert len(again.commands) == 2


def test_one_study_at_a_time_works_in_a_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory_lock, "SECONDS_FOR_THE_DYING", 0.0)
    assert run(*SMALL, "--out", "s", start=MadeRuns(lambda summary: None)) == 1
    plan = Path("s/study.json").read_text()
    others = MadeRuns()
    with directory_lock.hold(Path("s"), "wait"):
        for words in (("continue", "s"), (*SMALL, "--repeats", "2", "--out", "s")):
            with pytest.raises(InputError, match=rf"s is in use by another job, process {os.getpid()} on .*: wait for"):
                run(*words, start=others)
    assert others.commands == []
    assert Path("s/study.json").read_text() == plan
    (first, *_) = Path("s/runs").iterdir()
    with directory_lock.hold(first, "wait"), pytest.raises(InputError, match="was killed, but its ranks still run"):
        run("continue", "s", start=others)
    assert run("continue", "s", start=others) == 0


def test_one_world_goes_on_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    told: list[str] = []
    monkeypatch.setattr(commands, "keep_nodes", lambda out, job_id, say: told.append(job_id))
    assert run(*SMALL, "--out", "s", "--dry-run") == 0
    assert not Path("s").exists()
    run(*SMALL, "--out", "s", start=MadeRuns(lambda summary: None))
    alone = MadeRuns()
    assert run("continue", "s", "--ranks", "2", start=alone) == 0
    assert len(alone.commands) == 2
    assert told == ["7"]
    with pytest.raises(HpctrainError, match="s has no runs with 3 ranks"):
        run("continue", "s", "--ranks", "3")


def test_the_shell_of_an_allocation_may_start_a_study(monkeypatch: pytest.MonkeyPatch) -> None:
    for size, starts in ((1, True), (2, False)):
        monkeypatch.setattr(commands, "detect_launcher", partial(Launcher, "srun", 0, size, 0, size))
        with nullcontext() if starts else pytest.raises(EnvironmentProblem, match="srun has started this process"):
            assert run(*SMALL, "--out", "s", "--dry-run") == 0


def test_what_is_there_is_reported_graded_and_forecast(reports: list[Study], capsys: pytest.CaptureFixture) -> None:
    run(*SMALL[:2], "1,2,3", *SMALL[3:], "--out", "s")
    capsys.readouterr()
    assert main(["grade", "s"]) == 0
    assert "fitted on 1, 2 ranks:" in capsys.readouterr().out
    assert main(["forecast", "s", "--link", "hdr200", "--ranks-per-node", "2", "--largest", "8"]) == 0
    shown = capsys.readouterr().out
    assert "strong scaling" in shown
    assert "weak scaling" in shown
    assert main(["report", "s", "--mode", "weak", "--link", "1gbit"]) == 0
    assert reports[0].forecasts == {}
    assert len(reports[1].forecasts[""]) == 1
    assert reports[1].forecasts[""][0].link.startswith("1gbit")
    assert main(["report", "s", "--link", "hdr200"]) == 0
    assert len(reports[2].forecasts[""]) == 2  # in the modes of its runs
    assert main(["report", "s"]) == 0
    assert reports[3].forecasts == {}


def test_runs_are_worth_more_than_their_report(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture) -> None:
    def refuse(study: Study, out: Path) -> None:
        raise HpctrainError("no matplotlib: pip install it")

    monkeypatch.setattr(write, "write_report", refuse)
    assert run(*SMALL) == 0
    assert "no report: no matplotlib" in capsys.readouterr().out


def test_ctrl_c_says_how_to_go_on() -> None:
    class Interrupted(MadeRuns):
        def __call__(self, command: str, log: Path) -> int:
            raise KeyboardInterrupt

    with pytest.raises(Preempted, match=r"stopped; continue with: .* continue s`") as stopped:
        run(*SMALL, "--out", "s", start=Interrupted())
    assert stopped.value.exit_code == 75


def test_ctrl_c_in_the_report_says_so_too(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(study: Study, out: Path) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(write, "write_report", interrupted)
    with pytest.raises(Preempted, match=r"stopped; continue with: .* continue s`"):
        run(*SMALL, "--out", "s")


def test_a_directory_that_cannot_be_made_is_named(capsys: pytest.CaptureFixture) -> None:
    Path("file").touch()
    assert main([*SMALL, "--out", "file/s"]) == 2
    assert "the directory file/s cannot be created" in capsys.readouterr().err


def test_slurm_scripts_are_shown(capsys: pytest.CaptureFixture) -> None:
    submitted = ("--ranks", "2,8", "--submit", "--nodes", "4", "--time", "10:00", "--option=--qos=low", "--dry-run")
    assert main([*submitted, "--partition", "p"]) == 0
    shown = capsys.readouterr().out
    assert shown.index("--nodes=4") < shown.index("--nodes=1")
    assert shown.count("#SBATCH --qos=low") == shown.count("#SBATCH --partition=p") == 2
    assert not Path("runs").exists()


def test_a_study_on_gpus_asks_for_memory(capsys: pytest.CaptureFixture) -> None:
    assert main(["--ranks", "2,8", "--submit", "--gpus-per-node", "2", "--dry-run"]) == 0
    assert capsys.readouterr().out.count("#SBATCH --mem=64G") == 2


@pytest.mark.parametrize(("given", "cores"), [([], 16), (["--cores-per-rank", "2"], 2)])
def test_a_study_on_gpus_gets_the_default_cores_of_its_site(monkeypatch, capsys, given, cores):
    monkeypatch.setattr("hpctrain.slurm.queue.job_defaults", lambda options: [{"DefCpuPerGPU": 16}])
    assert main(["--ranks", "2,8", "--submit", "--gpus-per-node", "2", "--dry-run", *given]) == 0
    assert capsys.readouterr().out.count(f"#SBATCH --cpus-per-task={cores}\n") == 2


def test_the_jobs_of_a_study_name_edits(monkeypatch, capsys):
    Path("layers.py").write_text("WIDTH = 8")
    monkeypatch.setattr(commands, "submit", lambda jobs, out, say: None)
    monkeypatch.setattr(commands, "_run", lambda *arguments: 0)
    assert main(["--ranks", "1,2", "--submit", "--out", "s"]) == 0
    monkeypatch.setattr(commands, "slurm_job_id", lambda: "7")
    assert main(["continue", "s"]) == 0
    assert "since the submission" not in capsys.readouterr().err
    Path("layers.py").write_text("WIDTH = 80")
    assert main(["continue", "s"]) == 0
    assert "since the submission: layers.py. " in capsys.readouterr().err


def test_a_submitted_study_is_kept(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture) -> None:
    chains = []
    monkeypatch.setattr(commands, "submit", lambda jobs, out, say: chains.append(jobs))
    assert main(["--ranks", "2,8", "--submit", "--ranks-per-node", "4", "--out", "s"]) == 0
    assert [job.ranks for job in chains[0]] == [8, 2]
    plan = json.loads(Path("s/study.json").read_text())
    assert (plan["ranks_per_node"], plan["launcher"][:6]) == (4, "mpirun")
    assert {(run["ranks"], run["nodes"]) for run in plan["runs"]} == {(2, 1), (8, 2)}
    assert "each job updates s/report.html" in capsys.readouterr().out
    assert main(["--ranks", "2,8", "--out", "s"]) == 2  # it would run here
    assert "the launcher is" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given", "threads", "cores"),
    [
        ([], {1}, 1),
        (["--cores-per-rank", "3"], {3}, 3),
        (["--cores-per-rank", "3", "run.threads=2"], {2}, 3),
        (["run.threads=2"], {2}, 2),
        (["--compare", "run.threads=2,4"], {2, 4}, 4),
    ],
)
def test_submitted_worlds_have_the_same_threads_and_cores(
    given: list[str], threads: set[int], cores: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    submitted: list[StudyJob] = []
    monkeypatch.setattr(commands, "submit", lambda jobs, out, say: submitted.extend(jobs))
    assert main(["--ranks", "1,2", "--submit", "--ranks-per-node", "2", "--out", "s", *given]) == 0
    plan = read_plan(Path("s"))
    assert {plan.load_job(run).run.threads for run in plan.runs} == threads
    assert [job.batch.cores_per_rank for job in submitted] == [cores, cores]


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ([], "the following arguments are required: --ranks"),
        (["--ranks", "0,1"], "0,1: write whole numbers of ranks with commas"),
        (["--ranks", "1", "--time", "1:00"], "--time is for --submit"),
        (["--ranks", "1", "--nodes", "2"], "--nodes is for --submit"),
        (["--ranks", "1", "--ranks-per-node", "2"], "--ranks-per-node is for --submit or --launcher"),
        (["--ranks", "1", "--launcher", "srun"], "write {ranks} where"),
        (["--ranks", "1", "--launcher", "a {ranks}", "--submit"], "--launcher is for runs started here"),
        (["--ranks", "1", "data.path=ftp://me:secret@host/a.csv"], "ftp://***@host/a.csv contains credentials"),
        (
            ["--ranks", "1", "--compare", "data.path=a.csv,ftp://me:secret@host/a.csv"],
            "would be stored in the plan of the",
        ),
        (["--ranks", "1", "--target", "speed=1"], "write METRIC=VALUE"),
        (["--ranks", "1", "--link", "string"], 'unknown link "string"'),
        (["--ranks", "1", "--compare", "strategy=a"], "write section.key=value"),
        (["--ranks", "100"], "100 ranks cannot share training.batch_size=64"),
        (["nowhere.toml", "--ranks", "1"], "job file nowhere.toml not found"),
        (["--ranks", "6", "--ranks-per-node", "4", "--submit"], "6 ranks with 4 on each node"),
        (["grade", "nowhere"], "nowhere does not contain a study"),
        (["grade"], "see python -m hpctrain.study grade --help"),
    ],
)
def test_what_is_wrong_is_told_in_one_line(arguments: list[str], told: str, capsys: pytest.CaptureFixture) -> None:
    assert main(arguments) == 2
    said = capsys.readouterr().err
    assert told in said
    assert "secret" not in said
    assert said.startswith("hpctrain: ")
    assert said.count("\n") == 1


def test_the_same_mode_twice_is_one() -> None:
    asked = parse(["--ranks", "4,1,4", "--mode", "weak", "--mode", "weak"])
    assert isinstance(asked, NewStudy)
    assert (asked.asked.ranks, [mode.value for mode in asked.asked.modes]) == ((1, 4), ["weak"])
    assert parse(["report", "s"]) == ExistingStudy("report", Path("s"))
    assert parse(["grade", "s", "--fit", "2,1"]) == ExistingStudy("grade", Path("s"), (1, 2))
    assert parse(["forecast", "s", "--link", "hdr200"]) == ExistingStudy(
        "forecast", Path("s"), forecast={"link": "hdr200"}
    )


def test_a_request_shows_its_arithmetic_and_marks_forecasts(capsys: pytest.CaptureFixture) -> None:
    run(*SMALL, "--out", "s")
    for folder in Path("s/runs").iterdir():
        with_steps_of(0.36, folder)
    options = "--smallest 1 --largest 64 --runs 50,20 --steps 1e6 --cores-per-node 128 --gpus-per-node 4"
    assert run("request", "s", *options.split()) == 0
    _, small, large, total, *texts = capsys.readouterr().out.split("\n\n")
    paragraph, notes, deciding, _ = (" ".join(text.split()) for text in texts)
    assert deciding.startswith("Before you quote these hours")
    assert "1.50 s set-up + 1,000,000 steps x 0.360 s = 100 h" in small
    assert "50 runs x 1 node x 100 h = 5,000" in small
    assert "5,000 node-hours x 128 cores = 640,000" in small
    assert "5,000 node-hours x 4 GPUs = 20,000" in small
    assert "FORECAST" not in small
    assert all("FORECAST" in line for line in large.splitlines())
    ((wall, hours),) = re.findall(r"20 runs x 64 nodes x (\S+) h = (\d+)", large.replace(",", ""))
    assert int(hours) == round(20 * 64 * float(wall))
    ((reserve, highest),) = re.findall(
        r"(?s)with (\d+) node-hours for the upper end.* to (\d+)", total.replace(",", "")
    )
    requested = round((5000 + int(hours) + int(reserve)) * 1.1)
    assert f"(5,000 + {int(hours):,} + {int(reserve):,}) x 1.1 = {requested:,}" in total
    assert requested == pytest.approx(int(highest), abs=1)
    assert "50 runs x 5 jobs of at most 24 h = 250" in small
    assert "We plan 50 runs of 1,000,000 steps on 1 node (about 100 hours each) and 20 runs" in paragraph
    assert "We measured the time of a step on CPUs" in paragraph
    assert "too few for a forecast of 64 nodes" in paragraph
    assert "GPU-hours charge for idle GPUs" in deciding
    assert f"we request {requested:,} node-hours" in paragraph
    assert "assumes 1 port of hdr200" in notes
    assert "use 2 of the 128 cores" in notes
    assert "A step of 8,192 samples needs more data" in deciding
    run("request", "s", "--largest", "2", "--ranks-per-node", "16", "--steps", "9")
    assert "16 ranks on a node extrapolates from 2" in capsys.readouterr().out
    for wrong, message in {
        "--steps 1.5": "1.5 is not a whole number",
        "--runs inf": "inf is not a whole number",
        "--runs 1,2": "--runs takes one number",
        "--typical 8 --largest 4": "not in order",
        "--largest 64 --mode strong": "128 ranks cannot share the 64 samples",
        "--largest 64": "add --steps",
        "--variant x": "the study has no variants",
    }.items():
        with pytest.raises(InputError, match=message):
            run("request", "s", *wrong.split())


def test_a_request_counts_evaluations_and_saves_as_often_as_the_job_has_them(capsys: pytest.CaptureFixture) -> None:
    pauses = {"evaluations": {"count": 2, "seconds": 3.0, "last_step": 40}, "saves": {"count": 1, "seconds": 4.0}}
    settings = ("training.evaluate_every_steps=20", "checkpoint.every_steps=1000")
    run(*SMALL, *settings, "--out", "s", start=MadeRuns(lambda summary: {**summary, "pauses": pauses}))
    for folder in Path("s/runs").iterdir():
        with_steps_of(0.25, folder)
    run("request", "s", "--largest", "1", "--steps", "10000")
    text = capsys.readouterr().out
    assert "1.50 s set-up + 10,000 steps x 0.250 s + 750 s evaluations + 40.0 s saves = 0.914 h" in text
    assert "Request, with 10% for failed runs" in text


@pytest.mark.parametrize("path", ["", "study.json", "runs/strong-1-ranks-1/job.json"])
def test_only_commands_that_run_something_refuse_what_strangers_can_write(path: str) -> None:
    again = (*SMALL, "--mode", "strong", "--out", "s")
    run(*again)
    Path("s", path).chmod(0o777)
    for command in (("continue", "s"), again):
        with pytest.raises(InputError, match="the study is not continued from s, because all users can write"):
            run(*command)
    assert run("report", "s") == run("request", "s") == run("continue", "s", "--trust-dir") == 0
    assert run(*again, "run.trust_dir=true") == 0


def test_files_are_counted_and_what_old_summaries_lack_is_not_known(reports: list[Study]) -> None:
    run(*SMALL, "--out", "s")
    for folder in [Path("data"), *(each / "checkpoints/step-00000040" for each in Path("s/runs").iterdir())]:
        folder.mkdir(parents=True)
        (folder / "a").write_bytes(bytes(3000))
        (folder / "circle").symlink_to(".")
    run("report", "s", "--data", "data", "data/a")
    tables = form_tables(Findings.of(reports[-1]))
    assert [row[1:] for row in tables["files"].rows[2:4]] == [("1", "3 kB"), ("60", "180 kB")]
    assert tables["files"].rows[0][1:] == ("1", "3 kB")
    jobs = {row[0]: row[-1] for row in tables["jobs"].rows}
    assert jobs["memory per node"] == "201 bytes"
    assert not {"model FLOP/s", "energy per sample"} & {*jobs}
    with pytest.raises(InputError, match="--data absent: a file or folder does not exist"):
        run("report", "s", "--data", "absent")


def test_the_storage_of_a_request_grows_with_steps_and_ranks(capsys: pytest.CaptureFixture) -> None:
    run(*SMALL, "--out", "s")
    for folder in Path("s/runs").iterdir():
        for file, size in {"checkpoints/step-00000040/a": 10, "logs/a.flight": 10**6, "metrics.jsonl": 4000}.items():
            (folder / file).parent.mkdir(parents=True, exist_ok=True)
            (folder / file).write_text(" " * size)
    run("request", "s", "--smallest", "1", "--largest", "8", "--steps", "1e6")
    assert re.findall(r"storage +1 run x (\d+) MB", capsys.readouterr().out) == ["101", "108"]


def test_steps_of_srun_get_their_energy_from_sacct(reports: list[Study], monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [
        "7|COMPLETED|9|9",
        "7.1|COMPLETED|6000|20",
        "7.2|COMPLETED|0|9",
        f"7.3|COMPLETED|{2**64 - 2}|9",
        "7.4|RUNNING|5|9",
    ]
    Path("sacct").write_text("#!/bin/sh\n" + "".join(f"echo '{line}'\n" for line in lines))
    Path("sacct").chmod(0o755)
    monkeypatch.setenv("PATH", str(Path.cwd()), prepend=os.pathsep)

    def as_step(summary: dict) -> dict:
        file = Path("s/runs", start.directories[-1], "environment.json")
        variables = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": str(len(start.commands))}
        file.write_text(json.dumps({**json.loads(file.read_text()), "launcher": "srun", "variables": variables}))
        return summary

    run(*SMALL, "--out", "s", start=(start := MadeRuns(as_step)))
    first, *others = reports[-1].runs
    assert (first.energy_source, first.joules, first.watts) == ("Slurm", 6000, 300)
    assert first.joules_per_sample == 300 / first.samples_per_second
    assert [each.joules for each in others] == [None] * 3


@pytest.mark.parametrize(
    ("words", "steps"),
    [
        ("", 200),
        ("--steps 0", 0),
        ("--steps 30", 30),
        ("--target accuracy=0.9", 0),
        ("training.max_steps=5000", 0),  # the setting itself limits the runs
        ("parallel.strategy=local_sgd parallel.sync_every=500", 1000),
    ],
)
def test_a_run_is_short_unless_the_whole_training_is_asked_for(tmp_path: Path, words: str, steps: int) -> None:
    assert parse([*SMALL, "--out", str(tmp_path), *words.split()]).asked.steps == steps


@pytest.mark.parametrize("steps", [0, 30])
def test_further_runs_are_as_long_as_those_of_the_stored_study(tmp_path: Path, steps: int) -> None:
    words = [*SMALL, "--out", str(tmp_path)]
    keep_plan(make_plan(parse([*words, f"--steps={steps}"]).asked, "", "python", ()), tmp_path)
    assert parse(words).asked.steps == steps


@pytest.mark.parametrize(
    "gpus", ["--gpus-per-node=4", "--option=--gres=gpu:4", "--gpus-per-node=4 --option=--exclusive"]
)
def test_a_study_asks_for_the_ranks_and_cores_that_submit_does(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], gpus: str
) -> None:
    def sizes() -> set[str]:
        return set(re.findall(r"(?m)^#SBATCH --(?:cpus-per-task|ntasks-per-node|mem)=.*", capsys.readouterr().out))

    words = ["--nodes=2", "--time=10", "--dry-run", *gpus.split()]
    assert submit.main(words) == 0
    of_job = sizes()
    assert main(["--ranks=4,8", "--submit", f"--out={tmp_path}", *words]) == 0
    assert sizes() == of_job
    assert "#SBATCH --ntasks-per-node=4" in of_job


@pytest.mark.parametrize(("settings", "is_open"), [((), False), (("run.private=false",), True)])
def test_a_study_is_as_private_as_its_data(settings: tuple[str, ...], is_open: bool) -> None:
    Path("ward.csv").write_text("dose,label\n" + "1.5,ill\n2.5,well\n" * 200)
    Path("ward.csv").chmod(0o600)
    assert run(*SMALL, "data.source=csv", "data.path=ward.csv", "model.kind=mlp", *settings, "--out", "s") == 0
    assert bool(Path("s").stat().st_mode & 0o077) == is_open
