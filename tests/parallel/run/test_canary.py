"""Later commands notice each edit that changes a run's model or its inputs."""

import json
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from support import tiny_pretrained as tiny
from support.canaries import edited, entry_of, train, verdicts, write
from support.result_tasks import command

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command

TASK = """
import numpy, torch, hpctrain

LABELS = {"dry": 0, "wet": 1, "snow": 2}


class Net(torch.nn.Sequential):
    def forward(self, x):
        return super().forward(x) / self.temperature + self.skip * x[:, :3]


class Rain(hpctrain.Task):
    class_names = ["dry", "wet", "snow"]

    def __init__(self, residual=False, smoothing=0.0):
        self.residual, self.smoothing = residual, smoothing

    def model(self):
        net = Net(torch.nn.LayerNorm(4, eps=1e-5), torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3))
        net.temperature, net.skip = 1.0, self.residual
        net.tensor_placements = lambda: {"1": hpctrain.column(), "3": hpctrain.row()}
        return net

    def datasets(self):
        rows = numpy.loadtxt("rows.txt", dtype="f4")
        self.mean = rows[8:].mean(0)
        return self.samples(rows[8:]), self.samples(rows[:8])

    def samples(self, rows):
        labels = [LABELS[("dry", "wet", "snow")[number % 3]] for number in range(len(rows))]
        return [(torch.from_numpy((row - self.mean) / 2.0), label) for row, label in zip(rows, labels)]

    def read_data(self, path):
        return self.samples(numpy.loadtxt(path, dtype="f4"))

    def inputs(self, batch):
        return batch[0]

    def loss(self, outputs, batch):
        return torch.nn.functional.cross_entropy(outputs, batch[1], reduction="none", label_smoothing=self.smoothing)
"""
TASK_EDITS = [
    ("residual=False", "residual=True", 'argument "residual" has changed from False to True'),
    ("ReLU()", "GELU()", r"the output differs by about [\d.]+%. Likely cause: rain.py was edited"),
    ("eps=1e-5", "eps=1e-2", "the output differs"),
    ("= 1.0,", "= 1.01,", "the output differs"),
    ("/ 2.0", "/ 2.1", r"first training samples, batch\[0\] differs"),
    ('"wet": 1, "snow": 2', '"wet": 2, "snow": 1', r"batch\[1\] differs"),
    ('["dry", "wet"', '["dry", "rain"', '"wet" has become "rain"'),
    ("return batch[0]", "return batch[0].abs()", "the output differs"),
]
FACTORY = """
import torch

def network(input_shape, num_outputs, slope=0.01):
    layers = [torch.nn.Conv2d(1, 2, 3, padding=1), torch.nn.LeakyReLU(slope), torch.nn.AvgPool2d(2)]
    return torch.nn.Sequential(*layers, torch.nn.Flatten(), torch.nn.Linear(32, num_outputs))
"""
FACTORY_EDITS = [
    ("slope=0.01", "slope=0.1"),
    ("AvgPool", "MaxPool"),
    ("padding=1", "padding=1, padding_mode='circular'"),
]
STEPS = "training.max_steps=3", "training.batch_size=16", "optimizer.lr=0.02"
PREDICT = "--data", "rows.txt", "--out", "out"


@pytest.fixture
def project(folder, monkeypatch):
    """The working directory, from which the modules of a job are imported."""
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # an edit within a second would not be seen
    yield folder
    for file in folder.glob("*.py"):
        sys.modules.pop(file.stem, None)


def train_task(world, folder, *settings, code=TASK):
    world.ranks.once(lambda: np.savetxt(folder / "rows.txt", np.random.default_rng(0).normal(3, 2, (40, 4))))
    write(world, folder / "rain.py", code)
    return train(world, folder / "run", "task.factory=rain:Rain", *STEPS, *settings)


def warning_of_load_model(capsys, monkeypatch, run, **options):
    """As in a process without other ranks."""
    with monkeypatch.context() as patch:
        patch.setattr("hpctrain.train.canary.torch_alone.detect_launcher", lambda: type("One", (), {"size": 1}))
        capsys.readouterr()
        hpctrain.load_model(run, **options)
    return capsys.readouterr().err


def test_edits_of_a_task_are_refused(world, project, capsys, monkeypatch):
    run = train_task(world, project).dir
    for old, new, message in TASK_EDITS:
        with edited(world, project / "rain.py", old, new):
            for name, *words in [("evaluate", "--data", "rows.txt"), ("predict", *PREDICT)]:
                with pytest.raises(hpctrain.ModelError, match=message):
                    command(world, name, run, *words)
            assert "step 3" in warning_of_load_model(capsys, monkeypatch, run)
    assert not (project / "out").exists()
    assert warning_of_load_model(capsys, monkeypatch, run) == ""


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_of_a_divided_model_only_the_files_and_the_samples_are_compared(world, project):
    mesh = ["parallel.tensor=2"]
    train_task(world, project, *mesh)
    with verdicts() as results:
        assert command(world, "evaluate", "run", *mesh) == 0
        with edited(world, project / "rain.py", "ReLU()", "GELU()"):
            assert command(world, "evaluate", "run") == 0
    assert results[0] is None
    assert "sharded or split model. Since then, rain.py was edited" in results[1].text
    with edited(world, project / "rain.py", "/ 2.0", "/ 2.1"), pytest.raises(hpctrain.ModelError, match="prepared"):
        command(world, "predict", "run", *PREDICT, *mesh)


