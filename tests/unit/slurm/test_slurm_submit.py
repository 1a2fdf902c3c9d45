"""The command, with a Slurm of a few lines of shell."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from hpctrain.submit import main

SLURM = {
    "sbatch": '[ "$1" = --test-only ] || { echo "$@" >>calls; cat >script; echo 12; }',
    "sinfo": 'echo "main* 5"; echo "high 2"',
    "scontrol": 'echo "$@" >>calls; echo "JobId=12 JobState=FAILED Reason=None NodeList=n1 ExitCode=3:0"',
    "scancel": 'echo cancel "$@" >>calls',
}


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    """`slurm(name=shell)` replaces a program; the working directory is the one that calls are recorded in."""
    (tmp_path / "bin").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")

    def install(**programs: str) -> Path:
        for name, text in programs.items():
            path = tmp_path / "bin" / name
            path.write_text(f"#!/bin/bash\n{text}\n")
            path.chmod(0o755)
        return tmp_path

    install(**SLURM)
    return install


def calls() -> list[str]:
    """Without the options of sbatch that repeat the script's."""
    path = Path("calls")
    return [line.partition(" --job-name")[0] for line in path.read_text().splitlines()] if path.exists() else []


def test_a_dry_run_shows_the_script_and_does_nothing(slurm: object, capsys: pytest.CaptureFixture) -> None:
    assert main(["--nodes", "2", "training.epochs=3", "--ranks-per-node", "4", "--dry-run"]) == 0
    shown = capsys.readouterr().out
    assert shown.startswith("#!/bin/bash -p\n")
    assert "#SBATCH --nodes=2\n#SBATCH --ntasks-per-node=4\n" in shown
    assert 'set -- training.epochs=3 "$@"\n' in shown
    assert calls() == []
    assert not Path("runs").exists()


@pytest.mark.parametrize(("words", "element"), [([], ""), (["--array", "2-3"], "2"), (["--", "digits_cnn.py"], "")])
def test_auto_resumes_the_newest_run_unless_its_job_goes_on(slurm, words, element) -> None:
    Path("digits_cnn.py").touch()
    run = Path("runs/digits_cnn/slurm-9", element)
    (run / "checkpoints/step-00000002").mkdir(parents=True)
    (run / "checkpoints/step-00000002/manifest.json").touch()
    (run / ".lock").write_text('{"slurm_job": "9"}')
    for state in ("CANCELLED", "PENDING"):
        slurm(scontrol=f'echo "JobId=9 JobState={state} Reason=None NodeList=n1 ExitCode=0:0"')
        assert main(["run.resume=auto", *words]) == 0
        assert ("run.dir=runs/digits_cnn/slurm-9 " in Path("script").read_text()) == (state == "CANCELLED")


def test_the_key_file_of_a_script_is_checked(slurm: object, capsys: pytest.CaptureFixture) -> None:
    Path("loop.py").write_text("")
    assert main(["checkpoint.key_file=absent", "--", "loop.py"]) == 2
    assert "absent cannot be read" in capsys.readouterr().err
    assert calls() == []


def test_threads_need_cores_where_nothing_else_says_how_many(slurm: object, capsys: pytest.CaptureFixture) -> None:
    assert main(["--dry-run", "run.threads=6"]) == 0
    assert "#SBATCH --cpus-per-task=6\n" in capsys.readouterr().out
    assert main(["--dry-run", "run.threads=6", "--cores-per-rank", "2"]) == 0
    assert "#SBATCH --cpus-per-task=2\n" in capsys.readouterr().out


def test_the_script_that_is_shown_is_submitted(slurm: object, capsys: pytest.CaptureFixture) -> None:
    assert main(["run.dir=~/x", "run.dir=here"]) == 0
    assert calls() == ["--parsable", "show job --oneliner 12"]
    shown = capsys.readouterr().out
    assert Path("script").read_text() == shown[: shown.index("\nsubmitted as job 12")]
    assert shown.count("run.dir=here") == 1
    assert "~/x" not in shown
    assert "run directory here\n" in shown
    assert "runs/digits_cnn/slurm-12.log" in shown
    assert Path("runs/digits_cnn").is_dir()  # Slurm would not make it, and the job would have no log


