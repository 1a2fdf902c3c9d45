"""Early stopping, the best checkpoint, EMA, plateaus and initial weights: against torch, also when continued."""

from __future__ import annotations

import json
import signal

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import hpctrain
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import weight_arrays
from hpctrain.data.order import epoch_order
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

QUIET = ("run.curves=false", "run.progress=none", "run.resume=auto", "training.dtype=float64", "run.log_every=1")
TOKENS = torch.randint(0, 11, (38, 5), generator=torch.Generator().manual_seed(1))
TRAIN, TEST = TOKENS[:29], TOKENS[29:]
WATCHED = (
    *("training.batch_size=8", "training.epochs=30", "training.evaluate_every_steps=3", "training.ema=0.6"),
    *("optimizer.name=adam", "optimizer.lr=0.05", "schedule.name=plateau", "schedule.patience=1", "schedule.gamma=0.5"),
    *("training.early_stopping.patience=4", "checkpoint.keep_best=loss", "checkpoint.keep=1"),
)


class Net(nn.Module):
    def __init__(self, classes=11):
        super().__init__()
        self.embedding, self.head = nn.Embedding(11, 6), nn.Linear(6, classes)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6)) for _ in range(2))
        if classes == 11:
            self.head.weight = self.embedding.weight

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden)

    def tensor_placements(self):
        return {"blocks.*.0": hpctrain.column(), "blocks.*.2": hpctrain.row()}


class Noise(hpctrain.Task):
    """Random tokens, so the validation loss soon rises."""

    def __init__(self, *callbacks, classes=11):
        self._callbacks, self._classes = callbacks, classes

    def model(self):
        return Net(self._classes)

    def datasets(self):
        return TRAIN, TEST

    def inputs(self, batch):
        return batch[:, :-1]

    def loss(self, outputs, batch):
        return nn.functional.cross_entropy(outputs.transpose(1, 2), batch[:, 1:], reduction="none").mean(1)

    def derived_metrics(self, means):
        return {"skill": -means["loss"]}

    def callbacks(self):
        return self._callbacks


class StopAt(hpctrain.Callback):
    def __init__(self, step):
        self._step = step

    def on_step(self, run, model, metrics):
        if run.num_steps == self._step - 1 and run.world.rank == 0:
            signal.raise_signal(signal.SIGUSR1)


def plain(patience=4):
    """The last step, the best evaluation, the weights, their averages, and the norms of the gradients."""
    torch.manual_seed(0)
    task, model, losses, norms = Noise(), Net().double(), {}, []
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.6))
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1)
    batches = [ids for epoch in range(30) for ids in torch.from_numpy(epoch_order(29, 0, epoch)).split(8)]
    for step, ids in enumerate(batches, 1):
        optimizer.zero_grad()
        task.loss(model(TRAIN[ids, :-1]), TRAIN[ids]).mean().backward()
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), np.inf).item())
        optimizer.step()
        average.update_parameters(model)
        if step % 3 == 0:
            losses[step] = task.loss(average(TEST[:, :-1]), TEST).mean().item()
            plateau.step(losses[step])
            if step - (best := min(losses, key=losses.get)) == 3 * patience:
                return step, (best, losses[best]), model.state_dict(), average.module.state_dict(), norms
    raise AssertionError("it never stops")


def fit(task, folder, *settings):
    return hpctrain.fit(task, *QUIET, f"run.dir={folder}", *settings).summary


def job(world, folder, *settings):
    loaded = load_continued(None, [*QUIET, f"run.dir={folder}", *settings], world.group.size, by_mpi=True)
    world.comm.idle_barrier()
    run_job(run := run_of(loaded.job, world), loaded)
    return run.summary


def weights(folder, step, *, ema=True):
    checkpoint = Checkpoint(Folder(folder / "checkpoints"), f"step-{step:08d}")
    return {name: torch.from_numpy(checkpoint.read(key)) for name, key in weight_arrays(checkpoint, ema=ema).items()}


def logged(folder, key):
    return [line[key] for line in map(json.loads, (folder / "metrics.jsonl").read_text().splitlines()) if key in line]


def on(size, *settings):
    return [setting for setting in settings if size % 2 == 0 or not setting.endswith("=2")]


