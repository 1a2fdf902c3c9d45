"""The notes on unequal parts of a batch, and on waiting for data."""

from types import SimpleNamespace

import pytest

from hpctrain.train import data_advice
from hpctrain.train.data_advice import DataWaits, notes_on_unequal_parts


@pytest.mark.parametrize(
    ("num_held", "batch_size", "shuffle", "expected"),
    [
        ([10**4] * 64, 32 * 64, True, "about 46 in place of 32"),
        ([10**7] * 512, 4096 * 512, True, ""),
        ([10**4] * 2, 1024, True, ""),
        ([10**4] * 2, 1024, False, "about 1,024 in place of 512"),
        ([20] * 8, 1000, True, ""),
        ([1, 0, 0], 8, True, ""),
    ],
)
def test_parts_are_unequal_if_the_fullest_has_a_tenth_more(num_held, batch_size, shuffle, expected):
    note = "".join(notes_on_unequal_parts(num_held, batch_size, 10**6, shuffle=shuffle))
    assert expected in note
    assert bool(note) == bool(expected)


@pytest.mark.parametrize(
    ("launcher", "num_usable", "workers", "waits", "ending"),
    [
        ("srun", 16, 0, [0.1] * 50, "50% of the time, and a rank reads with 1 of its 16 cores: set data.workers=16"),
        ("srun", 16, 4, [0.0] * 5000 + [0.1] * 200, "4 of its 16 cores: set data.workers=16"),
        ("mpirun", 1, 16, [0.1] * 50, "mpirun --bind-to none"),
        ("srun", 16, 16, [0.1] * 50, ""),
        ("srun", 1, 0, [0.1] * 50, ""),
        ("srun", 16, 0, [9.0] + [0.01] * 500, ""),
    ],
)
def test_waiting_for_data_is_noted_once_if_cores_are_idle(monkeypatch, launcher, num_usable, workers, waits, ending):
    monkeypatch.setattr(data_advice, "cores_of_node", lambda: 64)
    monkeypatch.setattr(data_advice, "usable_cores", lambda: range(num_usable))
    world = SimpleNamespace(group=SimpleNamespace(local_size=4), launcher=SimpleNamespace(name=launcher))
    notes = []
    watch = DataWaits(world, workers, notes.append)
    for seconds in waits:
        watch.add({"data": seconds, "compute": 0.1})
    assert len(notes) == bool(ending)
    assert "".join(notes).endswith(ending)
