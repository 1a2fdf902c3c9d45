"""`submit --doctor` without Slurm: its options, its batch script, and what it reads from the log of its job."""

import subprocess
import sys

import pytest

from hpctrain import submit
from hpctrain.doctor import __main__ as doctor
from hpctrain.doctor import job
from hpctrain.doctor.findings import Status, report
from hpctrain.doctor.job_report import read_findings, refusal
from hpctrain.launch.directory_lock import hold, is_locked
from hpctrain.slurm import queue

STAGES = ["python", "files", "ranks", "nodes", "gpus", "transport", "steps", "stop signal", "save", "requeue"]
REQUEUING = "train.sbatch: requeuing the job after a stop\n"
ENDED = "train.sbatch: the set-up has ended the job, with exit code 1, in: "
WENT_ON = "train.sbatch: the set-up goes on after a failure, with exit code 1, in: "


def passed(last):
    return "".join(f"hpctrain doctor: ok: {stage}: fine\n" for stage in STAGES[: STAGES.index(last) + 1])


GOOD = passed("save") + "srun: error: n1: task 0: Exited with exit code 75\n" + REQUEUING + passed("requeue")


def problems(log):
    findings = [entry for entry in read_findings(log, "failed") if entry.status is Status.PROBLEM]
    return {entry.name: "\n".join([entry.words, *entry.evidence, entry.advice]) for entry in findings}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_two_good_starts_give_one_row_for_each_stage():
    assert [(entry.name, entry.status) for entry in read_findings(GOOD, "completed")] == [
        (stage, Status.OK) for stage in STAGES
    ]


@pytest.mark.parametrize(
    ("log", "stage", "words"),
    [
        ("", "files", "has left no log that this node can see. Set `scratch`"),
        ("FATAL:   could not open image", "python", "FATAL:   could not open image\nCheck `python`, `enter`"),
        ("a tool that nobody knows\n\nsays this", "python", "a tool that nobody knows\nsays this\nCheck"),
        ("hpctrain doctor: failed on n1: No module named 'torch'", "python", "on n1: No module named 'torch'"),
        ("cp: no file\n" + ENDED + "cp a b || exit 1", "setup", "$ cp a b || exit 1\ncp: no file\nChange that line"),
        ("harmless\n" + WENT_ON + "mkdir a\nfatal\n" + ENDED + "cd b", "setup", "code 1\n$ cd b\nfatal\nChange"),
        (REQUEUING, "python", "no answer until the job was stopped"),
        (passed("files") + "hpctrain doctor: problem: files: not on n2", "files", "not on n2"),
        (
            "hpctrain: the container does not see /x: bind it in `enter`\n" + passed("files"),
            "files",
            "/x. Set `scratch`",
        ),
        (
            passed("files") + "sh: 1: exec: /tmp/python: not found",
            "ranks",
            "the job is failed\nsh: 1: exec: /tmp/python: not found\n",
        ),
        (passed("files") + "srun: error: n1: task 0: Alarm clock", "ranks", "no answer in 180 s"),
        (passed("gpus") + "srun: error: n2: task 1: Segmentation fault", "transport", "fault\nSet `interface`"),
        (passed("steps") + "srun: error: n1: task 0: User defined signal 1\n" + REQUEUING, "stop signal", "`enter`"),
        (passed("save") + "train.sbatch: Slurm refuses to requeue the job", "requeue", "Use --chain N"),
        (passed("save") + REQUEUING + "hpctrain doctor: failed on n1: other weights", "requeue", "other weights"),
        (GOOD + "srun: error: n1: task 0: Alarm clock", "exit", "Alarm clock"),
    ],
)
def test_one_problem_names_its_key(log, stage, words):
    assert list(problems(log)) == [stage]
    assert words in problems(log)[stage]


def test_a_problem_does_not_hide_a_later_one():
    log = passed("save").replace("ok: gpus", "problem: gpus") + "train.sbatch: Slurm refuses to requeue the job"
    assert list(problems(log)) == ["gpus", "requeue"]


def test_later_stages_are_listed_as_not_tested():
    assert read_findings(passed("steps"), "failed")[-1].words == "save, requeue"


def test_a_failed_line_is_shown_although_the_job_works():
    last = read_findings(f"cp: no file\n{WENT_ON}cp a b\n{GOOD}", "completed")[-1]
    assert (last.status, last.evidence) == (Status.WARNING, ["$ cp a b", "cp: no file"])


