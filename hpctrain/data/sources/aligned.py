"""Reads arrays in the order of axes and coordinates that training had, and refuses other grids."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.data.grid import Alignment, Axis, SampleGrid, align
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.order import Indices
from hpctrain.data.sources.names import not_among
from hpctrain.data.sources.source import OtherGrid, RowArray, layout_of
from hpctrain.data.transform import is_joined
from hpctrain.errors import DataError

_SHOWN_DIFFERENCES = 4


def grid_of(rows: RowArray) -> SampleGrid:
    """The grid that the file states for an array, or else its shape."""
    return getattr(rows, "grid", None) or SampleGrid(tuple(map(Axis, rows.shape[1:])))


def _stem(name: str) -> str:
    return name.casefold().removesuffix("_train").removesuffix("_test")


class AlignedRows:
    """Implements `RowArray`."""

    def __init__(self, rows: RowArray, alignment: Alignment) -> None:
        self._rows, self._alignment = rows, alignment
        self.grid = alignment.grid
        self.shape = (rows.shape[0], *self.grid.shape)
        self.dtype = rows.dtype
        self.has_gaps = getattr(rows, "has_gaps", False)
        self.decoded = getattr(rows, "decoded", None)
        self.layout = partial(layout_of, rows)

    def __getitem__(self, rows: Indices) -> np.ndarray:
        return self._alignment.apply(self._rows[rows])


class Aligner:
    """Aligns the arrays of one file, and collects what the user must know.

    Attributes:
        notes: what was aligned; after `check`, also what differs.
        differences: see `Alignment`.
    """

    def __init__(self, trained: GridRecord | None, other_grid: OtherGrid) -> None:
        self._trained, self._other_grid = trained or GridRecord({}, None), other_grid
        self._fits = self._has_same_units = True
        self.notes: list[str] = []
        self.differences: list[str] = []

    def arrays(
        self, features: dict[str, RowArray], target: tuple[str, RowArray] | None
    ) -> tuple[dict[str, RowArray], tuple[str, RowArray] | None]:
        """Another number of features cannot be compared with those of training."""
        for _, rows in [*features.items(), *filter(None, [target])]:  # those of joined files
            self.notes += getattr(rows, "notes", ())
            self.differences += getattr(rows, "differences", ())
            self._has_same_units &= getattr(rows, "has_same_units", True)
        if len(features) != len(self._trained.features):
            return features, target
        return self._features(features), (target[0], self._target(*target)) if target else None

    def _features(self, arrays: dict[str, RowArray]) -> dict[str, RowArray]:
        """They are matched by their names, or else by their order."""
        trained = self._trained.features
        first, first_trained = grid_of(next(iter(arrays.values()))), next(iter(trained.values()))
        if len(arrays) == 1 and not any(first.names) and not is_joined(first.shape, first_trained.shape):
            return arrays  # the shapes of whole samples are compared for all sources alike
        by_stem = {_stem(name): name for name in arrays}
        same = {name: by_stem.pop(_stem(name)) for name in trained if _stem(name) in by_stem}
        if arrays.keys() == trained.keys():  # stems may be ambiguous
            same = {name: name for name in trained}
        others = iter(not_among(arrays, same.values()))
        names = [same.get(name) or next(others) for name in trained]
        if names != [*arrays]:
            self.notes.append("the features are read in the order of training")
        aligned = {}
        for name, trained_name in zip(names, trained, strict=True):
            if len(names) > 1 and trained_name not in same:
                self.notes.append(f'"{name}" is taken for "{trained_name}" of training')
            aligned[name] = self._aligned(name, arrays[name], trained[trained_name])
        return aligned

    def _target(self, name: str, rows: RowArray) -> RowArray:
        """A field that only a new run predicts is turned as the features are."""
        trained = self._trained.target
        if self._other_grid == "new run" and len(rows.shape) > 2 and not (trained and len(trained.axes) > 1):
            trained = replace(next(iter(self._trained.features.values())), units="")
        return self._aligned(name, rows, trained) if trained else rows

    def check(self, where: object) -> None:
        """Raise DataError for differences that are not accepted."""
        self.differences = [*dict.fromkeys(self.differences)]
        shown = "; ".join(self.differences[:_SHOWN_DIFFERENCES])
        if not self._fits and self._other_grid != "new run":
            raise DataError(f"{where}: {shown}. Store the data on the grid of training")
        needs_consent = self._other_grid == "refuse" or (self._other_grid == "regions" and not self._has_same_units)
        if needs_consent and not {*self.differences} <= {*self._trained.accepted}:
            advice = "Convert the data, or set data.changed=accept to use them as they are"
            if self._has_same_units:
                advice += ". data.other_regions=accept accepts only other coordinates"
            raise DataError(f"{where}: {shown}. {advice}")
        self.notes = [*dict.fromkeys([*self.notes, warning("other-grid", shown)] if shown else self.notes)]

    def _aligned(self, name: str, rows: RowArray, trained: SampleGrid) -> RowArray:
        alignment = align(name, grid_of(rows), trained)
        self.notes += alignment.notes
        self.differences += alignment.differences
        self._fits = self._fits and alignment.fits
        self._has_same_units &= alignment.has_same_units
        return AlignedRows(rows, alignment) if alignment.moves_values else rows
