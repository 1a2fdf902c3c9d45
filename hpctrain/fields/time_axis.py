"""`TimeAxis`: the times of all series, one after the other, and where each variable has its values for them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

import numpy as np

from hpctrain.errors import DataError
from hpctrain.fields.parts import SeriesLabel, StoredPart, first_repeat, repeated_time
from hpctrain.fields.schema import CONSTANT, FORCING, TARGET
from hpctrain.fields.times import TOLERANCE, FieldTimes, TimeStep

ABSENT = -1


@dataclass(frozen=True)
class TimeAxis:
    """A row is a time of the first target in one series. Further rows follow as long as the forcings go on.

    Attributes:
        labels: of the series.
        series: for each row, the number of its series.
        times: for each row. One that only the forcings have repeats the last time of the first target.
        follows: for each row, whether it is one step after the row before, in the same series.
        stored_rows: by variable, for each row: its place among the times of all parts of the variable, or `ABSENT`.
    """

    labels: list[SeriesLabel]
    series: np.ndarray
    times: FieldTimes
    follows: np.ndarray
    stored_rows: dict[str, np.ndarray]
    step: TimeStep

    def __len__(self) -> int:
        return len(self.series)

    def with_series_of(self, rows: np.ndarray) -> TimeAxis:
        """An axis that lists only the series of these rows. It is valid for them alone."""
        numbers = np.unique(self.series[rows])
        return replace(self, labels=[self.labels[at] for at in numbers], series=numbers.searchsorted(self.series))


class _PartsOfVariable:
    """Finds the parts of a series, of which there may be thousands."""

    def __init__(self, name: str, parts: Sequence[StoredPart]) -> None:
        self.name, self.parts = name, parts
        self.starts = [0, *accumulate(map(len, parts))]
        self.by_label: dict[SeriesLabel, list[int]] = {}
        for number, part in enumerate(parts):
            self.by_label.setdefault(part.label, []).append(number)
        self._keys = {tuple(key for key, _ in label) for label in self.by_label}

    def numbers_in(self, label: SeriesLabel) -> list[int]:
        """Those that have the most of this label. Raises DataError if there are none."""
        for keys in sorted(self._keys, key=lambda keys: (-len(keys), keys)):
            if numbers := self.by_label.get(tuple(pair for pair in label if pair[0] in keys)):
                return numbers
        raise DataError(f'"{self.name}" has no values for {label_in_words(label)}: add them, or leave that series out')

    def times_in(self, label: SeriesLabel, reference: StoredPart) -> tuple[FieldTimes, np.ndarray]:
        """The ascending times of a series, and their stored rows. Raises DataError."""
        numbers = self.numbers_in(label)
        parts = [self.parts[number] for number in numbers]
        times = []
        for part in parts:
            if part.times is None or reference.times is None:
                raise DataError(
                    f'{part.file}: "{self.name}" has no time. If one of its dimensions is the time, name it, as in '
                    'data.dimensions={timestep="time"}'
                )
            if not part.times.is_comparable(reference.times):
                raise DataError(
                    f"{part.file} has {part.times.kind}, but {reference.file} has {reference.times.kind}: convert one"
                )
            times.append(part.times)
        if repeat := first_repeat(parts):
            raise repeated_time(self.name, *repeat)
        joined = FieldTimes.joined(times)
        rows = np.concatenate([np.arange(self.starts[number], self.starts[number + 1]) for number in numbers])
        order = joined.values.argsort()
        return joined.at(order), rows[order]

    def parts_at(self, rows: np.ndarray) -> np.ndarray:
        """The numbers of the parts with these stored rows."""
        return np.searchsorted(self.starts, rows, side="right") - 1


def label_in_words(label: SeriesLabel) -> str:
    """Such as "member=3"."""
    return ", ".join(f"{key}={value}" for key, value in label)


def roles_of(parts: Mapping[str, Sequence[StoredPart]], targets: Sequence[str]) -> dict[str, str]:
    """The role of each variable, in the order of `ROLES`. Published constants often have a single time."""
    roles = dict.fromkeys(targets, TARGET)
    others = [name for name in parts if name not in roles]
    for name in others:
        times = [part.times.values for part in parts[name] if part.times]
        if times and np.ptp(np.concatenate(times)):
            roles[name] = FORCING
    return roles | {name: CONSTANT for name in others if name not in roles}


def time_axis(
    path: str, parts: Mapping[str, Sequence[StoredPart]], roles: Mapping[str, str], trained: TimeStep | None
) -> TimeAxis:
    """`parts`: see `into_series`. `trained`: the step that the data must have. Raises DataError."""
    variables = {name: _PartsOfVariable(name, parts[name]) for name in roles}
    leading = next(iter(variables.values()))
    labels = [*leading.by_label]
    of_series = [leading.times_in(label, leading.parts[0]) for label in labels]
    step = TimeStep.of([times for times, _ in of_series]) or trained
    if step is None:
        raise DataError(f'{path} has "{leading.name}" for a single time, but a forecast is learned from several')
    if trained and not step.equals(trained):
        raise DataError(
            f"the times of {path} are {step.in_words()} apart, but the model makes steps of {trained.in_words()}: "
            "select or resample its times"
        )
    axes = [_of_one_series(variables, roles, label, step) for label in labels]
    return TimeAxis(
        labels,
        np.repeat(np.arange(len(axes)), [*map(len, axes)]),
        FieldTimes.joined([axis.times for axis in axes]),
        np.concatenate([axis.follows for axis in axes]),
        {name: np.concatenate([axis.stored_rows[name] for axis in axes]) for name in roles},
        step,
    )


def _of_one_series(
    variables: Mapping[str, _PartsOfVariable], roles: Mapping[str, str], label: SeriesLabel, step: TimeStep
) -> TimeAxis:
    leading = next(iter(variables.values()))
    changing = {
        name: variable.times_in(label, leading.parts[0])
        for name, variable in variables.items()
        if roles[name] != CONSTANT
    }
    times, leading_rows = changing[leading.name]
    positions = step.positions(times)
    distances = np.diff(positions)
    # Errors of rounding add up over a gap.
    is_uneven = (distances < 0.5) | (abs(distances - distances.round()) > TOLERANCE * (1 + distances / 10))
    if is_uneven.any():
        row = int(is_uneven.argmax())
        file = leading.parts[int(leading.parts_at(leading_rows[row + 1]))].file
        raise DataError(
            f"{file}: the times are uneven. {times.in_words(row)} is followed by {times.in_words(row + 1)}, but most "
            f"are {step.in_words()} apart: resample them to one step"
        )

    _check_same_end({name: changing[name] for name in changing if roles[name] == TARGET}, variables, step)
    ends = [step.positions(changing[name][0])[-1] for name in changing if roles[name] == FORCING]
    shortest = min((len(changing[name][1]) for name in changing if roles[name] == FORCING), default=0)
    num_future = int(np.clip(min(ends, default=0) - positions[-1] + TOLERANCE, 0, shortest))
    positions = np.concatenate([positions, positions[-1] + 1 + np.arange(num_future)])
    last_known = np.arange(len(positions)).clip(max=len(leading_rows) - 1)
    follows = np.concatenate([[False], np.diff(positions).round() == 1])
    axis = TimeAxis([label], np.zeros(len(positions), np.int64), times.at(last_known), follows, {}, step)

    stored_rows = {}
    for name, variable in variables.items():
        if name in changing:
            other_times, rows = changing[name]
            stored_rows[name] = _matched(positions, other_times, rows, step)
        else:
            stored_rows[name] = _rows_of_constant(variable, label, leading, leading_rows)[last_known]
    return replace(axis, stored_rows=stored_rows)


def _check_same_end(
    targets: Mapping[str, tuple[FieldTimes, np.ndarray]], variables: Mapping[str, _PartsOfVariable], step: TimeStep
) -> None:
    """`targets`: the result of `times_in` for each. The latest times are the held-out ones, so none may lack them."""
    ends = {name: step.positions(times)[-1] for name, (times, _) in targets.items()}
    early, late = min(ends, key=ends.__getitem__), max(ends, key=ends.__getitem__)
    if ends[late] - ends[early] >= 1 - TOLERANCE:
        times, rows = targets[late]
        file = variables[late].parts[int(variables[late].parts_at(rows[-1]))].file
        raise DataError(
            f'"{early}" ends at {targets[early][0].in_words(-1)}, but {file} has "{late}" until {times.in_words(-1)}: '
            "add its later times, or end all targets there"
        )


def _matched(positions: np.ndarray, times: FieldTimes, rows: np.ndarray, step: TimeStep) -> np.ndarray:
    """The stored row for each position. A variable may have further times between these."""
    stored = step.positions(times)
    nearest = np.searchsorted((stored[1:] + stored[:-1]) / 2, positions)
    matched: np.ndarray = np.where(abs(stored[nearest] - positions) <= TOLERANCE, rows[nearest], ABSENT)
    return matched


def _rows_of_constant(
    constant: _PartsOfVariable, label: SeriesLabel, leading: _PartsOfVariable, leading_rows: np.ndarray
) -> np.ndarray:
    """For each time of a series, the constant in the file of that time, or else its first part."""
    numbers = constant.numbers_in(label)
    for number in numbers:
        if len(constant.parts[number]) > 1:
            raise DataError(
                f'{constant.parts[number].file} has "{constant.name}" for {len(constant.parts[number]):,} times, but '
                "it was a constant in training: select one time"
            )
    by_file = {constant.parts[number].file: constant.starts[number] for number in numbers}
    first = constant.starts[numbers[0]]
    return np.array([by_file.get(leading.parts[number].file, first) for number in leading.parts_at(leading_rows)])
