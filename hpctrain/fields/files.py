"""Finds netCDF files and Zarr stores, and opens them with xarray."""

from __future__ import annotations

import os
import warnings
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from copy import copy
from functools import cache, partial
from glob import glob
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

from hpctrain.data.sources.files import HIDDEN, FolderListing, Place, reading
from hpctrain.data.sources.hdf5_filters import filters_in, lacking_filters, plugin_folder
from hpctrain.data.sources.netcdf import Coding, default_fill, has_default_fill
from hpctrain.errors import DataError, EnvironmentProblem
from hpctrain.fields.classic_netcdf import check_length, is_classic
from hpctrain.fields.dimensions import is_time_name
from hpctrain.fields.naming import flattened, variables_by_path
from hpctrain.fields.times import with_units_of_days
from hpctrain.fields.wrf import with_coordinates
from hpctrain.job.settings import Data

_ENDINGS = (".nc", ".nc3", ".nc4", ".cdf", ".netcdf")
_OF_ZARR = ("zarr.json", ".zgroup")
_AS_STORED = "as_stored"  # the key in the `encoding` of a dataset for its variables before xarray decodes them
_IN_GROUPS = "in_groups"  # another, for the paths of the variables below its top
_DECODERS = ("mask_and_scale", "decode_times", "decode_timedelta", "concat_characters", "decode_coords")
_LIBRARY_CACHE_BYTES = 2**20  # netCDF's own cache is for each variable of each open file, and `StoredField` has one


class Opening(Protocol):
    """What a `FieldSelection` says about each file."""

    @property
    def settings(self) -> Data:
        """Of the job."""

    @property
    def names(self) -> list[str]:
        """Of the variables that will be read."""

    @property
    def reads_digits_as_dates(self) -> bool:
        """Whether times such as 20200131 are dates."""

    def in_space(self, dataset: Any, file: Path) -> dict[str, Any]:
        """The chosen positions along its levels and its grid, for `isel`."""


def require(*packages: str) -> None:
    """Raise EnvironmentProblem unless these packages are installed."""
    for package in packages:
        if find_spec(package) is None:
            raise EnvironmentProblem(f'fields need {package}, which is not installed: pip install "hpctrain[fields]"')


def find_files(path: str) -> tuple[list[Path], tuple[str, ...]]:
    """The files and stores at a path, which may be a folder or a pattern, and a note on other files in its folders.

    Raises DataError if there are none.
    """
    named = [*map(Path, [path] if os.path.exists(path) else sorted(glob(path, recursive=True)))]
    hidden: list[Place] = []
    with reading(path):
        listed = [file for place in named for file in (_below(place, hidden) if place.is_dir() else [place])]
    by_name = {*named}
    files = [file for file in listed if file in by_name or file.suffix.lower() in _ENDINGS or file.is_dir()]
    if not named:
        raise DataError(f'no file or folder matches "{path}" (in {Path.cwd()})')
    if not files:
        raise DataError(f"{path} has no Zarr store, and no file that ends with .nc: name the files with a pattern")
    return [*dict.fromkeys(files)], FolderListing(Path(os.path.commonpath(named)), [*listed], hidden).notes_on_rest(
        files
    )


def _below(folder: Path, hidden: list[Place]) -> Iterator[Path]:
    """Yield the visible files, and add the others to `hidden`. A Zarr store counts as one, and is not entered."""
    if any((folder / name).is_file() for name in _OF_ZARR):
        yield folder
        return
    for place in sorted(folder.iterdir()):
        if place.name.startswith(HIDDEN):
            hidden.append(place)
        else:
            yield from _below(place, hidden) if place.is_dir() else [place]


def stored_files(files: list[Path], names: list[str]) -> Iterator[Path]:
    """The files on the disk: of a Zarr store, those of the variables with these names."""
    for file in files:
        if not file.is_dir():
            yield file
            continue
        for name in names:
            yield from (part for part in sorted((file / name).rglob("*")) if part.is_file())


def open_file(file: Path, selection: Opening | None = None) -> Any:
    """An `xarray.Dataset` that has read only its coordinates. Times stay numbers. Raises InputError.

    The values of fields are read through `stored_variable`.
    """
    require("xarray", "cftime", "zarr" if file.is_dir() else "netCDF4")
    import xarray

    engine = "zarr" if file.is_dir() else "netcdf4"
    with reading_values(file), warnings.catch_warnings(), nullcontext() if file.is_dir() else _small_cache():
        warnings.simplefilter("ignore")  # such as for a store without consolidated metadata
        options: dict[str, Any] = {"engine": engine, "cache": False, "decode_cf": False}
        if engine == "netcdf4":
            _add_plugins()
            options["lock"] = _lock_for_own_handle()
        try:
            stored = xarray.open_dataset(file, **options)
        except AttributeError as error:  # how netCDF4 fails for such a file
            raise ValueError(f"{error}. If only some axes of an HDF5 dataset have a scale, give all one") from error
        if engine == "netcdf4" and is_classic(file):
            check_length(file)
        groups, names = {"/": stored}, selection.names if selection else []
        if not any(name in stored.variables for name in names) or any("/" in name for name in names):
            stored.close()
            if not (selection and selection.settings.legacy_reading):
                options |= dict.fromkeys(_DECODERS, False)  # open_groups ignores decode_cf
            groups = xarray.open_groups(file, **options)
        stored = flattened(groups, names, selection.settings.dimensions if selection else [])
        if selection and selection.reads_digits_as_dates:
            for name in filter(is_time_name, map(str, stored.variables)):
                with_units_of_days(stored.variables[name])
        dataset = xarray.decode_cf(stored, decode_times=False, decode_timedelta=False)
        dataset = with_coordinates(dataset)
        if selection and (positions := selection.in_space(dataset, file)):
            dataset, stored = dataset.isel(positions), stored.isel(positions)
    dataset.set_close(partial(_close, [*groups.values()]))
    dataset.encoding[_AS_STORED] = stored.variables
    dataset.encoding[_IN_GROUPS] = [name for name in variables_by_path(groups) if "/" in name]
    return dataset


