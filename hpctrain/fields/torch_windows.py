"""`FieldWindows`: windows in time of gridded fields, as a torch Dataset."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from os import PathLike, fspath
from typing import Any

import numpy as np
import torch

from hpctrain.base.printable import one_line, say
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import SettingsError
from hpctrain.fields.cycles import Clock
from hpctrain.fields.periods import FieldPeriod, FieldReading
from hpctrain.fields.scaling import FieldScaling
from hpctrain.fields.schema import CONSTANT, FORCING, TARGET
from hpctrain.fields.selection import Starts
from hpctrain.fields.window_chunks import WindowChunks
from hpctrain.job.load import load_section
from hpctrain.job.settings import Data
from hpctrain.launch.environment import detect_launcher

_SETTINGS = {
    *("test_fraction", "test_path", "test_select", "select", "dimensions", "series", "future_forcings"),
    *("netcdf", "unwritten", "legacy_reading", "decoded_copy"),
}
_READING = threading.Lock()  # neither the caches nor the netCDF library are safe beside the thread that reads ahead


class FieldWindows(torch.utils.data.Dataset[dict[str, torch.Tensor]]):
    """A torch Dataset of netCDF or Zarr data, for your own task or loop. Each sample is a window of consecutive times.

    Create it with `FieldWindows.split`. The guide is docs/fields.md. A sample is a dict of float32 tensors. Values are
    standardised with the statistics of the training period, and missing values are 0. The keys are:

    - "states": the target variables up to the start of the forecast, (history, channels, height, width).
    - "future": the target variables after the start, (leads, channels, height, width).
    - "weights": a weight for each value of "future". It is the point's share of the area, or 0 if the point's value is
      missing, either at that time or at the start of the forecast.
    - "mask": 1 where the start has a value, (channels, height, width).
    - "forcings": the other inputs that change in time, (history + leads - 1, channels, height, width). With
      `future_forcings`, the first axis has the length history + leads.
    - "constants": the inputs that do not change in time, (channels, height, width).
    """

    def __init__(
        self,
        reading: FieldReading,
        period: FieldPeriod,
        scaling: FieldScaling,
        leads: int,
        true_leads: int,
        starts: Starts | None = None,
    ) -> None:
        """Use `FieldWindows.split` to create the windows."""
        # Each window has at least `true_leads` times of "future"; with 0, none are read.
        self.period, self.scaling, self.leads = period, scaling, leads
        self._reading, self._history = reading, reading.settings.history
        rows, with_forcings, with_truth = period.starts(reading.settings)
        if not ((with_truth if true_leads else with_forcings) >= leads).any():
            raise period.too_short(self._history, leads)
        is_taken = with_truth >= true_leads if true_leads else with_forcings >= leads
        if starts:
            is_taken[is_taken] = starts.among(period.series.axis, rows[is_taken])
        self.start_rows = rows[is_taken]
        self.clock = Clock(period.series.axis)
        self.offsets: Callable[[np.ndarray], np.ndarray] | None = None  # see `TrainedFields.offsets`
        self._num_forced = with_forcings[is_taken].clip(max=leads)
        self._num_true = with_truth[is_taken].clip(max=leads if true_leads else 0)
        self._areas = period.series.schema.areas().astype(np.float32)
        self.chunk_keeper = None
        if reading.is_in_chunks:
            first_rows = self.start_rows - self._history + 1
            self.chunk_keeper = WindowChunks(period.series, first_rows, self._history + leads, reading.settings)

    @classmethod
    def split(
        cls,
        path: str | PathLike[str],
        target: Sequence[str],
        features: Sequence[str] = (),
        *,
        history: int = 1,
        leads: int = 1,
        group: Group | None = None,
        **settings: Any,
    ) -> tuple[FieldWindows, FieldWindows | None]:
        """Open gridded data, and split it into windows for training and for validation.

        By default the validation gets the latest fifth of the times.

        Args:
            path: a netCDF file or a Zarr store, a folder, or a pattern of file names.
            target: the names of the variables to predict.
            features: the names of the variables that the model sees, besides the targets. Default: all variables.
            history: the number of times that the model sees, up to the start of the forecast.
            leads: the number of times to predict.
            group: the result of `hpctrain.init()`. Every rank must then make the call. The ranks read the data once
                together, and share a decoded copy on each node. Default: this process reads alone.
            settings: further settings of the section `data`: `test_fraction`, `test_path`, `test_select`, `select`,
                `dimensions`, `series`, `future_forcings`, `netcdf`, `unwritten` and `decoded_copy`. See
                docs/reference/settings.md.

        Returns:
            The pair `(training, validation)`, as `Task.datasets` needs it. The second is None if no data is held out.

        Raises:
            SettingsError: if an argument is wrong.
            DataError: if the data cannot be read.

        Example:
            training, validation = hpctrain.FieldWindows.split(
                "fields.nc", ["sst"], history=2, leads=3, group=world
            )
            sample = training[0]
            future = training.in_units(sample["future"])  # (3, 1, height, width)
        """
        if unknown := sorted(settings.keys() - _SETTINGS):
            raise SettingsError(f"FieldWindows.split() has no argument {unknown[0]}")
        if leads < 1:
            raise SettingsError(f"leads is {leads}, but must be at least 1")
        names = {"target": _listed(target), "features": _listed(features)}
        paths = {"path": fspath(path) or ".", "test_path": fspath(settings.pop("test_path", ""))}
        if settings.pop("legacy_reading", False):  # no record says on which inputs a user's own model was trained
            settings["earlier_readers"] = ["reading"]
        data = load_section(Data, {**paths, **names, "history": history, **settings})
        if data.test_path and data.test_select:
            raise SettingsError("test_path and test_select both name the validation data: omit one of them")
        reading = FieldReading(data, group or Group(Solo()))
        split, validation = reading.open_training(None)
        _print_notes(split.training, validation or split.training)
        training = cls(reading, split.training, split.scaling, leads, leads)
        return training, cls(reading, validation, split.scaling, leads, leads) if validation else None

    def like(self, path: str | PathLike[str]) -> FieldWindows:
        """Open other data with the same grid, and standardise it like these windows. Use it in `Task.read_data`.

        Args:
            path: the other data, in the same form as for `split`.

        Returns:
            The windows of all that data, with the same `history` and `leads`.
        """
        period = self._reading.open_whole(fspath(path), self.period.series.schema)
        _print_notes(period)
        return FieldWindows(self._reading, period, self.scaling, self.leads, self.leads)

    @property
    def channels(self) -> list[str]:
        """The names of the channels of the targets, such as "t2m" and "z level=500"."""
        return self.period.series.schema.channel_names(TARGET)

    def in_units(self, states: torch.Tensor) -> torch.Tensor:
        """Convert standardised target variables back to the units of the files.

        Args:
            states: a tensor of shape (..., channels, height, width), such as a forecast.

        Returns:
            A new tensor of the same shape.
        """
        mean, deviation = (torch.from_numpy(by_role[TARGET]) for by_role in (self.scaling.mean, self.scaling.deviation))
        return states * deviation.to(states) + mean.to(states)

    def __len__(self) -> int:
        return len(self.start_rows)

    def __getitem__(self, number: int) -> dict[str, torch.Tensor]:
        start, history, leads = int(self.start_rows[number]), self._history, self.leads
        first, before = start - history + 1, history - 1 + self._reading.settings.future_forcings
        with _READING:
            targets = self._read(TARGET, number, first, history + int(self._num_true[number]), history + leads)
            forcings = self._read(FORCING, number, first, before + int(self._num_forced[number]), before + leads)
            (constants,) = self._read(CONSTANT, number, start, 1, 1)
        of_anomalies = {}
        if self.offsets:
            offsets = self.offsets(self.clock.phases(start, np.arange(1 - history, leads + 1)))
            targets -= offsets
            of_anomalies["climatology"] = offsets[history - 1 :]

        is_known = ~np.isnan(targets)
        mask = is_known[history - 1]
        weights = (is_known[history:] & mask) * self._areas
        if not is_known.all():
            # An earlier value that is missing takes that of the start, so that it is not seen as a change.
            earlier, at_start = targets[: history - 1], targets[history - 1]
            is_kept = is_known[: history - 1] & mask
            filled = np.where(is_kept, earlier, at_start)
            targets[: history - 1] = filled
        sample = {
            "states": _without_nan(targets)[:history],
            "future": targets[history:],
            "weights": weights,
            "mask": mask.astype(np.float32),
            "forcings": _without_nan(forcings),
            "constants": _without_nan(constants),
            **of_anomalies,
        }
        return {name: torch.from_numpy(values) for name, values in sample.items()}

    def _read(self, role: str, number: int, first: int, num_rows: int, length: int) -> np.ndarray:
        """Standardised rows of a window, which are filled up to `length` with NaN."""
        rows, keeper = np.arange(first, first + num_rows), self.chunk_keeper
        stored = keeper.read(role, number, rows) if keeper else self.period.series.read(role, rows)
        values = self.scaling.standardised(role, stored)
        if num_rows == length:
            return values
        return np.concatenate([values, np.full((length - num_rows, *values.shape[1:]), np.nan, np.float32)])


def _print_notes(*periods: FieldPeriod) -> None:
    """A user's task has no report, but must hear of gaps and lost chunks too."""
    if detect_launcher().rank == 0:
        for note in dict.fromkeys(note for period in periods for note in period.series.notes):
            say(one_line(f"note: {note}"), file=sys.stderr)


def _without_nan(values: np.ndarray) -> np.ndarray:
    values[np.isnan(values)] = 0
    return values


def _listed(names: Sequence[str]) -> list[str]:
    return [names] if isinstance(names, str) else [*names]
