"""The stall watch reads the stack of the main thread while that runs."""

import subprocess
import sys

PROGRAM = """
import gc, sys, threading, time
from hpctrain.resilience.rank_status import main_thread_stack

def deep(depth):
    return deep(depth - 1) if depth else time.sleep(0)

def watch():
    for _ in range(300):
        main_thread_stack()

gc.freeze()
gc.set_threshold(5)
gc.callbacks.append(lambda *_: time.sleep(0))  # as a finalizer that closes a file
thread = threading.Thread(target=watch)
thread.start()
while thread.is_alive():
    deep(300)
    time.sleep(0)
print(gc.get_threshold()[0])
"""


def test_a_garbage_collection_meanwhile_does_not_crash_the_rank():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "5\n", "")
