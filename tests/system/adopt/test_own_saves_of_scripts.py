"""Plain loops keep their work: {newest:PATTERN}, the wait for their next save, and loops whose steps are not seen."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

SECONDS = 400
NEWEST = "--resume-from {newest:out/step_*}"
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def server(repository):
    command = [sys.executable, repository / "tests/support/programs/forked_scripts.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


@pytest.fixture
def loop(server, repository, tmp_path):
    """Starts the script once, and returns its exit code, its output and the steps that it has made."""
    shutil.copy(repository / "tests/support/programs/own_saves.py", tmp_path / "loop.py")

    def loop(arguments, settings="", ranks=1):
        (tmp_path / "steps.txt").write_text("")
        order = [str(tmp_path), ranks, f"run.dir=run run.curves=false {settings}", ["loop.py", *arguments.split()]]
        print(json.dumps(order), file=server.stdin, flush=True)
        code = int(server.stdout.readline())
        return code, (tmp_path / "output.txt").read_text(), steps_in(tmp_path)

    return loop


@pytest.fixture
def supervise(start, tmp_path):
    def supervise(source, arguments="", settings=""):
        (tmp_path / "train.py").write_text(source)
        line = f"hpctrain supervise --ranks 1 --no-standby run.dir=run {settings} -- train.py {arguments}"
        return start(*line.split(), cwd=tmp_path)

    return supervise


def steps_in(folder):
    file = folder / "steps.txt"
    return [int(step) for step in file.read_text().split()] if file.exists() else []


def test_a_save_that_a_kill_has_interrupted_is_passed_over(loop, tmp_path):
    arguments = f"--kill-in-save 20 --seconds 0.01 {NEWEST}"
    code, output, _ = loop(arguments, ranks=2)
    assert code == 1
    assert "has no complete match, so its argument is left out" in output
    code, output, steps = loop(arguments, ranks=2)
    assert (code, steps[0], output.count("ends with 30")) == (0, 11, 2)
    assert "out/step_20 is passed over: it lacks position_*.pkl" in output
    assert output.count("{newest:out/step_*} is out/step_10") == 1
    assert "{newest:out/step_*}" in (tmp_path / "run" / "job.json").read_text()


@pytest.mark.parametrize(("fault", "first"), [("--kill-in-save 10", 1), ("--kill-at 12", 11), ("--kill-at 21", 21)])
def test_a_kill_around_the_first_saves_loses_no_more_than_it_must(loop, fault, first):
    assert loop(f"{fault} --seconds 0 {NEWEST}")[0] == 1
    code, _, steps = loop(f"{fault} --seconds 0 {NEWEST}")
    assert (code, steps[0]) == (0, first)


def test_saves_that_are_gone_are_refused_on_all_ranks(loop, tmp_path):
    assert loop(f"--seconds 0 {NEWEST}")[0] == 0
    shutil.rmtree(tmp_path / "out")
    code, output, steps = loop(NEWEST, ranks=2)
    assert (code, steps, output.count("this run has saved out/step_30")) == (2, [], 1)


@pytest.mark.parametrize(
    ("arguments", "settings"), [(NEWEST, ""), pytest.param("", "checkpoint.own_save_seconds=100", marks=slow)]
)
def test_a_stop_waits_for_the_next_save(loop, tmp_path, arguments, settings):
    code, output, steps = loop(f"--steps 99 --stop-at 24 {arguments}", settings)
    assert code == 75
    assert 30 <= steps[-1] < 40
    assert f"lost: {steps[-1] - 30} step" in output
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "preempted"


def test_a_stop_does_not_wait_for_a_save_that_would_come_too_late(loop):
    code, output, steps = loop(f"--steps 99 --stop-at 24 {NEWEST}", "checkpoint.own_save_seconds=0.01")
    assert (code, steps[-1]) == (75, 24)
    assert "lost: 4 steps since its save out/step_20" in output


def test_the_first_stop_names_the_argument_with_which_the_script_resumes(loop, tmp_path):
    code, output, steps = loop("--stop-at 14")
    assert (code, steps[-1]) == (75, 14)
    advice = (tmp_path / "run" / "resume-advice.txt").read_text()
    assert advice in " ".join(output.split())
    argument = shlex.split(advice.partition(": add ")[2])[0]
    assert argument == "--resume-from={newest:out/step_*}"
    code, output, steps = loop(f"--stop-at 16 {argument}")
    assert (code, steps[0]) == (75, 11)
    assert "begins again" not in output
    assert not (tmp_path / "run" / "resume-advice.txt").exists()


def test_a_script_that_has_saved_nothing_is_told_so(loop):
    assert "has saved nothing" in loop("--stop-at 3")[1]


def test_a_loop_without_an_optimizer_is_ended_after_its_next_save(loop):
    assert loop(f"--without-optimizer --steps 10 --seconds 0 {NEWEST}")[0] == 0
    code, _, steps = loop(f"--without-optimizer --steps 999 --stop-at 11 --seconds 0.05 {NEWEST}")
    assert code == 75
    assert 20 <= steps[-1] < 100


KILLED_IN_EACH_EPOCH = """
import multiprocessing, os, signal, sys
import numpy as np

