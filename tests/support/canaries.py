"""Runs whose code and files are edited afterwards, and what later commands say about them."""

import importlib
import json
import sys
from contextlib import contextmanager

import pytest

from hpctrain.run.start.load import load_continued
from hpctrain.train.canary.canary import Canary
from hpctrain.train.run import run_job, run_of


def train(world, run_dir, *settings, job=None):
    """Returns the run."""
    settings = [f"run.dir={run_dir}", "run.resume=auto", "run.curves=false", *settings]
    loaded = world.ranks.once(lambda: load_continued(job, settings))
    run = run_of(loaded.job, world)
    run_job(run, loaded)
    return run


def entry_of(run_dir):
    """The canary of the last checkpoint."""
    return json.loads((max(run_dir.glob("checkpoints/step-*")) / "state.json").read_text())["canary"]


@contextmanager
def verdicts():
    """Gives the result of each check, for which None means that all is the same."""
    results, check = [], Canary.check

    def keep(*arguments, **options):
        results.append(check(*arguments, **options))
        return results[-1]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Canary, "check", keep)
        yield results


def write(world, path, text):
    """A module is imported again, as by the next command."""
    world.ranks.once(lambda: path.write_text(text))
    if path.suffix == ".py":
        sys.modules.pop(path.stem, None)
        importlib.invalidate_caches()


@contextmanager
def edited(world, path, old, new):
    text = world.ranks.once(path.read_text)
    assert old in text
    write(world, path, text.replace(old, new))
    yield
    world.comm.idle_barrier()  # a rank may still be importing it
    write(world, path, text)
