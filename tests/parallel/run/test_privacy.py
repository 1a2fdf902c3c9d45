"""DP-SGD in scripts, tasks and built-in jobs equals a plain loop over single samples, on any number of ranks."""

from __future__ import annotations

import json
import shutil
from copy import deepcopy
from functools import partial

import pytest
import torch
from support.tiny_pretrained import save_model, texts, write_jsonl
from torch import nn
from torch.utils.data import Subset, TensorDataset

import hpctrain
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.privacy.keystream import derive_key, poisson_sample
from hpctrain.privacy.torch_noise import add_noise
from hpctrain.run.start.load import load_continued
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

slow = partial(pytest.param, marks=pytest.mark.slow)
QUIET = ("run.curves=false", "run.progress=none", "run.log_every=1")
FIXED = ("privacy.noise=0.5", "privacy.clip_norm=4", "privacy.test_key=fixed")
INPUTS = torch.randn(24, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS[:, :3].argmax(1))
LOSSES = nn.CrossEntropyLoss(reduction="none")


class Mixing(nn.Module):
    def forward(self, x):
        return x + x.mean(0)


class Recurrent(nn.GRU):
    def forward(self, x):
        return super().forward(x[None])[0][0]


class Remembering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("seen", torch.zeros(3))

    def forward(self, x):
        self.seen += x.detach().sum(0)
        return x


def model_with(last=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 260), nn.Tanh(), nn.Linear(260, 260), nn.Linear(260, 3), last()).double()


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def plain_dp_sgd(model, batch_size):
    """The weights after an epoch."""
    model, secret, sizes = deepcopy(model), derive_key(b"fixed"), []
    for step in range(24 // batch_size):
        total = torch.zeros_like(flat(model))
        sizes.append(len(ids := poisson_sample(derive_key(secret, "samples", step), 24, batch_size / 24)))
        for x, y in (DATA[index : index + 1] for index in ids):
            gradient = nn.utils.parameters_to_vector(torch.autograd.grad(LOSSES(model(x), y), [*model.parameters()]))
            total += gradient * min(1, 4 / gradient.norm())
        add_noise(total, derive_key(secret, "noise", step, 0), 0.5 * 4)
        nn.utils.vector_to_parameters(flat(model) - 0.01 * total / batch_size, model.parameters())
    assert batch_size > 1 or 0 in sizes
    return flat(model)


def with_mean(run, model, x, y):
    run.mean(LOSSES(model(x), y)).backward()


def with_forward_backward(run, model, x, y):
    hpctrain.forward_backward(model, LOSSES, x, y)


def script(folder, model, backward=with_mean, batch_size=12, settings=FIXED, shuffle=True, **options):
    with hpctrain.Run("private", *QUIET, *settings, dir=folder) as run:
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        hpctrain.distribute(model, optimizer, group=run.world, **options)
        run.track(model=model, optimizer=optimizer)
        for _ in run.epochs(1):
            for x, y in run.loader(DATA, batch_size, shuffle):
                optimizer.zero_grad()
                backward(run, model, x, y)
                optimizer.step()
                run.step(loss=1.0)
    hpctrain.close(model)
    return run.summary


def job(folder, *settings, file=None):
    world, overrides = fit.joined_world(), [*QUIET, f"run.dir={folder}", "run.resume=auto", *settings]
    loaded = world.ranks.collect(lambda: load_continued(file, overrides, world.group.size))[0]
    trainer = run_job(run_of(loaded.job, world), loaded)
    weights = flat(trainer.engine.module)
    trainer.synchronizer.close()
    return trainer.run.summary, weights


@pytest.mark.parametrize(
    ("backward", "batch_size", "last", "options"),
    [
        (with_mean, 1, nn.Identity, {}),
        slow(with_mean, 12, nn.Identity, {"shard": "gradients"}),
        slow(with_mean, 12, nn.Identity, {"strategy": "parameter_server"}),
        slow(with_forward_backward, 1, nn.Identity, {"strategy": "central"}),
        slow(with_forward_backward, 12, nn.Identity, {"accumulate_batches": 2}),
        slow(with_forward_backward, 12, nn.Identity, {"accumulate_batches": 3, "shard": "gradients"}),
        slow(with_forward_backward, 12, Mixing, {"shard": "optimizer"}),
        slow(with_forward_backward, 12, partial(Recurrent, 3, 3), {"read_gradients": False}),
    ],
)
def test_a_continued_script_equals_plain_dp_sgd(group, folder, backward, batch_size, last, options):
    script(folder, model_with(last), backward, batch_size, (*FIXED, "training.max_steps=1"), **options)
    summary = script(folder, model := model_with(last), backward, batch_size, **options)
    torch.testing.assert_close(flat(model), plain_dp_sgd(model_with(last), batch_size), rtol=0, atol=1e-12)
    assert (summary["final"], summary["privacy"]["steps"]) == ({}, 24 // batch_size)


def test_the_noise_is_added_once_and_does_not_follow_from_the_seed(group, folder):
    found = []
    for name in "ab":
        model, settings = model_with(), ("privacy.noise=0.5", "privacy.clip_norm=4")
        script(folder / name, model, lambda run, model, x, _: run.mean(0 * model(x)).backward(), settings=settings)
        found.append((flat(model) - flat(model_with())) * 12 / 0.01)
    assert torch.stack(found).cov() / (2 * (0.5 * 4) ** 2) == pytest.approx(torch.eye(2).numpy(), abs=0.035)


class Weighted(hpctrain.Task):
    def model(self):
        return model_with()

    def datasets(self):
        return DATA, DATA

    def loss(self, outputs, batch):
        return LOSSES(outputs, batch[1])

    def weights(self, batch):
        return batch[1] + 1

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.01)


@pytest.mark.parametrize("batch_size", [slow(12), slow(1)])
def test_a_task_is_not_divided_by_the_weights_of_its_batch(group, folder, batch_size):
    length = f"training.batch_size={batch_size}", "training.epochs=1", "training.accumulate=2"
    result = hpctrain.fit(Weighted(), *QUIET, *FIXED, *length, "training.dtype=float64", f"run.dir={folder}")
    hpctrain.close(result.model)
    torch.testing.assert_close(flat(result.model), plain_dp_sgd(model_with(), batch_size), rtol=0, atol=1e-12)


class OnPlateau(Weighted):
    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)


