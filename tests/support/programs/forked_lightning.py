"""Starts the launches that arrive as files, with ranks forked from this process, which has Lightning loaded."""

import gc
import json
import multiprocessing
import os
import signal
import sys
import time
from importlib.util import find_spec
from itertools import count
from pathlib import Path

from hpctrain.adopt.__main__ import main
from hpctrain.adopt.rendezvous import torchrun_variables
from hpctrain.launch.local_launch import fork_local_ranks
from hpctrain.launch.preload import preload_for_fork, run_program
from hpctrain.launch.world import joined_world


def launch(log, folder, ranks, is_adopted, variables, words):
    os.chdir(folder)
    descriptor = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.environ.update(variables)
    code = fork_local_ranks(ranks)
    if code is None and is_adopted:
        code = main(words)
    elif code is None:  # as under torchrun
        os.environ.update(torchrun_variables(joined_world().group))
        run_program(words)
    sys.exit(code)


modules = ["torch", "torch._dynamo", "lightning.pytorch", "pytorch_lightning", "omegaconf", "hpctrain.adopt.adoption"]
modules += ["hpctrain.adopt.lightning_adapter", "hpctrain.checks.steps.trainer_checks"]
modules += filter(find_spec, ["s3fs"])  # Lightning imports it for each logger, which takes a quarter of a launch
assert preload_for_fork([*modules, *os.environ.get("MORE_MODULES", "").split()], 2, threads=1)
gc.freeze()  # or each collection in a rank would copy all memory
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # a test sends it, and nohup has it ignored
parent = os.getppid()
for number in count():
    request = Path(sys.argv[1], f"{number}.request")
    while not request.exists():
        if os.getppid() != parent:
            sys.exit()
        time.sleep(0.02)
    log = request.with_suffix(".log")
    process = multiprocessing.get_context("fork").Process(target=launch, args=(log, *json.loads(request.read_text())))
    process.start()
    process.join(float(os.environ.get("LAUNCH_SECONDS", "120")))
    process.kill()
    request.write_text(json.dumps([process.exitcode, log.read_text()]))
    request.rename(request.with_suffix(".answer"))
