"""Jobs on GPUs have the results of jobs on CPUs, and their host waits once in a step."""

from __future__ import annotations

import json
import os
import sys
from contextlib import ExitStack

import pytest
import torch
from support.runs_on_ranks import on_ranks  # noqa: F401
from support.scripted_trial import ScriptedTrial
from support.step_collectives import small_collectives
from support.tiny_pretrained import save_model, texts, write_jsonl

import hpctrain
from hpctrain.checkpoint.__main__ import main as checkpoint_command
from hpctrain.errors import ModelError, NonFiniteLossError, SettingsError
from hpctrain.run.gpu import use_gpu
from hpctrain.run.start.load import load_continued
from hpctrain.run.tf32 import using_tf32
from hpctrain.train.engines.torch_batch_buffers import input_tensor
from hpctrain.train.forecast import block_costs, node_model
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer

pytestmark = pytest.mark.on_gpu

COMMON = "run.curves=false run.progress=none run.log_every=1 run.resume=auto training.batch_size=8 training.max_steps=7"
COMMON += " training.dropout_masks=by_sample"  # those of CPUs
EXACT = "training.dtype=float64 training.clip_norm=0.5"
STEADY = 5  # so many steps are before the one that is counted
FEW_NUMBERS = 1024  # bytes


def cases(first, *others):
    return pytest.mark.parametrize("settings", [first, *(pytest.param(one, marks=pytest.mark.slow) for one in others)])


@pytest.fixture
def train(world, folder, repository):
    """Returns the trainer, and the metrics of all steps and evaluations so far."""

    def run(name, settings, task=None):
        words = f"{COMMON} run.dir={folder / name} {settings}".replace("=ALL", f"={world.group.size}").split()
        file = next((repository / "jobs" / word for word in words if "=" not in word), None)
        overrides = [word for word in words if "=" in word] + ["task.factory=tests:Weighted"] * bool(task)
        loaded = world.ranks.collect(lambda: load_continued(file, overrides, world.group.size))[0]
        trainer = run_job(run_of(loaded.job, world), loaded, task=task)
        trainer.synchronizer.close()
        lines = map(json.loads, (folder / name / "metrics.jsonl").read_text().splitlines())
        kinds = ("loss", "accuracy", "norm")
        return trainer, {
            (line["step"], key): x for line in lines for key, x in line.items() if key.endswith(kinds) and x is not None
        }

    return run


@pytest.fixture
def steps(counted, monkeypatch):
    """The counts of a steady step of each run, until the next one begins."""
    counts, run_step = [], Trainer._run_step

    def step(trainer, batch):
        counting.close()
        if trainer.step == STEADY:
            counts.append(counting.enter_context(counted()))
        return run_step(trainer, batch)

    monkeypatch.setattr(Trainer, "_run_step", step)
    with ExitStack() as counting:
        yield counts


def check_budget(step):
    if step is None:
        return
    of_transformers = sum("masking_utils.py" in wait for wait in step.waits)
    assert step.host_waits == 1 + of_transformers, "\n".join(step.waits)
    assert step.bytes_to_host < FEW_NUMBERS
    assert sys.modules["cuda_emulator"].contexts() == {torch.cuda.current_device()}


class Weighted(hpctrain.Task):
    def __init__(self, wrong_weight=0.0, wrong_input=0.0):
        self.wrong = wrong_weight, wrong_input

    def datasets(self):
        inputs, weights = torch.randn(65, 6), torch.rand(65)
        weights[20] += self.wrong[0]
        inputs[20] += self.wrong[1]
        samples = [*zip(inputs, inputs[:, :3].argmax(1), weights, strict=True)]
        return samples, samples[:9]

    def model(self):
        self.current = torch.cuda.current_device()
        linear, tanh = torch.nn.Linear, torch.nn.Tanh
        hidden = linear(264, 264), torch.nn.Dropout(0.1), tanh(), linear(264, 12)
        model = torch.nn.Sequential(linear(6, 264), tanh(), *hidden, linear(12, 3))
        model.tensor_placements = lambda: {"0": hpctrain.column(), "2": hpctrain.row()}
        return model

    def loss(self, outputs, batch):
        return torch.nn.functional.cross_entropy(outputs, batch[1], reduction="none") * batch[2]

    def weights(self, batch):
        return {"loss": batch[2]}

    def metrics(self, outputs, batch):
        return {"accuracy": outputs.argmax(1) == batch[1]}


