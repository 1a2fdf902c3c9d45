"""The output of `predict` for fields. Until it is complete, there is only a folder beside it:

    .NAME.partial/forecast.zarr    any rank writes a start, which has its own chunks
    .NAME.partial/progress.json    format, what the forecasts are made of, and how many starts are on the disk

At the end the store is renamed, or rank 0 copies it into a netCDF file: on NFS a file can have only one writer.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object, why_not_written, write_json
from hpctrain.data.sources.catalog import note_progress
from hpctrain.errors import DataError, HpctrainError, InputError
from hpctrain.fields.files import open_file, require
from hpctrain.fields.forecast_layout import LEAD, ForecastLayout
from hpctrain.fields.schema import FieldVariable
from hpctrain.launch.directory_lock import hold
from hpctrain.security.access import Access

FORMAT = 1
ENDINGS = (".zarr", ".nc")
_ORIGIN = "hpctrain_origin"  # an attribute of the output
_IDENTITY = ("weights", "content", "starts", "leads", "options")
_MOST_CHUNK_BYTES = 2**26


class ForecastStore:
    """Any rank calls `write`; only rank 0 calls the other methods. They raise HpctrainError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.folder = path.with_name(f".{path.name}.partial")
        self._store, self._progress = self.folder / "forecast.zarr", self.folder / "progress.json"

    def begun_step(self, checkpoint: str | None) -> int | None:
        """Return the step for which this --checkpoint stood when unfinished forecasts began."""
        progress = read_json_object(afresh(self._progress)) or {}
        return progress.get("step") if progress.get("done") and progress.get("checkpoint") == checkpoint else None

    def finished_origin(self) -> dict[str, Any] | None:
        """What the existing output is made of; None if there is none. Raises InputError for any other file."""
        require("xarray", "zarr", *(["netCDF4"] if self.path.suffix == ".nc" else []))
        if not os.path.lexists(afresh(self.path)):
            return None
        with suppress(DataError, LookupError, TypeError, ValueError), open_file(self.path) as dataset:
            return dict(json.loads(dataset.attrs[_ORIGIN]))
        raise InputError(f"{self.path} already exists: name another --out, or remove it")

    def open(self, origin: Mapping[str, Any], layout: ForecastLayout, access: Access, stack: ExitStack) -> int | None:
        """Create or continue the folder, and lock it until `stack` closes.

        Returns the number of starts that are done, or None if the output is complete.
        """
        self._origin = {"format": FORMAT, **origin}
        if self._is_finished():
            return None
        with self._writing():
            access.make_parents(self.folder)
            access.make_folder(self.folder)
            stack.callback(self._remove_empty_folder)
            stack.enter_context(hold(self.folder, "wait for its end, or name another --out"))
            if self._is_finished():  # by a job that had the lock
                shutil.rmtree(self.folder, ignore_errors=True)
                return None
            progress = read_json_object(self._progress) or {}
            if progress.get("done") and self._store.is_dir():
                self._check_same(progress, f"{self.folder} holds the first part of", f"remove {self.folder}")
                return int(progress["done"])
            shutil.rmtree(self._store, ignore_errors=True)
            self._create(layout)
        self.record(0)
        return 0

    def _remove_empty_folder(self) -> None:
        """NFS keeps the lock's file, and so the folder, while that file is open."""
        with suppress(OSError):
            self.folder.rmdir()

    def _is_finished(self) -> bool:
        finished = self.finished_origin()
        if finished is not None:
            self._check_same(finished, f"{self.path} already exists, with", "remove it")
        return finished is not None

    def _check_same(self, before: Mapping[str, Any], what: str, way_out: str) -> None:
        if before.get("format") != FORMAT:
            raise InputError(f"{what} forecasts in format {before.get('format')!r}, but this version writes {FORMAT}")
        if any(before.get(key) != self._origin[key] for key in _IDENTITY):
            raise InputError(
                f"{what} other forecasts: {before.get('leads')} leads for {before.get('data')} as it was then, by step "
                f"{before.get('step')} of {before.get('run')} {before.get('options')}".rstrip()
                + f". Name another --out, or {way_out}"
            )

    def _attributes(self) -> dict[str, str]:
        return {"title": "forecasts by hpctrain", _ORIGIN: json.dumps(self._origin)}

    def _create(self, layout: ForecastLayout) -> None:
        import zarr

        # Format 2 also opens with older versions of xarray and zarr.
        layout.coordinates(self._attributes()).to_zarr(self._store, zarr_format=2, consolidated=False)
        group = zarr.open_group(self._store, mode="r+")
        for variable, _ in layout.variables:
            sizes = layout.sizes(variable)
            group.create_array(
                variable.plain_name,
                shape=(*sizes.values(),),
                chunks=_chunk_shape(layout, variable),
                dtype=layout.dtype,
                fill_value=np.nan,
                attributes={**layout.attributes(variable), "_ARRAY_DIMENSIONS": [*sizes]},
            )
        zarr.consolidate_metadata(self._store)
        for file in filter(Path.is_file, self._store.rglob("*")):
            _sync(file)

    @cached_property
    def _arrays(self) -> dict[str, Any]:
        import zarr

        return dict(zarr.open_group(self._store, mode="r+").arrays())

    def write(self, layout: ForecastLayout, number: int, forecast: np.ndarray) -> None:
        """Store the forecast with this number, (leads, channels, height, width), durably."""
        place = (*layout.places[number].tolist(),)
        with self._writing():
            for variable, channels in layout.variables:
                array = self._arrays[variable.plain_name]
                array[place] = forecast[:, channels].reshape(array.shape[len(place) :])
                for chunk in np.ndindex(*array.cdata_shape[len(place) :]):
                    with suppress(FileNotFoundError):  # a chunk without any value has no file
                        _sync(self._store / variable.plain_name / ".".join(map(str, (*place, *chunk))))

    def record(self, num_done: int) -> None:
        """Note that all ranks have written the first starts."""
        write_json(self._progress, {**self._origin, "done": num_done})

    def finish(self, layout: ForecastLayout) -> None:
        """Give the output its name, after all starts are recorded."""
        with self._writing():
            complete = self._as_netcdf(layout) if self.path.suffix == ".nc" else self._store
            if os.path.lexists(afresh(self.path)):
                raise InputError(f"{self.path} has appeared meanwhile: remove it, and repeat the command")
            complete.rename(self.path)
        shutil.rmtree(self.folder, ignore_errors=True)

    def _as_netcdf(self, layout: ForecastLayout) -> Path:
        import netCDF4

        file = self.folder / "forecast.nc"
        layout.coordinates(self._attributes()).to_netcdf(file, engine="netcdf4")
        with netCDF4.Dataset(file, "a") as dataset:
            for variable, _ in layout.variables:
                sizes, chunk = layout.sizes(variable), _chunk_shape(layout, variable)
                for dim in sizes.keys() - dataset.dimensions.keys():
                    dataset.createDimension(dim, sizes[dim])
                stored = dataset.createVariable(
                    variable.plain_name, layout.dtype, (*sizes,), chunksizes=chunk, fill_value=np.nan
                )
                stored.setncatts(layout.attributes(variable))
                afresh(self._store / variable.plain_name)  # a chunk that seems to be missing would be read as NaN
                for place in map(tuple, layout.places.tolist()):
                    note_progress()
                    stored[place] = self._arrays[variable.plain_name][place]
        _sync(file)
        return file

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                yield
        except (OSError, RuntimeError) as error:  # netCDF4 raises the second for a full disk
            why = why_not_written(error, self.folder) if isinstance(error, OSError) else error
            raise HpctrainError(f"{self.path} cannot be written: {why}") from error


def _chunk_shape(layout: ForecastLayout, variable: FieldVariable) -> tuple[int, ...]:
    """One start, with as many leads as fit: centres limit the number of files."""
    lead_bytes = math.prod(variable.sizes.values()) * layout.dtype.itemsize
    leads = int(np.clip(_MOST_CHUNK_BYTES // lead_bytes, 1, layout.leads))
    return tuple(leads if dim == LEAD else variable.sizes.get(dim, 1) for dim in layout.sizes(variable))


def _sync(file: Path) -> None:
    with file.open("rb") as opened:
        os.fsync(opened.fileno())
