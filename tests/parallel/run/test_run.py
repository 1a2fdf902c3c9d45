"""A script with `Run` equals one plain process, wherever it is stopped, and on whatever ranks it goes on."""

from __future__ import annotations

import json
import random
import signal
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, Subset, TensorDataset, default_collate

import hpctrain
from hpctrain.data.order import epoch_order

QUIET = ("run.curves=false", "run.progress=none")
LENGTH, BATCH, EPOCHS = 17, 8, 3  # the last batch has one sample
GENERATOR = torch.Generator().manual_seed(1)
DATA = TensorDataset(*(torch.randn(LENGTH, n, generator=GENERATOR, dtype=torch.float64) for n in (6, 2)))
PLACED = {"placements": {"0": hpctrain.column(), "2": hpctrain.row()}, "example_inputs": (DATA[:2][0],)}
MESHES = {
    "replicas": {},
    "shard_optimizer": {"shard": "optimizer"},
    "shard_parameters": {"shard": "parameters"},
    "tensor": {"tensor": 2, **PLACED},
    "pipeline": {"pipeline": 2, "micro_batches": 2},
}


def parts(width=8):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 2)).double()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return model, optimizer


def errors(outputs, targets):
    return ((outputs - targets) ** 2).mean(1)


def plain(width=8):
    """The weights, and the validation loss of each epoch, which also sets the learning rate."""
    model, optimizer = parts(width)
    scheduler, losses = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), []
    for epoch in range(EPOCHS):
        for ids in torch.from_numpy(epoch_order(LENGTH, 0, epoch)).split(BATCH):
            optimizer.zero_grad()
            errors(model(DATA[ids][0]), DATA[ids][1]).mean().backward()
            optimizer.step()
        scheduler.step()
        losses.append(errors(model(DATA.tensors[0]), DATA.tensors[1]).mean().item())
    return model.state_dict(), losses


def script(folder, *settings, mesh=(), stop_at=0, width=8):
    with hpctrain.Run("test", *QUIET, *settings, dir=folder) as run:
        model, optimizer = hpctrain.distribute(*parts(width), **{"group": run.world, **dict(mesh)})
        scheduler, losses = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), []
        loader, in_order = run.loader(DATA, BATCH), run.loader(DATA, BATCH, shuffle=False)
        run.track(scheduler=scheduler, optimizer=optimizer, model=model, losses=losses)
        for _ in run.epochs(EPOCHS):
            for inputs, targets in loader:
                optimizer.zero_grad()
                if "pipeline" in mesh:
                    loss = hpctrain.forward_backward(model, errors, inputs, targets)
                else:
                    (loss := run.mean(errors(model(inputs), targets))).backward()
                optimizer.step()
                if run.num_steps + 1 == stop_at and run.world.rank == run.world.size - 1:
                    signal.raise_signal(signal.SIGUSR1)
                run.step(loss=loss)
            scheduler.step()
            total = sum(run.sum(errors(hpctrain.predict(model, inputs), targets)) for inputs, targets in in_order)
            losses.append(float(total) / LENGTH)
            run.log(loss=losses[-1], epoch=7)
        return hpctrain.state_dict(model)["model"], losses


def assert_as_plain(found, width=8):
    weights, losses = plain(width)
    torch.testing.assert_close(dict(found[0]), dict(weights), rtol=0, atol=1e-12)
    assert found[1] == pytest.approx(losses, rel=1e-12)