class ChannelsLast(Weighted):
    def model(self):
        layers = torch.nn.Unflatten(1, (2, 3, 1)), torch.nn.Conv2d(2, 3, (3, 1)), torch.nn.Flatten()
        return torch.nn.Sequential(*layers).to(memory_format=torch.channels_last)


@cases(
    "digits_mlp.toml training.ema=0.5 training.accumulate=2 optimizer.name=muon",
    "digits_cnn.toml training.class_weights=[1,2,3,4,5,1,2,3,4,5]",
    "digits_mlp.toml training.ema=0.5 parallel.shard=optimizer",
    "digits_mlp.toml parallel.shard=gradients optimizer.name=adagrad",
    "digits_mlp.toml training.ema=0.5 parallel.shard=parameters optimizer.name=rmsprop",
    "digits_mlp.toml parallel.tensor=ALL optimizer.name=nesterov",
    "digits_cnn.toml parallel.pipeline=ALL training.ema=0.5 run.trace=true",
    "digits_mlp.toml parallel.strategy=local_sgd parallel.sync_every=2 training.ema=0.5",
    "digits_gan.toml",
    "digits_denoising.toml",
    "digits_rnn.toml",
    "stdlib_gpt.toml model.layers=1 model.width=16 data.context=8 data.test_fraction=0",
)
def test_a_built_in_job(train, steps, group, device, settings):
    trainer, found = train("gpu", f"{settings} {EXACT}")
    on_cpu, expected = train("cpu", f"{settings} {EXACT} run.device=cpu")
    assert found == pytest.approx(expected, rel=1e-9)
    assert trainer.run.info.device.startswith(f"{device} (")
    assert ("path: nccl" in trainer.run.info.device) == (group.size > 1)
    assert [peak > 0 for peak in trainer.run.summary["peak_gpu_bytes"]] == [True] * group.size
    assert "peak_gpu_bytes" not in on_cpu.run.summary
    check_budget(steps[0])


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(("setting", "is_converted"), [("", True), ("training.tf32=false", False)])
def test_convolutions_get_channels_last_only_for_tensor_cores(train, setting, is_converted):
    job = "digits_cnn.toml model.channels=[4,8] optimizer.name=sgd"
    trainer, found = train("gpu", f"{job} {setting}")
    weight = [weight for weight in trainer.engine.module.parameters() if weight.dim() == 4][-1]
    assert weight.is_contiguous(memory_format=torch.channels_last) == is_converted
    _, expected = train("cpu", f"{job} run.device=cpu training.channels_last=false")
    losses = [key for key in expected if key[1].endswith("loss")]
    assert [found[key] for key in losses] == pytest.approx([expected[key] for key in losses], rel=1e-3)  # of TF32


