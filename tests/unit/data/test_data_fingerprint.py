"""Other data are told from the same: whatever file they lie in, and however many ranks read them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data import fingerprint as fingerprints
from hpctrain.data.fingerprint import differences
from hpctrain.data.open import OpenedData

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
