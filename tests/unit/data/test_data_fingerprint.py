"""Other data are told from the same: whatever file they lie in, and however many ranks read them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from hpctrain.data import fingerprint as fingerprints
from hpctrain.data.fingerprint import differences, differences_in_files, notes_on_comparison
from hpctrain.data.open import OpenedData
from hpctrain.data.order import hold_out

ROWS = [(0.1 * row, row % 7, "ab"[row % 2]) for row in range(200)]


def write(path: Path, rows: list[tuple[Any, ...]], columns: str = "a,b,label") -> str:
    path.write_text("\n".join([columns, *(",".join(map(str, row)) for row in rows)]) + "\n")
    return str(path)


@pytest.fixture
def fingerprint(open_one: Callable[..., OpenedData]) -> Callable[[str], Mapping[str, Any]]:
    return lambda path: open_one(source="csv", path=path, test_fraction=0.1).fingerprint


def test_it_is_that_of_the_data_alone(fingerprint: Callable, open_ranks: Callable, tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", ROWS)
    expected = fingerprint(path)
    assert differences(expected, fingerprint(write(tmp_path / "b.csv", ROWS))) == []
    for partition in ("auto", "hash", "batch"):
        for opened in open_ranks(3, "float32", source="csv", path=path, test_fraction=0.1, partition=partition):
            assert differences(expected, opened.fingerprint) == []
    assert differences({}, expected) == []  # of an older version


CHANGES: dict[str, tuple[Callable[[], tuple[list[Any], str]], list[str]]] = {
    "a name": (lambda: (ROWS, "a,c,label"), ["columns"]),
    "a class": (lambda: ([(a, b, "ac"["ab".index(c)]) for a, b, c in ROWS], "a,b,label"), ["classes", "samples"]),
    "one value": (
        lambda: ([(0.2, *ROWS[2][1:]) if row == 3 else its for row, its in enumerate(ROWS)], "a,b,label"),
        ["mean"],
    ),
    "the order": (lambda: (ROWS[::-1], "a,b,label"), ["samples"]),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_is_named(fingerprint: Callable, tmp_path: Path, change: str) -> None:
    changed, words = CHANGES[change]
    before, now = (fingerprint(write(tmp_path / "a.csv", *its)) for its in ((ROWS,), changed()))
    told = " and ".join(differences(before, now))
    assert all(word in told for word in words), told
    assert ("samples" in told) == ("samples" in words), told


def test_values_that_are_no_numbers_are_left_out(open_one: Callable, tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.full((20, 2), 1e308), y=np.arange(20.0))
    found = open_one(source="npy", path=str(tmp_path / "a.npz"), normalize="none").fingerprint
    assert np.isfinite(found["samples"]).all()


def test_large_samples_are_read_one_by_one(
    fingerprint: Callable, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `parallel.domain` a rank may have memory for little more than one sample."""
    path = write(tmp_path / "a.csv", ROWS)
    expected = fingerprint(path)
    counts, sums = [], fingerprints._sums
    monkeypatch.setattr(fingerprints, "_VALUES_PER_READ", 2)
    monkeypatch.setattr(fingerprints, "_sums", lambda samples: counts.append(len(samples)) or sums(samples))
    assert differences(expected, fingerprint(path)) == []
    assert set(counts) == {1}


def test_held_out_data_have_their_own_digest(open_ranks: Callable, tmp_path: Path) -> None:
    def digests(size: int, name: str, rows: list[tuple[Any, ...]]) -> set[str]:
        paths = {"path": write(tmp_path / "a.csv", ROWS), "test_path": write(tmp_path / name, rows)}
        return {opened.test_fingerprint for opened in open_ranks(size, "float32", source="csv", **paths)}

    expected = digests(1, "b.csv", ROWS)
    assert digests(3, "moved.csv", ROWS) == expected
    assert digests(1, "b.csv", [ROWS[0], (*ROWS[1][:2], "a"), *ROWS[2:]]) != expected


X = np.random.default_rng(0).integers(0, 99, (300, 4)).astype(np.float32)
Y = np.arange(300) % 3