@pytest.mark.mpi(min_size=2)
def test_hosts_meet_once_in_a_step_with_buffers(train, world, monkeypatch):
    class WithBuffers(Weighted):
        weights = hpctrain.Task.weights

        def model(self):
            model = torch.nn.Sequential(torch.nn.BatchNorm1d(6), torch.nn.Linear(6, 3))
            model.register_buffer("frequencies", torch.ones(4))
            model.register_buffer("positions", torch.arange(4))
            return model

    starts, run_step = [], Trainer._run_step

    def step(trainer, batch):
        starts.append(len(callers))
        return run_step(trainer, batch)

    monkeypatch.setattr(Trainer, "_run_step", step)
    with small_collectives(world.group) as callers:
        _, found = train("gpu", f"{EXACT} model.sync_batch_norm=false", WithBuffers())
    assert callers[starts[STEADY] : starts[STEADY + 1]] == ["finish"]
    assert found == pytest.approx(
        train("cpu", f"{EXACT} model.sync_batch_norm=false run.device=cpu", WithBuffers())[1], rel=1e-9
    )


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("has_one_batch", [False, True])
def test_replicas_with_the_same_batch_get_a_warning(train, world, has_one_batch):
    class Drawing(ChannelsLast):
        def collate(self, samples):
            sample = torch.ones(6), torch.tensor(0), torch.ones(())
            return super().collate([sample] * len(samples) if has_one_batch else samples)

    trainer, _ = train("gpu", "training.batch_size=12", Drawing())
    ids = world.ranks.once(lambda: [note["id"] for note in trainer.run.summary["notes"]])
    assert ("replicas-same-batch" in ids) == has_one_batch


@cases("training.precision=fp16_mixed", "training.precision=bf16_mixed training.ema=0.5")
def test_a_job_in_16_bits(train, steps, settings):
    found, expected = (train(name, f"digits_mlp.toml {settings} run.device={name}")[1] for name in ("cuda", "cpu"))
    assert found == pytest.approx(expected, rel=2**-7)  # the last of bfloat16's bits
    check_budget(steps[0])


@pytest.mark.parametrize(
    ("settings", "expected", "has_note"),
    [
        ("", (False, True), True),
        ("training.tf32=true", (True, True), False),
        pytest.param("training.tf32=false", (False, False), False, marks=pytest.mark.slow),
        pytest.param("training.precision=bf16_mixed", (False, True), False, marks=pytest.mark.slow),
    ],
)
def test_tf32_holds_while_the_job_trains(train, settings, expected, has_note):
    def flags():
        return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32

    class Noting(Weighted):
        def loss(self, outputs, batch):
            self.flags = flags()
            return super().loss(outputs, batch)

    task = Noting()
    trainer, _ = train("gpu", f"{settings} training.max_steps=1", task)
    assert task.flags == expected
    assert flags() == (False, True)
    assert any("training.tf32=true" in note for note in trainer.notes) == has_note


def test_the_precision_of_a_script_outlasts_a_trial():
    torch.set_float32_matmul_precision("medium")
    try:
        with using_tf32(False):
            assert not torch.backends.cuda.matmul.allow_tf32
        assert torch.get_float32_matmul_precision() == "medium"
    finally:
        torch.set_float32_matmul_precision("highest")


@pytest.mark.parametrize("is_on", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_deterministic_algorithms_hold_while_the_job_trains(train, monkeypatch, is_on):
    def flags():
        return torch.are_deterministic_algorithms_enabled(), torch.backends.cudnn.benchmark

    class Noting(Weighted):
        def model(self):
            self.at_start = flags()[0], os.environ["CUBLAS_WORKSPACE_CONFIG"]
            torch.backends.cudnn.benchmark = True
            return super().model()

        def loss(self, outputs, batch):
            self.flags = flags()
            return super().loss(outputs, batch)

    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":0:0")
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    task = Noting()
    train("gpu", "training.deterministic=true " * is_on + "training.max_steps=1", task)
    assert task.at_start == (is_on, ":4096:8" if is_on else ":0:0")
    assert task.flags == (is_on, not is_on)
    assert flags() == (False, not is_on)


def test_an_operator_without_a_deterministic_form_is_named(train):
    class Putting(Weighted):
        def loss(self, outputs, batch):
            torch.zeros(2).put_(torch.tensor([0]), torch.ones(1))
            return super().loss(outputs, batch)

    with pytest.raises(SettingsError, match=r'training\.deterministic is true, .* form of "put_" on this device'):
        train("gpu", "training.deterministic=true", Putting())


