"""A loop resumes exactly and says nothing, or it names what differs."""

import json
import shutil
import signal
import sys
from contextlib import suppress
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import hpctrain
from hpctrain import key
from hpctrain.checks.resume import resume_check
from hpctrain.checks.resume.next_steps import NextSteps
from hpctrain.run_dir.run_dir import RunDir

QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false")

pytestmark = pytest.mark.most_ranks(2)

SCRIPT = """
import copy, itertools, time, types
import numpy as np
import torch, hpctrain

WEIGHT = 1.0

class Meter:
    def __init__(self):
        self.reset()
    def reset(self):
        self.sum = 0.0
    def update(self, value):
        self.last = value
        self.sum += value

class Noisy(torch.utils.data.TensorDataset):
    rng = None
    def __getitem__(self, index):
        return self.tensors[0][index] + (self.rng.random() if self.rng else 0)

class Shards(Noisy):
    shard = rows = None
    def load(self, shard):
        self.shard, self.rows = shard, self.tensors[0][2 * shard : 2 * shard + 2]
    def __getitem__(self, index):
        if self.shard != index // 2:
            self.load(index // 2)
        return self.rows[index % 2]

class Hostile:
    def __getattr__(self, name):
        raise SystemError(name)
    def __iter__(self):
        raise SystemError
    value = property(__iter__)

def main(run, disturb):
    torch.manual_seed(0)
    data = Noisy(torch.randn(16, 3))
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    ema = copy.deepcopy(model)
    hpctrain.distribute(model, optimizer, group=run.world)
    loader = run.loader(data, 4)
    state, gain, result = {"count": 0}, 1.0, None
    run.track(model=model, optimizer=optimizer, state=state)
    # set-up
    for epoch in run.epochs(3):
        # epoch begins
        for x in loader:
            disturb()
            optimizer.zero_grad()
            loss = WEIGHT * gain * run.mean((model(x) - 1).square())
            loss.backward()
            optimizer.step()
            # updated
            run.step(loss=loss)
            # stepped
        # epoch ends
    return model.weight.tolist(), state["count"], result
"""
STEPS = {"for epoch in run.epochs(3)": "for batches in [itertools.cycle(loader)]"} | {
    "for x in loader:": "for _ in run.steps(12):\n            x = next(batches)"
}
WHILE = STEPS | {"for x in loader:": "while run.num_steps < 12:\n            x = next(batches)"}
SCHEDULED = {"# updated": "schedule.step()", "], result": "], schedule.last_epoch"}
AVERAGE = "ema.weight.data.lerp_(model.weight.data.clone(), 0.5)"

