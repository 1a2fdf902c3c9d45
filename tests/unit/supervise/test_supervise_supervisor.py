"""What the supervisor makes of how ranks end. They, their launcher and Slurm are a few lines of shell."""

import errno
import os
import shlex
import signal
from pathlib import Path

import pytest

from hpctrain.supervise.__main__ import main

RANK = r"""
launch=${HPCTRAIN_LAUNCH#*/}
printf '%s\0' "$HPCTRAIN_SETTINGS" "$@" >told
opens() {
    mkdir -p run
    old=$(stat -c '%i %.9Y %s' run/summary.json 2>/dev/null | tr -d .)
    run='"dir": "'$PWD/run'", "old_stalls": "", "stall_seconds": 300, "ranks_per_replica": '${1:-1}
    echo '{"runs": [{'$run', "old_summary": "'$old'"}]}' >"$HPCTRAIN_SUPERVISOR/runs-$launch.json"
}
says() { opens; echo '{"status": "'$1'"}' >new && mv new run/summary.json; }
fails() { echo '{"cause": "'"${2:-why}"'", "exit_code": '$1'}' >"$HPCTRAIN_SUPERVISOR/failure-$launch.json"; }
loses() { [ $launch = 1 ] && opens $2 && touch lost-$1 && exit 0; }
"""
MPIRUN = """echo "$2 $SLURM_JOB_NODELIST" >>starts; shift 2; for word; do [ "$word" = : ] && exit 9; done; exec "$@" """
# As a step, it fails for all nodes if one is lost.
SRUN = """nodes=${4#*=}
for node in ${nodes//,/ }; do
    [ -e lost-$node ] && echo "Task launch failed on node $node: Communication connection failure" >&2 && exit 1
done
echo ${nodes//,/ }"""
SCRIPT = ("--", "rain.py")


