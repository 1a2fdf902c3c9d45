"""A run calls its services in the documented order, and loads none that it does not have."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

import hpctrain
from hpctrain.run.service import Service, Services
from hpctrain.services.stage import stage

PLAIN_LOOP = """
import hpctrain
with hpctrain.Run("loop", "run.curves=false", dir="run") as run:
    for step in run.steps(2):
        run.step(loss=1.0)
"""
PLAIN_JOB = """
from hpctrain.train.__main__ import main
assert main(["run.dir=run", "run.resume=auto", "model.engine=numpy", "training.max_steps=2", "run.curves=false"]) == 0
"""
LIST_SERVICES = """
import sys
print([name for name in sys.modules if name.startswith(("hpctrain.services", "hpctrain.privacy"))])
"""
TRACED_SERVICE = """
from hpctrain.run.service import Service
from hpctrain.run.start import choose_services

calls = []

class Traced(Service):
    def __getattribute__(self, name):
        if name != "after_step":  # it is looked up when the steps are composed
            calls.append(name)
        return super().__getattribute__(name)

    def after_step(self, step, snapshots):
        calls.append("after_step")

    def state(self):
        return {"traced": 1}

    def summary_of_results(self):
        return {"traced_result": 2}

    def summary_of_times(self):
        return {"traced_seconds": 3}

choose_services.services_before_checkpoint = lambda run: [Traced()]
"""


def last_line(program: str, folder: Path) -> str:
    done = subprocess.run([sys.executable, "-c", program], cwd=folder, check=True, stdout=subprocess.PIPE, text=True)
    return done.stdout.splitlines()[-1]


@pytest.mark.parametrize("program", [PLAIN_LOOP, PLAIN_JOB], ids=["loop", "job"])
def test_a_plain_run_loads_no_service(program: str, tmp_path: Path) -> None:
    assert last_line(program + LIST_SERVICES, tmp_path) == "[]"


def test_a_service_is_called_in_order_and_adds_its_entries(tmp_path: Path) -> None:
    calls = last_line(TRACED_SERVICE + PLAIN_LOOP + "print(*calls)", tmp_path).split()
    opening = ["close", "find_checkpoint"]  # the first is only looked up, to be called at the end
    steps = ["before_steps", "with_reporters", "on_commit", "after_step", "after_step"]
    assert calls == [*opening, *steps, "state", "on_published", "summary_of_results", "summary_of_times", "finish"]
    names = [*json.loads((tmp_path / "run" / "summary.json").read_text())]
    assert names[names.index("final") + 1] == "traced_result"
    assert names[names.index("warm_up_seconds") + 1] == "traced_seconds"
    (state,) = (tmp_path / "run" / "checkpoints").glob("step-*/state.json")
    assert json.loads(state.read_text())["traced"] == 1


def test_a_step_calls_only_the_hooks_that_have_work() -> None:
    class Counting(Service):
        def after_step(self, ended: object, snapshots: object) -> None:
            pass

    services, first, second = Services(), Counting(), Counting()
    services.append(Service())
    services.append(second)
    services.insert(0, first)
    assert (services.on_batch, services.after_step) == ((), (first.after_step, second.after_step))
    services.pause_through(first.after_step, 7)
    services.pause_through(second.after_step, 5)
    assert (services.after_step, services.wake_step) == ((), 5)
    services.wake()
    assert (services.after_step, services.wake_step) == ((second.after_step,), 7)
    services.wake()
    assert services.after_step == (first.after_step, second.after_step)


@pytest.mark.outside_core
def test_services_find_the_root_of_the_package() -> None:
    from hpctrain.services.private import torch_private_start

    assert stage._PACKAGE == torch_private_start._PACKAGE == Path(hpctrain.__file__).parent