# The edits of the script, and what must be named.
LOST = {
    "scheduler": (SCHEDULED, "schedule"),
    "scheduler in steps": (STEPS | SCHEDULED, "schedule"),
    "scheduler in while": (WHILE | SCHEDULED, "schedule"),
    "average": ({"# updated": AVERAGE, "], result": "], ema.weight.tolist()"}, "ema"),
    "counter after the step": ({"# stepped": "gain += 0.1"}, "gain"),
    "decay of each epoch": ({"# epoch begins": "gain /= 2"}, "gain"),
    "generator": ({"# set-up": "rng = np.random.default_rng(0)", "(x)": "(x + rng.normal())"}, "rng"),
    "generator of the data": ({"# set-up": "data.rng = np.random.default_rng(0)"}, "dataset.rng"),
    "best score": ({"# epoch ends": "if result is None or epoch < result: result = epoch"}, "result"),
    "meter": ({"# set-up": "m = Meter()", "# updated": "m.update(1)", "], result": "], m.sum"}, "m.sum"),
    "history": ({"# set-up": "result = {'loss': []}", "# updated": "result['loss'].append(1)"}, "result"),
    "attribute of the model": (
        {"# set-up": "model.heat = 1.0", "# updated": "model.heat *= 0.9", "(x)": "(x * model.heat)"},
        "model.heat",
    ),
    "plain iterator": (
        {"# set-up": "noise = itertools.cycle(torch.randn(7))", "(x)": "(x + next(noise))"},
        "noise",
    ),
    "freezing": ({"# epoch begins": "if epoch == 0: model.bias.requires_grad_(False)"}, "model.requires_grad"),
    "mode": (
        {"# set-up": "drop = torch.nn.Dropout()", "# epoch begins": "if epoch == 0: drop.eval()", "(x)": "(drop(x))"},
        "drop.training",
    ),
    "function": ({"# set-up": "f = torch.sin", "# epoch begins": "if epoch == 0: f = torch.cos", "(x)": "(f(x))"}, "f"),
    "layer": (
        {"# set-up": "f = torch.nn.ReLU()", "# epoch begins": "if epoch == 0: f = torch.nn.Tanh()", "(x)": "(f(x))"},
        "f",
    ),
    "gradients": (
        {"optimizer.zero_grad()": "", "optimizer.step()": "if loader.is_last: optimizer.step(); optimizer.zero_grad()"},
        "the accumulated gradients",
    ),
}
MEASURED = {"gradients"}
ONLY_AT_RESUME = {
    "best score",
    "meter",
    "history",
    "plain iterator",
    "freezing",
    "mode",
    "function",
    "layer",
    "gradients",
}
TRACKED = {"# set-up": "run.track(schedule=schedule, ema=ema)"}
EXACT = {
    "plain": {},
    "scheduler after the step": TRACKED | {"# stepped": "schedule.step()"},
    "the same in steps": STEPS | TRACKED | {"# stepped": "schedule.step()"},
    "counter after the step": {"# stepped": "state['count'] += 1"},
    "rare change after the step": {"# stepped": "state['count'] += run.num_steps in (6, 7)"},
    "average after the step": TRACKED | {"# stepped": AVERAGE, "], result": "], ema.weight.tolist()"},
    "draws after the step": {"# stepped": "torch.rand(())", "(x)": "(x + torch.rand(()))"},
    "own count of steps": {"# set-up": "n = run.num_steps", "# stepped": "n += 1", "(x)": "(x + n)"},
    "copy of a tracked count": {
        "# set-up": "n = state['count']",
        "# updated": "n += 1; state['count'] = n",
        "(x)": "(x + n)",
    },
    "factor of each epoch": {"# epoch begins": "gain = 1.0; gain /= epoch + 1"},
    "scheduler that catches up": {
        "# set-up": "optimizer.param_groups[0]['lr'] = 0.05\n    for _ in range(run.num_steps): schedule.step()",
        **SCHEDULED,
    },
    "name of another function": {"# set-up": "index = 0", "# updated": "index += 1; print(index)"},
    "clocks": {
        "# set-up": "t, spent, waits, m = time.time(), 0.0, [], Meter()",
        "# updated": "dt = time.time() - t; t = time.time(); spent += dt; waits.append(dt); m.update(dt)",
        "# epoch ends": "str((spent, waits, m.sum))",
    },
    "progress bars": {
        "# set-up": "from tqdm import tqdm; bar = tqdm(total=12, file=open('/dev/null', 'w'))",
        "# stepped": "bar.update(); bar.set_postfix(loss=loss.item())",
        "in loader": "in tqdm(loader, disable=True)",
    },
    "overwritten": {
        "# set-up": "m, last, noise, of = Meter(), {}, torch.zeros(3), types.SimpleNamespace()",
        "loss = ": "noise.normal_(); of.x = x + noise; loss = ",
        "# updated": "last['loss'] = loss.item()",
        "# epoch ends": "m.reset(); m.update(epoch); ema.load_state_dict(model.state_dict()); result = m.sum, last",
    },
    "modes of an evaluation": {"# epoch begins": "model.train()", "# epoch ends": "model.eval()"},
    "freezing in each round": {"# epoch begins": "model.bias.requires_grad_(epoch < 1)"},
    "freezing in turns": {"disturb()": "disturb(); model.bias.requires_grad_(run.num_steps % 3 == 2)"},
    "running loss": {
        "# epoch begins": "total = 0.0",
        "# stepped": "total += loss.item()",
        "# epoch ends": "mean = total / len(loader); print(f'{mean:.3f}')",
    },
    "reports": {
        "data = Noisy": "data = Shards",
        "# set-up": "seen, t0, window, shown, acts = 0, time.time(), [], False, {}; "
        "model.register_forward_hook(lambda _, __, out: acts.update(out=out))",
        "loss.backward()": "(loss + run.mean(acts['out'])).backward()",
        "# updated": "seen += x.size(0); window.append(loss.item()); window = window[-5:]",
        "loss=loss": "loss=loss, rate=seen / (time.time() - t0)",
        "# stepped": "if not shown and epoch == 0: print(x.shape); shown = True",
        "# epoch ends": "print(np.mean(window))",
    },
    "skipped update": {"optimizer.step()": "if run.num_steps % 3 < 2: optimizer.step()"},
    "hostile object": {"# set-up": "odd = Hostile()", "# updated": "odd.count = run.num_steps"},
}


