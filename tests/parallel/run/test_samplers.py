"""Samplers and costs give the batches of one process, on any ranks and wherever the run is stopped."""

from __future__ import annotations

import json
import random
import signal
from contextlib import suppress
from itertools import count, cycle, islice

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils import data

import hpctrain
from hpctrain.checks.samples.same_data import check_same_data
from hpctrain.run.loading import repeated_work
from hpctrain.run.loading.source_choice import check_sampling, sampler_passes

pytestmark = pytest.mark.most_ranks(3)
slow = pytest.mark.slow
QUIET = ("run.curves=false", "run.progress=none", "run.count_flops=false", "run.resume=auto")
NUMBERS = torch.arange(10)


class Buckets:
    """It shuffles in place, has batches of 1 to 4 samples, and counts its passes after the last one."""

    def __init__(self):
        self.order, self.rng, self.passes = [*range(10)], np.random.default_rng(1), 0

    def __iter__(self):
        self.rng.shuffle(self.order)
        rest = iter(self.order[self.passes :])
        while batch := [*islice(rest, self.rng.integers(1, 5))]:
            yield batch
        self.passes += 1


class Resumable:
    start = position = 0

    def __iter__(self):
        start, self.start = self.start, 0
        for number in range(start, 10):
            self.position = number + 1
            yield number

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.start = self.position = state["position"]


class Drawing:
    def __init__(self, draw):
        self.draw = draw

    def __iter__(self):
        return (self.draw() for _ in count())


def weighted():
    return data.WeightedRandomSampler(torch.ones(10), 9, generator=torch.Generator().manual_seed(3))


def by_epoch():
    return data.DistributedSampler(NUMBERS, 1, 0)


def in_fours(sampler):
    return {"batch_size": 4, "sampler": sampler}


def steer(loader, epoch):
    if hasattr(loader.sampler, "set_epoch"):
        loader.sampler.set_epoch(7 * epoch)
    if isinstance(loader.batch_sampler, list):
        random.Random(epoch).shuffle(loader.batch_sampler)


def learn(loader, batch):
    if hasattr(loader.sampler, "weights"):
        loader.sampler.weights[batch] *= 0.3


def script(folder, options, stop_at=0):
    batches = []
    with suppress(SystemExit), hpctrain.Run("test", *QUIET, dir=folder) as run:
        loader = run.loader(NUMBERS, **options)
        for epoch in run.epochs(3):
            steer(loader, epoch)
            for batch in loader:
                parts = run.world.comm.gather_objects([] if loader.is_filler else batch.tolist())
                batches.append(sorted(number for part in parts for number in part))
                learn(loader, batches[-1])
                if run.num_steps + 1 == stop_at:
                    signal.raise_signal(signal.SIGUSR1)
                run.step()
    return batches


@pytest.mark.parametrize("stop_at", [5, pytest.param(3, marks=slow), pytest.param(4, marks=slow)])
@pytest.mark.parametrize(
    "options",
    [
        lambda: in_fours(weighted()),
        pytest.param(lambda: {"batch_sampler": Buckets()}, marks=slow),
        pytest.param(lambda: {"batch_sampler": Buckets(), "num_workers": 1}, marks=slow),
        pytest.param(lambda: {"batch_sampler": [[1], [2, 3, 4], [5, 5]]}, marks=slow),
        pytest.param(lambda: in_fours(Resumable()), marks=slow),
        pytest.param(lambda: in_fours(by_epoch()), marks=slow),
    ],
)
def test_a_resumed_loop_has_the_batches_of_a_data_loader(on_ranks, folder, options, stop_at):
    plain, expected = data.DataLoader(NUMBERS, **options()), []
    for epoch in range(3):
        steer(plain, epoch)
        for batch in plain:
            expected.append(sorted(batch.tolist()))
            learn(plain, expected[-1])
    assert script(folder, {**options(), "cost": NUMBERS}, stop_at) == expected[:stop_at]
    for _ in on_ranks(1):
        assert script(folder, options()) == expected[stop_at:]


def drawn(sampler, notes, start=0, state=None, key=0):
    passes = sampler_passes(NUMBERS, sampler, None, 4, seed=0, note=notes.append)
    passes.keep_in_checkpoints()
    return [*islice(passes.batches(key, key, start, state), 3)]