def train():
    done = int(np.load("state.npy")) if os.path.exists("state.npy") else 0
    for epoch in range(done + 1, 7):
        np.save("state.npy", epoch)
        if epoch <= 4:
            os.kill(os.getpid(), signal.SIGKILL)
    print("ends after epoch 6")

if __name__ == "__main__" and sys.argv[1:] == ["in-worker"]:
    worker = multiprocessing.get_context("spawn").Process(target=train)
    worker.start()
    worker.join()
    sys.exit(bool(worker.exitcode))
elif __name__ == "__main__":
    train()
"""

WITH_WORKER = """
import argparse, os, signal, subprocess, sys, time
import numpy as np

parser = argparse.ArgumentParser()
for option in ("--resume", "--worker", "--handles"):
    parser.add_argument(option)
given = parser.parse_args()
if given.handles:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("has heard")))
elif not given.worker:
    sys.exit(subprocess.call([sys.executable, *sys.argv, "--worker=1"], start_new_session=True))
print(os.getpid(), file=open("pid", "w"), flush=True)
for step in range(1, 2000):
    print(step, file=open("steps.txt", "a"), flush=True)
    if step % 20 == 0:
        np.save(f"state_{step}.npy", step)
    time.sleep(0.05)
"""


@pytest.mark.parametrize("arguments", ["", pytest.param("in-worker", marks=slow)])
def test_restarts_go_on_while_a_script_without_steps_reads_newer_saves(supervise, arguments):
    done = supervise(KILLED_IN_EACH_EPOCH, arguments).finish(SECONDS)
    assert (done.returncode, "ends after epoch 6" in done.stdout) == (0, True)


@slow
def test_a_script_without_steps_that_begins_again_is_given_up(supervise):
    done = supervise(KILLED_IN_EACH_EPOCH.replace('os.path.exists("state.npy")', "False")).finish(SECONDS)
    assert (done.returncode, "3 starts without progress" in done.stderr) == (1, True)


@pytest.mark.parametrize(
    ("arguments", "shown"),
    [
        ("--resume={newest:state_*.npy}", "goes on until its next save"),
        pytest.param("", "whose steps hpctrain has not seen", marks=slow),
        pytest.param("--handles=1", "has heard", marks=slow),
    ],
)
def test_a_stop_ends_a_script_without_a_run_and_its_workers(supervise, tmp_path, arguments, shown):
    running = supervise(WITH_WORKER, arguments)
    running.wait_until(lambda: steps_in(tmp_path), "a step", SECONDS)
    running.process.send_signal(signal.SIGUSR1)
    done = running.finish(SECONDS)
    assert done.returncode == 75
    assert shown in done.stdout + done.stderr
    assert (20 if "newest" in arguments else 1) <= steps_in(tmp_path)[-1] < 1000
    steps = steps_in(tmp_path)
    time.sleep(0.2)
    assert steps_in(tmp_path) == steps
    status = Path("/proc", (tmp_path / "pid").read_text().strip(), "status")
    assert not status.exists() or "zombie" in status.read_text()


@slow
def test_a_stop_in_the_set_up_ends_the_script_at_once(supervise):
    source = "import time, torch\ntorch.distributed.init_process_group('gloo')\nprint('waits')\ntime.sleep(25)\n"
    running = supervise(source + "print('goes on')", settings="--launcher mpirun")
    running.wait_until(lambda: "waits" in running.stdout(), "the set-up", SECONDS)
    running.process.send_signal(signal.SIGUSR1)
    done = running.finish(SECONDS)
    assert (done.returncode, "goes on" in done.stdout) == (75, False)


@slow
def test_the_example_of_the_manual_resumes(start, repository, tmp_path):
    shutil.copy(repository / "tests/support/programs/own_saves.py", tmp_path / "train.py")
    page = (repository / "docs/unchanged_scripts.md").read_text()
    line = re.search(r"^hpctrain supervise .*\{newest:.*$", page, re.MULTILINE)[0]
    done = start(*shlex.split(line), "--kill-at", "25", cwd=tmp_path).finish(SECONDS)
    assert (done.returncode, steps_in(tmp_path)) == (0, [*range(1, 26), *range(21, 31)])