class KilledError(Exception):
    pass


@pytest.fixture
def start(group, folder, tmp_path, monkeypatch):
    """Returns the result of a start, if it has one, and the differences in its summary."""
    versions = iter(range(99))

    def start(edits, *settings, stop=0, kill=0, name="run"):
        source = SCRIPT
        for old, new in edits.items():
            assert old in source
            source = source.replace(old, new)
        path = tmp_path / f"looped_{next(versions)}.py"
        path.write_text(source)
        spec = spec_from_file_location("looped", path)
        monkeypatch.setitem(sys.modules, "looped", module_from_spec(spec))
        spec.loader.exec_module(sys.modules["looped"])

        def disturb():
            if run.num_steps + 1 == stop:
                signal.raise_signal(signal.SIGUSR1)
            if run.num_steps + 1 == kill:
                raise KilledError

        result = None
        torch.manual_seed(99)  # as in a new process, the generator is not where the last start has left it
        group.barrier()
        with suppress(SystemExit, KilledError), hpctrain.Run("test", *QUIET, *settings, dir=folder / name) as run:
            result = sys.modules["looped"].main(run, disturb)
        resumes = group.comm.gather_objects(run.summary.get("inexact_resumes", []))[0]
        return SimpleNamespace(result=result, run=run, names=[name for one in resumes for name in one["differences"]])

    return start


def few(cases, *quick):
    return [pytest.param(name, marks=[] if name in quick else [pytest.mark.slow]) for name in cases]


@pytest.mark.many_cases
@pytest.mark.parametrize("case", few(LOST, "scheduler", "average", "best score", "gradients", "freezing", "function"))
def test_what_is_lost_is_named_once(group, start, capfd, case):
    edits, name = LOST[case]
    expected = start(edits, name="whole").result
    warnings = start(edits, "checkpoint.every_steps=3", stop=6).run.session.notes.warnings
    if group.rank == 0 and case not in ONLY_AT_RESUME:
        (at_save,) = warnings
        assert at_save.startswith(f"a resume cannot restore {name}, which")
    resumed = start(edits)
    assert resumed.result != expected
    assert resumed.names == [name]
    verdict = "is not exact" if case in MEASURED else "has lost state"
    assert capfd.readouterr().out.count(f"note: the resume from step 6 {verdict}") == (group.rank == 0)
    assert (verdict in resumed.run.run_dir.rank_log(0).read_text()) or group.rank


def test_a_function_that_another_python_has_compiled_is_no_lost_state(start, monkeypatch):
    edits = {"# epoch begins": "scale = lambda v: v * (epoch + 1)", "(x)": "(scale(x))"}
    with monkeypatch.context() as other_python:
        other_python.setattr(resume_check, "_PYTHON", "cpython-399")
        other_python.setattr("hpctrain.run.following.fingerprints._code_of", lambda thing: callable(thing) and "other")
        start(edits, stop=6)
    assert start(edits).names == []