@pytest.mark.parametrize("is_on", [False, True])
def test_the_header_of_a_loop_says_if_tf32_is_off(folder, device, is_on):
    with using_tf32(is_on), hpctrain.Run("loop", dir=str(folder / "loop")) as run:
        run.track(model=torch.nn.Linear(2, 2, device=device))
        run.step(loss=1.0)
    assert any("TF32" in note for note in run.info.notes) != is_on


@cases(
    "training.accumulate=2",
    "training.batch_size=1",
    "parallel.shard=parameters",
    "parallel.tensor=ALL",
    "parallel.pipeline=ALL",
)
def test_a_task_with_weights(train, steps, device, settings):
    _, found = train("gpu", f"{settings} {EXACT}", task := Weighted())
    assert found == pytest.approx(train("cpu", f"{settings} {EXACT} run.device=cpu", Weighted())[1], rel=1e-9)
    assert task.current == device.index
    check_budget(steps[0])


@pytest.mark.parametrize("wrong", [-1.5, float("inf")])
def test_invalid_weights_are_refused_on_all_ranks(train, wrong):
    with pytest.raises(ModelError, match=r"weights\(\) of the task Weighted returned weights that are negative"):
        train("gpu", "data.shuffle=false", Weighted(wrong_weight=wrong))


def test_a_loss_that_is_not_finite_leaves_the_weights_alone(train):
    task, settings = Weighted(wrong_input=float("nan")), f"data.shuffle=false {EXACT}"
    with pytest.raises(NonFiniteLossError, match=r"step 3 .* index 20 of the "):
        train("stopped", settings, task)
    found, expected = (
        train(name, f"{settings} training.on_nan=skip run.device={name}", task)[1] for name in ("cuda", "cpu")
    )
    assert found[7, "test_loss"] == pytest.approx(expected[7, "test_loss"], rel=1e-9)


@pytest.mark.parametrize("task", [pytest.param(None, marks=pytest.mark.slow), ChannelsLast()], ids=["built-in", "task"])
@cases(
    "optimizer.name=adam",
    "optimizer.name=muon",
    "optimizer.name=adagrad",
    "optimizer.name=adamw parallel.shard=optimizer",
)
def test_a_job_moves_between_gpus_and_cpus(train, steps, folder, task, settings):
    settings += f" {EXACT} training.ema=0.5 schedule.name=constant" + " digits_mlp.toml" * (task is None)
    for name, last in (("cuda", 1), ("cpu", 2), ("cuda", 7)):
        _, found = train("moved", f"{settings} run.device={name} training.max_steps={last}", task)
    _, expected = train("cpu", f"{settings} run.device=cpu", task)
    assert {key: found[key] for key in expected} == pytest.approx(expected, rel=1e-9)
    moved, on_cpu = (hpctrain.load_model(folder / name, task=task).module for name in ("moved", "cpu"))
    torch.testing.assert_close(moved.state_dict(), on_cpu.state_dict(), rtol=1e-7, atol=1e-10)
    check_budget(steps[0])


def test_an_evaluation_with_averaged_weights_only_reads_its_metrics(train, emulator, monkeypatch):
    counted, evaluate = [], Trainer._evaluate_on_the_way

    def counting(trainer):
        with emulator.counted() as counts:
            counted.append(counts)
            return evaluate(trainer)

    monkeypatch.setattr(Trainer, "_evaluate_on_the_way", counting)
    train("gpu", "training.ema=0.5 training.evaluate_every_steps=3", Weighted())
    assert counted[1].host_waits in (1, 2), "\n".join(counted[1].waits)  # one for each batch with samples here
    assert counted[1].bytes_to_host < FEW_NUMBERS


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("task", [None, pytest.param(Weighted(), marks=pytest.mark.slow)], ids=["built-in", "task"])
def test_auto_plans_with_the_memory_of_the_gpu(train, emulator, device, monkeypatch, task):
    monkeypatch.setattr(block_costs, "_MOST_PASSES", 3)
    monkeypatch.setattr(node_model, "_LONG_GPU_BYTES", 2**16)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (1000, 2000))
    trainer, _ = train("gpu", "parallel.strategy=auto" + " digits_mlp.toml" * (task is None), task)
    assert any("none fits into 800 bytes" in note for note in trainer.notes), trainer.notes
    assert (trainer.expected.strategy.algorithm, trainer.expected.shares_memory) == ("ring", False)
    assert emulator.contexts() == {device.index}


