"""The canary of an unchanged run agrees on other ranks, meshes and precisions, and after a move."""

import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support import tiny_pretrained as tiny
from support import tuning_kinds
from support.canaries import entry_of, train, verdicts
from support.result_tasks import Centred, command

import hpctrain
from hpctrain.base.notes import warning_ids
from hpctrain.inference.evaluation import Evaluation

ROOT = Path(__file__).parents[3]
SHORT = "training.max_steps=2", "training.batch_size=8"
TEXT = "data.test_fraction=0.01", "data.context=16"
# For each example: smaller settings, and the meshes that it can have.
EXAMPLES = {
    "burgers_unet": (["data.grid=[16,16]", "parallel.domain=1"], ["domain=2", "pipeline=2"]),
    "digits_autoencoder": ([], ["tensor=2", "pipeline=2"]),
    "digits_cnn": ([], ["domain=2", "tensor=2", "pipeline=2", "shard=parameters"]),
    "digits_denoising": ([], ["tensor=2"]),
    "digits_gan": ([], ["shard=optimizer"]),
    "digits_mlp": (["model.engine=numpy"], ["tensor=2", "pipeline=2"]),
    "digits_ring": ([], ["tensor=2"]),
    "digits_rnn": ([], ["pipeline=2"]),
    "functions_tree": (["data.context=16"], ["shard=parameters"]),
    "ocean_forecast": (["model.channels=[4,4]", "data.test_fraction=0.01"], ["shard=parameters", "domain=2"]),
    "pipeline_gpt": (
        [*TEXT, "parallel.pipeline=1", "parallel.micro_batches=0", "model.width=16"],
        ["tensor=2", "domain=2", "pipeline=2"],
    ),
    "stdlib_gpt": ([*TEXT, "model.width=16"], ["shard=parameters"]),
    "stdlib_lstm": ([*TEXT, "model.hidden=[16]"], ["pipeline=2"]),
    "stdlib_moe": ([*TEXT, "model.width=16"], ["experts=2"]),
}
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def as_one_process(monkeypatch):
    monkeypatch.setattr("hpctrain.train.canary.torch_alone.detect_launcher", lambda: type("One", (), {"size": 1}))


def restore(world, run, *settings):
    """Check the canary as `evaluate` does, without its pass over the data."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hpctrain.inference.kind_commands.score", lambda *_: None)
        patch.setattr(Evaluation, "of", lambda *_: Evaluation(0, [], {}))
        assert command(world, "evaluate", run, *settings) == 0


def assert_no_alarm(world, run, meshes=(), precisions=("bf16_mixed",), loads=True):
    assert entry_of(run)["outputs"]
    variants = [[], *([f"training.precision={name}"] for name in precisions)]
    variants += [[f"parallel.{mesh}"] for mesh in meshes if world.group.size % 2 == 0]
    with verdicts() as results:
        for settings in variants:
            restore(world, run, *settings)
        hpctrain.load_model(run)
    assert results == [None] * (len(variants) + loads)


def test_all_examples_are_covered():
    assert {*EXAMPLES, "tune_gpt2", "field_forecast"} == {path.stem for path in ROOT.glob("jobs/*.toml")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name if name == "digits_cnn" else pytest.param(name, marks=slow) for name in EXAMPLES]
)
def test_an_example_on_other_meshes_after_a_move(world, folder, on_ranks, name):
    settings, meshes = EXAMPLES[name]
    settings = [*SHORT, *settings]
    if world.group.size % 2 == 0:
        settings.append(f"parallel.{meshes[-1]}")
    train(world, folder / "run", *settings, job=ROOT / f"jobs/{name}.toml")
    world.ranks.once(lambda: shutil.move(folder / "run", folder / "moved"))
    precisions = [] if name in ("digits_mlp", "digits_gan", "stdlib_moe") else ["bf16_mixed"]
    assert_no_alarm(world, folder / "moved", meshes, precisions, loads=name not in ("digits_gan", "digits_denoising"))
    for alone in on_ranks(1):
        with verdicts() as results:
            resumed = train(alone, folder / "moved", "training.max_steps=3")
        assert not warning_ids(resumed.summary), resumed.summary["notes"]
        assert results == [None]


@slow
@pytest.mark.parametrize(
    "settings",
    [
        "training.precision=bf16_mixed training.ema=0.5",
        "training.precision=fp16_mixed parallel.shard=gradients",
        "parallel.strategy=gossip training.ema=0.5",
        "parallel.strategy=local_sgd",
        "parallel.strategy=hogwild",
        "parallel.strategy=parameter_server",
        "training.reproducible=true",
    ],
)
def test_the_weights_of_any_strategy(world, folder, settings):
    train(
        world,
        folder / "run",
        "training.max_steps=5",
        "optimizer.lr=0.02",
        "checkpoint.every_steps=3",
        *settings.split(),
    )
    assert_no_alarm(world, folder / "run", precisions=["full"])
    with verdicts() as results:
        restore(world, folder / "run", "--checkpoint", min(folder.glob("run/checkpoints/step-*")).name[5:])
        train(world, folder / "run", "training.max_steps=6")
    assert results == [None, None]


class Sampling(Centred):
    """Its outputs are random."""

    def model(self):
        layer = torch.nn.Linear(6, 3)
        layer.register_forward_hook(lambda _, __, outputs: outputs + torch.randn_like(outputs))
        return layer


class Autocast(Centred):
    def model(self):
        model = super().model()
        model[0].forward = torch.autocast("cpu", torch.bfloat16)(model[0].forward)
        model[1].register_forward_hook(lambda _, __, outputs: outputs.float())
        return model


class Padded(Centred):
    """torch's fast path would give other outputs for the padding."""

    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.TransformerEncoder(torch.nn.TransformerEncoderLayer(2, 2, 4, batch_first=True), 1)

        def forward(self, x):
            mask = (torch.arange(3) == 2).expand(len(x), 3)
            return self.layers(x.view(-1, 3, 2), src_key_padding_mask=mask)[..., 0]

    def model(self):
        return self.Net()


