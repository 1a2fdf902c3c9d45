"""`FieldSeries`: the fields at a path, by role and by the rows of their `TimeAxis`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.base.notes import named_note
from hpctrain.data.decoded_copy import CopyStorage, DecodedCopy
from hpctrain.fields.areas import with_areas
from hpctrain.fields.dimensions import time_coordinate
from hpctrain.fields.files import OpenFiles, find_files, stored_files
from hpctrain.fields.parts import StoredPart, find_parts, into_series, with_shared_constants
from hpctrain.fields.schema import CONSTANT, FORCING, ROLES, TARGET, FieldSchema, read_schema
from hpctrain.fields.selection import FieldSelection
from hpctrain.fields.stored_field import StoredField
from hpctrain.fields.time_axis import ABSENT, TimeAxis, roles_of, time_axis
from hpctrain.layout.rank_group import RankGroup

_LEAST_BLOCK_VALUES, _MOST_BLOCK_VALUES = 2**18, 2**24  # that are read at a time, unless a row has more


class FieldSeries:
    """All ranks create it together, which reads only coordinates. Afterwards any rank reads any row.

    Attributes:
        dtypes: by role, of the values that `read` returns.
        unused: the names of the other variables in the files.
        notes: for the user.
    """

    def __init__(self, path: str, selection: FieldSelection, ranks: RankGroup, in_memory: Any = None) -> None:
        """`in_memory`: an `xarray.Dataset` that stands for the file at `path`. Raises InputError."""
        self.path, self.is_in_memory = path, in_memory is not None
        settings, trained, names = selection.settings, selection.trained, selection.names
        self.files, on_files = ([Path(path)], ()) if self.is_in_memory else ranks.once(partial(find_files, path))
        self._opened = opened = OpenFiles(selection, {Path(path): in_memory} if self.is_in_memory else {})
        parts, self.unused, on_values = find_parts(path, self.files, names, settings, opened, ranks)
        parts, self.axis, self.schema, self.notes = ranks.once(partial(self._describe, parts, selection))
        self.notes += [*on_files, *on_values]
        reference = "in training" if trained else f"in {parts[names[0]][0].file}"
        self._fields = ranks.each(
            lambda: {
                variable.name: StoredField(variable, parts[variable.name], self.schema, settings, opened, reference)
                for variable in self.schema.variables
            }
        )
        self._channels = {variable.role: [*self.schema.channels(variable.role)] for variable in self.schema.variables}
        self.dtypes = dict.fromkeys(ROLES, np.dtype(np.float32))
        for variable in self.schema.variables:
            stored = self._fields[variable.name].decoded.dtype
            self.dtypes[variable.role] = np.result_type(self.dtypes[variable.role], stored)

    def _describe(
        self, parts: dict[str, list[StoredPart]], selection: FieldSelection
    ) -> tuple[dict[str, list[StoredPart]], TimeAxis, FieldSchema, list[str]]:
        settings, trained = selection.settings, selection.trained
        parts, notes = into_series(parts, settings.series, self._opened)
        roles = {one.name: one.role for one in trained.variables} if trained else roles_of(parts, settings.targets)
        parts, on_constants = with_shared_constants(parts, [name for name in roles if roles[name] == CONSTANT])
        dims = [dim for name in roles for dim in self._opened[parts[name][0].file].variables[name].dims]
        parts = selection.of_series(parts, dims, self.path)
        parts = selection.of_times(parts, [name for name in roles if roles[name] != CONSTANT], self.path)
        axis = time_axis(self.path, parts, roles, trained.step if trained else None)
        if (schema := trained) is None:
            files = {name: parts[name][0].file for name in roles}
            schema, on_levels = read_schema(roles, files, settings.series, axis.step, self._opened)
            schema = with_areas(schema, files[schema.variables[0].name], self.files, self._opened)
            notes += on_levels
        notes += on_constants
        name, (first, *_) = next(iter(parts.items()))
        if not time_coordinate(self._opened[first.file], name):
            notes.append(f'{first.file} gives no times for "{name}": its entries are taken for consecutive steps')
        if num_gaps := int(np.count_nonzero(~axis.follows)) - len(axis.labels):
            row = int(np.flatnonzero(~axis.follows[1:] & (np.diff(axis.series) == 0))[0])
            after = axis.times.in_words(row)
            notes.append(
                named_note(
                    "gaps-in-time",
                    f"{self.path} has {count(num_gaps, 'gap')} in time, the first after {after}: no window crosses one",
                )
            )
        return parts, axis, schema, notes

    def keep_decoded(self, storage: CopyStorage, *, is_read_in_order: bool) -> None:
        """Give the node a decoded copy, if it pays and there is room. All ranks."""
        fields = [field for field in self._fields.values() if not (is_read_in_order and field.caches_chunks)]
        self.notes += DecodedCopy([field.decoded for field in fields], storage).notes

    def stored_files(self) -> Sequence[Path]:
        """The files on the disk that decide the values."""
        return [*stored_files(self.files, [*self._fields, "time"])]

    def valid_ranges(self) -> dict[str, list[float]]:
        """By the names of the variables: see `StoredField.valid_range`."""
        return {name: field.valid_range() for name, field in self._fields.items()}

    @property
    def resolution(self) -> float:
        """The step between two values of the first target, if it is packed; else 0."""
        coding = self._fields[self.schema.variables[0].name].coding
        return abs(coding.scale) if coding.is_packed and coding.dtype.kind in "iu" else 0.0

    @property
    def block_height(self) -> int:
        """The rows that a pass over the series reads at a time."""
        height = max(field.piece_height for field in self._fields.values())
        height *= math.ceil(_LEAST_BLOCK_VALUES / (height * self.row_size))
        return max(min(height, _MOST_BLOCK_VALUES // self.row_size), 1)

    @property
    def row_size(self) -> int:
        """The number of values of the targets and the forcings at one time."""
        return sum(self._num_channels(role) for role in (TARGET, FORCING)) * math.prod(self.schema.shape)

    def _num_channels(self, role: str) -> int:
        return self._channels[role][-1][1].stop if role in self._channels else 0

    def chunk_starts(self, _least_height: int) -> np.ndarray:
        """The rows at which a stored chunk begins, of the target that has the tallest ones."""
        name = max((variable.name for variable, _ in self._channels[TARGET]), key=self._chunk_height)
        first_rows = self._fields[name].first_of_chunk(self.axis.stored_rows[name])
        return np.flatnonzero(np.diff(first_rows, prepend=first_rows[0] - 1))

    def _chunk_height(self, name: str) -> int:
        return self._fields[name].chunk_height

    def read(self, role: str, rows: np.ndarray) -> np.ndarray:
        """The values of a role, (rows, channels, height, width), with NaN for those that are missing."""
        channels = self._channels.get(role, [])
        values = np.empty((len(rows), self._num_channels(role), *self.schema.shape), self.dtypes[role])
        for variable, place in channels if len(rows) else ():
            field, stored_rows = self._fields[variable.name], self.axis.stored_rows[variable.name][rows]
            is_present = stored_rows != ABSENT
            if is_present.all():
                values[:, place] = field[stored_rows]
                continue
            values[:, place] = np.nan
            if is_present.any():
                values[is_present, place] = field[stored_rows[is_present]]
        return values
