"""Costs, samplers and streams with the global batches of many replicas."""

from __future__ import annotations

from itertools import islice

import numpy as np
import pytest
import torch

from hpctrain.errors import DataError
from hpctrain.run.loading import repeated_work
from hpctrain.run.loading.batch_source import Replica
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.torch_sampler_passes import SamplerPasses
from hpctrain.run.loading.torch_stream_source import StreamSource


def parts_of(costs, num_replicas):
    return [SampleCosts(costs, None).places(range(len(costs)), number, num_replicas) for number in range(num_replicas)]


@pytest.mark.parametrize("kind", [np.array, torch.tensor, list])
def test_up_to_64_replicas_balance_together(kind):
    costs = np.random.default_rng(0).integers(9, size=200).tolist()
    expected = [[] for _ in range(64)]
    for place in sorted(range(200), key=lambda place: -costs[place]):
        min(expected, key=lambda part: (sum(costs[other] for other in part), len(part))).append(place)
    assert parts_of(kind(costs), 64) == [*map(sorted, expected)]
    with pytest.raises(DataError, match="sample 1 is nan"):
        parts_of(kind([1.0, np.nan]), 2)


@pytest.mark.parametrize(("num_replicas", "size"), [(65, 1), (67, 67), (131, 1000), (100, 3201)])
def test_groups_give_each_sample_to_one_replica(num_replicas, size):
    parts = parts_of(np.arange(size), num_replicas)
    assert sorted(place for part in parts for place in part) == [*range(size)]
    assert sum(map(bool, parts)) == min(size, num_replicas)
    assert max(map(sum, parts)) - min(map(sum, parts)) <= size


def drawn(batch):
    return next(SamplerPasses([batch], None, "list", 0, print).batches(0, 0, 0, None))


def test_indices_keep_their_types_and_have_their_own_checksums():
    batches = [[1, 2], [2, 1], [1, 2.5], [1, "2"], [1, 2**70], [True], ["a"], ["b"], [(1, 4)], [(1, 3)], [(1,), (1, 2)]]
    assert repr([drawn(batch).indices.tolist() for batch in batches]) == repr(batches)
    assert len({drawn(batch).checksum for batch in batches}) == len(batches)
    for batch in (range(1, 3), np.int32([1, 2]), [*np.uint8([1, 2])], torch.tensor([1, 2]), [*torch.tensor([1, 2])]):
        assert drawn(batch).checksum == drawn([1, 2]).checksum


class Slow:
    """A stream whose samples move a clock."""

    now = 0.0

    def __iter__(self):
        for number in range(3000):
            self.now += 0.01
            yield number


@pytest.mark.parametrize(
    "stored", [{"next": checksum([*range(600, 1200)])}, {"next": checksum([*range(600, 1200, 3)]), "stride": 3}]
)
def test_a_stream_resumes_with_either_checksum(stored):
    state = {"readers": [1, 1], "offset": 0, "places": {0: [{"batches": 1, "state": None, "start": None, **stored}]}}
    source = StreamSource(Slow(), 600, list, None, seed=0, rank=0, note=pytest.fail)
    assert next(source.batches(0, Replica(0, 300), 1, state)).data == [600, 900]


@pytest.mark.parametrize(
    ("num_replicas", "step_seconds", "num_steps", "divided", "num_notes"),
    [(4, 1, 30, False, 1), (1, 1, 30, False, 0), (4, 9, 30, False, 0), (4, 0, 4, False, 0), (2, 0, 60, True, 0)],
)
def test_a_stream_is_noted_if_dividing_it_saves_much(
    monkeypatch, num_replicas, step_seconds, num_steps, divided, num_notes
):
    stream, notes = Slow(), []
    monkeypatch.setattr(repeated_work, "perf_counter", lambda: repeated_work._START + stream.now)
    source = StreamSource(stream, 100, list, None, seed=0, rank=0, note=notes.append, divided=divided)
    for _ in islice(source.batches(0, Replica(0, num_replicas), 0, None), num_steps):
        stream.now += step_seconds
    assert ["divided=True" in note for note in notes] == [True] * num_notes
