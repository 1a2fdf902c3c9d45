"""Flows by a formula are those of the equation."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from hpctrain.data.open import open_data
from hpctrain.data.sources.burgers import VISCOSITY, Burgers, draw_waves, velocity
from hpctrain.errors import DataError
from hpctrain.job.settings import Data
from hpctrain.layout.slabs import DomainPart


def test_they_solve_the_equation() -> None:
    """By differences on a grid far finer than its pixels."""
    waves, step, moment = draw_waves(3, (128, 96)), 0.01, 1e-4
    places = np.arange(40) * step + 7, np.arange(30) * step + 9
    before, now, after = (velocity(*waves, *places, 0.1 + shift) for shift in (-moment, 0.0, moment))
    change = (after - before) / (2 * moment)
    down, right = (np.gradient(now, step, axis=axis) for axis in (1, 2))
    carried = now[0] * down + now[1] * right
    spread = np.gradient(down, step, axis=1) + np.gradient(right, step, axis=2)
    inside = np.s_[:, 2:-2, 2:-2]
    np.testing.assert_allclose((change + carried)[inside], (VISCOSITY * spread)[inside], atol=1e-3 * abs(change).max())
    assert abs(carried).max() > 0.1 * abs(change).max()


def test_samples_are_the_same_whoever_reads_them() -> None:
    source = Burgers(32, 16)
    inputs, targets = source.read(np.array([5, 2]))
    assert inputs.shape == targets.shape == (2, 2, 32, 16)
    np.testing.assert_array_equal(source.read(np.array([2]))[1], targets[1:])


def test_a_job_gets_fields_as_targets() -> None:
    settings = Data(source="burgers", grid=[16, 32], normalize="none")
    data = open_data(settings, dtype="float32", rank=0, size=1, gather=lambda value: [value])
    assert data.train.num_classes is None
    assert data.train.num_outputs == 2 * 16 * 32
    assert data.train.read(np.arange(3))[1].shape == (3, 2 * 16 * 32)


@pytest.mark.parametrize("is_file", [False, True])
def test_a_rank_reads_its_rows_alone(is_file: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Normalised as the whole fields are."""
    monkeypatch.setattr("hpctrain.data.prepared_samples.SMALL_BYTES", 0)
    settings = Data(source="burgers", grid=[24, 16])
    if is_file:
        inputs, targets = Burgers(24, 16).read(np.arange(20))
        np.savez(tmp_path / "flows.npz", x=inputs, y=targets)
        settings = Data(source="npy", path=str(tmp_path / "flows.npz"))
    data = open_data(settings, dtype="float32", rank=0, size=1, gather=lambda value: [value])
    domain = DomainPart(1, 2, range(12, 24), 24, gives_rows=True)
    found = data.part(domain).train
    assert not found.reader.has_memory
    assert found.reader.reader.share.source.input_shape == (2, 12, 16)
    ids = np.array([7, 3])
    for part, expected in zip(found.read(ids), domain.cut(*data.train.read(ids)), strict=True):
        np.testing.assert_array_equal(part, expected)


def test_a_small_grid_is_refused() -> None:
    settings = Data(source="burgers", grid=[8, 32])
    with pytest.raises(DataError, match=r"data.grid is \[8, 32\]"):
        open_data(settings, dtype="float32", rank=0, size=1, gather=lambda value: [value])