def test_other_samples_and_other_losses_are_not_refused(world, project):
    train_task(world, project)
    edits = [
        ("rows[:8])", "rows[:5])", ""),
        ("rows[:8])", "rows[7::-1])", ""),
        ("rows[:8])", "numpy.random.default_rng().random((8, 4), 'f4'))", ""),
        ("=self.smoothing)", "=self.smoothing) * 2", ""),
        ("self.samples(rows[8:])", "self.samples(rows[9:])", "samples are others"),
        ("row - self.mean", "row[::-1] - self.mean", "samples are others"),
    ]
    for number, (old, new, note) in enumerate(edits[:2] + edits[3:] if world.group.size > 1 else edits):
        with edited(world, project / "rain.py", old, new), verdicts() as results:
            assert command(world, "predict", "run", "--data", "rows.txt", "--out", f"out-{number}") == 0
        assert note in results[0].text if note else results == [None]


def test_a_difference_may_be_accepted_asked_for_or_undone(world, project, capsys, monkeypatch):
    loss = train_task(world, project).summary["final"]["test_loss"]
    with edited(world, project / "rain.py", "residual=False", "residual=True"), verdicts() as results:
        assert command(world, "evaluate", "run", "data.changed=accept") == 0
        assert command(world, "evaluate", "run", "task.options.residual=true") == 0
        assert all("the model is not that of step 3" in verdict.text for verdict in results)
        assert command(world, "evaluate", "run", "task.options.residual=false", "--out", "scores.json") == 0
        assert results[2:] == [None]
        assert warning_of_load_model(capsys, monkeypatch, "run", check=False) == ""
    assert json.loads(Path("scores.json").read_text())["loss"] == pytest.approx(loss)

    with edited(world, project / "rain.py", "smoothing=0.0", "smoothing=0.1"), verdicts() as results:
        assert command(world, "evaluate", "run") == 0
    assert '"smoothing" has changed from 0.0 to 0.1; the outputs of the model are the same' in results[0].text


def test_a_setting_that_repeats_the_record_asks_for_no_change(world, project):
    train_task(world, project)
    with edited(world, project / "rain.py", "ReLU()", "GELU()"), pytest.raises(hpctrain.ModelError):
        command(world, "evaluate", "run", "training.precision=full")


def test_a_task_gets_the_numbers_that_its_state_lacks(world, project, capsys):
    annealed = """
    warmth = 0.0

    def callbacks(self):
        return [type("Anneal", (hpctrain.Callback,), {"on_start": lambda *_: vars(self).update(warmth=0.5, busy=1)})()]

    def inputs(self, batch):
        return batch[0] + self.warmth * batch[0].abs()
"""
    code = TASK.replace("\n    def inputs(self, batch):\n        return batch[0]\n", annealed + "\n    busy = 0\n")
    loss = train_task(world, project, code=code).summary["final"]["test_loss"]
    capsys.readouterr()
    assert command(world, "evaluate", "run", "--out", "scores.json") == 0
    assert json.loads(Path("scores.json").read_text())["loss"] == pytest.approx(loss)
    assert world.group.rank or "the task gets warmth=0.5, as at step 3" in capsys.readouterr().out
    with edited(world, project / "rain.py", "ReLU()", "GELU()"), pytest.raises(hpctrain.ModelError):
        command(world, "evaluate", "run")


def test_a_resume_warns_and_its_checkpoints_are_of_the_new_model(world, project):
    train_task(world, project, "checkpoint.every_steps=2")
    with edited(world, project / "rain.py", "ReLU()", "Tanh()"):
        with verdicts() as results:
            train(world, project / "run", "training.max_steps=4", "checkpoint.keep=5")
            assert command(world, "evaluate", "run") == 0
        assert ["rain.py was edited" in results[0].text, results[1]] == [True, None]
        assert results[0].text in (project / "run/logs/rank-0000.log").read_text()
        with pytest.raises(hpctrain.ModelError, match="not that of step 2"):  # which no evaluation has seen
            command(world, "evaluate", "run", "--checkpoint=2")


