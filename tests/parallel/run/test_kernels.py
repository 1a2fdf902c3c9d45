"""`run.kernels` in jobs, scripts and later commands: who gets oneDNN, and that only the rounding changes."""

from __future__ import annotations

import json

import pytest
import torch
from support.onednn import onednn_calls  # noqa: F401
from support.result_tasks import command
from torch import nn

import hpctrain
from hpctrain.run.start.load import load_continued
from hpctrain.torch_support import kernels
from hpctrain.train import fit
from hpctrain.train.run import run_job, run_of

QUIET = "run.curves=false", "run.progress=none"
ONEDNN = "oneDNN for large float32 matrices, else MKL"


def network():
    return nn.Sequential(*(nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 256)) for _ in range(2)))


class Wide(hpctrain.Task):
    """Each sample has 128 rows, so that even one makes a large product."""

    def model(self):
        return network()

    def datasets(self):
        samples = torch.randn(16, 128, 256) @ torch.randn(256, 256) / 16
        return [(x,) for x in samples[:12]], [(x,) for x in samples[12:]]

    def loss(self, outputs, batch):
        return (outputs - batch[0]).square().mean((1, 2))


@pytest.fixture
def calls(onednn_calls):  # noqa: F811
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield onednn_calls
    torch.set_num_threads(threads)


def train(folder, *settings):
    """Returns the header."""
    world = fit.joined_world()
    common = f"task.factory={__name__}:Wide", "training.batch_size=6", "optimizer.name=sgd", "optimizer.lr=1.0"
    common += "schedule.name=constant", "training.max_steps=2", f"run.dir={folder}"
    loaded = load_continued(None, [*QUIET, *common, *settings], world.group.size)
    run = run_of(loaded.job, world)
    run_job(run, loaded)
    return run.info


def weights_of(folder):
    return hpctrain.load_model(folder).module.state_dict()


def test_an_older_run_keeps_torch_unless_it_is_told_otherwise(world, folder, calls):
    def forget_setting():
        record = json.loads((folder / "job.json").read_text())
        del record["run"]["kernels"]
        record["format"] = 1
        (folder / "job.json").write_text(json.dumps(record))

    train(folder, "run.kernels=torch", "training.max_steps=1")
    world.ranks.once(forget_setting)
    assert command(world, "evaluate", folder) == 0
    assert train(folder, "run.resume=auto").products != ONEDNN
    assert not calls
    assert train(folder, "run.resume=auto", "run.kernels=auto", "training.max_steps=3").products == ONEDNN
    assert calls
    assert not kernels.uses_onednn()


@pytest.mark.parametrize(
    "setting",
    [
        "parallel.shard=none",
        "parallel.shard=parameters",
        "parallel.pipeline=2",
        "parallel.pipeline=2 parallel.schedule=zero_bubble",
        "training.accumulate=2",
        "training.checkpoint_activations=true",
        pytest.param("training.compile=true", marks=pytest.mark.slow),
    ],
)
def test_a_job_gets_the_updates_of_torch_s_kernels(group, folder, calls, setting):
    settings = [] if "pipeline" in setting and group.size % 2 else setting.split()
    train(folder / "torch", *settings, "run.kernels=torch")
    assert not calls
    assert train(folder / "auto", *settings).products == ONEDNN
    assert calls
    torch.testing.assert_close(weights_of(folder / "auto"), weights_of(folder / "torch"), rtol=0, atol=1e-7)


def test_a_built_in_model_gets_them_on_the_tensor_axis(group, folder, calls):
    common = "model.kind=mlp", "model.hidden=[1024,1024]", "training.batch_size=256", "optimizer.name=sgd"
    common += "training.max_steps=2", f"parallel.tensor={2 - group.size % 2}", *QUIET
    for value in ("torch", "auto"):
        assert not calls
        loaded = load_continued(None, [*common, f"run.kernels={value}", f"run.dir={folder / value}"], group.size)
        run_job(run_of(loaded.job, fit.joined_world()), loaded)
    assert calls
    torch.testing.assert_close(weights_of(folder / "auto"), weights_of(folder / "torch"), rtol=0, atol=1e-7)


def test_reproducible_jobs_have_the_same_bits_on_fewer_ranks_and_after_a_resume(world, folder, on_ranks, calls):
    settings = "training.reproducible=true", "training.micro_batches=3", "run.resume=auto"
    train(folder / "all", *settings)
    for _ in on_ranks(1):
        train(folder / "one", *settings, "training.max_steps=1")
        assert calls
    train(folder / "one", *settings)
    torch.testing.assert_close(weights_of(folder / "one"), weights_of(folder / "all"), rtol=0, atol=0)