def test_a_terminal_gets_the_script_only_in_a_dry_run(slurm, capsys, monkeypatch) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert main([]) == 0
    assert capsys.readouterr().out.startswith("\nsubmitted as job 12")
    assert main(["--dry-run"]) == 0
    assert "#SBATCH" in capsys.readouterr().out


def test_following_ends_with_the_exit_code_of_the_job(
    slurm: Callable[..., Path], capsys: pytest.CaptureFixture
) -> None:
    slurm(sbatch="echo the log >runs/digits_cnn/slurm-12.log; echo 12")
    assert main(["--follow"]) == 3
    assert capsys.readouterr().out.endswith("--- failed on n1\nthe log\n")


def test_a_snapshot_is_taken_while_the_job_is_held(slurm: Callable[..., Path]) -> None:
    slurm(scontrol='[ -d runs/digits_cnn/slurm-12/code/hpctrain ] && echo "$@" >>calls')
    assert main(["--snapshot"]) == 0
    assert calls() == ["--parsable --hold", "release 12", "show job --oneliner 12"]


def test_without_a_snapshot_there_is_no_job(slurm: object, capsys: pytest.CaptureFixture) -> None:
    Path("runs/digits_cnn/slurm-12/code").mkdir(parents=True)
    assert main(["--snapshot"]) == 2
    assert calls() == ["--parsable --hold", "cancel 12"]
    assert "cannot copy the code" in capsys.readouterr().err


def test_a_job_on_another_cluster_is_addressed_there(slurm: Callable[..., Path], capsys: pytest.CaptureFixture) -> None:
    slurm(
        sbatch="echo '12;far'",
        scontrol='echo "$@" >>calls; [ "$3" = release ] || { echo "Invalid job id specified" >&2; exit 1; }',
        sacct="""echo sacct $1 $2 $3 >>calls; echo 'FAILED|3:0|n1'""",
    )
    assert main(["--snapshot", "--follow", "--option=--clusters=near,far"]) == 3
    assert "submitted as job 12 on cluster far\n  run directory runs/digits_cnn/slurm-12\n" in capsys.readouterr().out
    assert main(["--snapshot"]) == 2  # the copy exists
    assert calls() == [
        *("-M far release 12", "-M far show job --oneliner 12", "sacct -M far --jobs=12", "cancel -M far 12")
    ]


def test_a_job_past_a_limit_is_told_to_be_so(slurm: Callable[..., Path], capsys: pytest.CaptureFixture) -> None:
    slurm(sbatch="echo '12;far'", scontrol="echo JobState=PENDING Reason=PartitionTimeLimit")
    assert main(["--time", "0"]) == 0
    told = capsys.readouterr().err
    assert "job 12 on cluster far cannot start (PartitionTimeLimit)" in told
    assert "scancel -M far 12 removes it" in told
    slurm(scontrol="echo JobState=PENDING Reason=Priority")
    assert main(["--time", "0"]) == 0
    assert "cannot start" not in capsys.readouterr().err


def test_a_folder_for_the_log_that_cannot_be_made(slurm: object, capsys: pytest.CaptureFixture) -> None:
    Path("runs").touch()
    assert main([]) == 2
    assert "the folder of the log, runs/digits_cnn, cannot be created" in capsys.readouterr().err
    assert calls() == []