def lines_of(folder):
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def fitting(name, size):
    return MESHES[name] if size % 2 == 0 or name not in ("tensor", "pipeline") else {}


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("first", "stop_at", "second"),
    [
        ("replicas", 4, "replicas"),
        ("replicas", 3, "pipeline"),  # the last batch of an epoch
        ("shard_optimizer", 5, "tensor"),
        ("shard_parameters", 1, "shard_optimizer"),
        ("tensor", 7, "shard_parameters"),
        ("pipeline", 8, "replicas"),
    ],
)
def test_a_stopped_script_goes_on_with_other_ranks(group, on_ranks, folder, first, stop_at, second):
    with pytest.raises(SystemExit) as stopped:
        script(folder, "run.log_every=1", mesh=fitting(first, group.size), stop_at=stop_at)
    assert stopped.value.code == 75
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["status"], summary["steps"]) == ("preempted", stop_at)
    for part in on_ranks(2 if group.size != 2 or second in ("tensor", "pipeline") else 1):
        assert_as_plain(script(folder, "run.log_every=1", mesh=fitting(second, part.group.size)))
    lines = lines_of(folder)
    assert [line["step"] for line in lines if "loss" in line] == [*range(1, 10)]
    assert [(line["step"], line["epoch"]) for line in lines if "test_loss" in line] == [(3, 0), (6, 1), (9, 2)]
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["status"] == "completed"
    assert summary["final"]["test_loss"] == pytest.approx(plain()[1][-1])


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_run_prunes_at_its_next_start(group, folder, monkeypatch, is_large):
    monkeypatch.setattr("hpctrain.run.saving.quick_stop.MOST_BYTES", 100 if is_large else 2**30)

    def kept_after_a_stop(step):
        with pytest.raises(SystemExit):
            script(folder, "checkpoint.keep=1", f"run.curves={str(is_large).lower()}", stop_at=step)
        return sorted(int(path.name[5:]) for path in folder.glob("checkpoints/step-*"))

    kept = [*map(kept_after_a_stop, (2, 4, 7))]
    assert kept == ([[2], [2, 4], [4, 7]] if is_large else [[2], [4], [7]])
    assert bool([*folder.glob("*.npz"), *folder.glob("*.png")]) != is_large
    if is_large:
        if group.rank == 0:
            file = folder / "checkpoints" / "step-00000007" / "model.safetensors"
            file.write_bytes(bytes(file.stat().st_size))
        assert kept_after_a_stop(8) == [4, 8]  # the damaged one has not displaced the one that was loaded
        assert (folder / "set-aside/1/checkpoints/step-00000007").is_dir()
    assert_as_plain(script(folder, "checkpoint.keep=1"))
    assert len([*folder.glob("checkpoints/step-*")]) == 1


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_shards_of_a_wide_model_are_written_by_their_ranks(apart, on_ranks, folder):
    script(folder, "training.max_steps=4", mesh={"shard": "parameters", "group": apart}, width=30_000)
    assert len([*folder.glob("checkpoints/step-00000004/optimizer-*.safetensors")]) == 2
    for _ in on_ranks(1):
        assert_as_plain(script(folder, width=30_000), 30_000)


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("limit", [3, 4])
def test_a_higher_step_limit_goes_on_and_a_complete_run_does_nothing(folder, limit):
    script(folder, f"training.max_steps={limit}")
    assert json.loads((folder / "summary.json").read_text())["steps"] == limit
    assert_as_plain(script(folder))
    assert_as_plain(script(folder))


class Augmented(Dataset):
    def __len__(self):
        return 10

    def __getitem__(self, index):
        return {"index": index, "drawn": torch.tensor([torch.rand(()), np.random.rand(), random.random()])}


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.most_ranks(2))])
def test_augmentation_depends_on_the_sample_and_leaves_the_generators_alone(group, on_ranks, folder, workers):
    def drawn(name, **options):
        with hpctrain.Run("test", *QUIET, dir=folder / name) as run:
            loader, found = run.loader(Augmented(), 4, **options), {}
            before = torch.get_rng_state(), random.getstate()
            for epoch in run.epochs(2):
                for batch in loader:  # a loop that does not communicate gets no filler
                    found |= {(epoch, int(i)): row.tolist() for i, row in zip(*batch.values(), strict=True)}
            assert torch.equal(before[0], torch.get_rng_state())
            assert before[1] == random.getstate()
            return [item for own in run.world.comm.gather_objects(found) for item in own.items()]

    everywhere = drawn("all", num_workers=workers)
    assert len(everywhere) == 20
    assert len({number for _, row in everywhere for number in row}) == 60
    for _ in on_ranks(1):
        assert dict(drawn("one")) == dict(everywhere)


def test_means_with_weights_have_the_gradient_of_the_global_batch(group, folder):
    sequences = [torch.arange(1.0, length + 1, dtype=torch.float64) for length in (3, 1, 5)]
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        model = nn.Linear(1, 1, bias=False).double()
        nn.init.constant_(model.weight, 2.0)
        model, _ = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group)
        for batch in run.loader(sequences, 3, collate_fn=list):
            sums = torch.stack([model(sequence[:, None]).sum() for sequence in batch])
            mean = run.mean(sums, torch.tensor([*map(len, batch)]))
            mean.backward()
    assert mean.item() == pytest.approx(2 * 22 / 9, rel=1e-14)
    assert model.weight.grad.item() == pytest.approx(22 / 9, rel=1e-14)