@pytest.mark.parametrize("case", few(EXACT, "clocks", "overwritten", "reports"))
def test_stops_and_kills_of_an_exact_loop_raise_no_alarm(start, capfd, case):
    expected = start(EXACT[case], name="whole").result
    for disturbance in ({"stop": 1}, {"kill": 4}, {"stop": 4}, {"kill": 8}, {"stop": 7}, {"kill": 10}, {}):
        resumed = start(EXACT[case], "checkpoint.every_steps=2", **disturbance)
    assert (resumed.result, resumed.names) == (expected, [])
    output = "".join(capfd.readouterr())
    assert "exact" not in output.replace("an_exact", "")
    assert "not compared" not in output
    assert "cannot restore" not in output


@pytest.mark.slow
def test_a_higher_limit_of_steps_finds_the_code_after_the_last_one_done(start):
    edits = EXACT["scheduler after the step"]
    for limit in (3, 4, 12):
        resumed = start(edits, f"training.max_steps={limit}")
    assert resumed.result == start(edits, name="whole").result


def test_a_loop_without_a_visible_end_of_its_rounds_is_warned(group, start, capfd):
    start(WHILE | EXACT["scheduler after the step"], stop=3)
    assert ("changes a tracked object after run.step()" in capfd.readouterr().err) == (group.rank == 0)


HIDDEN = {"# set-up": "import os; os.hidden = 0", "(x)": "(x + os.hidden)", "# updated": "os.hidden += 1"}


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_the_next_step_shows_state_that_no_variable_has(group, start, folder, monkeypatch, is_encrypted):
    settings = ["checkpoint.every_steps=6"]
    if is_encrypted:
        pytest.importorskip("cryptography")
        settings.append(f"checkpoint.key_file={folder}/key")
        if group.rank == 0:
            key.main(["new", f"{folder}/key"])
    monkeypatch.setattr("os.hidden", 0, raising=False)
    killed = start(HIDDEN, *settings, kill=9)
    group.barrier()
    assert (b"loss" in killed.run.run_dir.next_steps.read_bytes()) != is_encrypted
    (name,) = start(HIDDEN, *settings).names
    assert name.startswith("the next loss (")


def test_an_edited_and_longer_script_is_told_only_what_it_has_lost(start):
    edits = {"# epoch begins": "done = epoch / 3", "(x)": "(x + done)", "# epoch ends": "result = (result or 0) + 1"}
    start(edits, "checkpoint.every_steps=6", kill=9)
    edits |= {"WEIGHT = 1.0": "WEIGHT = 2.0", "epochs(3)": "epochs(4)", "epoch / 3": "epoch / 4"}
    assert start(edits).names == ["result"]


def test_a_failure_of_the_check_costs_nothing(group, start, monkeypatch, capfd):
    expected = start({}, name="whole").result
    start({}, stop=2)
    monkeypatch.setattr(resume_check, "Fingerprints", None)
    start({}, stop=6)
    assert ("are not compared" in capfd.readouterr().out) == (group.rank == 0)
    resumed = start({})
    assert (resumed.result, resumed.run.info.first_step) == (expected, 6)


@pytest.mark.outside_core
def test_with_privacy_nothing_depends_on_the_data(group, start):
    edits = {
        "# updated": "schedule.step(); gain += x.sum().item() / 1000",
        "WEIGHT * gain * ": "",
        "], result": "], gain",
    }
    run = start(edits, "privacy.noise=1", "checkpoint.every_steps=2", stop=3).run
    group.barrier()
    state = json.loads((run.run_dir.checkpoints / "step-00000003" / "state.json").read_text())
    assert [*state["fingerprints"]["trainings"]["0"]["variables"]] == ["main:schedule .last_epoch"]
    steps = json.loads(run.run_dir.next_steps.read_text())["saves"].values()
    assert [(step["batches"], "loss" in step) for step in steps] == [([], False)]