def test_each_element_of_an_array_is_a_job(slurm: object, capsys: pytest.CaptureFixture) -> None:
    assert main(["--array", "3-5", "run.seed=%a"]) == 0
    shown = capsys.readouterr().out
    assert "run.seed=%a" in shown
    assert "slurm-12_%a.log" in shown


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["training.epoch=3"], "did you mean training.epochs?"),
        (["model.factory=nowhere:build"], 'there is no module "nowhere"'),
        (["parallel.strategy=parameter_server", "parallel.num_servers=3"], "with 1 ranks"),
        (["nosuch.toml"], "job file nosuch.toml not found"),
        (["--ranks-per-node", "3", "parallel.data=2"], "--nodes 1 --ranks-per-node 3 are 3 ranks: data(2)"),
        (["--site", "nowhere"], 'unknown site "nowhere"'),
        (["--time", "2h"], '--time "2h" is not a time'),
        (["--nodes", "0"], "0 is not an integer of at least 1"),
        (["--gpus-per-node", "-1"], "gpus-per-node"),
        (["--array", "1-2", "--follow"], "omit one of them"),
        (["--snapshot", "--dry-run"], "omit one of them"),
        (["--array", "0-3 --qos=x"], "is not an array"),
        (["--array", "1-2", "run.seed=%b"], "run.seed"),
        (["--walltime", "2"], "unrecognized arguments: --walltime"),
        (["--option=--a\n--b"], "one line"),
        (["run.device=cuda"], "--gpus-per-node"),
        (["data.source=csv", "data.path=ftp://me:secret@host/a.csv"], "ftp://***@host/a.csv contains credentials"),
    ],
)
def test_bad_input_is_refused_before_it_waits(
    slurm: object, capsys: pytest.CaptureFixture, arguments: list[str], message: str
) -> None:
    assert main(arguments) == 2
    told = capsys.readouterr().err
    assert told.startswith("hpctrain: ")
    assert message in told
    assert "secret" not in told
    assert calls() == []


def test_what_sbatch_refuses_is_told(slurm: Callable[..., Path], capsys: pytest.CaptureFixture) -> None:
    slurm(sbatch="echo 'sbatch: error: invalid partition specified: x' >&2; exit 1")
    assert main(["--partition", "x"]) == 2
    assert "sbatch failed: sbatch: error: invalid partition specified: x" in capsys.readouterr().err


ONLY_A_TEST = """[ "$1" = --test-only ] || { cat >script; echo 12; exit; }
echo 'allocation failure: Requested node configuration is not available' >&2; exit 1"""


def test_a_job_that_would_wait_for_ever(slurm: Callable[..., Path], capsys: pytest.CaptureFixture) -> None:
    slurm(sbatch=ONLY_A_TEST)
    assert main(["--nodes", "6"]) == 2
    assert "--nodes 6 would wait forever: the partition has 5" in capsys.readouterr().err
    assert not Path("script").exists()
    assert main(["--nodes", "5"]) == 0  # one may be down today
    assert "wait until the nodes have changed: Requested node configuration" in capsys.readouterr().err
    slurm(sbatch=ONLY_A_TEST.replace("Requested node configuration is", "Required partition"))
    assert main(["--nodes", "6"]) == 0


