"""The parent of a protected worker can still end it."""

import subprocess
import sys

PROGRAM = """
import multiprocessing, re, signal, sys, time
from hpctrain.launch.workers import protect_workers

def holds_the_lock(ready):
    ready.set()
    re.match("(a+)+$", "a" * 60 + "b")

def cleans_up(ready):
    signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), sys.exit(7)))
    ready.set()
    time.sleep(60)

protect_workers()
context = multiprocessing.get_context("fork")
for work in (holds_the_lock, cleans_up):
    ready = context.Event()
    worker = context.Process(target=work, args=(ready,))
    worker.start()
    ready.wait()
    time.sleep(0.1)
    worker.terminate()
    worker.join(20)
    print(worker.exitcode)
    worker.kill()
"""


def test_terminate_ends_a_worker_that_never_releases_the_interpreter_and_waits_for_a_handler():
    output = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stdout
    assert output.split() == ["-9", "7"]


WITH_CHILDREN = """
import multiprocessing, os, signal, subprocess, time
from hpctrain.launch.workers import protect_workers

def ends_its_children():
    program = subprocess.Popen(["sleep", "60"])
    program.terminate()
    if not (child := os.fork()):
        time.sleep(60)
        os._exit(0)
    os.kill(child, signal.SIGTERM)
    print(program.wait(), os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))

protect_workers()
worker = multiprocessing.get_context("fork").Process(target=ends_its_children)
worker.start()
worker.join()
"""


def test_a_worker_can_terminate_a_program_and_a_forked_child():
    output = subprocess.run([sys.executable, "-c", WITH_CHILDREN], capture_output=True, text=True, check=True).stdout
    assert output.split() == ["-15", "-15"]
