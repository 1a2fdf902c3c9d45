"""Trains or exports models of 512 MiB, with little address space (`ulimit -v`) beyond that of Python and its libraries.

Arguments: "whole" (without a limit), "stop", "continue" or "export"; then a name of `ROOM`.
"""

import resource
import signal
import sys
from pathlib import Path

from hpctrain.train import fit

world = fit.joined_world()

from support.wide_models import loop  # noqa: E402

from hpctrain.checkpoint.__main__ import main as checkpoint_command  # noqa: E402
from hpctrain.run.start.load import load_continued  # noqa: E402
from hpctrain.train.run import run_job, run_of  # noqa: E402
from hpctrain.train.trainer import Trainer  # noqa: E402

ROOM = {"loop": 170, "pretrained": 170, "built-in": 256}  # MiB; the last one has gradients for all weights
EXPORT_ROOM = 64
action, model = sys.argv[1:]
folder = Path("whole" if action == "whole" else "sharded")
shard = "none" if action == "whole" else "parameters"


def train(name, size):
    width, depth = (1024, 128) if size == "large" else (256, 1)
    run_dir = folder / f"{size}-{name}"
    if name == "loop":
        loop(run_dir, width, depth, 1 if action == "stop" else 2, shard=shard)
        return
    settings = [f"run.dir={run_dir}", "run.resume=auto", "run.curves=false", "run.progress=none", "run.log_every=1"]
    settings += [f"parallel.shard={shard}", "optimizer.name=sgd", "training.batch_size=8", "training.max_steps=2"]
    if name == "pretrained":
        settings += ["task.kind=causal_lm", f"model.pretrained={size}", "model.lora={r=1}", "data.path=texts.jsonl"]
        settings += ["data.cache_dir=cache", "optimizer.lr=0.01"]
    else:
        settings += ["model.kind=mlp", f"model.hidden={[width] * (depth + 1)}", "data.test_fraction=0.004"]
    loaded = world.ranks.collect(lambda: load_continued(None, settings, world.group.size))[0]
    run_job(run_of(loaded.job, world), loaded)


def export(name, size):
    run_dir, options = folder / f"{size}-{name}", ["--format", "pretrained"] * (name == "pretrained")
    assert checkpoint_command(["export", str(run_dir), f"{size}-{name}.safetensors", *options]) == 0


if action == "stop":
    fit_to_the_end = Trainer.fit
    Trainer.fit = lambda trainer: signal.raise_signal(signal.SIGUSR1) or fit_to_the_end(trainer)
work = export if action == "export" else train
work(model, "small")  # loads the libraries, and starts their threads
if action != "whole":
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    room = EXPORT_ROOM if action == "export" else ROOM[model]
    resource.setrlimit(resource.RLIMIT_AS, (used + room * 2**20, resource.RLIM_INFINITY))
work(model, "large")
