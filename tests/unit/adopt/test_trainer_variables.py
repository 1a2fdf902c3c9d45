"""What the search for state restores raises no alarm, and what it cannot restore is named by the resumed script."""

import json
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import test_outside_state as cases

from hpctrain.adopt.torch_trainer_variables import trainer_variables
from hpctrain.checks.resume.resume_check import ResumeCheck
from hpctrain.run.service import Services
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.run_dir.run_dir import RunDir


@pytest.fixture(autouse=True)
def script_of_two_modules(monkeypatch):
    """All collected tests would count as the script, and the search of their variables takes minutes."""
    script = {__name__, cases.__name__}
    monkeypatch.setattr("hpctrain.adopt.torch_trainer_variables.is_of_script", lambda name: name in script)


def differences(folder, hooks, step):
    """Of a script that is stopped after this step."""
    saved = checkpoint = None
    notes = []
    for steps in (range(step), [step]):
        cases.CALLS.clear()
        start = cases.Start(hooks)
        run = SimpleNamespace(checkpoint=checkpoint, run_dir=RunDir(folder), note=notes.append, num_steps=step)
        vars(run).update(world=SimpleNamespace(rank=0, size=1), saver=start.run.saver)
        vars(run).update(services=Services(), info=None, privacy=None, is_adopted=True, code=CodeRecord())
        check = ResumeCheck(run, "")
        roots = {"callback": start.hooks}
        check.begin(lambda start=start, roots=roots: trainer_variables(start.model, roots, [start.optimizer]))
        if saved:
            start.model.load_state_dict(saved["model"])
            start.outside.load(saved["outside"], "cpu", same_batches=True)
            check.arrive()
        start.train(steps)
        check.after_step(SimpleNamespace(record=SimpleNamespace(loss=0.0, learning_rate=0.1)), None)
        check.record()
        saved, checkpoint = start.save(), SimpleNamespace(step=step, state=json.loads(json.dumps(check.state())))
    assert check.is_on, notes
    return [name for resume in check.summary_of_results().get("inexact_resumes", []) for name in resume["differences"]]


@pytest.mark.parametrize(
    "name",
    [
        *("WeightsInLoss", "ReferenceModel", "AnchorOfTheStart", "Rollouts", "Generators", "SecondOptimizer"),
        *("ByParameter", "Switches", "OnTheModel", "GlobalTensor", "SharedLists", "LateShortCut", "ReplayBuffer"),
    ],
)
def test_what_is_restored_raises_no_alarm(tmp_path, name):
    assert differences(tmp_path, getattr(cases, name), 3) == []


class OtherEntries(cases.FullBufferOfObjects):
    def step(self, model, number):
        self.buffer.append(cases.Count(number + 1))


class ReadLoader(cases.SecondLoader):
    def step(self, model, number):
        next(self.batches)


@pytest.mark.parametrize(
    ("hooks", "name"),
    [
        (OtherEntries, "callback.buffer"),
        (cases.LateCopy, "callback.steps"),
        (cases.SecondLoader, None),
        (ReadLoader, "callback.batches"),
        (cases.GlobalCounter, "CALLS"),
    ],
)
def test_what_cannot_be_restored_is_named_if_it_has_changed(tmp_path, hooks, name):
    names = differences(tmp_path, hooks, 2)
    assert name in names if name else not names