def _lock_for_own_handle() -> Any:
    """Another object for xarray's usual locks.

    With the usual object, xarray reuses a handle that is open under the same path, even if the file was replaced since.
    """
    from xarray.backends.netCDF4_ import NETCDF4_PYTHON_LOCK

    return copy(NETCDF4_PYTHON_LOCK)


def _close(groups: list[Any]) -> None:
    for group in groups:
        group.close()


def variable_names(dataset: Any) -> list[str]:
    """Those that a job could name, without the coordinates at the top."""
    return [*map(str, dataset.data_vars), *dataset.encoding.get(_IN_GROUPS, ())]


def stored_variable(dataset: Any, name: str, file: Path, settings: Data) -> tuple[Any, Coding]:
    """An `xarray.Variable` with the numbers as they are stored in this file, and their coding."""
    variable = dataset.encoding.get(_AS_STORED, dataset.variables)[name]  # data in memory have no coding
    fill = default_fill(variable.attrs, variable.dtype)
    if variable.dtype.kind != "f" and (settings.legacy_netcdf or file.is_dir()):
        fill = None  # Zarr has no default, so any integer may be a value
    elif variable.dtype.kind != "f" and fill is not None and not settings.legacy_reading:
        if "is_plain_hdf5" not in variable.encoding:  # each read asks again
            variable.encoding["is_plain_hdf5"] = _is_plain_hdf5(file, name)
        if variable.encoding["is_plain_hdf5"]:
            fill = None
    return variable, Coding.of(variable.attrs, variable.dtype, settings.netcdf, fill)


def _is_plain_hdf5(file: Path, name: str) -> bool:
    with suppress(ImportError, OSError, KeyError):  # such as for classic netCDF
        import h5py

        with h5py.File(file, "r") as opened:
            return not has_default_fill(opened[name])
    return False


def legacy_variable(dataset: Any, name: str) -> tuple[Any, Coding]:
    """The same for `Data.legacy_netcdf`: xarray decodes it, without valid ranges and default fill values."""
    variable = dataset.variables[name]
    fill = default_fill({}, variable.dtype) if variable.dtype.kind == "f" else None
    return variable, Coding.of({}, variable.dtype, "all", fill)


@cache
def _add_plugins() -> None:
    """Let netCDF4 also find the compressions of hdf5plugin. Its older versions take only HDF5_PLUGIN_PATH."""
    import netCDF4

    if (folder := plugin_folder("hdf5plugin")) and getattr(netCDF4, "__has_plugin_path__", False):
        netCDF4.set_plugin_path([*netCDF4.get_plugin_path(), str(folder)])


@contextmanager
def reading_values(file: Path, name: str = "") -> Iterator[None]:
    """`reading` for a file or one of its variables. The netCDF library does not say which compression it lacks."""
    what = f'{file}: "{name}"' if name else str(file)
    try:
        with reading(what):
            yield
    except DataError as error:
        if "undefined filter" not in str(error):
            raise
        raise DataError(f"{what} {lacking_filters(filters_in(file, name))}") from None


@contextmanager
def _small_cache() -> Iterator[None]:
    """For the netCDF files that are opened meanwhile."""
    import netCDF4

    before = netCDF4.get_chunk_cache()
    netCDF4.set_chunk_cache(_LIBRARY_CACHE_BYTES)
    try:
        yield
    finally:
        netCDF4.set_chunk_cache(*before)


class OpenFiles:
    """Keeps the files open that were used last. Each takes several MiB."""

    def __init__(self, selection: Opening, in_memory: Mapping[Path, Any]) -> None:
        """`in_memory`: datasets that stand for files."""
        self._selection = selection
        self._datasets = OrderedDict(
            (file, dataset.isel(selection.in_space(dataset, file))) for file, dataset in in_memory.items()
        )
        self._most_open = max(len(selection.names), 1) + 1  # each variable may have its own file

    def __getitem__(self, file: Path) -> Any:
        if file not in self._datasets:
            if len(self._datasets) == self._most_open:
                self._datasets.popitem(last=False)[1].close()
            self._datasets[file] = open_file(file, self._selection)
        self._datasets.move_to_end(file)
        return self._datasets[file]