@pytest.mark.many_cases
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("shape", ["steps", "one step in each epoch", "endless", "two loaders", "two phases"])
@pytest.mark.parametrize("stop_at", [2, 5])
def test_loops_of_other_shapes_go_on_where_they_were(folder, shape, stop_at):
    def loop(name, stop_at):
        torch.manual_seed(3)
        with hpctrain.Run("test", *QUIET, dir=folder / name) as run:
            seen, own = [], np.random.default_rng(run.world.rank)
            run.track(seen=seen, own=own)
            large, small = run.loader(range(12), 4), run.loader(range(100, 104), 2)

            def step(*batches):
                seen.append([torch.rand(()).item(), own.random(), *(batch.tolist() for batch in batches)])
                if len(seen) == stop_at:
                    signal.raise_signal(signal.SIGTERM)
                run.step()

            def endless(loader):
                while True:
                    yield from loader

            if shape == "steps":
                for _ in run.steps(8):
                    step()
            elif shape == "one step in each epoch":
                for _ in run.epochs(8):
                    step()
            elif shape == "endless":
                batches = endless(large)
                for _ in run.steps(8):
                    step(next(batches))
            elif shape == "two loaders":
                batches = endless(small)
                for _ in run.epochs(3):
                    assert sum(1 for _ in large) == 3  # an evaluation
                    for batch in large:
                        step(batch, next(batches))
            else:
                for loader in (large, small):
                    for _ in run.epochs(1 + (loader is small)):
                        for batch in loader:
                            step(batch)
        return seen

    with pytest.raises(SystemExit):
        loop("stopped", stop_at)
    assert loop("stopped", 0) == loop("whole", 0)


class Counting(torch.optim.SGD):
    """Its state is a Python number, as in many optimizers outside of torch."""

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["count"] = count = self.state[parameter].get("count", 0) + 1
            parameter.data -= 0.1 * parameter.grad / count


@pytest.mark.most_ranks(2)
def test_several_models_an_average_and_an_optimizer_with_numbers_are_continued(group, folder):
    def gan(name, limit):
        with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder / name) as run:
            first, second, third = parts(), parts(4), parts(3)[0]
            third = third, Counting(third.parameters())
            trained = [
                hpctrain.distribute(*pair, group=group, gradient_sync="replicated") for pair in (first, second, third)
            ]
            average = torch.optim.swa_utils.AveragedModel(first[0])
            run.track(a=first[0], b=second[1], c=third[0], average=average)
            for _ in run.epochs(2):
                for inputs, targets in run.loader(DATA, BATCH):
                    for model, optimizer in trained:
                        optimizer.zero_grad()
                        run.mean(errors(model(inputs), targets)).backward()
                        optimizer.step()
                    average.update_parameters(first[0])
                    run.step()
        return [module.state_dict() for module in (first[0], second[0], third[0], average)]

    gan("stopped", 4)
    torch.testing.assert_close(gan("stopped", 0), gan("whole", 0), rtol=0, atol=0)


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_a_tracked_average_of_a_model_in_stages_is_resumed(group, folder):
    def train(name, limit, **mesh):
        with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder / name) as run:
            model, optimizer = hpctrain.distribute(*parts(), group=group, **mesh)
            average = torch.optim.swa_utils.AveragedModel(model)
            run.track(model=model, optimizer=optimizer, average=average)
            for _ in run.epochs(2):
                for inputs, targets in run.loader(DATA, BATCH):
                    optimizer.zero_grad()
                    hpctrain.forward_backward(model, errors, inputs, targets)
                    optimizer.step()
                    average.update_parameters(model)
                    run.step()
        state = hpctrain.state_dict(average)["model"]
        hpctrain.close(model)
        return state

    train("stopped", 2, pipeline=2)
    resumed = train("stopped", 0, pipeline=2)
    assert resumed["n_averaged"] == 6
    torch.testing.assert_close(resumed, train("replicas", 0), rtol=0, atol=1e-12)


