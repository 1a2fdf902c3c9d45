"""Nothing in a job needs more memory of a GPU than its steps, and nothing stays after it."""

import gc
import weakref

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from torch import nn
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain.model_parallel.checks.torch_recorded_pass import record_pass
from hpctrain.train.step import JobStep

pytestmark = [pytest.mark.on_gpu, pytest.mark.most_ranks(2)]

RECOMPUTES = "training.checkpoint_activations=true"


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Net(nn.Module):
    def __init__(self, call, depth):
        super().__init__()
        self.call = call
        self.blocks = nn.ModuleList(Residual(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 8)) for _ in range(depth))

    def forward(self, x):
        for block in self.blocks:
            if self.call == "own_checkpoint" and self.training:
                x = checkpoint(block, x, use_reentrant=False)
            elif self.call == "layers":
                x = x + block[2](block[0](x))
            else:
                x = block(x)
        return x

    def tensor_placements(self):
        return {"blocks.*.0": hpctrain.column(), "blocks.*.2": hpctrain.row()}


class WithLoss(hpctrain.Task):
    def __init__(self, call="block", depth=12):
        self.call, self.depth = call, depth

    def model(self):
        return Net(self.call, self.depth)

    def datasets(self):
        samples = torch.utils.data.TensorDataset(*torch.randn(2, 4, 1024, 8))
        return samples, samples

    def loss(self, outputs, batch):
        return (outputs - batch[1]).square().flatten(1).mean(1)


class WithStep(hpctrain.Task):
    __init__, model, datasets = WithLoss.__init__, WithLoss.model, WithLoss.datasets

    def step(self, model, batch):
        return (model(batch[0]) - batch[1]).square().flatten(1).mean(1)


class WithDerivative(WithStep):
    num_calls = 0

    def step(self, model, batch):
        self.num_calls += 1
        if self.call == "transform":
            slopes = torch.func.grad(lambda x: model(x).sum())(batch[0])
        else:
            (slopes,) = torch.autograd.grad(model(batch[0].requires_grad_()).sum(), batch[0], create_graph=True)
        return slopes.square().flatten(1).mean(1)


@pytest.fixture
def fit(world, folder):
    def run(task, settings="", name="run"):
        common = "run.curves=false run.progress=none training.max_steps=2 training.batch_per_rank=1"
        words = f"{common} run.dir={folder / name} {settings}".replace("=ALL", f"={world.group.size}").split()
        return hpctrain.fit(task, *words)

    return run


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("task", "call", "settings"),
    [
        (WithStep, "block", RECOMPUTES),
        (WithStep, "own_checkpoint", ""),
        slow(WithDerivative, "block", RECOMPUTES),
        slow(WithLoss, "block", RECOMPUTES),
        slow(WithStep, "own_checkpoint", "training.batch_per_rank=2 training.accumulate=2"),
        slow(WithStep, "own_checkpoint", "training.precision=bf16_mixed"),
        slow(WithStep, "own_checkpoint", "parallel.shard=parameters"),
        slow(WithLoss, "block", f"{RECOMPUTES} parallel.strategy=auto"),
        slow(WithLoss, "block", f"{RECOMPUTES} parallel.pipeline=ALL training.batch_per_rank=4"),
        slow(WithLoss, "block", f"{RECOMPUTES} parallel.tensor=ALL training.batch_per_rank=2"),
        slow(WithLoss, "block", f"{RECOMPUTES} parallel.domain=ALL training.batch_per_rank=2"),
    ],
)
def test_trials_canaries_and_evaluations_fit_where_a_step_does(world, device, fit, monkeypatch, task, call, settings):
    in_steps, between, train_step = [], [], JobStep.run

    def note_peak(peaks):
        peaks.append(torch.cuda.max_memory_allocated())
        torch.cuda.reset_peak_memory_stats()

    def measured_step(*arguments):
        note_peak(between)
        agreed = train_step(*arguments)
        note_peak(in_steps)
        return agreed

    monkeypatch.setattr(JobStep, "run", measured_step)
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    result = fit(task(call), f"checkpoint.every_steps=1 {settings}")
    note_peak(between)
    # The checks of these axes compute whole layers for two samples, of which a step has only a part.
    num_parts = world.group.size if "=ALL" in settings else 1
    assert max(world.ranks.gather(max(between))) <= num_parts * max(world.ranks.gather(max(in_steps)))
    log = (result.dir / "logs/rank-0000.log").read_text()
    assert "canary has failed" not in log
    assert "has had no effect" not in log


@pytest.mark.parametrize("call", ["block", slow("transform")])
def test_a_trial_that_begins_again_for_a_derivative_counts_once(world, fit, call):
    task = WithDerivative(call, depth=1)
    fit(task, "checkpoint.canary=false")
    assert task.num_calls == 1 + 2 + 4 // world.group.size  # the trial, the steps and the evaluation


def test_a_canary_of_one_sample_is_also_checked_on_a_cpu(world, fit):
    fit(WithStep(depth=1), "training.max_steps=1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Residual, "forward", nn.Sequential.forward)
        result = fit(WithStep(depth=1), "run.resume=auto run.device=cpu")
    assert "the output differs" in world.ranks.once((result.dir / "logs/rank-0000.log").read_text)


def test_settings_whose_blocks_never_run_say_so(world, fit):
    result = fit(WithLoss("layers", depth=1), f"{RECOMPUTES} training.compile=true")
    log = world.ranks.once((result.dir / "logs/rank-0000.log").read_text)
    assert log.count(f"{RECOMPUTES} has had no effect") == log.count("training.compile=true has had no effect") == 1


FREED = [
    "run.device=cpu",
    f"{RECOMPUTES} training.precision=bf16_mixed training.ema=0.5",
    "parallel.shard=optimizer checkpoint.every_steps=1 checkpoint.background=true",
    "parallel.shard=parameters",
    "parallel.strategy=local_sgd",
    "parallel.pipeline=ALL training.batch_per_rank=2",
    "parallel.tensor=ALL",
    "parallel.domain=ALL training.batch_per_rank=2",
]


@pytest.mark.parametrize("settings", ["", *map(slow, FREED)])
def test_a_dropped_result_is_freed_before_the_next_fit(device, fit, settings):
    class Next(WithLoss):
        def model(self):
            left.extend([model() is not None, torch.cuda.memory_allocated() - before])
            raise InterruptedError

    gc.collect()
    left, before = [], torch.cuda.memory_allocated()
    model = weakref.ref(fit(WithLoss(depth=2), settings).model)
    with pytest.raises(InterruptedError):
        fit(Next(), name="next")
    assert left == [False, 0]


def test_the_checks_of_meshes_take_a_model_whose_activations_cannot_leave_the_gpu(device):
    model, x = Net("block", depth=1).to(device), torch.ones(2, 8, device=device)
    recorded = record_pass(model, lambda: torch.func.grad(lambda x: model(x).sum())(x), rounding=1e-3)
    assert recorded.error is None
    assert [call.outputs.device.type for call in recorded.calls] == ["cpu"] * 5
