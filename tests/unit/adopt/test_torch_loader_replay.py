"""A resumed pass over a DataLoader gives the batches of an undisturbed one."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hpctrain.adopt.torch_loader_replay import LoaderReplay, generator_states, set_generator_states
from hpctrain.errors import SettingsError
from hpctrain.run.saving.state_tree import decode, encode


class NoisySamples(Dataset):
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return index + torch.rand(()) + self.rng.random()


class ShuffledStream(IterableDataset):
    def __iter__(self):
        left = [*range(8)]
        while left:
            yield left.pop(random.randrange(len(left)))


class CountingLoader:
    count = 0

    def __iter__(self):
        while True:
            self.count += 1
            yield torch.tensor(self.count)
            if self.count % 4 == 0:
                return

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


LOADERS = {
    "shuffled": lambda: DataLoader(NoisySamples(), 2, shuffle=True),
    "generator": lambda: DataLoader(NoisySamples(), 2, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "stream": lambda: DataLoader(ShuffledStream(), 2),
    "stateful": CountingLoader,
    "workers": lambda: DataLoader(NoisySamples(), 2, shuffle=True, num_workers=2),
    "persistent": lambda: DataLoader(range(8), 2, shuffle=True, num_workers=1, persistent_workers=True),
}
KINDS = [pytest.param(kind, marks=[pytest.mark.slow] * (kind in ("workers", "persistent"))) for kind in LOADERS]


def train(batches):
    return [(batch.tolist(), torch.rand(()).item()) for batch in batches]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("reads_ahead", [False, True])
@pytest.mark.parametrize(("epoch", "done"), [(0, 1), (1, 3)])
def test_the_rest_and_the_next_pass_are_as_undisturbed(kind, reads_ahead, epoch, done):
    notes = []
    first, second = (LoaderReplay(LOADERS[kind](), notes.append, reads_ahead=reads_ahead) for _ in range(2))
    for _ in range(epoch):
        train(first)
    batches = iter(first)
    used = train(next(batches) for _ in range(done))
    state, generators = decode(encode([first.state_dict(), generator_states()], "state").get)
    expected = train(batches) + train(first)

    second.resume(state)
    set_generator_states(generators)
    batches = iter(second)
    if reads_ahead:
        assert next(batches).tolist() == used[-1][0]
    assert train(batches) + train(second) == expected
    assert (notes, second.difference) == ([], None)


class Resampled(DataLoader):
    """It reads through another loader, which a callback replaces in each epoch."""

    def __init__(self, first):
        super().__init__(range(8))
        self.inner = DataLoader(range(first, first + 8), 2)

    def __iter__(self):
        return iter(self.inner)


def test_another_first_batch_is_a_difference_unless_only_a_restored_data_set_explains_it():
    def difference(first, second, change=lambda loader: None):
        replay, resumed = LoaderReplay(first, print), LoaderReplay(second, print)
        next(iter(replay))
        change(second)
        resumed.resume(replay.state_dict())
        return resumed.difference

    assert difference(Resampled(0), Resampled(0)) is None
    assert difference(Resampled(0), Resampled(1))[0] == "the batches of this epoch"
    assert difference(*(DataLoader([0, 1, 2]) for _ in range(2)), lambda loader: loader.dataset.reverse()) is None


@pytest.mark.slow
def test_persistent_workers_that_draw_are_a_difference():
    first, second = (
        LoaderReplay(DataLoader(NoisySamples(), 2, num_workers=1, persistent_workers=True), print) for _ in range(2)
    )
    train(first)
    second.resume(first.state_dict(), in_pass=False)
    assert "persistent workers" in second.difference[0]


def test_a_stream_that_shares_a_generator_is_noted_and_a_shorter_one_refused():
    notes = []
    replay = LoaderReplay(LOADERS["stream"](), notes.append)
    for _ in zip(range(3), replay, strict=False):
        random.getrandbits(4096)
    state = replay.state_dict()
    replay.resume(state)
    assert "global generator of python" in notes[0]
    with pytest.raises(SettingsError, match="at batch 3"):
        LoaderReplay(DataLoader(ShuffledStream(), 4), notes.append).resume(state)


class GuardedSamples(Dataset):
    forbidden = ()

    def __len__(self):
        return 12

    def __getitem__(self, index):
        assert index not in self.forbidden
        return index


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("reads_ahead", [False, True])
def test_used_batches_are_not_read_without_workers_or_for_long(monkeypatch, workers, reads_ahead):
    monkeypatch.setattr("hpctrain.adopt.torch_loader_replay._MOST_SECONDS_TO_READ", 0)
    notes = []
    replay = LoaderReplay(DataLoader(GuardedSamples(), num_workers=workers), notes.append, reads_ahead=reads_ahead)
    assert 9 in replay  # which reads up to there
    replay.loader.dataset.forbidden = range(3, 9)
    replay.resume(replay.state_dict())
    assert [*map(int, replay)] == [*range(10 - reads_ahead, 12)]
    assert len(notes) == workers