def test_appended_rows_change_the_scaling_of_a_task_without_validation_data(world, project):
    train_task(world, project, code=TASK.replace("self.samples(rows[:8])", "None"))
    write(world, project / "rows.txt", Path("rows.txt").read_text() + "9 9 9 9\n" * 3)
    with pytest.raises(hpctrain.ModelError, match=r"training samples, batch\[0\] differs.*the files have changed"):
        command(world, "predict", "run", *PREDICT)


def test_load_model_goes_on_without_data_and_names_state_that_it_lacks(world, project, capsys, monkeypatch):
    code = TASK.replace("return batch[0]", 'return batch[0].clamp(max=getattr(self, "mean", [0])[0])')
    train_task(world, project, code=code)
    assert "until its datasets() has run" in warning_of_load_model(capsys, monkeypatch, "run")
    world.comm.idle_barrier()  # all have read it
    world.ranks.once(lambda: Path("rows.txt").unlink())
    assert "was not compared" in warning_of_load_model(capsys, monkeypatch, "run")


def test_edits_of_a_factory_are_refused_if_the_training_data_still_exist(world, project, capsys, monkeypatch):
    images = np.random.default_rng(0).normal(size=(40, 1, 8, 8)).astype(np.float32)
    for name, x in ("old.npz", images), ("new.npz", -images):
        world.ranks.once(partial(np.savez, name, x=x, y=np.arange(40) % 4))
    write(world, project / "own.py", FACTORY)
    train(world, project / "run", "data.source=npy", "data.path=old.npz", "model.factory=own:network", *STEPS)
    new_data = "--data", "new.npz"
    for old, new in FACTORY_EDITS:
        with edited(world, project / "own.py", old, new):
            for name, *words in [("evaluate",), ("predict", *new_data, "--out", "out")]:
                with pytest.raises(hpctrain.ModelError, match=r"first training samples.*own\.py was edited"):
                    command(world, name, "run", *words)
            assert "own.py was edited" in warning_of_load_model(capsys, monkeypatch, "run")
    with verdicts() as results:
        with edited(world, project / "own.py", "import torch", "import torch  # a comment"):
            assert command(world, "evaluate", "run", *new_data) == 0
        world.ranks.once(lambda: Path("old.npz").unlink())
        assert command(world, "evaluate", "run", *new_data) == 0
        with edited(world, project / "own.py", *FACTORY_EDITS[0]):
            assert command(world, "evaluate", "run", *new_data) == 0
    assert results[:2] == [None, None]
    assert "own.py was edited" in results[2].text


def tune(world, folder, model, records, *settings):
    world.ranks.once(lambda: tiny.save_model(folder / "base", model))
    world.ranks.once(lambda: tiny.write_jsonl(folder / "a.jsonl", records))
    common = "task.kind=causal_lm", "model.pretrained=base", "data.path=a.jsonl", "data.test_path=a.jsonl"
    return train(world, folder / "run", *common, "data.cache_dir=cache", *STEPS, *settings)


def export(world, *words):
    return world.ranks.once(lambda: checkpoint_command(["export", "run", "exported", "--format=pretrained", *words]))


def test_edits_of_a_tokenizer_and_of_settings_are_refused(world, project, capsys, monkeypatch):
    tune(world, project, "gpt2", [{"text": text} for text in tiny.texts(16)], "model.lora.r=2")
    edits = [
        ("base/tokenizer.json", '"w7":', '"seven":', "base|tokenizer"),
        ("base/tokenizer_config.json", '"eos_token": "</s>"', '"eos_token": "<end>"', "base|tokenizer"),
        ("run/job.json", '"r": 2', '"r": 2, "alpha": 64', "the model is not that of step 3"),
    ]
    for file, old, new, message in edits:
        with edited(world, project / file, old, new):
            with pytest.raises(hpctrain.InputError, match=message):
                command(world, "predict", "run", "--data", "a.jsonl", "--out", "out")
            assert export(world) == 2
    assert not (project / "exported").exists()
    with edited(world, project / edits[2][0], *edits[2][1:3]):
        assert "not that of step 3" in warning_of_load_model(capsys, monkeypatch, "run")
        assert export(world, "data.changed=accept") == 0