def test_long_output_keeps_both_ends_and_precedes_the_advice():
    log = "".join(f"line {number}\n" * 2 for number in range(100))
    shown = report(read_findings(log, "failed"), 80)
    places = [shown.index(text) for text in ("| line 0\n", "| ... 80 more lines", "| line 99\n", "Check `python`")]
    assert places == sorted(places)


@pytest.mark.parametrize(
    ("message", "key"),
    [
        ("Invalid partition name specified", "Change `partition`"),
        ("Invalid account or account/partition combination specified", "Change `account`"),
        ("Invalid generic resource (gres) specification", "Change `gpu_request`"),
        ("Requested time limit is invalid (missing or exceeds some limit)", "Change --time"),
        ("Requested node configuration is not available", "Compare `cores_per_node`"),
        ("Unspecified error", "Check `partition`"),
    ],
)
def test_a_refusal_of_sbatch_names_its_key(message, key):
    assert refusal(f"sbatch failed: sbatch: error: {message}").words.startswith(f"{message}. {key}")


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("job.toml", "omit job.toml"),
        ("run.dir=mine", "omit run.dir=mine"),
        ("-- train.py", "omit train.py"),
        ("--array 0-3", "--array does not work"),
        ("--over run.seed=1,2", "--over does not work"),
        ("--spare-nodes 1", "--spare-nodes does not work"),
        ("--restarts 2", "--restarts does not work"),
        ("--chain 1", "use --chain 2"),
    ],
)
def test_what_makes_no_sense_is_refused_by_name(arguments, named, capsys):
    assert submit.main(["--doctor", "--dry-run", *arguments.split()]) == 2
    assert named in capsys.readouterr().err


def test_the_batch_script_has_the_gpus_of_the_profile_and_starts_at_most_twice(tmp_path, capsys):
    (tmp_path / "site.toml").write_text("gpus_per_node = 4\n")
    assert submit.main(["--doctor", "--dry-run", "--site", "site", "--nodes", "2"]) == 0
    script = capsys.readouterr().out
    assert "#SBATCH --gres=gpu:4\n" in script
    assert "-m hpctrain.doctor.job_ranks 2 8 4" in script
    third = subprocess.run(
        ["/bin/bash"],
        input=script,
        text=True,
        env={"SLURM_RESTART_COUNT": "2", "PATH": ""},
        capture_output=True,
        check=False,
    )
    assert (third.returncode, third.stdout, third.stderr) == (1, "", "")


def test_the_login_node_needs_neither_torch_nor_mpi_nor_numpy():
    hide = "import sys; sys.modules.update(torch=None, mpi4py=None, numpy=None)"
    code = f"{hide}; from hpctrain.submit import main; sys.exit(main(['--doctor', '--dry-run']))"
    assert "hpctrain.doctor.job_ranks" in subprocess.check_output([sys.executable, "-c", code], text=True)


@pytest.fixture
def log(tmp_path):
    (tmp_path / "doctor/slurm-7/checkpoints").mkdir(parents=True)
    return tmp_path / "doctor/slurm-7.log"


@pytest.mark.parametrize(
    ("state", "text", "words"),
    [
        (queue.JobState("PENDING", "PartitionTimeLimit"), "", "Change --time"),
        (queue.JobState("PENDING", "BeginTime"), REQUEUING, "no answer until"),
    ],
)
def test_a_job_that_cannot_succeed_is_cancelled(log, state, text, words, monkeypatch, capsys):
    log.write_text(text)
    cancelled = []
    monkeypatch.setattr(queue, "look", lambda _: state)
    monkeypatch.setattr(queue, "cancel", cancelled.append)
    assert job.run_doctor_job(lambda: ([queue.JobId("7")], log), 0, False) == 2
    assert cancelled == [queue.JobId("7")]
    assert words in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(
    ("state", "text", "code"), [("RUNNING", passed("files"), 1), ("FAILED", passed("files"), 2), ("COMPLETED", GOOD, 0)]
)
def test_the_report_can_be_shown_later_and_only_a_good_run_is_removed(log, state, text, code, monkeypatch):
    log.write_text(text)
    monkeypatch.setattr(queue, "look", lambda _: queue.JobState(state))
    assert doctor.main(["--job", str(log)]) == code
    assert log.with_suffix("").exists() == bool(code)


def test_the_log_of_another_job_is_refused(tmp_path, capsys):
    (tmp_path / "slurm-7.log").write_text(GOOD)
    assert doctor.main(["--job", "slurm-7.log"]) == 2
    assert "is not the log of a job of submit --doctor" in capsys.readouterr().err


def test_a_held_directory_is_found_locked(tmp_path):
    with hold(tmp_path, ""):
        assert is_locked(tmp_path)
    assert not is_locked(tmp_path)