@pytest.mark.parametrize("task", [Sampling, Padded, Autocast, pytest.param(Centred, marks=slow)])
def test_tasks(world, folder, task):
    run = hpctrain.fit(task(), f"run.dir={folder / 'run'}", "run.curves=false", *SHORT).dir
    meshes = ["tensor=2", "pipeline=2", "shard=parameters"] if task is Centred else []
    assert_no_alarm(world, run, meshes, [] if task is Autocast else ["bf16_mixed"])


class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return {"x": torch.randn(6, generator=torch.Generator().manual_seed(torch.Generator().seed())), "y": index % 3}


class Augmented(Centred):
    def datasets(self):
        return Noisy(), super().datasets()[1]


def test_random_samples_are_not_compared(world, folder):
    with verdicts() as results:
        restore(world, hpctrain.fit(Augmented(), f"run.dir={folder / 'run'}", "run.curves=false", *SHORT).dir)
    assert "or random" in results[0].text


class Jittered(torch.utils.data.Dataset):
    def __init__(self):
        self.transform = SimpleNamespace(steps=[np.random.default_rng(1)])

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return {"x": torch.tensor(self.transform.steps[0].normal(size=6), dtype=torch.float32), "y": index % 3}


class OwnGenerators(hpctrain.Task):
    def __init__(self):
        self.generator, self.scale = torch.Generator().manual_seed(1), torch.ones(())

    def model(self):
        layer = torch.nn.Linear(6, 3)
        layer.random = random.Random(1)
        layer.register_forward_hook(lambda layer, _, outputs: outputs + layer.random.random())
        return layer

    def datasets(self):
        return Jittered(), None

    def step(self, model, batch):
        self.scale.mul_(0.99)
        noise = torch.randn(batch["x"].shape, generator=self.generator)
        return model(batch["x"] + noise * self.scale).square().mean(1)

    def state_dict(self):
        return {"scale": self.scale}

    def load_state_dict(self, state):
        self.scale = state["scale"]


def test_a_task_with_its_own_generators(world, folder):
    result = hpctrain.fit(OwnGenerators(), f"run.dir={folder / 'run'}", "run.curves=false", *SHORT)
    with verdicts() as results:
        hpctrain.load_model(result.dir)
    assert results == [None]


@slow
@pytest.mark.parametrize(("file", "name"), [("pinn.py", "Heat"), ("templates/my_task.py", "MyTask")])
def test_the_tasks_of_the_examples(world, folder, monkeypatch, file, name):
    monkeypatch.syspath_prepend((ROOT / "examples" / file).parent)
    train(world, folder / "run", f"task.factory={Path(file).stem}:{name}", *SHORT)
    assert_no_alarm(world, folder / "run", ["shard=parameters"])


@slow
@pytest.mark.parametrize(
    ("model", "settings", "meshes"),
    [
        ("llama", "model.lora.r=2 training.precision=bf16_mixed", ["tensor=2", "domain=2", "pipeline=2"]),
        ("gpt2", "training.levers=[] training.ema=0.5", ["shard=parameters", "tensor=2"]),
        ("mixtral", "", ["pipeline=2"]),
    ],
)
def test_language_models(world, folder, model, settings, meshes):
    from hpctrain.checkpoint.__main__ import main

    world.ranks.once(lambda: tiny.save_model(folder / "base", model))
    data = world.ranks.once(lambda: tiny.write_jsonl(folder / "a.jsonl", [{"text": text} for text in tiny.texts(30)]))
    paths = f"model.pretrained={folder / 'base'}", f"data.path={data}", f"data.cache_dir={folder / 'cache'}"
    mesh = [f"parallel.{meshes[-1]}"] if world.group.size % 2 == 0 else []
    train(world, folder / "run", "task.kind=causal_lm", *paths, *SHORT, *settings.split(), *mesh)
    assert_no_alarm(world, folder / "run", meshes, ["full", "bf16_mixed"])
    with verdicts() as results:
        main(["export", str(folder / "run"), str(folder / f"export-{world.group.rank}"), "--format=pretrained"])
    assert results == [None]


@slow
@pytest.mark.parametrize("case", ["masked", "t5", "tags", "pairs", "labels", "values"])
def test_the_other_kinds_of_tuning(world, folder, case):
    from hpctrain.checkpoint.__main__ import main

    world.ranks.once(lambda: tuning_kinds.prepare(folder, case, dropout=0.1))
    train(world, folder / "run", *tuning_kinds.settings_of(folder, case), *SHORT)
    assert_no_alarm(world, folder / "run", ["shard=parameters"])
    with verdicts() as results:
        main(["export", str(folder / "run"), str(folder / f"export-{world.group.rank}"), "--format=pretrained"])
    assert results == [None]
