"""`StoredField`: reads one variable from its files, in the order of training's grid."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.grid import Alignment, SampleGrid, align
from hpctrain.data.sources.decoded_array import DecodedArray, Region, piece_of
from hpctrain.data.sources.files import reading
from hpctrain.data.sources.netcdf import Coding
from hpctrain.errors import DataError
from hpctrain.fields.dimensions import latitude_of, single_levels, space_dimensions, time_dimension
from hpctrain.fields.files import OpenFiles, legacy_variable, reading_values, stored_variable
from hpctrain.fields.parts import StoredPart
from hpctrain.fields.schema import FieldSchema, FieldVariable, axis_of, coordinate_of
from hpctrain.fields.selection import as_slice
from hpctrain.job.settings import Data

_CACHE_BYTES = 2**26  # of all variables, for the rows that were read last
_SAME_LATITUDE = 1e-3  # degrees


class StoredField:
    """Its rows are the times of all its parts, as they are stored. Missing values are NaN. Methods raise DataError.

    Attributes:
        decoded: for the node's decoded copy.
        chunk_height: the times in a stored chunk.
        piece_height: the rows that are best read together.
        caches_chunks: whether a reader that goes through the rows in order decodes each chunk once, without a copy.
    """

    def __init__(
        self,
        variable: FieldVariable,
        parts: Sequence[StoredPart],
        schema: FieldSchema,
        settings: Data,
        opened: OpenFiles,
        reference: str,
    ) -> None:
        """`reference`: says in messages where `schema` is from."""
        self._variable, self._parts, self._schema = variable, parts, schema
        self._settings, self._opened, self._reference = settings, opened, reference
        self._starts = [0, *accumulate(map(len, parts))]
        self._alignments: dict[Path, tuple[list[str], Alignment]] = {}

        dataset = opened[parts[0].file]
        stored = dataset.variables[variable.name]
        dtype = np.result_type(stored.encoding.get("dtype", stored.dtype), np.float32)
        shape = (self._starts[-1], *variable.sizes.values())
        dims = [time_dimension(dataset, variable.name), *self._aligned(parts[0].file)[0]]
        chunks = stored.encoding.get("preferred_chunks")
        chunk = [chunks.get(dim, 1) for dim in dims] if chunks else [1, *shape[1:]]
        # With data.select, the times of a part may begin inside of a chunk, and skip some.
        firsts = [0 if part.positions is None else part.positions[0] for part in parts]
        stride = 1 if parts[0].positions is None else int(np.diff(parts[0].positions[:2]).max(initial=1))
        self._skipped = np.array([*firsts, 0]) % chunk[0] // stride
        chunk[0] = max(chunk[0] // stride, 1)
        piece = piece_of(chunk, shape, dtype)
        advice = f'Each window reads whole chunks of {chunk[0]:,} times; data.order="chunks" shares them among windows'
        self.chunk_height, self.piece_height = int(chunk[0]), piece[0]
        self.decoded = DecodedArray(
            variable.name, shape, dtype, piece, self._decode, is_encrypted=False, advice=advice if chunk[0] > 4 else ""
        )
        row_bytes, cache_bytes = math.prod(shape[1:]) * dtype.itemsize, _CACHE_BYTES // len(schema.variables)
        self._block_height = int(np.clip(cache_bytes // (2 * row_bytes), 1, piece[0]))
        self._num_blocks = max(cache_bytes // (self._block_height * row_bytes), 1)
        self._blocks: OrderedDict[int, np.ndarray] = OrderedDict()
        self.caches_chunks = self._block_height >= min(chunk[0], shape[0])
        on_grid = [size if dim in variable.sizes else 1 for dim, size in schema.grid.items()]
        self._shape = (-1, *on_grid)

    def __getitem__(self, rows: np.ndarray) -> np.ndarray:
        """(rows, levels, height, width), with a length of 1 for a dimension of the grid that the variable lacks."""
        if self.decoded.has_copy:
            return self.decoded[rows].reshape(len(rows), *self._shape)
        if not self.caches_chunks and (np.diff(rows) == 1).all() and len(rows) > self._block_height:
            return self._consecutive(rows[0], rows[-1] + 1).reshape(len(rows), *self._shape)  # one pass over a chunk
        blocks, positions = np.divmod(rows, self._block_height)
        values = [self._block(block)[position] for block, position in zip(blocks.tolist(), positions, strict=True)]
        return np.stack(values).reshape(len(rows), *self._shape)

    def _block(self, number: int) -> np.ndarray:
        if number not in self._blocks:
            if len(self._blocks) == self._num_blocks:
                self._blocks.popitem(last=False)
            start = number * self._block_height
            self._blocks[number] = self._consecutive(start, min(start + self._block_height, self._starts[-1]))
        self._blocks.move_to_end(number)
        return self._blocks[number]

    def _consecutive(self, start: int, stop: int) -> np.ndarray:
        space = (slice(0, size) for size in self.decoded.shape[1:])
        return np.concatenate([*self._decode((slice(int(start), int(stop)), *space))])

    def first_of_chunk(self, rows: np.ndarray) -> np.ndarray:
        """For each row, the first one in the same stored chunk."""
        starts = np.array(self._starts)
        parts = starts.searchsorted(rows, side="right") - 1
        return np.asarray(rows - (rows - starts[parts] + self._skipped[parts]) % self.chunk_height)

    @property
    def coding(self) -> Coding:
        """That of its first file."""
        file = self._parts[0].file
        return stored_variable(self._opened[file], self._variable.name, file, self._settings)[1]

    def valid_range(self) -> list[float]:
        """The least and the greatest value that its `coding` allows, which may be infinite."""
        coding = self.coding
        least = -math.inf if coding.least is None else coding.least.item()
        most = math.inf if coding.most is None else coding.most.item()
        return sorted(float(limit) * coding.scale + coding.offset for limit in (least, most))

    def _decode(self, region: Region) -> Iterator[np.ndarray]:
        rows, *space = region
        start = rows.start
        while start < rows.stop:
            number = bisect_right(self._starts, start) - 1
            stop = min(rows.stop, self._starts[number + 1])
            offset = self._starts[number]
            yield self._read(self._parts[number], slice(start - offset, stop - offset), space)
            start = stop

    def _read(self, part: StoredPart, times: slice, space: Sequence[slice]) -> np.ndarray:
        name, dataset = self._variable.name, self._opened[part.file]
        dims, alignment = self._aligned(part.file)
        time = time_dimension(dataset, name)
        if self._settings.legacy_netcdf:
            stored, coding = legacy_variable(dataset, name)
        else:
            stored, coding = stored_variable(dataset, name, part.file, self._settings)
        selection: dict[str, Any] = dict.fromkeys(stored.dims, 0) | {**part.member}
        if time:
            selection[time] = times if part.positions is None else as_slice(part.positions[times])
        # Libraries read a list of positions slowly, so the whole axis is read, and then reordered.
        for axis, (dim, cut) in enumerate(zip(dims, space, strict=True)):
            selection[dim] = slice(None) if axis in alignment.positions else cut
        with reading_values(part.file, name):
            values = stored.isel(selection).load().transpose(*filter(None, [time]), *dims).values
        # By CF, the type of the scale is that of the values, and xarray has found it.
        unpacked = np.result_type(dataset.variables[name].dtype, np.float32)
        values, is_missing = coding.decoded(values if time else values[None], unpacked)
        values = values.astype(self.decoded.dtype)
        values[is_missing | np.isinf(values)] = np.nan
        for axis, positions in alignment.positions.items():
            values = values.take(positions[space[axis]], axis + 1)
        return np.asarray(values)

    def _aligned(self, file: Path) -> tuple[list[str], Alignment]:
        """The file's names for the dimensions of the variable, and how their coordinates are ordered."""
        if file not in self._alignments:
            with reading(str(file)):
                self._alignments[file] = self._align(file)
        return self._alignments[file]

    def _align(self, file: Path) -> tuple[list[str], Alignment]:
        name, dataset = self._variable.name, self._opened[file]
        for key, level in single_levels(dataset, name).items():
            expected = self._variable.single_levels.get(key, level)
            if not np.isclose(level, expected, equal_nan=True):
                raise DataError(
                    f'{file} has "{name}" at {key}={level:g}, but {self._reference} it is at {expected:g}: take one '
                    "level, or join the levels along a dimension in each file"
                )
        dims = space_dimensions(dataset, name, self._settings.series)
        coordinates = {dim: coordinate_of(dataset.variables[dim], dims) for dim in dims if dim in dataset.variables}
        axes = tuple(axis_of(coordinates, dim, dataset.sizes[dim]) for dim in dims)
        present = SampleGrid(axes, str(dataset.variables[name].attrs.get("units", "")))
        trained = self._schema.sample_grid(self._variable)
        alignment = align(name, present, trained, self._reference)
        differences = [*alignment.differences]
        dims = [dims[place] for place in alignment.order]
        if not differences and alignment.grid.shape != trained.shape:
            differences.append(f'"{name}" has the shape {[*present.shape]}, but {self._reference} {[*trained.shape]}')
        if not differences and self._has_other_latitudes(dataset, dims, alignment):
            differences.append(f'"{name}" is at other latitudes than {self._reference}')
        if differences:
            raise DataError(f"{file} has another grid or other units: {'; '.join(differences)}. Convert it to these")
        return dims, alignment

    def _has_other_latitudes(self, dataset: Any, dims: Sequence[str], alignment: Alignment) -> bool:
        """The dimensions of a curvilinear grid have only numbers, or no coordinates at all."""
        schema, grid = self._schema, dims[-2:]
        latitude = latitude_of(dataset, grid)
        if not (schema.latitude and latitude and len(grid) == 2 and dataset.variables[latitude].ndim == 2):
            return False
        latitudes = dataset.variables[latitude].transpose(*grid).values
        for axis, positions in alignment.positions.items():
            if dims[axis] in grid:
                latitudes = latitudes.take(positions, grid.index(dims[axis]))
        return not np.allclose(latitudes, schema.on_grid(schema.latitude), 0, _SAME_LATITUDE, equal_nan=True)