def test_format_1_is_compared(group, start, folder):
    """The files are those of `LOST["scheduler"]` on one rank, killed after its checkpoint of step 6."""
    if group.rank == 0:
        shutil.copytree(Path(__file__).parent / "fingerprints_format_1", folder / "run")
    resumed = start(LOST["scheduler"][0])
    assert resumed.names == ["schedule"]
    name = resumed.run.checkpoint.state["fingerprints"]["trainings"]["0"]["name"]
    stored = NextSteps(RunDir(Path(__file__).parent / "fingerprints_format_1"), name).of_resumed
    assert stored["learning rate"] == pytest.approx(0.05 * 0.9**6)


FOLDS = {
    "for epoch in run.epochs(3):": "for fold in 'ab':\n      for epoch in run.epochs(1):",
    "# updated": "gain /= 2",
}


def test_stored_files_rounds_and_notes_are_read(group, start, folder):
    """The checkpoint is that of `FOLDS` on one rank, saved in each step and stopped after step 6."""
    if group.rank == 0:
        shutil.copytree(Path(__file__).with_name("optional_keys_checkpoint"), folder / "run" / "checkpoints")
    with pytest.raises(hpctrain.SettingsError, match="before that with fold=b"):
        start(FOLDS | {"'ab'": "'b'"})
    warnings = start(FOLDS | {"gain /= 2": "pass"}).run.session.notes.warnings
    assert group.rank or {"state-not-saved", "resume-edited-code"} <= {note.id for note in warnings}


@pytest.fixture
def printed(group, start, capfd):
    """Returns what a start has printed on rank 0."""

    def printed(edits, **disturbance):
        capfd.readouterr()
        start(edits, **disturbance)
        return group.comm.gather_objects(" ".join(capfd.readouterr().out.split()))[0]

    return printed


def test_edited_code_is_named_once_but_not_comments_or_another_place(printed):
    printed({}, stop=2)
    comments = {"# set-up": "# other\n", "class Meter:": "class Meter:\n    'Sums.'", "(3, 1)": "(3,1)"}
    assert "have edited" not in printed(comments, stop=4)
    assert "note: you have edited looped_2.py since the save of step 4" in printed({"square": "abs"}, stop=6)
    assert "note: you have edited" not in printed({"square": "abs"})


def refused(change):
    return pytest.raises(hpctrain.SettingsError, match=f"the script has changed {change}")


SGD = "SGD(model.parameters(), 0.05)"
OPTIMIZERS = {
    "in parallel": {},
    "whole": {"ema = ": "optimizer.register_state_dict_pre_hook(lambda _: None); ema = "},
    "not distributed": {"hpctrain.distribute(model, optimizer, group=run.world)": ""},
}


@pytest.mark.parametrize("case", OPTIMIZERS)
def test_options_that_the_checkpoint_overrides_are_refused_but_not_at_a_restart(start, printed, monkeypatch, case):
    edits = OPTIMIZERS[case] | TRACKED | {"# updated": "schedule.step()"}
    printed(edits, stop=2)
    assert "note: the script has changed" not in printed(edits, stop=4)
    edits |= {SGD: "SGD(model.parameters(), 0.01, weight_decay=0.5)"}
    with refused("lr and weight_decay of SGD, but"):
        start(edits, stop=5)
    monkeypatch.setattr("hpctrain.run.run_state.slurm_restarts", lambda: 1)
    for stop in (5, 8):
        assert printed(edits, stop=stop).count("note: the script has changed lr and weight_decay of SGD, but") == 1


@pytest.mark.parametrize("also", ["pass", "optimizer.param_groups[0]['lr'] = 0.01"])
def test_a_finished_run_does_not_answer_for_another_rate(start, also):
    expected = start({}).result
    with refused("lr of SGD, but the training in .* has no step left"):
        start({SGD: "SGD(model.parameters(), 0.01)", "# set-up": also})
    assert start({SGD: "SGD(model.parameters(), 0.05, foreach=False)"}).result == expected


