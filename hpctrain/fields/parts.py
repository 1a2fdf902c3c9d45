"""The parts in which variables are stored, and the series to which each belongs.

A part is one variable in one file, for one member of an ensemble. Files may divide the times, the variables and the
members in any way. Parts of the first target with the same label are one series. A part of another variable serves each
series whose label it does not contradict, so all members can share a forcing.
"""

from __future__ import annotations

import os.path
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.data.sources.files import reading
from hpctrain.data.sources.names import Names, shown
from hpctrain.data.sources.netcdf import notes_on_ignored_ranges
from hpctrain.data.sources.unstored import Unstored
from hpctrain.errors import DataError
from hpctrain.fields.dimensions import is_member, time_coordinate, time_dimension
from hpctrain.fields.files import OpenFiles, stored_variable, variable_names
from hpctrain.fields.times import FieldTimes
from hpctrain.fields.unstored import add_unstored
from hpctrain.job.settings import Data
from hpctrain.layout.blocks import block
from hpctrain.layout.rank_group import RankGroup

SeriesLabel = tuple[tuple[str, Any], ...]
"""Names with their values, such as (("member", 3),)."""

_BY_PLACE = ("folder", "file")


@dataclass(frozen=True)
class StoredPart:
    """One variable in one file.

    Attributes:
        member: its position along each dimension of members.
        times: None if the file has no time for it.
        positions: of these times in the file; None if they are all that it has.
    """

    file: Path
    member: Mapping[str, int]
    label: SeriesLabel
    times: FieldTimes | None
    positions: np.ndarray | None = None

    def __len__(self) -> int:
        return 1 if self.times is None else len(self.times.values)


def find_parts(
    path: str, files: Sequence[Path], names: Sequence[str], settings: Data, opened: OpenFiles, ranks: RankGroup
) -> tuple[dict[str, list[StoredPart]], list[str], list[str]]:
    """The parts of these variables, the names of all others, and notes on missing values.

    All ranks, each of which opens some of the files.
    """

    def of_own_files() -> tuple[list[tuple[str, StoredPart]], list[str], Unstored, set[str], set[str]]:
        parts, unstored, with_range, with_ignored_range = [], Unstored(), set[str](), set[str]()
        available: dict[str, None] = {}
        for file in files[block(len(files), ranks.size, ranks.rank)]:
            dataset = opened[file]
            available |= dict.fromkeys(variable_names(dataset))
            with reading(str(file)):
                codings = {}
                for name in filter(dataset.variables.__contains__, names):
                    parts += [(name, part) for part in _parts_in(file, dataset, name, settings.series) if len(part)]
                    _, codings[name] = stored_variable(dataset, name, file, settings)
                add_unstored(unstored, file, codings)
                with_range.update(name for name, coding in codings.items() if coding.has_range)
                with_ignored_range.update(name for name, coding in codings.items() if coding.ignores_range)
        return parts, [*available], unstored, with_range, with_ignored_range

    parts, available_names, unstored, with_range, with_ignored_range = zip(*ranks.collect(of_own_files), strict=True)
    available = Names(chain(*available_names), "variable", Path(path))
    by_name: dict[str, list[StoredPart]] = {name: [] for name in names}
    for name, part in chain(*parts):
        by_name[name].append(part)
    if not names:
        raise DataError(f"data.target is not set: name the variables to predict, among {shown([*available.places])}")
    for name, of_name in by_name.items():
        if not of_name:
            spelling = available.pick(name)
            raise DataError(f'{path} has no values of "{name}"' + (f', but "{spelling}"' if spelling != name else ""))
    notes = reduce(Unstored.merge, unstored).notes(settings)
    limited = [f'"{name}"' for name in sorted({*chain(*with_range)})]
    if limited and not settings.legacy_netcdf:  # conversions of units often leave a range behind that is wrong
        notes.append(f"values of {shown(limited)} outside their valid range count as missing (data.netcdf)")
    notes += notes_on_ignored_ranges(chain(*with_ignored_range))
    return by_name, [name for name in available.places if name not in by_name], notes


def _parts_in(file: Path, dataset: Any, name: str, series: str) -> Iterable[StoredPart]:
    variable = dataset.variables[name]
    if variable.dtype.kind not in "biuf":
        raise DataError(f'{file}: "{name}" has values of the type {variable.dtype}, but must have real numbers')
    times = None
    if coordinate := time_coordinate(dataset, name):
        times = FieldTimes.of(dataset.variables[coordinate])
        if not np.isfinite(times.values).all():
            raise DataError(f'{file}: some values of "{coordinate}" are missing: every time needs one')
    elif dim := time_dimension(dataset, name):
        times = FieldTimes(np.arange(float(dataset.sizes[dim])), np.arange(dataset.sizes[dim]))

    singles = {key: other.values for key, other in dataset.variables.items() if not other.dims}
    marks = {**dataset.attrs, **singles}
    label = {key: _plain(value) for key, value in marks.items() if is_member(dataset, key, series)}
    dims = [dim for dim in variable.dims if is_member(dataset, dim, series)]
    values = {dim: dataset[dim].values for dim in dims}  # positions, if it has no coordinates
    for positions in np.ndindex(*(dataset.sizes[dim] for dim in dims)):
        member = dict(zip(dims, positions, strict=True))
        label |= {dim: _plain(values[dim][position]) for dim, position in member.items()}
        yield StoredPart(file, member, tuple(sorted(label.items())), times)


