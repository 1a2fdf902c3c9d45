"""The steps of a built-in model on a GPU make the same calls, so a CUDA graph of one step could replace the others."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

import numpy as np
import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from hpctrain.parallel import precision
from hpctrain.run.reporters.console import header
from hpctrain.run.start.load import load_continued
from hpctrain.train.engines.torch_replayable_engine import FixedBuffers, ReplayableEngine
from hpctrain.train.run import run_job, run_of
from hpctrain.train.step import JobStep
from hpctrain.train.trainer import Trainer

pytestmark = [pytest.mark.on_gpu, pytest.mark.most_ranks(2)]

COMMON = """run.curves=false run.progress=none run.resume=auto run.log_every=2 training.batch_size=8
    training.max_steps=12 training.clip_norm=0.5 schedule.name=constant schedule.warmup_steps=12"""
# An epoch has five full batches and a short one. Sample 19, in the third batch, makes the loss or its gradient NaN.
TABLE = "data.source=npy data.shuffle=false data.normalize=none data.path={folder}/train.npz"
TABLE += " data.test_path={folder}/test.npz model.kind=mlp model.hidden=[8,8] training.on_nan=skip"
LABELS = "data.source=npy data.path={folder}/labels.npz data.test_fraction=0 data.drop_last=true model.kind=mlp"
WARM_UP = 2  # steps of a start, which create the optimizer's state and the buckets


@dataclass
class Step:
    """The calls of the passes with their sums, those of the update, and the seeds with which they have drawn."""

    number: int
    num_samples: int
    passes: list = field(default_factory=list)
    update: list = field(default_factory=list)
    seeds: set = field(default_factory=set)


class Recorder(TorchDispatchMode):
    """Notes what a graph would freeze: operators, their numbers, and the addresses of tensors from before the step."""

    def __init__(self):
        super().__init__()
        self.calls, self.seeds = [], set()
        self.made = {}  # by address; the tensors are kept, so that no address is used twice

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        given = [self.describe(value) for value in tree_leaves((args, kwargs))]
        known = {address(value) for value in tree_leaves((args, kwargs)) if isinstance(value, torch.Tensor)}
        if torch.Tag.nondeterministic_seeded in func.tags:
            self.seeds.add(torch.cuda.initial_seed())
        result = func(*args, **(kwargs or {}))
        tensors = [value for value in tree_leaves(result) if isinstance(value, torch.Tensor)]
        for tensor in tensors:
            if tensor.is_cuda and address(tensor) not in known:
                self.made.setdefault(address(tensor), (len(self.made), tensor.untyped_storage()))
        if any(isinstance(value, torch.Tensor) and value.is_cuda for value in tree_leaves((args, kwargs, result))):
            self.calls.append((str(func), given))
        return result

    def describe(self, value):
        if not isinstance(value, torch.Tensor):
            return value if isinstance(value, int | float | str | torch.dtype | None) else type(value).__name__
        if value.is_cpu:  # a kernel takes a single number as an argument; a graph would copy more from a stale address
            return "on the host" if value.dim() else value.item()
        place = ("made", self.made[address(value)][0]) if address(value) in self.made else ("at", address(value))
        return place, value.storage_offset(), value.shape, value.stride(), value.dtype


def address(tensor):
    return tensor.untyped_storage().data_ptr()


def without_addresses(calls):
    """A new start has other buffers, and would capture again."""
    return [(name, [value[1:] if isinstance(value, tuple) else value for value in given]) for name, given in calls]


@pytest.fixture
def train(world, folder, repository):
    """Returns the trainer, and all lines of metrics so far."""
    inputs = np.random.default_rng(0).standard_normal((46, 4), np.float32)
    if world.group.rank == 0:
        np.savez(folder / "labels.npz", x=inputs, y=(inputs[:, :2] > 0).astype(np.float32))
        labels = inputs[:, :3].argmax(1)
        np.savez(folder / "test.npz", x=inputs, y=labels)
        inputs[19] = 3e38
        np.savez(folder / "train.npz", x=inputs, y=labels)
    world.comm.idle_barrier()

    def run(name, settings):
        words = f"{COMMON} run.dir={folder / name} {settings}".replace("{folder}", str(folder)).split()
        file = next((repository / "jobs" / word for word in words if "=" not in word), None)
        overrides = [word for word in words if "=" in word]
        loaded = world.ranks.collect(lambda: load_continued(file, overrides, world.group.size))[0]
        trainer = run_job(run_of(loaded.job, world), loaded)
        trainer.synchronizer.close()
        world.comm.idle_barrier()
        return trainer, [*map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())]

    return run


@pytest.fixture
def steps(monkeypatch):
    """Records each training step, from the host's last write before the passes, and without its writes of the rates."""
    recorded, recorder = [], Recorder()
    run, update = JobStep.run, ReplayableEngine.step

    def recorded_run(job_step, batch, *arguments):
        recorded.append(Step(len(recorded) + 1, len(batch)))
        recorder.calls, recorder.seeds, recorder.made = recorded[-1].passes, recorded[-1].seeds, {}
        with recorder:
            return run(job_step, batch, *arguments)

    def recorded_update(engine, rate):
        recorder.calls = recorded[-1].update
        update(engine, rate)

    def unrecorded(write):
        def write_before_the_body(*arguments):
            names = [name for name, _ in recorder.calls]
            assert not any("mm" in name or "mul" in name or "fused" in name for name in names), "written too late"
            tensor = write(*arguments)
            recorder.calls.clear()
            recorder.made.pop(address(tensor), None)
            return tensor

        return write_before_the_body

    monkeypatch.setattr(JobStep, "run", recorded_run)
    monkeypatch.setattr(ReplayableEngine, "step", recorded_update)
    for method in ("write_number", "write_rows"):
        monkeypatch.setattr(FixedBuffers, method, unrecorded(getattr(FixedBuffers, method)))
    monkeypatch.setattr(precision, "_GOOD_STEPS", 2)  # so that the loss scale also grows
    return recorded