class Broken(Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return 1 / (index - 2)


@pytest.mark.most_ranks(1)
@pytest.mark.parametrize(
    ("act", "message"),
    [
        (lambda run: run.track(best=0.5), r"best cannot be tracked, because a float has no state_dict"),
        (
            lambda run: run.track(state={"f": [print]}),
            r"state cannot be saved, because its state\['f'\]\[0\] is a builtin",
        ),
        (lambda run: run.mean(torch.tensor(1.0)), r"run.mean\(\) got a single number"),
        (lambda run: run.step(loss=torch.ones(3)), r"Tensor of shape \(3,\) as loss"),
        (lambda run: run.loader([1], 0), "batch_size is 0"),
        (lambda run: run.loader([1], 2, drop_last=True), "gives no batch"),
        (lambda run: run.loader([1], 1, in_order=False), "has no argument in_order"),
        (lambda run: [*run.loader(Broken(), 4)], r"rank 0 cannot read sample 2 of the Broken: ZeroDivisionError"),
        (lambda run: [*run.loader(Broken(), 4, num_workers=1)], r"rank 0 cannot read sample 2 .*test_run.py, line"),
        (lambda run: [*run.loader(Subset(Broken(), [2]), 1)], r"sample 0 of the Subset \(its indices\[0\] is the"),
        (lambda run: [*run.loader([torch.ones(1), torch.ones(2)], 2, collate_fn=default_collate)], "pads them"),
    ],
)
def test_bad_input_is_named_and_ends_the_run(folder, act, message):
    with pytest.raises(hpctrain.InputError, match=message), hpctrain.Run("test", *QUIET, dir=folder) as run:
        act(run)
    assert json.loads((folder / "summary.json").read_text())["status"] == "failed"


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"batch_size": 5}, "trained on 17 samples in shuffled batches of 8, and now on .* of 5"),
        ({"seed": 1}, "begun with seed 0"),
        ({"names": ("model",)}, "has the state of counts"),
        ({"width": 9}, "model cannot be loaded .* another model"),
        ({"is_early": True}, "after distribute"),
        ({"first_names": ("counts",)}, "lack a model that it has trained"),
    ],
)
def test_what_cannot_be_continued_is_refused_and_nothing_is_lost(group, folder, change, message):
    def short(limit, batch_size=BATCH, seed=None, names=("model", "counts"), width=8, is_early=False, **_):
        with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder, seed=seed) as run:
            model, optimizer = parts(width)
            if is_early:
                run.track(model=model)
            hpctrain.distribute(model, optimizer, group=group)
            run.track(**{name: {"model": model, "counts": []}[name] for name in names})
            for _ in run.epochs(2):
                for inputs, targets in run.loader(DATA, batch_size):
                    run.mean(errors(model(inputs), targets)).backward()
                    optimizer.step()
                    run.step()

    short(2, names=change.get("first_names", ("model", "counts")))
    with pytest.raises(hpctrain.InputError, match=message):
        short(4, **change)
    assert [path.name for path in Path(folder / "checkpoints").iterdir()] == ["step-00000002"]


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_a_filler_that_counts_is_reported(group, folder, capfd):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        for batch in run.loader(range(3), 2):
            group.all_reduce(batch.sum())
    assert ("got a filler" in capfd.readouterr().err) == (group.rank == 1)


@pytest.mark.most_ranks(2)
def test_settings_of_the_environment_take_precedence(folder, monkeypatch):
    monkeypatch.setenv("HPCTRAIN_SETTINGS", f"'run.dir={folder}/a b' training.max_steps=2")
    with suppress(SystemExit), hpctrain.Run("test", *QUIET, "training.max_steps=9", dir=folder / "own") as run:
        while True:
            run.step(loss=1.0)
    assert json.loads((folder / "a b" / "summary.json").read_text())["steps"] == 2
    with (
        pytest.raises(hpctrain.SettingsError, match=r"optimizer\.lr only works in jobs"),
        hpctrain.Run("a", "optimizer.lr=1"),
    ):
        pass


@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("limit", [2, 5])
def test_layers_that_are_unfrozen_on_the_way_are_continued(group, folder, limit):
    def tuned(name, limit):
        with hpctrain.Run("test", *QUIET, f"training.max_steps={limit}", dir=folder / name) as run:
            model, optimizer = parts()
            model[0].requires_grad_(False)
            hpctrain.distribute(model, optimizer, group=group, shard="optimizer")
            run.track(model=model, optimizer=optimizer)
            for epoch in run.epochs(3):
                model[0].requires_grad_(epoch > 0)
                for inputs, targets in run.loader(DATA, BATCH):
                    optimizer.zero_grad()
                    run.mean(errors(model(inputs), targets)).backward()
                    optimizer.step()
                    run.step()
            return hpctrain.state_dict(model)["model"]

    tuned("stopped", limit)
    tuned("stopped", 7)
    torch.testing.assert_close(tuned("stopped", 0), tuned("whole", 0), rtol=0, atol=1e-12)