def test_without_slurm_it_says_where_to_go(
    slurm: object, capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    assert main([]) == 2
    assert "sbatch not found: submit on a machine with Slurm" in capsys.readouterr().err


def test_no_environment_variable_gets_into_the_script(
    slurm: object, capsys: pytest.CaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_API_KEY", "hush")
    assert main(["--dry-run"]) == 0
    assert "hush" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("comment", "reason"),
    [
        ('tokenizer = "marker", max_tokens = 3', ""),
        ('path = "https://ada:marker@example.org/a.csv"', "line 3 may contain credentials"),
        ('options = { api_key = "marker" }', "line 3 may contain credentials"),
        pytest.param("marker " * 5000, "bytes, more than 32768", id="long"),
    ],
)
def test_the_script_holds_the_job_file_or_says_why_not(slurm, capsys, comment, reason):
    Path("job.toml").write_text(f'[model]\nengine = "numpy"\n# {comment}\n')
    assert main(["job.toml"]) == 0
    shown, notes = capsys.readouterr()
    assert ("marker" in Path("script").read_text() + shown + notes) == (not reason)
    assert reason in notes


def submitted(options: str, *names: str) -> list[str]:
    """The directives that begin with these names."""
    Path("loop.py").write_text("import hpctrain\n")
    assert main([*options.split(), "--", "loop.py"]) == 0
    lines = [line.removeprefix("#SBATCH ") for line in Path("script").read_text().splitlines()]
    return [line for line in lines if line.startswith(names)]


@pytest.mark.parametrize(
    ("options", "outlives"),
    [("", True), ("--min-ranks=2", False), ("--min-ranks=2 --spare-nodes=1", True), ("--restarts=0", False)],
)
def test_slurm_handles_the_lost_nodes_of_a_job_that_cannot_go_on(slurm, options, outlives):
    assert bool(submitted(f"--nodes=2 {options}", "--no-kill")) == outlives


@pytest.mark.parametrize(
    ("options", "requests"),
    [
        ("", ""),
        ("--gpus-per-node=4", "--cpus-per-task=4 --mem=128G"),
        ("--gpus-per-node=4 --ranks-per-node=2", "--cpus-per-task=8 --mem=128G"),
        ("--option=--gpus-per-task=1 --ranks-per-node=2", "--cpus-per-task=4 --mem=64G"),
        ("--gpus-per-node=4 --option=--exclusive", "--mem=0"),
        ("--gpus-per-node=4 --option=--cpus-per-gpu=2 --option=--mem-per-cpu=1G", "--cpus-per-gpu=2 --mem-per-cpu=1G"),
    ],
)
def test_a_job_on_gpus_asks_for_cores_and_memory(slurm, options, requests):
    assert submitted(options, "--cpus", "--mem") == requests.split()


def test_a_request_that_the_site_forbids_is_left_out(slurm, capsys):
    slurm(sbatch=f'[[ "$*" = *--mem=* ]] && exit 1; {SLURM["sbatch"]}')
    assert submitted("--gpus-per-node=1", "--cpus", "--mem") == ["--cpus-per-task=4"]
    assert "does not grant this job 32G of memory" in capsys.readouterr().err


def test_gpus_are_requested_once_and_beside_other_resources(slurm):
    assert submitted("--gpus-per-node=4 --option=--gpus-per-node=4", "--g") == ["--gpus-per-node=4"]
    assert submitted("--gpus-per-node=4 --option=--gres=nvme:100", "--g")[-1] == "--gres=gpu:4,nvme:100"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--option=--ntasks-per-gpu=1", "--ntasks-per-gpu beside the script's --ntasks-per-node=4"),
        ("--cores-per-rank=2 --option=--cpus-per-gpu=2", "--cpus-per-gpu beside the script's --cpus-per-task"),
        ("--option=--mem=4G --option=--mem-per-gpu=1G", "--mem beside --mem-per-gpu"),
    ],
)
def test_options_that_sbatch_forbids_together_are_refused(slurm, capsys, options, message):
    Path("loop.py").touch()
    assert main(["--dry-run", "--gpus-per-node=4", *options.split(), "--", "loop.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize(
    ("version", "log"), [("slurm-wlm 22.05.8", "/dev/null"), ("slurm 23.02.0", "runs/loop/slurm-%j.log")]
)
def test_only_a_slurm_that_creates_its_folder_opens_the_log(slurm, version, log):
    slurm(sinfo=f"echo {version}")
    assert submitted("", "--output") == [f"--output={log}"]


@pytest.mark.parametrize("sweep", [[], ["--over", "run.seed=0,1"]])
@pytest.mark.parametrize(("settings", "of_log"), [([], "0077"), (["run.private=false"], "0022")])
def test_the_log_is_as_private_as_the_data_but_the_job_has_the_users_umask(slurm, sweep, settings, of_log) -> None:
    slurm(sbatch='[ "$1" = --test-only ] || { umask >umask; cat >script; echo 12; }')
    Path("ward.csv").write_text("dose,label\n1.5,ill\n2.5,well\n")
    Path("ward.csv").chmod(0o600)
    before = os.umask(0o022)
    try:
        assert main(["data.source=csv", "data.path=ward.csv", "model.kind=mlp", *settings, *sweep]) == 0
    finally:
        os.umask(before)
    assert Path("umask").read_text().strip() == of_log
    assert ("\numask 022\n" in Path("script").read_text()) == (not settings)
    assert Path("runs").stat().st_mode & 0o777 == 0o755  # other jobs use it too