def assert_as_plain(summary, folder, patience=4):
    step, (best, value), last, averages, norms = plain(patience)
    assert (summary["status"], summary["steps"], summary["early_stopping"]["step"]) == ("completed", step, best)
    assert (summary["best"]["step"], summary["best"]["value"]) == (best, pytest.approx(value, rel=1e-9))
    assert sorted(Folder(folder / "checkpoints").names()) == [f"step-{number:08d}" for number in (best, step)]
    torch.testing.assert_close(weights(folder, step, ema=False), dict(last), rtol=0, atol=1e-9)
    torch.testing.assert_close(weights(folder, step), dict(averages), rtol=0, atol=1e-9)
    assert logged(folder, "gradient_norm") == pytest.approx(norms, rel=1e-8)


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("stop", "first", "second"),
    [
        (3, "parallel.shard=parameters", "parallel.pipeline=2"),
        (8, "parallel.pipeline=2", "parallel.tensor=2"),
        (13, "parallel.tensor=2", "parallel.shard=optimizer"),
        (12, "parallel.shard=gradients", "parallel.strategy=central"),
        (7, "parallel.strategy=parameter_server", "parallel.shard=parameters"),
        (15, "parallel.gradient_sync=node_shared", "training.reproducible=true"),
    ],
)
def test_a_task_equals_torch_when_it_is_continued_on_another_mesh(group, on_ranks, folder, stop, first, second):
    with pytest.raises(SystemExit, match="75"):
        fit(Noise(StopAt(stop)), folder, *WATCHED, *on(group.size, first))
    others = "parallel.shard=none", "parallel.tensor=1", "parallel.pipeline=1", "parallel.strategy=all_reduce"
    for part in on_ranks(2):
        settings = *others, "parallel.gradient_sync=auto", *on(part.group.size, second)
        assert_as_plain(fit(Noise(), folder, *settings), folder)


@pytest.mark.most_ranks(2)
def test_a_second_start_stays_stopped_and_more_patience_goes_on(folder):
    fit(Noise(), folder, *WATCHED, "training.max_steps=2")  # its evaluation is forgotten
    fit(Noise(), folder, "training.max_steps=0")
    assert_as_plain(fit(Noise(), folder), folder)
    assert_as_plain(fit(Noise(), folder, "training.early_stopping.patience=5"), folder, 5)


class Listener(hpctrain.Callback):
    def __init__(self):
        self.seen = []

    def on_evaluate(self, run, model, metrics):
        with hpctrain.consensus(model), torch.no_grad():
            self.seen.append((run.num_steps, metrics["test_loss"], model(TEST[:, :-1]).sum().item()))


@pytest.mark.many_cases
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "settings",
    [
        ("parallel.strategy=hogwild",),
        ("parallel.strategy=gossip",),
        ("parallel.strategy=local_sgd", "parallel.sync_every=5"),
        ("parallel.strategy=parameter_server", "parallel.consistency=asynchronous"),
        ("parallel.strategy=parameter_server", "parallel.dedicated_servers=true"),
        ("parallel.strategy=parameter_server", "parallel.dedicated_servers=true", "parallel.consistency=bounded"),
        ("training.dtype=float32", "training.precision=bf16_mixed"),
        ("training.dtype=float32", "training.precision=fp16_mixed", "parallel.shard=parameters"),
    ],
    ids=" ".join,
)
def test_other_strategies_evaluate_the_average_together_and_stop(group, folder, settings):
    with pytest.raises(SystemExit, match="75"):
        fit(Noise(StopAt(4)), folder, *WATCHED, *settings)
    summary = fit(Noise(listener := Listener()), folder, *settings)
    assert all(seen == listener.seen for seen in group.comm.gather_objects(listener.seen))
    assert listener.seen[-1][0] == summary["steps"] == summary["best"]["step"] + 12
    model = Net().double()
    model.load_state_dict(weights(folder, summary["best"]["step"]))
    tolerance = 1e-2 if "training.dtype=float32" in settings else 1e-9
    loss = Noise().loss(model(TEST[:, :-1]), TEST).mean().item()
    assert loss == pytest.approx(summary["best"]["value"], rel=tolerance)