@pytest.mark.slow
@pytest.mark.parametrize("place", ["# set-up", "# epoch begins"])
def test_options_that_the_script_also_sets_itself_get_no_note(printed, place):
    printed({}, stop=4)
    edits = {SGD: "SGD(model.parameters(), 0.01)", place: "optimizer.param_groups[0]['lr'] = 0.01"}
    assert "note: the script has changed" not in printed(edits, stop=6) + printed(edits)


@pytest.mark.parametrize("stop", [12, 14])
def test_the_optimizer_of_a_later_phase_gets_no_note(printed, stop):
    phase = """optimizer = torch.optim.Adam(ema.parameters(), 0.3); run.track(other=optimizer)
    for _ in run.epochs(1):
        for x in loader:
            disturb(); run.mean(ema(x)).backward(); optimizer.step(); optimizer.zero_grad(); run.step()
    return model"""
    edits = {"# set-up": "run.track(other=torch.optim.SGD(ema.parameters(), 0.1))", "return model": phase}
    printed(edits, stop=stop)
    assert "the script has changed" not in printed(edits)


def test_another_kind_of_optimizer_is_refused(start):
    start({"SGD": "Adam"}, stop=2)
    with refused("Adam to AdamW, which gets the options and the state of Adam"):
        start({"SGD": "AdamW"})