class SplitOff(Weighted):
    def datasets(self):
        return Subset(DATA, range(16)), Subset(DATA, range(16, 24))


def final_of(task, folder, *settings):
    length = "training.batch_size=8", "training.max_steps=1", "training.dtype=float64"
    result = hpctrain.fit(task(), *QUIET, *FIXED, *length, f"run.dir={folder}", *settings)
    hpctrain.close(result.model)
    return result.summary["final"]


@pytest.mark.parametrize(
    ("task", "settings"),
    [
        slow(Weighted, ["checkpoint.keep_best=loss"]),
        slow(Weighted, ["training.early_stopping.patience=2"]),
        slow(Weighted, ["schedule.name=plateau"]),
        slow(OnPlateau, []),
    ],
)
def test_only_public_validation_data_steer_a_task(group, folder, task, settings):
    with pytest.raises(SettingsError, match=r"task's validation data.* set privacy\.public_holdout=true"):
        final_of(task, folder / "refused", *settings)
    assert "test_loss" in final_of(task, folder / "public", *settings, "privacy.public_holdout=true")


@pytest.mark.slow
def test_a_task_does_not_evaluate_a_part_of_its_private_data_set(group, folder):
    assert final_of(SplitOff, folder / "private") == {}
    assert "test_loss" in final_of(SplitOff, folder / "public", "privacy.public_holdout=true")
    assert "test_loss" in final_of(Weighted, folder / "apart")


@pytest.mark.slow
def test_a_restored_run_counts_the_steps_that_its_backup_lacks(group, folder, on_ranks):
    settings = *FIXED, "data.normalize=none", "model.kind=mlp", "schedule.name=constant"
    job(folder / "run", *settings, f"checkpoint.backup={folder / 'backup'}", "training.max_steps=2")
    job(folder / "run", *settings, 'checkpoint.backup=""', "training.max_steps=5")
    group.rank_group.once(lambda: shutil.rmtree(folder / "run"))
    summary, _ = job(folder / "run", *settings, f"checkpoint.backup={folder / 'backup'}", "training.max_steps=5")
    assert summary["privacy"]["steps"] == 2 + 3 + 3


