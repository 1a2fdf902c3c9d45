"""`FieldSelection`: the part of the files that `data.select` chooses. Nothing else is read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.grid import short_name
from hpctrain.errors import DataError, SettingsError
from hpctrain.fields.choice import Choice
from hpctrain.fields.dimensions import is_member, is_time_name, longitude_of
from hpctrain.fields.parts import SeriesLabel, StoredPart
from hpctrain.fields.schema import FieldSchema
from hpctrain.fields.time_axis import TimeAxis
from hpctrain.fields.times import FieldTimes, TimeStep
from hpctrain.job.settings import Data

LATEST = "latest"


@dataclass(frozen=True)
class Starts:
    """The option --starts. `before`, `after`: the steps that a window needs around its start."""

    choice: Choice
    before: int
    after: int

    @property
    def is_latest(self) -> bool:
        """Whether each series has one forecast."""
        return self.choice.entries == (LATEST,)

    def among(self, axis: TimeAxis, rows: np.ndarray) -> np.ndarray:
        """For each of these ascending rows, whether it is a start. Raises SettingsError if none is."""
        if self.is_latest:
            return np.asarray(np.diff(axis.series[rows], append=-1) != 0)
        times = axis.times.at(rows)
        chosen = np.unique(times.values[self.choice.has_times(times)])[:: self.choice.stride]
        if not len(chosen):
            raise SettingsError(
                f"{self.choice} chooses no start that has its history and all its leads, as those "
                f"{times.span_in_words()} have. Only the validation period counts, unless --data names files"
            )
        return np.isin(times.values, chosen)


@dataclass(frozen=True)
class FieldSelection:
    """Methods raise InputError.

    Attributes:
        trained: what the data must fit.
        is_other: whether they are other data than data.path. Their periods and series are all taken, and their levels,
            region and stride are selected unless they already are those of training.
    """

    settings: Data
    trained: FieldSchema | None = None
    is_other: bool = False
    starts: Starts | None = None

    @property
    def names(self) -> list[str]:
        """Of the variables, with the targets first."""
        return [variable.name for variable in self.trained.variables] if self.trained else self.settings.field_names

    @property
    def reads_digits_as_dates(self) -> bool:
        """A model that has taken 20200131 for a number keeps doing so."""
        return self.trained is None or self.trained.step.has_dates

    @property
    def _choices(self) -> dict[str, Choice]:
        return choices_of("data.select", self.settings.select)

    def in_space(self, dataset: Any, file: Path) -> dict[str, Any]:
        """The chosen positions along the levels and the grid of a file, for `isel`."""
        variables = self.trained.variables if self.trained and self.is_other else ()
        trained = {(short_name(dim), size) for variable in variables for dim, size in variable.sizes.items()}
        choices = {short_name(key): choice for key, choice in self._choices.items() if not is_time_name(key)}
        positions = {}
        for dim, size in dataset.sizes.items():
            choice = choices.get(short_name(dim))
            if choice and (short_name(dim), size) not in trained and not is_member(dataset, dim, self.settings.series):
                is_longitude = longitude_of(dataset, [dim]) == dim
                positions[dim] = as_slice(choice.positions(dataset[dim].values, str(file), is_longitude=is_longitude))
        return positions

    def of_series(
        self, parts: Mapping[str, list[StoredPart]], dims: Sequence[str], path: str
    ) -> dict[str, list[StoredPart]]:
        """The parts of the chosen members and simulations. `dims`: those of the variables."""
        labels = [part.label for part in next(iter(parts.values()))]
        selected = {**parts}
        for key, choice in () if self.is_other else self._choices.items():
            is_label = any(key in dict(label) for label in labels)
            if is_time_name(key) or (short_name(key) in map(short_name, dims) and not is_label):
                continue
            values = chosen_values(choice, key, labels, path, dims)
            for name, of_name in selected.items():
                selected[name] = [part for part in of_name if dict(part.label).get(key, values[0]) in values] or of_name
        return selected

    def of_times(
        self, parts: Mapping[str, list[StoredPart]], changing: Sequence[str], path: str
    ) -> dict[str, list[StoredPart]]:
        """The parts with the chosen times. `changing`: the targets and the forcings."""
        choice = next((choice for key, choice in self._choices.items() if is_time_name(key)), None)
        leading = [part.times for part in parts[changing[0]] if part.times]
        if not (choice or self.starts) or not leading:
            return {**parts}
        joined = FieldTimes.joined(leading)
        step = TimeStep.of([joined.at(np.unique(joined.values, return_index=True)[1])])
        if step is None:
            return {**parts}
        stride = choice.stride if choice else 1
        if self.trained and self.is_other and stride > 1:
            stride = max(round(self.trained.step.size / step.size), 1)
        origin = step.positions(choice.beginning(joined))[0] if choice and stride > 1 else 0

        def is_on_stride(positions: np.ndarray) -> np.ndarray:
            return np.asarray(np.floor(positions - origin + 0.25) % stride == 0)  # means may be stamped in the middle

        possible = joined.at(is_on_stride(step.positions(joined)))
        if self.starts and not self.starts.is_latest and not self.starts.choice.has_times(possible).any():
            of_stride = f", of which the model takes one in {stride}, as by {choice}" * (stride > 1)
            raise DataError(
                f"{self.starts.choice} chooses no time of {path}: it has some {joined.span_in_words()}{of_stride}"
            )
        first, last = self._around_starts(parts[changing[0]], joined, step, stride)

        def selected(part: StoredPart) -> StoredPart:
            if part.times is None or not part.times.is_comparable(joined):  # `time_axis` refuses it
                return part
            positions = step.positions(part.times)
            is_kept = is_on_stride(positions) & (first <= positions) & (positions <= last)
            if choice and not self.is_other:
                is_kept &= choice.has_times(part.times)
            return replace(part, times=part.times.at(is_kept), positions=np.flatnonzero(is_kept))

        kept = {name: [*filter(len, map(selected, parts[name]))] for name in changing}
        if lacking := [name for name in changing if not kept[name]]:
            present = FieldTimes.joined([part.times for part in parts[lacking[0]] if part.times])
            raise DataError(
                f'{self.starts.choice if self.starts else choice} leaves no time of "{lacking[0]}": {path} has it '
                f"{present.span_in_words()}"
            )
        return {**parts, **kept}

    def _around_starts(
        self, leading: list[StoredPart], times: FieldTimes, step: TimeStep, stride: int
    ) -> tuple[float, float]:
        """The first and the last position of the times that the chosen forecasts need."""
        if self.starts is None:
            return -np.inf, np.inf
        before, after = (stride * steps + 0.5 for steps in (self.starts.before, self.starts.after))
        if self.starts.is_latest:  # it is earlier by its leads if the forcings end with the targets
            ends: dict[SeriesLabel, float] = {}
            for part in leading:
                if part.times:
                    ends[part.label] = max(step.positions(part.times).max(), ends.get(part.label, -np.inf))
            return min(ends.values()) - stride - before - after, np.inf
        chosen = step.positions(times)[self.starts.choice.has_times(times)]
        return chosen.min(initial=np.inf) - before, chosen.max(initial=-np.inf) + after


def choices_of(setting: str, table: Mapping[str, Any]) -> dict[str, Choice]:
    """Those of a setting, by their keys."""
    return {key: Choice.of(f"{setting}.{key}", given) for key, given in table.items()}


def chosen_values(
    choice: Choice, key: str, labels: Sequence[SeriesLabel], path: str, dims: Sequence[str] = ()
) -> list[Any]:
    """Those of a name that tells series apart. `dims`: the further keys that the setting may have."""
    values = [*dict.fromkeys(dict(label)[key] for label in labels if key in dict(label))]
    if not values:
        keys = dict.fromkeys(["time", *(name for label in labels for name, _ in label), *dims])
        raise SettingsError(f"{choice.name} names nothing that can be chosen in {path}, but {', '.join(keys)} can")
    return [values[position] for position in choice.positions(values, path)]


def chosen_rows(axis: TimeAxis, test_select: Mapping[str, Any], path: str) -> np.ndarray:
    """For each row, whether data.test_select holds it out."""
    is_chosen = np.ones(len(axis), bool)
    for key, choice in choices_of("data.test_select", test_select).items():
        if not is_time_name(key):
            values = chosen_values(choice, key, axis.labels, path)
            is_chosen &= np.array([dict(label).get(key) in values for label in axis.labels])[axis.series]
        elif choice.stride > 1:
            raise SettingsError(f"{choice} has a stride, but windows need consecutive times: omit it")
        else:
            is_chosen &= choice.has_times(axis.times)
    return is_chosen


def as_slice(positions: np.ndarray) -> Any:
    """Libraries read a slice faster than a list. Returns the positions if they are not evenly spaced."""
    strides = np.unique(np.diff(positions))
    if len(strides) > 1 or (strides < 0).any():
        return positions
    return slice(int(positions[0]), int(positions[-1]) + 1, int(strides.max(initial=1)))