@pytest.fixture
def supervise(tmp_path, monkeypatch):
    """Returns the exit code, and ranks and nodes of each start. The job has the nodes a, b and c."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "12")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a,b,c")
    monkeypatch.setattr("hpctrain.resilience.stop_request.StopRequest.__exit__", restore_handlers)
    (tmp_path / "rain.py").touch()

    def supervise(rank, *words, scontrol=""):
        for name, text in {"rank": RANK + rank, "mpirun": MPIRUN, "srun": SRUN, "scontrol": scontrol}.items():
            (tmp_path / name).write_text(f"#!/bin/bash\n{text}\n")
            (tmp_path / name).chmod(0o755)
        (tmp_path / "starts").write_text("")
        code = main(["--ranks", "6", "--launcher", "mpirun", "--python", "rank", *words])
        return code, (tmp_path / "starts").read_text().splitlines()

    return supervise


def restore_handlers(request, *_):
    """Unlike a command, the tests go on after a stop request."""
    for number, handler in request._before.items():
        signal.signal(number, handler)


@pytest.mark.quick_cases(8)
@pytest.mark.parametrize(
    ("rank", "words", "code", "starts"),
    [
        ("says completed; exit 139", (), 0, 1),  # a crash in MPI_Finalize
        ("says failed; exit 3", (), 3, 3),
        ("exit 0", (), 1, 3),
        ("exit 2", (), 2, 1),
        ("opens; fails 2; exit 137", (), 2, 1),  # srun with PMI-2
        ("says preempted", (), 75, 1),
        ("says failed; exit 75", (), 1, 1),  # a remote store that stays away
        ("[ $launch = 2 ] && says completed; exit 139", (), 0, 2),  # a crash in MPI_Init
        ("exit 139", ("--restarts", "0"), 1, 1),
        ("says completed; exit 3", SCRIPT, 3, 1),  # after its run
        ("says completed; exit 75", SCRIPT, 75, 1),
        ("says completed; [ $launch = 2 ] || exit 137", SCRIPT, 0, 2),
        ("exit 0", SCRIPT, 0, 1),  # it needs no run
        ("fails 1; exit 0", SCRIPT, 1, 3),
        ("kill -USR1 $PPID; exit 138", (), 75, 1),  # Slurm resets what a process ignores
        ("kill -USR1 $PPID; exit 2", (), 2, 1),
        ("kill -USR1 $$ $PPID; exit 0", SCRIPT, 0, 1),  # without a run it would be requeued for ever
    ],
)
def test_how_a_launch_ends(supervise, rank, words, code, starts):
    assert supervise(rank, *words) == (code, ["6 a,b,c"] * starts)


@pytest.mark.parametrize(("step", "code", "starts"), [("7", 1, 2), ("7$launch", 0, 3)])
def test_a_nan_is_retried_unless_it_repeats_at_its_step(supervise, step, code, starts):
    cause = f"rank $launch: NonFiniteLossError: the loss of step {step} is not a finite number; rank $launch"
    rank = f'[ $launch = 3 ] && says completed && exit; says failed; fails 1 "{cause}"; exit 1'
    assert supervise(rank) == (code, ["6 a,b,c"] * starts)


@pytest.mark.parametrize(
    ("rank", "words", "code"),
    [
        ("fails 3; says preempted; exit 75", (), 3),
        ("fails 3; exit 75", SCRIPT, 3),
        ("fails 2; says preempted; exit 137", (), 2),
        ("fails 3; says preempted; exit 75", SCRIPT, 75),  # it has caught the error, and all ranks agree on a stop
        ("fails 3; kill -USR1 $PPID; says preempted; exit 75", (), 75),
    ],
)
def test_ranks_that_stop_because_another_has_aborted_have_failed(supervise, rank, words, code):
    assert supervise(rank, "--restarts=0", *words)[0] == code


def test_a_log_gets_no_nul_byte_from_mpirun(supervise, capfd):
    supervise(r"printf 'banner\n\0last' >&2; echo result; exit 2")
    assert capfd.readouterr() == ("result\n", "banner\nlast")


def test_a_job_that_has_saved_for_a_stop_is_not_waited_for(supervise, monkeypatch, tmp_path):
    monkeypatch.setattr("hpctrain.supervise.supervisor._SECONDS_AFTER_STOP", 0.0)
    assert supervise("says preempted; sleep 60; touch reported")[0] == 75
    assert not (tmp_path / "reported").exists()


@pytest.mark.parametrize(("words", "code"), [((), 0), (SCRIPT, 75)])  # a script may have work left after its run
def test_sigterm_ends_ranks_that_hang_after_their_run(supervise, monkeypatch, tmp_path, words, code):
    monkeypatch.setattr("hpctrain.supervise.supervisor._SECONDS_AFTER_STOP", 0.0)
    assert supervise("says completed; kill -TERM $PPID; sleep 60; touch ended", *words)[0] == code
    assert not (tmp_path / "ended").exists()


def test_a_summary_that_cannot_be_read_is_not_replaced(supervise, monkeypatch, tmp_path):
    read_bytes = Path.read_bytes

    def fail_for_summary(path):
        if path.name == "summary.json":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", fail_for_summary)
    assert supervise("says completed", "--restarts", "0")[0] == 1
    assert (tmp_path / "run/summary.json").read_text() == '{"status": "completed"}\n'


def test_it_waits_for_a_full_disk(supervise, monkeypatch, capsys):
    monkeypatch.setattr("hpctrain.supervise.supervisor._SECONDS_FOR_THE_DISK", (0, 0.01, 0.02))
    full = """echo '{"cause": "No space left on device"}' >$HPCTRAIN_SUPERVISOR/failure-$launch.json"""
    assert supervise(f"{full}; exit 2") == (2, ["6 a,b,c"])
    assert supervise(f"opens; [ $launch = 3 ] && says completed; {full}; exit $launch")[0] == 0
    assert capsys.readouterr().err.count("s for the disk") == 2


def test_it_waits_if_its_own_folder_is_full(supervise, monkeypatch, tmp_path, capsys):
    waits = []

    def wait(_, seconds):
        waits.append(seconds)
        if len(waits) == 2:
            next(tmp_path.glob(".supervisor-*/orders.json")).rmdir()

    monkeypatch.setattr("hpctrain.supervise.supervisor._FULL_BYTES", 2**70)
    monkeypatch.setattr("hpctrain.supervise.supervisor.Supervisor._wait_for_disk", wait)
    blocks = "cd $HPCTRAIN_SUPERVISOR; rm orders.json; mkdir orders.json; exit 1"
    assert supervise(f"[ $launch = 2 ] && says completed && exit; {blocks}")[0] == 0
    assert waits == [10, 10]
    assert "No space left on device; restart 1" in capsys.readouterr().err


@pytest.mark.parametrize("earlier", ["completed", "preempted"])
def test_the_summary_of_an_earlier_start_does_not_count(supervise, earlier):
    supervise(f"says {earlier}")
    assert supervise("opens; exit 5")[0] == 5


@pytest.mark.parametrize(("rank", "code"), [("exit 0", 75), ("says failed; exit 1", 75), ("exit 2", 2)])
def test_ranks_of_a_job_that_is_being_preempted_are_not_started_again(supervise, rank, code):
    assert supervise(rank, scontrol='echo " PreemptTime=2026-11-21T10:00:00"') == (code, ["6 a,b,c"])


@pytest.mark.parametrize(
    ("rank", "words", "code", "starts"),
    [
        ("loses b", (), 0, ["6 a,b,c", "4 a,c"]),
        ("loses b", ("--spare-nodes", "1"), 0, ["6 a,b", "6 a,c"]),
        ("loses b 3", (), 0, ["6 a,b,c", "3 a,c"]),  # whole replicas
        ("loses b", ("--min-ranks", "5"), 75, ["6 a,b,c"]),
        ("loses b", ("--restarts", "0"), 75, ["6 a,b,c"]),
        ("loses b; exit 2", (), 75, ["6 a,b,c", "4 a,c"]),  # settings that need all ranks
        ("loses b; exit 1", (), 75, ["6 a,b,c", "4 a,c", "4 a,c"]),  # the other nodes start no further step
        ("touch lost-a lost-c; loses b", (), 0, ["6 a,b,c"] * 2),  # it is Slurm that does not answer
    ],
)
def test_after_the_loss_of_a_node(supervise, rank, words, code, starts):
    assert supervise(f"{rank}; says completed", *words) == (code, starts)


@pytest.mark.parametrize(
    ("words", "expected"), [((), (75, ["6 a,b,c"])), (("--min-ranks", "2"), (0, ["6 a,b,c", "4 a,c"]))]
)
def test_an_unchanged_script_shrinks_only_if_asked(supervise, words, expected):
    assert supervise("""loses b '1,"is_adopted":true'; says completed""", *words, *SCRIPT) == expected


def test_ranks_get_the_job_file_as_it_was_submitted(supervise, monkeypatch, tmp_path):
    monkeypatch.setenv("HPCTRAIN_JOB_TEXT", "optimizer.lr = 0.25")
    assert supervise("cp $HPCTRAIN_SUPERVISOR/orders.json .; says completed", "deleted.toml")[0] == 0
    assert '"job_text": "optimizer.lr = 0.25"' in (tmp_path / "orders.json").read_text()


def test_a_script_gets_its_arguments_as_text_and_settings_in_a_variable(supervise, tmp_path):
    arguments = ["--lr", "", ":", "run.dir=x", 'a\'b "c" $(touch no) & \\', "x\ny"]
    settings = ["run.resume=/old/checkpoint", "run.dir=it's [$HOME]"]
    assert supervise("says completed", *settings, *SCRIPT, *arguments)[0] == 0
    variable, *words = (tmp_path / "told").read_text().split("\0")[:-1]
    plan = ["-X", "hpctrain_ranks=6", "-X", "hpctrain_variable=HPCTRAIN_LAUNCH"]
    assert (shlex.split(variable), words) == (settings, [*plan, "-m", "hpctrain.adopt", "rain.py", *arguments])


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--min-ranks", "7"), "--min-ranks 7 is more than --ranks 6"),
        (("--spare-nodes", "3"), "--spare-nodes 3 needs mpirun or srun in a Slurm job of more nodes, but there are 3"),
        (("--launcher", "no-such-launcher"), "no-such-launcher cannot be started"),
        (("--", "snow.py"), "the script snow.py is not found"),
    ],
)
def test_wrong_options(supervise, capsys, words, message):
    assert supervise("", *words) == (2, [])
    assert message in capsys.readouterr().err