@pytest.mark.mpi(min_size=2)
def test_links_are_timed_through_the_transport(nodes, emulator, monkeypatch):
    monkeypatch.setattr(node_model, "_LONG_GPU_BYTES", 2**16)
    gpu, sent = use_gpu("torch", "cuda", nodes), nodes.traffic.bytes_sent
    with emulator.counted() as counts:
        found = node_model.time_nodes(nodes, gpu)
    assert counts.bytes_to_host < FEW_NUMBERS < 2**16 < nodes.traffic.bytes_sent - sent
    assert (found.is_staged, found.ranks_at_once) == (False, nodes.local_size)
    assert found.gpu_bytes == pytest.approx(gpu.free_bytes(), rel=0.01)


@pytest.mark.slow
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
@cases("", "model.lora.r=2", "parallel.shard=parameters", "parallel.tensor=ALL", "parallel.pipeline=ALL")
def test_causal_lm_and_its_export(train, steps, group, folder, monkeypatch, kind, settings):
    from safetensors.torch import load_file

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)  # on a GPU, transformers may ask for kernels
    if group.rank == 0:
        save_model(folder / "model", kind)
        write_jsonl(folder / "a.jsonl", [{"text": text} for text in texts(70)])
    group.comm.idle_barrier()
    settings += f" task.kind=causal_lm model.pretrained={folder}/model data.path={folder}/a.jsonl"
    settings += f" data.cache_dir={folder}/cache optimizer.name=sgd optimizer.lr=0.1"
    found, expected = (train(name, f"{settings} run.device={name}")[1] for name in ("cuda", "cpu"))
    assert found == pytest.approx(expected, rel=1e-5)
    exported = []
    for name in ("cuda", "cpu"):
        out = folder / f"{name}-{group.rank}"
        assert checkpoint_command(["export", str(folder / name), str(out), "--format", "pretrained"]) == 0
        exported.append(load_file(min(out.glob("*.safetensors"))))
    torch.testing.assert_close(*exported)
    # In each forward pass, transformers looks on the host whether sequences are packed.
    check_budget(steps[0])


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("rival", ["pipeline", "shard=parameters"])
def test_auto_makes_its_trial_on_the_gpu(train, monkeypatch, rival):
    monkeypatch.setattr(node_model, "_LONG_GPU_BYTES", 2**16)
    ScriptedTrial(monkeypatch, rival)
    trainer, _ = train("gpu", "parallel.strategy=auto parallel.trial_seconds=10000 digits_mlp.toml", None)
    assert [*trainer.trial_steps.values()] == [200, 100]
    assert (trainer.parallel.pipeline, trainer.parallel.shard) != (1, "none")


def test_inputs_are_gathered_into_pinned_memory_which_micro_batches_share(train):
    trainer, _ = train("pinned", "training.max_steps=1")
    batch, *_ = trainer.train_loader.epoch(0, 0, 1)
    whole = input_tensor(batch.inputs.stored, trainer.run.device)
    part = input_tensor(batch.inputs[1:].stored, trainer.run.device)
    assert part.is_pinned()
    assert part.untyped_storage().data_ptr() == whole.data_ptr() == batch.inputs.stored.ctypes.data
    assert (part.numpy() == batch.inputs.stored[1:]).all()