@pytest.fixture
def stored(open_ranks, tmp_path, monkeypatch):
    """The fingerprint of arrays that are written to a file, and count as large."""
    monkeypatch.setattr("hpctrain.data.measure._FEW_VALUES", 0)
    monkeypatch.setattr("hpctrain.data.measure._MOST_UNSCALED_VALUES", 0)
    monkeypatch.setattr("hpctrain.data.share.CHUNK_BYTES", 37 * 8 * 4)

    def fingerprint_of(x, y, source="npy", size=1, **settings):
        path = tmp_path / {"npy": "a.npz", "csv": "a.csv", "parquet": "a.parquet"}[source]
        if source == "npy":
            np.savez(path, x=x, y=y)
        else:
            getattr(pd.DataFrame(x).add_prefix("x").assign(label=y), f"to_{source}")(path, index=False)
        settings = {"normalize": "none", "test_fraction": 0, **settings}
        first, *others = (
            data.fingerprint for data in open_ranks(size, "float32", source=source, path=str(path), **settings)
        )
        assert all(other == first for other in others)
        return first

    return fingerprint_of


def swapped(values, row=5):
    values = values.copy()
    values[[row, row + 1]] = values[[row + 1, row]]
    return values


@pytest.mark.parametrize("y", [Y, Y / 7], ids=["classes", "values"])
@pytest.mark.parametrize(
    "settings", [{}, {"partition": "hash"}, {"source": "csv"}, {"source": "parquet", "order": "chunks"}]
)
def test_edits_that_keep_all_statistics_are_noticed_on_any_ranks(stored, settings, y):
    before, same = stored(X, y, **settings), stored(X, y, size=3, **settings)
    for compare in (differences, differences_in_files, notes_on_comparison):
        assert not compare(before, same)
    assert differences(before, stored(X, swapped(y), size=2, **settings)) == ["some targets"]
    assert differences(before, stored(swapped(X), y, **settings)) == ["some inputs"]


def test_checksums_stay_the_same_in_all_formats_and_releases(stored):
    for source, x in (("npy", X), ("npy", X.astype(float)), ("csv", X), ("parquet", X)):
        found = stored(x, Y, source)
        assert (found["some inputs"], found["some targets"]) == (357181269, 256065914)


def test_edited_pixels_are_noticed_without_normalisation(stored, monkeypatch):
    monkeypatch.setattr("hpctrain.data.measure._MOST_UNSCALED_VALUES", X.size)
    pixels = X.astype(np.uint8)
    assert differences(stored(pixels, Y), stored(swapped(pixels), Y, size=2)) == ["some inputs"]


def test_without_a_pass_over_the_inputs_labels_are_compared_and_a_note_says_so(stored):
    before, now = stored(X.astype(np.uint8), Y), stored(X.astype(np.uint8), swapped(Y), size=2)
    assert differences(before, now) == ["some targets"]
    assert notes_on_comparison(before, now)[0].endswith("only their size, the classes, 16 samples and all labels")
    older = {name: value for name, value in stored(X, Y).items() if not name.startswith("some ")}
    assert notes_on_comparison(older, stored(X, Y))[0].endswith("only their size, the classes and 16 samples")


@pytest.mark.parametrize("source", ["npy", "csv"])
def test_rows_that_are_not_trained_on_may_change_with_a_note(stored, source):
    _, held_out = hold_out(len(X), 0.1, 0)
    y = Y.copy()
    y[held_out[3]] = (y[held_out[3]] + 1) % 3
    before, now = (stored(X, labels, source, test_fraction=0.1, split_seed=0) for labels in (Y, y))
    assert not differences(before, now)
    assert differences_in_files(before, now) == ["some targets in the files"]

    with_gap = stored(np.insert(X, 7, np.nan, axis=0), np.insert(Y, 7, 0), source, size=2, missing="drop")
    assert not differences(with_gap, stored(X, Y, source, missing="drop"))
    assert differences(with_gap, stored(X, swapped(Y), source, missing="drop")) == ["some targets"]