@pytest.mark.parametrize(
    "settings",
    [
        "digits_cnn model.channels=[4] training.accumulate=2",
        slow("digits_mlp data.partition=hash parallel.shard=gradients training.class_weights=[9,1,1,1,1,1,1,1,1,1]"),
        slow("digits_mlp training.checkpoint_activations=true training.ema=0.5 training.clip_norm=1"),
        *map(
            slow, ["digits_rnn", "digits_gan", "digits_denoising", "burgers_unet data.grid=[16,16] parallel.domain=1"]
        ),
        slow("stdlib_gpt data.test_fraction=0 data.context=6 model.width=16 model.layers=1"),
    ],
)
def test_a_job_equals_that_of_one_rank(group, folder, on_ranks, repository, capsys, settings):
    name, *own = settings.split()
    own += [*FIXED, "training.max_steps=3", "training.batch_size=12", "training.dtype=float64"]
    file = repository / "jobs" / f"{name}.toml"
    summary, weights = job(folder / "all", *own, file=file)
    for _ in on_ranks(1):
        alone, expected = job(folder / "one", *own, "training.accumulate=1", file=file)
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-10)
        assert summary["privacy"] == alone["privacy"]
        is_layerwise = "computed alone" not in capsys.readouterr().out
        assert is_layerwise or name == "digits_rnn"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "lora"), [("gpt2", "{r=4,dropout=0.1}"), ("gpt2", "{}"), ("llama", "{}"), ("bert", "{r=4}")]
)
def test_a_pretrained_model_equals_that_of_single_samples(group, folder, on_ranks, kind, lora):
    for _ in on_ranks(1):
        save_model(folder / "model", kind)
        write_jsonl(folder / "a.jsonl", [{"text": text, "label": len(text) % 2} for text in texts(21)])
    own = [*FIXED, f"model.pretrained={folder / 'model'}", f"data.path={folder / 'a.jsonl'}"]
    own += [f"model.lora={lora}", f"data.cache_dir={folder / 'cache'}", "training.batch_size=9", "training.max_steps=3"]
    own += ["optimizer.name=sgd", "optimizer.lr=0.05"]
    own += ["task.kind=text_classification" if kind == "bert" else "task.kind=causal_lm"]
    _, weights = job(folder / "all", *own)
    for _ in on_ranks(1):
        torch.testing.assert_close(weights, job(folder / "one", *own, "training.accumulate=17")[1])


def test_a_restart_replays_and_files_reveal_no_samples(group, folder, on_ranks):
    own = "privacy.noise=0.5", "model.channels=[4]", "training.max_steps=4", "checkpoint.every_steps=2"
    own += ("training.dtype=float64",)
    summary, weights = job(folder, *own)
    assert summary["privacy"].keys() == {"epsilon", "delta", "noise", "sampling_rate", "steps", "accountant"}
    assert summary["final"].keys() == {"test_loss", "test_accuracy"}
    for _ in on_ranks(1):
        last = folder / "checkpoints" / "step-00000004"
        lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()][:4]
        assert {(line["loss"], line["accuracy"]) for line in lines} == {(None, None)}
        assert [line["samples_per_second"] * sum(line["seconds"].values()) for line in lines] == pytest.approx([64] * 4)
        assert lines[-1]["epsilon"] == summary["privacy"]["epsilon"]
        key = json.loads((folder / "privacy.key").read_text())
        for secret in key["secrets"][0], repr(key["fingerprint"]["samples"][0]):
            files = [path.name for path in folder.rglob("*") if path.is_file() and secret.encode() in path.read_bytes()]
            assert files == ["privacy.key"]
        shutil.rmtree(last)
        again, replayed = job(folder)
        torch.testing.assert_close(replayed, weights, rtol=0, atol=1e-12)
        assert again["privacy"] == summary["privacy"]
        shutil.rmtree(last)
        assert job(folder, "optimizer.lr=0.1")[0]["privacy"]["epsilon"] > summary["privacy"]["epsilon"]
        key = json.loads((folder / "privacy.key").read_text())
        (folder / "privacy.key").write_text(json.dumps({**key, "fingerprint": {"classes": 1}}))
        with pytest.raises(DataError, match="training data have changed"):
            job(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "arguments", "message"),
    [
        (partial(nn.BatchNorm1d, 3), {}, "4 is a BatchNorm1d"),
        (Remembering, {}, "changed the buffer 4.seen"),
        (Mixing, {}, "depends on other samples"),
        (partial(Recurrent, 3, 3), {}, "use hpctrain.forward_backward"),
        (nn.Identity, {"shuffle": False}, "this step is not private"),
        (nn.Identity, {"strategy": "local_sgd"}, "cannot be combined with privacy"),
        (nn.Identity, {"backward": lambda r, m, x, _: m(x).sum().backward()}, "gradient that is not private"),
        (nn.Identity, {"backward": lambda r, m, x, _: (r.mean(m(x)) + m(x).sum()).backward()}, "that is not private"),
        (nn.Identity, {"backward": lambda r, m, x, _: (m(x).sum() + r.mean(m(x))).backward()}, "that is not private"),
        (nn.Identity, {"backward": lambda r, m, x, _: (r.mean(m(x)) + r.mean(m(x))).backward()}, "one backward pass"),
        (nn.Identity, {"backward": lambda r, m, x, _: r.mean(m(x)).exp().backward()}, r"run.mean\(\) itself"),
        (nn.Identity, {"backward": lambda r, m, x, _: r.mean(m(x.repeat(2, 1))).backward()}, "exactly the samples"),
    ],
)
def test_a_loop_that_would_not_be_private_is_refused(group, folder, last, arguments, message):
    with pytest.raises((ModelError, SettingsError), match=message):
        script(folder, model_with(last), batch_size=24, **arguments)
