"""On GPUs a job's dropout is torch's kernel, with masks that are new for each call and can be drawn again."""

from __future__ import annotations

import json
from collections import defaultdict

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401

import hpctrain
from hpctrain.nn.torch_dropout import KeyedDropout, allow_masks_by_pass
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

pytestmark = [pytest.mark.on_gpu, pytest.mark.most_ranks(2)]

COMMON = """run.curves=false run.progress=none run.log_every=1 run.resume=auto training.batch_size=8
    training.max_steps=3 training.dtype=float64 schedule.name=constant"""
TASK = "task.factory=tests:Noisy"


class Block(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = torch.nn.Linear(64, 128), torch.nn.Linear(128, 64)
        self.of_part, self.of_whole = torch.nn.Dropout(0.25), torch.nn.Dropout(0.5)

    def forward(self, x):
        y = self.down(self.of_part(self.up(x).tanh()))
        return x + self.of_whole(y) * self.of_whole(y)


class Noisy(hpctrain.Task):
    def datasets(self):
        return [*zip(torch.randn(16, 64), torch.randn(16, 64), strict=True)], None

    def model(self):
        model = torch.nn.Sequential(Block(), Block())
        model.tensor_placements = lambda: {"*.up": hpctrain.column(), "*.down": hpctrain.row()}
        return model

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().mean(1)


@pytest.fixture
def train(world, folder):
    """Returns the loss of each step so far."""

    def run(name, settings):
        words = f"{COMMON} run.dir={folder / name} {settings}".replace("=ALL", f"={world.group.size}").split()
        loaded = world.ranks.collect(lambda: load_continued(None, words, world.group.size))[0]
        run_job(run_of(loaded.job, world), loaded, task=Noisy() if TASK in words else None).synchronizer.close()
        world.comm.idle_barrier()
        lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
        return [line["loss"] for line in lines if "loss" in line]

    return run


@pytest.fixture
def masks(monkeypatch):
    """Hashes of the masks that torch's kernel has drawn, by the probability of their layer."""
    drawn, drop = defaultdict(list), KeyedDropout._drop_by_pass

    def noting(layer, x):
        y = drop(layer, x)
        drawn[layer.p].append(hash(tuple((y == 0).flatten().tolist())))
        return y

    monkeypatch.setattr(KeyedDropout, "_drop_by_pass", noting)
    return drawn


def test_it_has_the_kernels_of_torch_and_leaves_the_generator_alone(emulator, device):
    layer = KeyedDropout(0.1, seed=0, name="a")
    allow_masks_by_pass(layer)
    layer.key(0, torch.arange(2))
    counts = []
    for dropout in (torch.nn.Dropout(0.1), layer):
        x = torch.ones(2, 500, device=device, dtype=torch.bfloat16, requires_grad=True)
        before = torch.cuda.get_rng_state()
        with emulator.counted() as counted:
            dropout(x).sum().backward()
        counts.append(counted)
    assert counts[0] == counts[1]
    assert torch.equal(before, torch.cuda.get_rng_state())


@pytest.mark.parametrize("mesh", ["training.accumulate=2", "parallel.tensor=ALL"])
def test_masks_repeat_only_for_whole_activations_of_tensor_ranks(train, masks, world, mesh):
    train("run", f"{TASK} {mesh}")
    of_parts, of_wholes = (world.ranks.collect(masks[p].copy) for p in (0.25, 0.5))
    if "tensor" in mesh:
        assert of_wholes[0] == of_wholes[-1]
        of_wholes = of_wholes[:1]
    drawn = [mask for of_rank in (*of_parts, *of_wholes) for mask in of_rank]
    assert len({*drawn}) == len(drawn) >= 18


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        *(f"{TASK} parallel.{mesh}" for mesh in ("shard=parameters", "tensor=ALL", "pipeline=ALL")),
        *(f"model.kind=mlp model.dropout=0.3 parallel.{axis}=ALL" for axis in ("data", "tensor", "pipeline")),
        "model.kind=cnn model.dropout=0.3 parallel.domain=ALL",
    ],
)
def test_recomputation_and_a_resume_draw_the_same_masks(train, masks, world, settings):
    expected = train("plain", f"{settings} comm.verify_every=1")
    assert any(world.ranks.collect(lambda: len(masks)))
    settings += " training.checkpoint_activations=true"
    train("resumed", f"{settings} training.max_steps=1")
    assert train("resumed", settings) == expected


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["training.reproducible=true", "privacy.noise=1", "run.device=cpu"])
def test_these_jobs_have_masks_by_sample(train, masks, settings):
    train("run", f"{TASK} {settings}")
    assert not masks


@pytest.mark.slow
def test_a_run_from_before_the_setting_keeps_its_masks(train, world, folder):
    train("old", f"{TASK} training.dropout_masks=by_sample training.max_steps=1")
    if world.group.rank == 0:
        for path in (folder / "old").rglob("job.json"):
            record = json.loads(path.read_text())
            del record["training"]["dropout_masks"]
            record["format"] = 1
            path.write_text(json.dumps(record))
    world.comm.idle_barrier()
    assert train("old", TASK) == pytest.approx(train("cpu", f"{TASK} run.device=cpu"), rel=1e-9)
