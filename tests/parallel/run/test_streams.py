"""IterableDatasets in scripts and tasks: each sample once, on any ranks and workers, wherever the run is stopped."""

from __future__ import annotations

import json
import os
import random
import signal
from itertools import count, islice

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset, get_worker_info

import hpctrain
from hpctrain.run.loading.batch_source import Replica
from hpctrain.run.loading.torch_stream_source import StreamSource

QUIET = ("run.curves=false", "run.progress=none")
LENGTH = 17


class Plain(IterableDataset):
    """It knows nothing of ranks and workers, and shuffles with a global generator."""

    def __iter__(self):
        return iter(torch.randperm(LENGTH).tolist())


class ByWorker(IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        return iter(range(LENGTH)[info.id :: info.num_workers] if info else range(LENGTH))


class ByRank(IterableDataset):
    def __iter__(self):
        return iter(range(LENGTH)[int(os.environ["RANK"]) :: int(os.environ["WORLD_SIZE"])])


class Files(IterableDataset):
    def __iter__(self):
        number, parts = hpctrain.stream_part()
        for file in [range(9), range(9, 10), range(10, LENGTH)][number::parts]:
            yield from file


class Counting(IterableDataset):
    """It counts its epochs itself, and its position is reset at the end."""

    def __init__(self):
        self.position = self.epoch = self.num_read = 0

    def __iter__(self):
        number, parts = hpctrain.stream_part()
        order = np.random.default_rng(self.epoch).permutation(LENGTH).tolist()[number::parts]
        while self.position < len(order):
            self.position, self.num_read = self.position + 1, self.num_read + 1
            yield order[self.position - 1]
        self.position, self.epoch = 0, self.epoch + 1

    def state_dict(self):
        return {"position": self.position, "epoch": self.epoch}

    def load_state_dict(self, state):
        self.position, self.epoch = state["position"], state["epoch"]


class StartsOnce(IterableDataset):
    """A loaded position holds for the next pass."""

    start = position = 0
    lag = 0

    def __iter__(self):
        start, self.start = self.start, self.start * self.is_sticky
        for number in range(start, LENGTH):
            self.position = number + 1 - self.lag
            yield number

    is_sticky = False

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.start = self.position = state["position"]


class StartsAlways(StartsOnce):
    is_sticky = True


class Lagging(StartsOnce):
    """Its state is one sample behind."""

    lag = 1

    def __iter__(self):
        yield from super().__iter__()
        self.position = 0


class Endless(IterableDataset):
    def __iter__(self):
        return (random.getrandbits(50) for _ in count())


def script(folder, dataset, *, stop_at=0, most=None, **options):
    """The global batches of two epochs, each sorted."""
    with hpctrain.Run("test", *QUIET, dir=folder) as run:
        loader, seen = run.loader(dataset, 4, **options), [[], []]
        next(iter(loader))  # as for the example inputs of a model
        run.track(seen=seen)
        for epoch in run.epochs(2):
            for batch in loader:
                own = run.world.comm.gather_objects([] if loader.is_filler else batch.tolist())
                assert run.sum(torch.ones(len(batch))) == loader.global_size
                seen[epoch].append(sorted(number for numbers in own for number in numbers))
                if run.num_steps + 1 == stop_at:
                    signal.raise_signal(signal.SIGUSR1)
                run.step()
                if loader.index + 1 == most:
                    break
    return seen


def stopped(folder, dataset, stop_at, **options):
    with pytest.raises(SystemExit, match="75"):
        script(folder, dataset, stop_at=stop_at, **options)


def assert_each_once(seen):
    assert [sorted(number for batch in epoch for number in batch) for epoch in seen] == [[*range(LENGTH)]] * 2


def notes_of(folder):
    return (folder / "logs" / "rank-0000.log").read_text()


@pytest.mark.many_cases
@pytest.mark.parametrize("stop_at", [2, 5, 7])  # the fifth is the last batch of an epoch
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", [Plain, ByWorker, ByRank, Files, Counting, StartsOnce, StartsAlways, Lagging])
def test_batches_of_a_stream_depend_on_neither_ranks_nor_workers_nor_stops(on_ranks, folder, kind, workers, stop_at):
    stopped(folder / "stopped", kind(), stop_at, num_workers=workers)
    for _ in on_ranks(1):
        seen = script(folder / "stopped", kind())
        assert_each_once(seen)
        assert seen == script(folder / "whole", kind())
        assert (seen[0] != seen[1]) == (kind in (Plain, Counting))
        assert "other samples" not in notes_of(folder / "stopped")


@pytest.mark.most_ranks(2)
def test_a_state_saves_reading_again(folder):
    stopped(folder, Counting(), 9)
    assert_each_once(script(folder, dataset := Counting()))
    assert dataset.num_read == 8 + 1  # the two batches of the look at the first one, and the last sample


@pytest.mark.many_cases
@pytest.mark.most_ranks(4)
@pytest.mark.parametrize("stop_at", [1, 3, 6])
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", [ByRank, Files, Counting])
def test_a_divided_stream_gives_each_sample_once_and_is_continued(folder, kind, workers, stop_at):
    options = {"divided": True, "num_workers": workers}
    stopped(folder / "stopped", kind(), stop_at, **options)
    seen = script(folder / "stopped", kind(), **options)
    assert_each_once(seen)
    assert seen == script(folder / "whole", kind(), **options)


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_a_divided_pass_begins_again_on_other_ranks_only_if_that_is_accepted(on_ranks, folder, monkeypatch):
    stopped(folder, Files(), 2, divided=True)
    for _ in on_ranks(1):
        with pytest.raises(hpctrain.InputError, match=r"used twice\. Resume with the earlier numbers"):
            script(folder, Files(), divided=True)
        monkeypatch.setenv("HPCTRAIN_SETTINGS", "data.changed=accept")
        first, second = script(folder, Files(), divided=True)
        assert_each_once([first[2:], second])
        assert "among 2 replicas, and now among 1 replica: its pass has to begin again" in notes_of(folder)


@pytest.mark.slow
@pytest.mark.most_ranks(2)
@pytest.mark.parametrize("options", [{}, {"divided": True, "num_workers": 2}])
def test_an_endless_stream_is_continued(folder, options):
    stopped(folder / "stopped", Endless(), 5, most=3, **options)
    seen = script(folder / "stopped", Endless(), most=3, **options)
    assert seen == script(folder / "whole", Endless(), most=3, **options)
    assert len({number for epoch in seen for batch in epoch for number in batch}) == 24


class Unseeded(IterableDataset):
    def __iter__(self):
        return iter(np.random.default_rng().integers(2**50, size=LENGTH).tolist())


@pytest.mark.most_ranks(1)
def test_a_stream_that_has_changed_is_continued_with_a_note(folder):
    stopped(folder, Unseeded(), 2)
    assert [*map(len, script(folder, Unseeded()))] == [5, 5]
    assert "other samples after batch 2 than before the run was stopped" in notes_of(folder)


class Yielding(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples())


@pytest.mark.mpi(min_size=2)
@pytest.mark.most_ranks(2)
def test_streams_that_do_not_what_is_assumed_are_refused(group, folder):
    late = Yielding(lambda: [*range(9), 9 + group.rank])
    with pytest.raises(hpctrain.DataError, match=r"gives the ranks other samples in batch 2.*divided=True"):
        script(folder / "a", late)
    with pytest.raises(hpctrain.DataError, match="gives the ranks other samples in batch 2"):
        script(folder / "b", Yielding(lambda: range(12 + group.rank)))
    with pytest.raises(hpctrain.DataError, match="gives several replicas the same samples"):
        script(folder / "c", ByWorker(), divided=True)


@pytest.mark.mpi(min_size=2)
def test_the_ranks_of_a_replica_count_once_and_must_read_the_same(group):
    replica = Replica(group.rank // 2, (group.size + 1) // 2)
    stream = Yielding(lambda: [replica.number, 7, group.rank])
    source = StreamSource(stream, replica.count, list, group, seed=0, rank=group.rank, note=print, divided=True)
    batches = source.batches(0, replica, 0, None)
    assert next(batches).global_size == next(batches).global_size == replica.count
    with pytest.raises(hpctrain.DataError, match=r"ranks of one replica read other samples .* in batch 2"):
        next(batches)


@pytest.mark.most_ranks(1)
@pytest.mark.parametrize(
    ("samples", "workers", "message"),
    [
        (lambda: (1 // (6 - n) for n in count()), 0, "rank 0 cannot read sample 6 of the Yielding: ZeroDivisionError"),
        (lambda: (1 // (6 - n) for n in count()), 1, "rank 0 cannot read sample 6 of the Yielding: ZeroDivisionError"),
        (lambda: range(get_worker_info().num_workers), 2, "several workers of rank 0 read the same samples"),
        (lambda: [get_worker_info().id], 2, "asked for the id of its worker, but not for their number"),
        (list, 0, "gives no batch"),
    ],
)
@pytest.mark.usefixtures("forked_workers")  # a lambda cannot be pickled
def test_bad_streams_are_named(folder, samples, workers, message):
    with pytest.raises(hpctrain.DataError, match=message):
        script(folder, Yielding(samples), num_workers=workers, divided=True)


# Tasks

POINTS = torch.randn(LENGTH, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64)


class Points(Counting):
    def __iter__(self):
        return ((POINTS[number, :2], POINTS[number, 2]) for number in super().__iter__())


class CountedPoints(Points):
    def __len__(self):
        return LENGTH


class DividedPoints(Points):
    divided = True


class Fit(hpctrain.Task, hpctrain.Callback):
    def __init__(self, kind, stop_at=0):
        self._kind, self._stop_at = kind, stop_at

    def model(self):
        return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1))

    def datasets(self):
        return self._kind(), self._kind()

    def loss(self, outputs, batch):
        return (outputs[:, 0] - batch[1]) ** 2

    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), 0.1)

    def callbacks(self):
        return [self]

    def on_step(self, run, model, metrics):
        if run.num_steps == self._stop_at:
            signal.raise_signal(signal.SIGUSR1)


def plain_loss(num_steps):
    """Batches of 12 and 5 samples: a divided stream has the same ones on 1 to 4 replicas."""
    torch.manual_seed(0)
    task, data = Fit(Points), Points()
    model = task.model().double()
    optimizer = task.optimizer(model)
    passes = (iter(torch.utils.data.DataLoader(data, 12)) for _ in count())
    for batch in islice((batch for batches in passes for batch in batches), num_steps):
        optimizer.zero_grad()
        task.loss(model(batch[0]), batch).mean().backward()
        optimizer.step()
    return task.loss(model(POINTS[:, :2]), (None, POINTS[:, 2])).mean().item()


def fit(folder, task, *settings):
    common = "training.dtype=float64", "training.batch_size=12", f"run.dir={folder}", "run.resume=auto"
    return hpctrain.fit(task, *QUIET, *common, *settings)


@pytest.mark.most_ranks(4)
@pytest.mark.parametrize(
    ("kind", "stop_at", "settings"),
    [
        (CountedPoints, 3, ("training.epochs=3", "training.micro_batches=2", "data.workers=1")),
        (Points, 2, ("training.max_steps=6",)),
        (Points, 2, ("training.max_steps=6", "parallel.balance=measured")),
        (DividedPoints, 3, ("training.max_steps=6",)),
    ],
)
def test_a_task_on_streams_equals_a_plain_process(group, on_ranks, folder, kind, stop_at, settings):
    with pytest.raises(SystemExit, match="75"):
        fit(folder, Fit(kind, stop_at), *settings)
    for _ in on_ranks(group.size if kind is DividedPoints else 1):
        fit(folder, Fit(kind), *settings)
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["steps"] == 6
    assert summary["final"]["test_loss"] == pytest.approx(plain_loss(6), rel=1e-12)


@pytest.mark.most_ranks(2)
def test_a_task_needs_a_length_or_a_step_limit(folder):
    with pytest.raises(hpctrain.SettingsError, match=r"set training\.max_steps, or give it a __len__"):
        fit(folder, Fit(Points))