def test_a_checkpoint_without_fingerprints_is_said_not_to_be_compared(printed, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(resume_check.ResumeCheck, "state", lambda _: {})
        assert "not compared" not in printed({}, stop=2)
    assert printed({}, stop=4).count("the resume from step 2 is not compared with its save") == 1
    assert "not compared" not in printed({})


def test_own_code_for_loading_is_named_if_a_resume_skips_it(printed):
    edits = {
        "def main(": "class Net(torch.nn.Linear):\n    def load_state_dict(self, state): pass\n"
        "def before(*_): pass\ndef after(*_): pass\ndef main(",
        "torch.nn.Linear(3, 1)": "Net(3, 1)",
        "ema = ": "model.register_load_state_dict_pre_hook(before); "
        "model.register_load_state_dict_post_hook(after); _ = ",
    }
    assert "without calling" not in printed(edits, stop=2)
    note = "note: a resume writes the weights into model without calling Net.load_state_dict, after and before:"
    assert printed(edits).count(note) == 1


def test_the_load_hooks_of_torch_get_no_note(printed):
    layers = "torch.nn.utils.spectral_norm(torch.nn.Linear(3, 3)), torch.nn.BatchNorm1d(3), "
    layers += "torch.nn.utils.parametrizations.weight_norm(torch.nn.Linear(3, 1))"
    edits = {"torch.nn.Linear(3, 1)": f"torch.nn.Sequential({layers})", "model.weight.tolist()": "0"}
    printed(edits, stop=2)
    assert "without calling" not in printed(edits)


def test_a_completed_loop_in_mixed_precision_starts_again_without_an_alarm(start):
    edits = {"group=run.world": "group=run.world, precision='bf16_mixed'"}
    start(edits)
    assert start(edits).names == []


@pytest.mark.slow
@pytest.mark.parametrize(("count", "names"), [("last_epoch + 1", []), ("_step_count", ["schedule"])])
def test_a_scheduler_that_is_made_again_at_its_step_is_exact_unless_it_counts_its_calls(start, count, names):
    edits = SCHEDULED | {
        "def main(": "class Late(torch.optim.lr_scheduler.LRScheduler):\n"
        f"    def get_lr(self): return [0.05 if self.{count} < 9 else 0.01]\ndef main(",
        "# set-up": "schedule = Late(optimizer, last_epoch=run.num_steps - 1)",
    }
    expected = start(edits, name="whole").result
    start(edits, stop=6)
    resumed = start(edits)
    assert (resumed.result == expected, resumed.names) == (not names, names)


def test_a_load_hook_that_is_a_lambda_is_named_by_its_place(printed):
    edits = {"ema = ": "model.register_load_state_dict_post_hook(lambda *_: None); ema = "}
    printed(edits, stop=2)
    line = SCRIPT[: SCRIPT.index("ema = ")].count("\n") + 1
    assert f"looped_1.py:{line}: if that rebuilds" in printed(edits)


def test_a_load_hook_of_an_installed_package_is_named(printed):
    edits = {"ema = ": "model.register_load_state_dict_post_hook(np.testing.assert_equal); ema = "}
    printed(edits, stop=2)
    assert "without calling assert_equal" in printed(edits)


def scheduled(scheduler):
    return {
        "import torch, hpctrain": "import torch, hpctrain; from torch.optim.lr_scheduler import *",
        "torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)": scheduler,
        "# updated": "schedule.step()",
        "], result": "], optimizer.param_groups[0]['lr']",
        **TRACKED,
    }


WARM_UP = "SequentialLR(optimizer, [LinearLR(optimizer), CosineAnnealingLR(optimizer, 24)], [5])"


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", ["LambdaLR(optimizer, lambda step: 1 / (1 + step))", WARM_UP])
def test_the_advice_on_a_rate_under_a_scheduler_works(start, printed, scheduler):
    edits = scheduled(scheduler)
    start(edits, stop=2)
    edits |= {SGD: "SGD(model.parameters(), 0.01)"}
    with refused("lr .*multiply lr by new / initial_lr, then set initial_lr and the base_lrs"):
        start(edits, stop=3)
    expected = start(edits, name="whole").result[-1]
    edits["optimizer.zero_grad()"] = """optimizer.zero_grad(); (group,) = optimizer.param_groups
            group['lr'] *= 0.01 / group['initial_lr']; group['initial_lr'] = 0.01
            for each in getattr(schedule, '_schedulers', [schedule]): each.base_lrs = [0.01]"""
    assert "note: the script has changed" not in printed(edits, stop=4)
    assert start(edits).result[-1] == pytest.approx(expected)


def test_an_argument_from_which_a_scheduler_derives_its_state_is_named(start):
    start(scheduled("OneCycleLR(optimizer, 0.1, 20)"), stop=2)
    with refused("pct_start of OneCycleLR"):
        start(scheduled("OneCycleLR(optimizer, 0.1, 20, pct_start=0.5)"))


def test_a_rate_that_a_scheduler_would_replace_is_refused(group, start, capfd):
    edits = scheduled("LambdaLR(optimizer, lambda step: 1.0)")
    start(edits, stop=2)
    edits["# set-up"] += "; optimizer.param_groups[0]['lr'] = 0.01"
    with pytest.raises(hpctrain.SettingsError, match="LambdaLR will replace the rates"):
        start(edits)
    edits["# set-up"] += "; schedule.base_lrs = [0.01]"
    assert start(edits).result[-1] == 0.01
    output = group.comm.gather_objects(" ".join(capfd.readouterr().out.split()))[0]
    assert "undoes" not in output


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", ["CosineAnnealingLR(optimizer, 24)", WARM_UP])
def test_an_edited_option_of_a_scheduler_is_named_until_the_script_sets_it(start, printed, scheduler):
    start(scheduled(scheduler), stop=2)
    edits = scheduled(scheduler.replace("24", "100"))
    with refused(f"T_max of {scheduler.partition('(')[0]}, but the values"):
        start(edits, stop=4)
    edits["disturb()"] = "disturb(); getattr(schedule, '_schedulers', [schedule])[-1].T_max = 100"
    assert "note: the script has changed" not in printed(edits, stop=6) + printed(edits)


@pytest.mark.parametrize(
    "scheduler",
    [
        "CosineAnnealingWarmRestarts(optimizer, 2, 2, last_epoch=run.num_steps - 1)",
        "OneCycleLR(optimizer, 0.1, total_steps=20)",
    ],
)
def test_the_state_of_a_scheduler_is_not_taken_for_an_edit(printed, scheduler):
    edits = scheduled("None") | {"# set-up": f"schedule = {scheduler}; run.track(schedule=schedule)"}
    assert "note: the script has changed" not in printed(edits, stop=3) + printed(edits, stop=7) + printed(edits)
