"""Starts transformers_script.py for each line of its input, in ranks that are forked after the slow imports."""

import gc
import json
import multiprocessing
import os
import signal
import socket
import sys
from importlib import import_module
from pathlib import Path

from hpctrain.launch.local_launch import fork_local_ranks
from hpctrain.launch.preload import preload_for_fork, run_program

SCRIPT = str(Path(__file__).with_name("transformers_script.py"))


def run_rank(ranks, settings, argument, port):
    """Without settings, the script only gets the variables of torchrun."""
    from hpctrain.adopt.__main__ import main
    from hpctrain.launch.world import joined_world

    if settings:
        os.environ["HPCTRAIN_SETTINGS"] = settings
        return main([SCRIPT, argument])
    rank = str(joined_world().group.rank)
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    sys.argv = [SCRIPT, argument]
    run_program(sys.argv)
    return 0


def serve():
    for line in sys.stdin:
        folder, ranks, settings, argument = json.loads(line)
        os.chdir(folder)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        with Path("output.txt").open("w") as output:
            code = fork_local_ranks(ranks)
            if code is None:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
                signal.alarm(300)  # a fork server for workers imports the libraries again
                code = run_rank(ranks, settings, argument, port)
                sys.stdout.flush()
                for worker in multiprocessing.active_children():
                    worker.terminate()
                os._exit(code)  # unloading the libraries takes longer than the training
        print(code, flush=True)


os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1")
preload_for_fork(["torch", "hpctrain.adopt.adoption"], 2, threads=1)
for module in ("trainer", "models.bert.modeling_bert", "models.llama.modeling_llama"):
    import_module(f"transformers.{module}")
for module in ("train.run", "adopt.transformers_trainer", "checks.steps.trainer_checks"):
    import_module(f"hpctrain.{module}")
gc.freeze()  # the Trainer collects garbage
serve()