def test_an_endless_sampler_resumes_from_an_older_batch_and_leaves_the_generators_alone():
    notes, before, sampler = [], random.getstate(), Drawing(lambda: random.getrandbits(30))
    first = drawn(sampler, notes)
    assert random.getstate() == before
    random.random()
    assert drawn(sampler, notes, 1, first[0].state())[0].indices.tolist() == first[1].indices.tolist()
    assert drawn(sampler, notes, key=1)[0].indices.tolist() != first[0].indices.tolist()
    assert not notes


@pytest.mark.parametrize(("version", "checksum"), [(1, 1467633772), (2, 2073346898)])
def test_a_stored_state_is_loaded(version, checksum):
    begin = {
        "version": version,
        "given_epochs": {},
        "values": {"sampler.sampler": ([4, 3, 2, 1, 0], True)},
        "states": {},
    }
    notes, state = [], {"begin": begin, "checksum": checksum, "calls": 1, "now": None}
    (batch,) = drawn([0, 1, 2, 3, 4], notes, 1, state)
    assert (batch.first_id, batch.indices.tolist()) == (4, [0])
    assert drawn([0, 1, 2, 3, 4], notes, 2, batch.state()) == []
    assert not notes


def test_what_cannot_be_resumed_is_noted():
    notes, sampler = [], Drawing(count().__next__)
    drawn(sampler, notes, 1, drawn(sampler, notes)[0].state())
    drawn(cycle([1, 2]), notes)
    assert "does not repeat" in notes[0]
    assert "keeps an iterator" in notes[1]


@pytest.mark.parametrize("seconds", [0.001, 10])
def test_a_slow_sampler_is_noted_once_on_several_ranks(group, monkeypatch, seconds):
    notes, draws = [], []
    monkeypatch.setattr(repeated_work, "perf_counter", lambda: repeated_work._START + seconds * len(draws))
    passes = sampler_passes(NUMBERS, Drawing(lambda: draws.append(0) or 0), None, 4, seed=0, note=notes.append)
    passes.agree(group)
    assert len([*islice(passes.batches(0, 0, 0, None), 40)]) == 40
    assert sum("batch_sampler" in note for note in notes) == (seconds > 1 and group.size > 1)


class Noisy:
    def __getitem__(self, name):
        return f"{name} {random.random()}"


def test_repeats_differ_and_costs_balance(folder):
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        (batch,) = run.loader(Noisy(), 6, sampler=["a"] * 6)
        assert len({text for part in run.world.comm.gather_objects(batch) for text in part}) == 6
        (batch,) = run.loader(NUMBERS, 10, cost=lambda index: 100 if index == 3 else 1)
        parts = run.world.comm.gather_objects(batch.tolist())
        assert sorted(number for part in parts for number in part) == [*range(10)]
        assert len(parts) == 1 or parts[0] == [3]


def test_refusals(folder):
    with pytest.raises(hpctrain.SettingsError, match="Poisson"):
        check_sampling(NUMBERS, [1], None, None, is_private=True)
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        for options, message in [
            (in_fours(data.DistributedSampler(NUMBERS, 2, 0)), "num_replicas=2"),
            ({**in_fours([1]), "shuffle": True}, "omit shuffle"),
            ({"batch_size": 4, "batch_sampler": [[1]]}, "omit batch_size"),
            ({"batch_sampler": [1]}, "as sampler instead"),
            ({"batch_size": 4, "cost": [1]}, "1 numbers for 10"),
            ({"batch_size": 4, "cost": [-1] * 10}, "not negative"),
            (in_fours([]), "gives no batch"),
        ]:
            with pytest.raises(hpctrain.InputError, match=message):
                list(run.loader(NUMBERS, **options))


@pytest.mark.mpi(min_size=2)
def test_what_differs_between_ranks_is_refused(group, folder):
    for dataset in (data.Subset(NUMBERS, [group.rank]), data.TensorDataset(NUMBERS + 0.5 * group.rank)):
        with pytest.raises(hpctrain.DataError, match="rank 1 differs"):
            check_same_data(dataset, group, {}, pytest.fail)
    check_same_data(NUMBERS + group.rank, group, {}, pytest.fail, with_content=False)
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        with pytest.raises(hpctrain.DataError, match="different batches"):
            run.loader(NUMBERS, 4, sampler=[group.rank])
        loader = run.loader(NUMBERS, 4, sampler=[0] * 4)
        loader.sampler[0] = group.rank
        for _ in loader:
            with pytest.raises(hpctrain.DataError, match="different batches"):
                run.step()