@pytest.mark.many_cases
@pytest.mark.parametrize("engine", ["numpy", "torch"])
@pytest.mark.parametrize(
    "setting",
    [
        "parallel.shard=none",
        "parallel.shard=parameters",
        "parallel.tensor=2",
        "parallel.pipeline=2",
        "parallel.domain=2",
    ],
)
def test_a_built_in_job_has_the_results_of_one_rank(world, on_ranks, folder, engine, setting):
    common = f"model.engine={engine}", "training.ema=0.9", "training.evaluate_every_steps=2", "schedule.name=constant"
    job(world, folder / "parts", *common, "training.max_steps=3", *on(world.group.size, setting))
    found = job(world, folder / "parts", "training.max_steps=5", "checkpoint.keep_best=accuracy")
    job(
        world,
        folder / "next",
        "training.max_steps=1",
        "optimizer.lr=1e-300",
        *common[:1],
        *on(world.group.size, setting),
        f"training.initial_weights={folder / 'parts'}",
    )
    torch.testing.assert_close(weights(folder / "next", 1), weights(folder / "parts", 5), rtol=0, atol=1e-200)
    for one in on_ranks(1):
        assert found["final"] == pytest.approx(job(one, folder / "whole", *common, "training.max_steps=5")["final"])
        for ema in (True, False):
            torch.testing.assert_close(weights(folder / "parts", 5, ema=ema), weights(folder / "whole", 5, ema=ema))


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("setting", ["parallel.shard=parameters", "parallel.tensor=2", "parallel.pipeline=2"])
@pytest.mark.many_cases
def test_a_run_starts_from_a_file_with_a_new_head(group, folder, setting):
    torch.manual_seed(5)
    given = {name: tensor.bfloat16() for name, tensor in Net().state_dict().items() if name != "head.weight"}
    if group.rank == 0:
        save_file(given, folder / "w.safetensors")
    group.barrier()
    settings = f"training.initial_weights={folder / 'w.safetensors'}", "optimizer.lr=1e-300", *on(group.size, setting)
    fit(Noise(), folder / "tied", *settings, "training.max_steps=1")
    expected = {name: tensor.double() for name, tensor in given.items()}
    torch.testing.assert_close(weights(folder / "tied", 1), {**expected, "head.weight": expected["embedding.weight"]})
    misfit = r'missing there: head.weight; other shapes: head.bias \(\[11\] there, \[12\] here\).* = \["head.\*"\]'
    with pytest.raises(hpctrain.SettingsError, match=misfit):
        fit(Noise(classes=12), folder / "refused", *settings)
    fit(Noise(classes=12), folder / "new", *settings, "training.max_steps=1", "training.new_weights=[head.*]")
    if group.rank == 0:
        (folder / "w.safetensors").unlink()
    fit(Noise(classes=12), folder / "new", "training.max_steps=2")
    torch.manual_seed(0)
    head = Net(12).head.double().state_dict(prefix="head.")
    torch.testing.assert_close(weights(folder / "new", 2), {**expected, **head})


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("checkpoint.keep_best=rmse", "no such metric; it has test_loss, test_skill, train_loss, train_skill"),
        ("training.early_stopping.metric=skill", 'set training.early_stopping.mode to "min" or "max"'),
        ("training.early_stopping.patients=3", "has no entry patients; its entries: metric, patience"),
        ("training.early_stopping.patience=0", "patience is 0, but must be a whole number, at least 1"),
        ("training.initial_weights={}/old.pt", "is a pickle.* python -c .*old.safetensors"),
        ("training.initial_weights={}/old.safetensors", "is no safetensors file"),
        ("training.initial_weights={}", "has no checkpoint"),
        ("training.new_weights=[head.*]", "only works with training.initial_weights"),
    ],
)
def test_bad_settings_are_refused_on_all_ranks(group, folder, setting, message):
    for name in ("old.pt", "old.safetensors"):
        (folder / name).touch()
    with pytest.raises(hpctrain.SettingsError, match=message):
        fit(Noise(), folder / "run", setting.format(folder))


def script(folder, place, errors):
    with hpctrain.Run("best", *QUIET[:2], "checkpoint.keep_best=rmse", "checkpoint.keep=1", dir=folder) as run:
        model = nn.Linear(1, 1)
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=run.world)
        loader = run.loader(torch.ones(8, 1), batch_size=4)
        run.track(model=model, optimizer=optimizer)

        def log(here):
            if here == place and run.world.rank == 0:
                run.log(rmse=errors[run.num_steps])

        for _ in run.epochs((len(errors) - 1) // 2):
            for batch in loader:
                log("before")
                optimizer.zero_grad()
                run.mean(model(batch)[:, 0]).backward()
                optimizer.step()
                run.step()
                log("step")
            log("epoch")
    return run.summary["best"]


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(("place", "step"), [("step", 3), ("epoch", 2)])
def test_a_script_keeps_the_checkpoint_of_its_best_value(folder, place, step):
    errors = [9, 8, 3, 1, 4, 5, 6, 7, 3]
    for length in (5, 9):
        assert script(folder, place, errors[:length])["checkpoint"] == f"checkpoints/step-{step:08d}"
    assert (weights(folder, step)["bias"] - weights(folder, 8)["bias"]).item() == pytest.approx(0.1 * (8 - step))
    with pytest.raises(hpctrain.ModelError, match="has changed the weights since"):
        script(folder / "early", "before", errors)