@pytest.mark.outside_core
def test_private_gradients_are_those_of_torch_s_kernels(folder, calls):
    def gradients(value):
        torch.manual_seed(0)
        model, data = network(), torch.randn(4, 128, 256)
        settings = (
            f"run.kernels={value}",
            "privacy.noise=0.5",
            "privacy.clip_norm=0.01",
            "privacy.test_key=fixed",
            *QUIET,
        )
        with hpctrain.Run("private", *settings, dir=folder / value) as run:
            _, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 1.0), group=run.world)
            run.track(model=model, optimizer=optimizer)
            for _ in run.epochs(1):
                for x in run.loader(data, batch_size=4):
                    optimizer.zero_grad()
                    run.mean(model(x).square().mean((1, 2))).backward()
                    optimizer.step()
                    run.step()
        hpctrain.close(model)
        return model.state_dict()

    expected = gradients("torch")
    assert not calls
    torch.testing.assert_close(gradients("auto"), expected, rtol=0, atol=1e-8)
    assert any(fit.joined_world().ranks.gather(bool(calls)))


@pytest.mark.parametrize(("trained", "evaluated"), [("auto", ""), ("auto", "torch"), ("torch", "auto")])
def test_evaluate_accepts_a_run_of_either_kind(world, folder, calls, capsys, trained, evaluated):
    train(folder, f"run.kernels={trained}")
    calls.clear()
    capsys.readouterr()
    assert command(world, "evaluate", folder, *([f"run.kernels={evaluated}"] if evaluated else [])) == 0
    assert any(world.ranks.gather(bool(calls))) == ((evaluated or trained) == "auto")
    printed = capsys.readouterr().out
    assert "note" not in printed
    assert world.group.rank or ("with oneDNN" in printed) == ((evaluated or trained) == "auto")
    assert not kernels.uses_onednn()


@pytest.mark.parametrize(("engine", "library"), [("torch", "MKL"), ("numpy", "OpenBLAS")])
def test_the_main_job_is_too_small_for_the_kernels(group, folder, calls, engine, library):
    settings = *QUIET, f"model.engine={engine}", "training.max_steps=1", f"run.dir={folder}"
    loaded = load_continued(None, settings, group.size)
    run = run_of(loaded.job, fit.joined_world())
    run_job(run, loaded)
    assert run.info.products.partition(",")[0] == library


@pytest.mark.parametrize(
    ("setting", "is_used"),
    [("batch_per_rank=32", False), ("batch_per_rank=512", True), ("reproducible=true", True)],
)
def test_a_small_model_gets_them_only_for_large_batches_or_equal_bits(group, folder, calls, setting, is_used):
    settings = *QUIET, "model.kind=mlp", "model.hidden=[128,128]", f"training.{setting}", "training.max_steps=1"
    loaded = load_continued(None, [*settings, f"run.dir={folder}"], group.size)
    run = run_of(loaded.job, fit.joined_world())
    run_job(run, loaded)
    assert (run.info.products == ONEDNN) == is_used


def test_a_run_says_if_any_rank_had_too_many_shapes(group, folder, calls, monkeypatch):
    monkeypatch.setattr(kernels, "_MOST_SHAPES", 1 if group.rank == group.size - 1 else 100)
    train(folder)
    notes = fit.joined_world().ranks.once(lambda: json.loads((folder / "summary.json").read_text())["notes"])
    assert "many-shapes" in [note["id"] for note in notes]


def loop(folder, num_epochs, *settings):
    """Returns the header."""
    model = network()
    with hpctrain.Run("loop", *QUIET, "run.resume=auto", *settings, dir=folder) as run:
        _, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=run.world)
        run.track(model=model, optimizer=optimizer)
        loader = run.loader(torch.ones(8, 128, 256), batch_size=8)
        for _ in run.epochs(num_epochs):
            for x in loader:
                optimizer.zero_grad()
                run.mean(model(x).square().mean((1, 2))).backward()
                optimizer.step()
                run.step()
    hpctrain.close(model)
    return run.info


def has_advice(info):
    return any(getattr(note, "id", "") == "faster-kernels" for note in info.notes)


def test_a_script_keeps_torch_and_gets_one_note(folder, calls):
    assert not has_advice(loop(folder / "chosen", 1, "run.kernels=torch"))
    assert [has_advice(loop(folder / name, 1)) for name in ("first", "second")] == [True, False]
    assert not calls


def test_a_resumed_script_keeps_its_choice(folder, calls):
    assert loop(folder, 1, "run.kernels=auto").products == ONEDNN
    assert not kernels.uses_onednn()
    calls.clear()
    assert loop(folder, 2).products == ONEDNN
    assert calls


def test_the_choice_of_init_is_the_setting_of_a_run_that_names_none(world, folder, calls):
    hpctrain.init(kernels="auto")
    assert loop(folder / "torch", 1, "run.kernels=torch").products == "MKL"
    assert not calls
    assert loop(folder / "auto", 1).products == ONEDNN
    assert world.ranks.once(lambda: json.loads((folder / "auto/job.json").read_text()))["run"]["kernels"] == "auto"
    assert kernels.uses_onednn()
    with pytest.raises(hpctrain.SettingsError, match='must be "auto" or "torch"'):
        hpctrain.init(kernels="onednn")


def test_a_loop_without_a_run_gets_the_note_on_one_rank_and_no_warning(group, calls, capsys, recwarn):
    for _ in range(2):
        model = network()
        hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group)
        hpctrain.close(model)
    assert capsys.readouterr().err.count('init(kernels="auto")') == (group.rank == 0)
    assert not [warning for warning in recwarn if "oneDNN" in str(warning.message)]