def check_alike(steps):
    first = steps[0]
    assert any("mm" in name for name, _ in first.passes)
    assert not [call for call in first.passes + first.update if "on the host" in str(call)]
    assert all(len(step.seeds) <= 1 for step in steps)  # a capture forbids seeding
    updates = [step.update for step in steps if any("_fused_" in name for name, _ in step.update)]
    assert len(updates) > 1
    assert [step.passes for step in steps] == [first.passes] * len(steps)
    assert updates == [updates[0]] * len(updates)


def figures(lines):
    return [{key: x for key, x in line.items() if key.endswith(("step", "loss", "accuracy", "norm"))} for line in lines]


def test_steps_are_alike_through_a_schedule_clipping_a_skipped_step_an_evaluation_and_a_resume(train, steps):
    settings = f"{TABLE} model.dropout=0.25 training.class_weights=[1,2,5] optimizer.name=adamw"
    whole, expected = train("whole", settings)
    full = [step for step in steps[WARM_UP:] if step.num_samples == steps[0].num_samples]
    assert [step.number for step in full] == [3, 4, 5, 7, 8, 9, 10, 11]
    assert [step.number for step in steps if not step.update] == [3, 9]
    assert [line["step"] for line in expected if "test_loss" in line] == [6, 12]
    assert all(line["gradient_norm"] > 0.5 for line in expected[:2])
    assert len({seed for step in steps for seed in step.seeds}) == len(steps)
    check_alike(full)

    train("resumed", f"{settings} training.max_steps=5")
    steps.clear()
    resumed, _ = train("resumed", settings)
    assert resumed.weights_sha256 == whole.weights_sha256
    later = [step for step in steps[WARM_UP:] if step.num_samples == full[0].num_samples]
    check_alike(later)
    assert without_addresses(later[-1].passes + later[-1].update) == without_addresses(
        full[-1].passes + full[-1].update
    )


@pytest.mark.parametrize(
    "settings",
    [
        "digits_mlp.toml training.precision=fp16_mixed optimizer.name=momentum optimizer.decay_vectors=false",
        *(
            pytest.param(settings, marks=pytest.mark.slow)
            for settings in (
                "digits_cnn.toml training.precision=bf16_mixed training.clip_norm=0",
                "digits_gan.toml",
                "digits_denoising.toml training.ema=0.5",
                f"{LABELS} training.loss=binary_cross_entropy training.class_weights=[2,3]",
                "stdlib_moe.toml data.context=8 model.width=16 data.test_fraction=0.002",
            )
        ),
    ],
)
def test_steps_of_other_models_and_precisions_are_alike(train, steps, settings):
    train("run", settings)
    check_alike(steps[WARM_UP:])


@pytest.mark.parametrize("precision", ["full", pytest.param("fp16_mixed", marks=pytest.mark.slow)])
def test_the_buffers_give_the_results_of_a_cpu(train, precision):
    settings = f"{TABLE} model.dropout=0 training.class_weights=[1,2,5] optimizer.name=sgd optimizer.lr=0.5"
    settings += f' training.precision={precision} optimizer.lr_factors={{"*.bias"=0.5}}'
    trainer, on_gpu = train("gpu", settings)
    _, on_cpu = train("cpu", f"{settings} run.device=cpu")
    assert isinstance(trainer.engine, ReplayableEngine)
    for line, expected in zip(figures(on_gpu), figures(on_cpu), strict=True):
        assert line == pytest.approx(expected, rel=1e-5 if precision == "full" else 2e-3, nan_ok=True)


@pytest.mark.emulated
def test_a_logged_step_with_clipping_waits_once(train, counted, monkeypatch):
    waits, run_step = [], Trainer._run_step

    def counted_step(*arguments):
        with counted() as counts:
            stops = run_step(*arguments)
        waits.append(counts.host_waits)
        return stops

    monkeypatch.setattr(Trainer, "_run_step", counted_step)
    train("run", "digits_mlp.toml training.max_steps=7 training.precision=fp16_mixed")
    assert waits[WARM_UP:6] == [1] * 4


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ("", "no real GPU has confirmed that yet"),
        ("training.cuda_graph=false", "training.cuda_graph is false"),
        ("optimizer.name=rmsprop", "torch has no fused update for rmsprop on GPUs"),
        ("run.device=cpu", None),
    ],
)
def test_the_header_says_why_steps_are_not_replayed(train, settings, reason):
    trainer, _ = train("run", f"{TABLE} training.max_steps=1 {settings}")
    assert isinstance(trainer.engine, ReplayableEngine) == (not settings or "cuda_graph" in settings)
    assert dict(header(trainer.run.info))["CUDA graph"] == (
        f"steps are not replayed, because {reason}" if reason else ""
    )


def test_each_step_and_each_rank_has_its_own_dropout_masks(train, world, monkeypatch):
    masks, dropout = [], torch.nn.functional.dropout

    def noting(inputs, p, training, *options):
        kept = dropout(torch.ones_like(inputs), p, training)
        if training:
            masks.append(str(kept.tolist()))
        return inputs * kept

    monkeypatch.setattr(torch.nn.functional, "dropout", noting)
    train("run", f"{TABLE} model.hidden=[64,64] model.dropout=0.5 training.max_steps=8")
    drawn = [mask for of_rank in world.ranks.collect(masks.copy) for mask in of_rank]
    assert len({*drawn}) == len(drawn) == 16 * world.group.size
