"""What makes jobs faster on CPUs changes only their rounding: channels_last, and bfloat16."""

from __future__ import annotations

from statistics import mean, stdev

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.launch.host import bfloat16_instructions
from hpctrain.run.start.load import load_continued
from hpctrain.train import build_trainer, fit
from hpctrain.train.run import run_job, run_of


class Net(nn.Module):
    def __init__(self, habit):
        super().__init__()
        norm = nn.InstanceNorm2d(4) if habit == "instance_norm" else nn.BatchNorm2d(4)
        self.habit, self.last = habit, nn.Conv2d(4, 2, 3)
        self.first = nn.Sequential(nn.Conv2d(3, 4, 3, bias=False), norm, nn.Dropout(0.2))

    def forward(self, x):
        x = self.first(x)
        if self.habit == "view":
            x = x.view(len(x), -1).view_as(x)
        return self.last(x + torch.rand_like(x) if self.habit == "noise" and self.training else x)


class Images(hpctrain.Task):
    def __init__(self, habit):
        self.habit = habit

    def model(self):
        return Net(self.habit)

    def datasets(self):
        return [(x, 0) for x in torch.randn(64, 3, 8, 8)], None

    def loss(self, outputs, batch):
        return (outputs.view(len(outputs), -1) if self.habit == "view_in_loss" else outputs.flatten(1)).square().mean(1)


def train(group, folder, *settings):
    loaded = load_continued(None, ["run.curves=false", "run.progress=none", f"run.dir={folder}", *settings], group.size)
    return run_job(run_of(loaded.job, fit.joined_world()), loaded)


def is_converted(trainer):
    return not all(weights.is_contiguous() for weights in trainer.engine.module.parameters())


@pytest.mark.parametrize("habit", ["none", "view", "noise", "view_in_loss", "instance_norm"])
def test_a_task_gets_channels_last_if_it_computes_the_same(group, folder, habit):
    common = f"task.factory={__name__}:Images", f'task.options={{habit="{habit}"}}', "training.max_steps=2"
    plain, chosen = (train(group, folder / x, *common, f"training.channels_last={x}") for x in ("false", "true"))
    assert (is_converted(plain), is_converted(chosen)) == (False, habit == "none")
    torch.testing.assert_close(chosen.engine.module.state_dict(), plain.engine.module.state_dict())


def test_a_checkpoint_continues_in_the_other_format(group, folder):
    common = "optimizer.name=momentum", "schedule.name=constant", "run.resume=auto", "model.channels=[4,8]"
    expected = train(group, folder / "plain", *common, "training.max_steps=3", "training.channels_last=false")
    for steps, value in enumerate(("true", "false", "true"), 1):
        found = train(group, folder / "run", *common, f"training.max_steps={steps}", f"training.channels_last={value}")
        assert is_converted(found) == (value == "true")
    torch.testing.assert_close(found.engine.module.state_dict(), expected.engine.module.state_dict())


@pytest.mark.parametrize(
    ("flags", "setting", "named"),
    [
        ("flags : avx512_bf16 amx_bf16", "model.kind=mlp", "AMX"),
        ("Features : sve bf16", "model.kind=mlp", "Arm BF16"),
        ("flags : avx2", "model.kind=mlp", ""),
        ("flags : avx512_bf16 amx_bf16", "model.hidden=[8]", ""),
        ("flags : avx512_bf16", "training.precision=bf16_mixed", ""),
        ("flags : avx512_bf16", "model.engine=numpy", ""),
    ],
)
def test_the_header_names_unused_instructions(group, folder, tmp_path, monkeypatch, flags, setting, named):
    (tmp_path / "cpuinfo").write_text(flags)
    monkeypatch.setattr(build_trainer, "bfloat16_instructions", lambda: bfloat16_instructions(tmp_path / "cpuinfo"))
    notes = train(group, folder, "model.kind=mlp", "model.hidden=[1000,1000]", setting, "training.max_steps=1").notes
    assert [note.partition(":")[0] for note in notes] == [f"this processor has {named}"] * bool(named)


@pytest.mark.slow
@pytest.mark.most_ranks(2)
def test_bfloat16_learns_as_well_as_float32(group, folder):
    def final(precision, seed):
        settings = f"training.precision={precision}", f"run.seed={seed}", "training.epochs=5"
        return train(group, folder / f"{precision}-{seed}", *settings, "training.evaluate_every=0").run.summary["final"]

    finals = [[final(precision, seed) for seed in range(5)] for precision in ("full", "bf16_mixed")]
    for metric in ("test_accuracy", "test_loss"):
        full, mixed = ([run[metric] for run in runs] for runs in finals)
        print(f"{metric}: float32 {mean(full):.4f} ± {stdev(full):.4f}, mixed {mean(mixed):.4f} ± {stdev(mixed):.4f}")
        assert abs(mean(mixed) - mean(full)) < stdev(full)
