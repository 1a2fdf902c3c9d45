"""`FieldPeriod`: the training or the validation times of a series, and the windows that fit into them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.base.notes import named_note, warning
from hpctrain.collectives.group import Group
from hpctrain.comm.object_tree import reduce_objects
from hpctrain.data.survey_record import UNRECORDED, findings_about
from hpctrain.errors import DataError, SettingsError
from hpctrain.fields.example import ocean
from hpctrain.fields.overlap import shared_rows
from hpctrain.fields.scaling import FieldScaling
from hpctrain.fields.schema import CONSTANT, FORCING, TARGET, FieldSchema
from hpctrain.fields.selection import FieldSelection, Starts, chosen_rows
from hpctrain.fields.series import FieldSeries
from hpctrain.fields.survey import FieldSurvey, survey_series
from hpctrain.job.settings import Data
from hpctrain.layout.rank_group import RankGroup
from hpctrain.train.node_storage import NodeStorage


@dataclass(frozen=True)
class FieldPeriod:
    """Some rows of a series.

    Attributes:
        has_targets, has_forcings: for each row of the series, whether it is in the period, and has values of all these.
        checksum: of its values and times.
    """

    series: FieldSeries
    name: str
    has_targets: np.ndarray
    has_forcings: np.ndarray
    checksum: int

    def starts(self, settings: Data) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """The rows that have their history; and for each, the leads that have their forcings, and also their truth."""
        history, is_complete = settings.history, self.has_targets & self.has_forcings
        first_rows = np.flatnonzero(is_complete & (self._rows_ahead(is_complete) >= history - 1))
        rows = first_rows + history - 1
        # A step that sees only the forcings of its history needs none at the time that it predicts.
        with_forcings = self._rows_ahead(self.has_forcings)[rows] + (0 if settings.future_forcings else 1)
        if not [*self.series.schema.channels(FORCING)]:
            with_forcings[:] = np.iinfo(with_forcings.dtype).max
        return rows, with_forcings, np.minimum(with_forcings, self._rows_ahead(self.has_targets)[rows])

    def _rows_ahead(self, is_usable: np.ndarray) -> np.ndarray:
        """For each row, how many usable ones follow it without a gap."""
        rows = np.arange(len(is_usable))
        ends = np.flatnonzero(np.append(~(self.series.axis.follows & is_usable)[1:], True))
        return np.asarray(ends[np.searchsorted(ends, rows)] - rows)

    def too_short(self, history: int, leads: int) -> DataError:
        """The error for a period without any window."""
        is_complete = self.has_targets & self.has_forcings
        longest = int(self._rows_ahead(is_complete)[is_complete].max(initial=-1)) + 1
        advice = "give more times, or fewer leads"
        if self.name != self.series.path:
            advice += ", or change data.test_fraction or data.test_select"
        return DataError(
            f"{self.name} has at most {count(longest, 'time')} in a row with all variables, which is too few for a "
            f"history of {history} and {count(leads, 'lead')}: {advice}"
        )

    def first_and_last(self) -> tuple[int, int]:
        """The rows of the earliest and of the latest time."""
        rows = np.flatnonzero(self.has_targets)
        times = self.series.axis.times.values[rows]
        return int(rows[times.argmin()]), int(rows[times.argmax()])

    def in_words(self) -> str:
        """From when to when it lasts."""
        return " to ".join(map(self.series.axis.times.in_words, self.first_and_last()))


@dataclass(frozen=True)
class SplitSeries:
    """A series that has been surveyed.

    Attributes:
        training, rest: the training period, and the other rows. Either may be empty.
        scaling: of `training`.
        mean_field: see `survey_series`; None if the run's record has made the survey unnecessary.
    """

    training: FieldPeriod
    rest: FieldPeriod
    scaling: FieldScaling
    mean_field: np.ndarray | None


@dataclass(frozen=True)
class FieldReading:
    """Opens and surveys the data of a job. All ranks of `group` call each method, which raises InputError on all.

    Attributes:
        is_in_order: whether the windows will be read once, one after the other.
        starts: those of the windows for validation, and of other data; None: all.
        trains_on_test_times: whether the run began in a release that did not compare data.path with data.test_path.
    """

    settings: Data
    group: Group
    is_in_order: bool = False
    starts: Starts | None = None
    trains_on_test_times: bool = False

    @property
    def is_in_chunks(self) -> bool:
        """Whether a loader will draw the windows from some chunks at a time."""
        return self.settings.order == "chunks" and not self.is_in_order

    def new_ranks(self) -> RankGroup:
        """Those of `group`, with messages of their own."""
        comm = self.group.comm.split(0, self.group.rank)
        return RankGroup(comm.rank, comm.size, comm.gather_objects, partial(reduce_objects, comm))

    def open_training(self, trained: FieldSchema | None) -> tuple[SplitSeries, FieldPeriod | None]:
        """The training data, and the validation period if there is one. `trained`: what they must fit."""
        settings, ranks = self.settings, self.new_ranks()
        series = self._series(settings.path, FieldSelection(settings, trained), ranks)
        if not settings.test_path:
            split = self._split(series, ~held_out_rows(series, settings), ranks)
            return split, split.rest if settings.test_fraction or settings.test_select else None
        test = self._series(settings.test_path, FieldSelection(settings, series.schema, is_other=True), ranks)
        is_shared = ranks.once(partial(shared_rows, series, test))
        is_training = ~is_shared | self.trains_on_test_times
        if not is_training.any():
            raise DataError(
                f"{test.path} has all times and values of {series.path}, so nothing is left to train on: omit "
                "data.test_path, and choose the validation period with data.test_select"
            )
        if is_shared.any():
            shared = f"{count(int(is_shared.sum()), 'time')} of {series.path}, "
            shared += f"{series.axis.times.at(is_shared).span_in_words()}, are also in data.test_path"
            leak = warning("test-times-learned", f"{shared}: this run has trained on them, so its test loss is too low")
            left_out = named_note("test-times-left-out", f"{shared}: they are not trained on")
            series.notes.append(leak if self.trains_on_test_times else left_out)
        return self._split(series, is_training, ranks), self._split(test, np.zeros(len(test.axis), bool), ranks).rest

    def open_whole(self, path: str, trained: FieldSchema) -> FieldPeriod:
        """All times of other data, or those that the `starts` need."""
        ranks = self.new_ranks()
        series = self._series(path, FieldSelection(self.settings, trained, is_other=True, starts=self.starts), ranks)
        return self._split(series, np.zeros(len(series.axis), bool), ranks).rest

    def _series(self, path: str, selection: FieldSelection, ranks: RankGroup) -> FieldSeries:
        """Without a path, the fields are those of data.source="ocean"."""
        return FieldSeries(path or "ocean", selection, ranks, None if path else ranks.each(ocean))

    def _split(self, series: FieldSeries, is_training: np.ndarray, ranks: RankGroup) -> SplitSeries:
        settings, findings, mean_field = self.settings, UNRECORDED, None
        if not self.is_in_chunks:
            series.keep_decoded(NodeStorage(self.group, settings.decoded_copy), is_read_in_order=self.is_in_order)
        if not series.is_in_memory:
            findings = findings_about([] if ranks.rank else [series.stored_files()], [series.path], settings, ranks)

        def survey() -> FieldSurvey:
            nonlocal mean_field
            surveyed, mean_field = survey_series(series, is_training, ranks)
            return surveyed

        conditions = is_training, series.schema.to_state(), series.axis.times.values
        surveyed = findings.given(*conditions).get("fields", survey, FieldSurvey, FieldScaling)
        has_targets, has_forcings = _rows_with_values(series, surveyed.empty_rows)
        is_divided = is_training.any() and not is_training.all()

        def period(name: str, is_inside: np.ndarray, checksum: int) -> FieldPeriod:
            name = f"the {name} period of {series.path}" if is_divided else series.path
            return FieldPeriod(series, name, has_targets & is_inside, has_forcings & is_inside, checksum)

        training, rest = map(period, ("training", "validation"), (is_training, ~is_training), surveyed.checksums)
        return SplitSeries(training, rest, surveyed.scaling, mean_field)


def held_out_rows(series: FieldSeries, settings: Data) -> np.ndarray:
    """For each row, whether data.test_select has it, or else whether it is among the latest times of all series."""
    if settings.test_select:
        is_chosen = chosen_rows(series.axis, settings.test_select, series.path)
        if is_chosen.all() or not is_chosen.any():
            raise SettingsError(
                f"data.test_select holds out {'all' if is_chosen.any() else 'none'} of {series.path}, whose selected "
                f"times are {series.axis.times.span_in_words()}: choose a part"
            )
        return is_chosen
    times = np.unique(series.axis.times.values)
    num_earlier = len(times) - round(settings.test_fraction * len(times))
    return np.asarray(series.axis.times.values >= np.append(times, np.inf)[num_earlier])


def _rows_with_values(series: FieldSeries, empty_rows: Mapping[str, np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """For each row, whether it has all targets, and all forcings. Adds notes to the series, and raises DataError."""
    axis, schema = series.axis, series.schema
    is_present = {name: ~np.isin(np.arange(len(axis)), rows) for name, rows in empty_rows.items()}
    for variable in schema.variables:
        if not (is_present[variable.name].all() if variable.role == CONSTANT else is_present[variable.name].any()):
            raise DataError(
                f'{series.path} has no value of "{variable.name}" at the times of "{schema.variables[0].name}": check '
                "its values, its times and its valid range (data.netcdf)"
            )
    has_values = {role: np.ones(len(axis), bool) for role in (TARGET, FORCING)}
    for role, has_all in has_values.items():
        for variable, _ in schema.channels(role):
            has_all &= is_present[variable.name]

    # Rows after the last targets of a series only hold the forcings for a forecast.
    last_rows = _last_rows(series, has_values[TARGET])
    for variable in schema.variables:
        lacking = np.flatnonzero(~is_present[variable.name] & (np.arange(len(axis)) <= last_rows))
        if not len(lacking):
            continue
        if variable.role == FORCING and (at_end := lacking[lacking == last_rows[lacking]]).size:
            end = int(_last_rows(series, is_present[variable.name] & (np.arange(len(axis)) <= last_rows))[at_end[0]])
            ending = f"ends at {axis.times.in_words(end)}" if end >= 0 else "is missing in a series"
            raise DataError(
                f'{series.path}: the forcing "{variable.name}" {ending}, but the targets go on until '
                f"{axis.times.in_words(int(at_end[0]))}. Add its later times, or end the targets there"
            )
        series.notes.append(
            f'"{variable.name}" has no values at {count(len(lacking), "time")}, first at '
            f"{axis.times.in_words(int(lacking[0]))}: no window includes them"
        )
    return has_values[TARGET], has_values[FORCING]


def _last_rows(series: FieldSeries, is_chosen: np.ndarray) -> np.ndarray:
    """For each row, the last chosen row of its series; -1 if there is none."""
    axis, last_rows = series.axis, np.full(len(series.axis.labels), -1)
    np.maximum.at(last_rows, axis.series[is_chosen], np.flatnonzero(is_chosen))
    return np.asarray(last_rows[axis.series])