class OnNode(data.Dataset):
    def __init__(self, rank):
        self.rank, self.rng, self.files = rank, random.Random(rank), {}

    def __len__(self):
        return 10**12

    def __getitem__(self, index):
        self.files["data"] = "open"
        return f"/node{self.rank}/{index}", 1 + 1e-7 * self.rank, self.rng.random(), torch.rand(2)


@pytest.mark.mpi(min_size=2)
def test_entries_that_are_no_part_of_the_samples_get_a_note(group):
    dataset, notes = OnNode(group.rank), []
    dataset.folders = ["/data", f"/tmp/{group.rank}"]
    check_same_data(dataset, group, {}, notes.append)
    assert [(note.id, "dataset.folders" in note) for note in notes] == [("samples-read-to-compare", True)]
    assert dataset.rng.random() == random.Random(group.rank).random()


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=slow)])
def test_the_check_of_the_data_allows_noise_and_leaves_no_trace(group, workers):
    dataset, before = OnNode(group.rank), torch.manual_seed(group.rank).get_state()
    check_same_data(dataset, group, {"num_workers": workers}, pytest.fail)
    assert not dataset.files
    assert dataset.rng.random() == random.Random(group.rank).random()
    assert torch.equal(torch.get_rng_state(), before)


POINTS = torch.randn(10, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
PAIRS = data.TensorDataset(POINTS[:, :2], POINTS[:, 2])


class Sampled(hpctrain.Task, hpctrain.Callback):
    stop_at = 0

    def __init__(self, kind):
        self.kind = kind

    def model(self):
        return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1))

    def datasets(self):
        return PAIRS, PAIRS

    def loader_options(self, dataset):
        return {
            "buckets": {"batch_sampler": Buckets(), "cost": NUMBERS},
            "weighted": {"sampler": weighted()},
            "epochs": {"sampler": by_epoch()},
            "cost": {"cost": NUMBERS**2},
        }[self.kind]

    def loss(self, outputs, batch):
        return (outputs[:, 0] - batch[1]) ** 2

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)

    def callbacks(self):
        return [self]

    def on_step(self, run, model, metrics):
        if run.num_steps == self.stop_at:
            signal.raise_signal(signal.SIGUSR1)


def plain_loss(task):
    torch.manual_seed(0)
    model, options = task.model().double(), task.loader_options(PAIRS)
    options.pop("cost", None)
    optimizer, loader = task.optimizer(model), data.DataLoader(PAIRS, 1 if task.kind == "buckets" else 4, **options)
    batches = []
    for epoch in range(4):
        if task.kind == "epochs":
            loader.sampler.set_epoch(epoch)
        batches.extend(iter(loader.batch_sampler))
    for indices in batches[:9]:
        optimizer.zero_grad()
        task.loss(model(PAIRS[indices][0]), PAIRS[indices]).mean().backward()
        optimizer.step()
    return task.loss(model(PAIRS[:][0]), PAIRS[:]).mean().item()


@slow
@pytest.mark.parametrize(
    ("kind", "stop_at", "settings"),
    [
        ("buckets", 5, ("training.max_steps=9", "training.micro_batches=2", "data.workers=1")),
        ("weighted", 3, ("training.epochs=3",)),
        ("epochs", 4, ("training.epochs=3",)),
        ("cost", 4, ("training.epochs=3", "data.shuffle=false")),
    ],
)
@pytest.mark.parametrize("is_pipeline", [False, True])
def test_a_resumed_task_equals_a_plain_process(group, on_ranks, folder, kind, stop_at, settings, is_pipeline):
    stages = 2 if is_pipeline and group.size == 2 else 1
    settings = (*QUIET, *settings, "training.dtype=float64", "training.batch_size=4", f"run.dir={folder}")
    task = Sampled(kind)
    task.stop_at = stop_at
    with pytest.raises(SystemExit, match="75"):
        hpctrain.fit(task, *settings, f"parallel.pipeline={stages}")
    for _ in on_ranks(1):
        hpctrain.fit(Sampled(kind), *settings, "parallel.pipeline=1")
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["final"]["test_loss"] == pytest.approx(plain_loss(task), rel=1e-12)