def _plain(value: Any) -> Any:
    value = np.asarray(value).tolist()
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value) if type(value) is list else value


def into_series(
    parts: Mapping[str, list[StoredPart]], series: str, opened: OpenFiles
) -> tuple[dict[str, list[StoredPart]], list[str]]:
    """The parts with labels that hold only what tells the series of the first variable apart, and notes.

    Raises DataError if a series of that variable would have a time twice.
    """
    name, leading = next(iter(parts.items()))
    if series not in ("auto", *_BY_PLACE) and not any(series in dict(part.label) for part in leading):
        raise DataError(
            f'data.series is "{series}", but {leading[0].file} has no such dimension of "{name}", and no such single '
            'value or attribute: name one, or "file" or "folder"'
        )
    root = Path(os.path.commonpath([part.file.absolute().parent for part in leading]))
    for place in [series] if series in _BY_PLACE else ["", *_BY_PLACE]:
        labelled = _labelled(parts, place, root)
        repeat = first_repeat(labelled[name])
        if repeat is None:
            is_guessed = place not in ("", series)
            number = count(len({part.label for part in labelled[name]}), "simulation")
            note = f"files have the same times, so they are taken for {number}, by their {place}s (data.series)"
            return labelled, [note] if is_guessed else []
        if not _are_simulations(name, repeat[0], repeat[1], opened):
            break
    assert repeat
    raise repeated_time(name, *repeat)


def with_shared_constants(
    parts: Mapping[str, list[StoredPart]], constants: Sequence[str]
) -> tuple[dict[str, list[StoredPart]], list[str]]:
    """The parts, with a further one for each series that borrows a constant, and notes.

    CMIP publishes an orography once, in a file that has the attributes of one member. A constant that is stored beside
    the targets of a simulation, or for each member along a dimension, is not lent.
    """
    leading, shared, notes = next(iter(parts.values())), {**parts}, []
    files = {part.file for part in leading}
    for name in constants:
        lenders = {part.label: part for part in parts[name] if not (part.member or part.file in files)}
        own = [{*part.label} for part in parts[name]]
        for label in dict.fromkeys(part.label for part in leading) if lenders else ():
            agreements = {lender: len({*lender} & {*label}) for lender in lenders}
            best = [lenders[lender] for lender, number in agreements.items() if number == max(agreements.values())]
            if len(best) == 1 and not any(pairs <= {*label} for pairs in own):
                shared[name] = [*shared[name], replace(best[0], label=label)]
                notes.append(f'series without "{name}" take that of {best[0].file}')
    return shared, [*dict.fromkeys(notes)]


def _labelled(parts: Mapping[str, list[StoredPart]], place: str, root: Path) -> dict[str, list[StoredPart]]:
    def place_of(part: StoredPart) -> str:
        return os.path.relpath(part.file.parent if place == "folder" else part.file, root)

    leading = next(iter(parts.values()))
    keys = {key for part in leading for key, _ in part.label}
    varying = {key for key in keys if len({dict(part.label).get(key) for part in leading}) > 1}
    places = {*map(place_of, leading)} if place else set()

    def label_of(part: StoredPart) -> SeriesLabel:
        # A dimension of members always counts: a forcing may have more members than the targets.
        label = tuple(pair for pair in part.label if pair[0] in varying or pair[0] in keys & part.member.keys())
        return ((place, place_of(part)), *label) if len(places) > 1 and place_of(part) in places else label

    return {name: [replace(part, label=label_of(part)) for part in of_name] for name, of_name in parts.items()}


def first_repeat(parts: Sequence[StoredPart]) -> tuple[StoredPart, StoredPart, float] | None:
    """Two parts with the same label that have the same time, and that time; they may be one part."""
    by_label: dict[SeriesLabel, list[StoredPart]] = {}
    for part in parts:
        by_label.setdefault(part.label, []).append(part)
    for same in by_label.values():
        times = sorted((time, number) for number, part in enumerate(same) for time in _times_of(part).tolist())
        for (time, earlier), (next_time, later) in pairwise(times):
            if time == next_time:
                return same[earlier], same[later], time
    return None


def _times_of(part: StoredPart) -> np.ndarray:
    return np.empty(0) if part.times is None else part.times.values


def _are_simulations(name: str, one: StoredPart, other: StoredPart, opened: OpenFiles) -> bool:
    """Whether two files begin at the same time, and are no copies of each other."""
    if one.file == other.file or _times_of(one)[0] != _times_of(other)[0]:
        return False
    last = min(len(one), len(other)) - 1

    def last_values(part: StoredPart) -> np.ndarray:
        dataset = opened[part.file]
        selection = {**part.member, time_dimension(dataset, name): last}
        with reading(str(part.file)):
            return np.asarray(dataset.variables[name].isel(selection, missing_dims="ignore").values, np.float64)

    return not np.array_equal(last_values(one), last_values(other), equal_nan=True)


def repeated_time(name: str, one: StoredPart, other: StoredPart, time: float) -> DataError:
    """The error for the result of `first_repeat`."""
    assert one.times
    when = one.times.in_words(int(np.flatnonzero(one.times.values == time)[0]))
    if one.file == other.file:
        return DataError(f'{one.file} has "{name}" twice for the time {when}: remove the repeated times')
    return DataError(
        f'{one.file} and {other.file} both have "{name}" for the time {when}: remove the repeated times. If these are '
        'different simulations, set data.series="file" or "folder"'
    )