@pytest.mark.slow
def test_a_run_keeps_the_template_and_the_config_of_its_base(world, project):
    chats = [[{"role": "user", "content": text}, {"role": "assistant", "content": "w1 w2"}] for text in tiny.texts(16)]
    loss = tune(world, project, "llama", [{"messages": chat} for chat in chats]).summary["final"]["test_loss"]
    edits = [
        ("chat_template.jinja", "<end>", "w5 <end>"),
        ("config.json", '"silu"', '"sigmoid"'),
        ("config.json", '"rms_norm_eps": 1e-06', '"rms_norm_eps": 0.01'),
    ]
    for number, (file, old, new) in enumerate(edits):
        with edited(world, project / "base" / file, old, new), verdicts() as results:
            command(world, "evaluate", "run", "--data", "a.jsonl", "--out", f"kept-{number}.json")
            command(world, "evaluate", "run", "--data", "a.jsonl", "--out", f"new-{number}.json", "data.changed=accept")
        kept, accepted = (json.loads(Path(f"{name}-{number}.json").read_text())["loss"] for name in ("kept", "new"))
        assert kept == pytest.approx(loss, rel=1e-5) != accepted
        assert [verdict is None for verdict in results] == [True, file != "config.json"]

    with edited(world, project / "base/config.json", *edits[1][1:]):
        assert export(world) == 0
        with verdicts() as results:
            train(world, project / "run", "training.max_steps=4")
    assert (results, json.loads(Path("exported/config.json").read_text())["hidden_act"]) == ([None], "silu")
    refused = pytest.raises(hpctrain.ModelError, match=r"the tokenizer of model\.pretrained changed after step 4")
    with edited(world, project / "base/tokenizer.json", '"w7":', '"seven":'), refused:
        command(world, "predict", "run", "--data", "a.jsonl", "--out", "out")


@pytest.mark.slow
def test_an_edit_of_the_image_processor_is_refused(world, project):
    from PIL import Image

    for number in range(8 if world.group.rank == 0 else 0):
        (project / f"images/{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (20, 30), (25 * number, 0, 99)).save(project / f"images/{number % 2}/{number}.png")
    world.ranks.once(lambda: tiny.save_model(project / "base", "vit"))
    settings = "task.kind=image_classification", "model.pretrained=base", "data.path=images"
    train(world, project / "run", *settings, *STEPS)
    edit = edited(world, project / "base/preprocessor_config.json", '"do_normalize": true', '"do_normalize": false')
    with edit, pytest.raises(hpctrain.ModelError, match="image processor"):
        command(world, "predict", "run", "--data", "images", "--out", "out")


STEP = TASK.replace(
    "    def inputs(self, batch):\n        return batch[0]\n",
    "    def step(self, model, batch):\n        return self.loss(CALL, batch)\n",
)


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("call", "is_refused"),
    [
        ("model(batch[0].abs())", True),
        ("model(batch[0])", False),
        ("model.forward(batch[0])", False),
        ("model(batch[0] + torch.randn_like(batch[0]))", False),
        ("model(batch[0].flip(1)) + model(-batch[0])", False),
        ("sum(model(torch.cat([batch[0], -batch[0]])).chunk(2))", False),
    ],
)
def test_a_prediction_that_bypasses_step_is_refused(world, project, capsys, monkeypatch, call, is_refused):
    train_task(world, project, code=STEP.replace("CALL", call))
    assert ("prediction_step" in warning_of_load_model(capsys, monkeypatch, "run")) == is_refused
    if is_refused:
        with pytest.raises(hpctrain.ModelError, match="Define prediction_step"):
            command(world, "predict", "run", *PREDICT)
        method = f"\n    def prediction_step(self, model, batch):\n        return {call}\n"
        write(world, project / "rain.py", STEP.replace("CALL", call) + method)
    assert command(world, "predict", "run", *PREDICT) == 0


def test_of_a_step_the_model_is_compared_and_the_loss_is_not(world, project, capsys):
    code = STEP.replace("CALL, batch)", "model(batch[0] + torch.randn_like(batch[0])), batch) * self.weight")
    code += """
    weight = 1.0

    def callbacks(self):
        return [type("Anneal", (hpctrain.Callback,), {"on_step": lambda *_: vars(self).update(weight=0.5)})()]
"""
    loss = train_task(world, project, code=code).summary["final"]["test_loss"]
    assert command(world, "evaluate", "run", "--out", "scores.json") == 0
    assert json.loads(Path("scores.json").read_text())["loss"] == pytest.approx(loss)
    with edited(world, project / "rain.py", "* self.weight", "** 2"), verdicts() as results:
        assert command(world, "predict", "run", *PREDICT) == 0
    assert results == [None]
    with edited(world, project / "rain.py", "ReLU()", "GELU()"), pytest.raises(hpctrain.ModelError, match="output"):
        command(world, "evaluate", "run")

    trained = hpctrain.load_model("run", check=False)
    capsys.readouterr()
    for _ in range(2):
        trained.predict([(torch.ones(4), 0)])
    assert capsys.readouterr().err.count("define prediction_step") == 1


def test_a_private_run_records_nothing_of_its_training_data(world, project):
    train_task(world, project, "privacy.noise=1.0", "privacy.delta=1e-3")
    assert {name for name, value in entry_of(project / "run").items() if value} == {"format", "origins", "omitted"}
    with edited(world, project / "rain.py", "ReLU()", "GELU()"), verdicts() as results:
        assert command(world, "predict", "run", *PREDICT) == 0
    assert "the training data are private. Since then, rain.py was edited" in results[0].text
