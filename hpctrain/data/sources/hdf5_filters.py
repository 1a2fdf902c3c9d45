"""The compressions of HDF5 that need plugins, such as Zstandard, Blosc and LZ4."""

from __future__ import annotations

import os
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hpctrain.errors import DataError

_PACKAGES = ("hdf5plugin", "netCDF4")  # their wheels have plugins, which work with any HDF5 library


def filters_of(dataset: Any) -> dict[int, str]:
    """The names of the filters of a dataset, by their registered numbers."""
    properties = dataset.id.get_create_plist()
    filters = map(properties.get_filter, range(properties.get_nfilters()))
    # Some names go on with the address of a web page.
    return {number: name.decode(errors="replace").partition(";")[0] or "a filter" for number, _, _, name in filters}


def filters_in(file: Path, name: str) -> dict[int, str]:
    """Those that HDF5 does not come with, of one dataset of a file, or else of all. Empty without h5py."""
    if not find_spec("h5py"):
        return {}
    import h5py

    with h5py.File(file, "r") as opened:
        datasets = [item for key, item in opened.items() if isinstance(item, h5py.Dataset) and name in ("", key)]
        filters = [pair for dataset in datasets for pair in filters_of(dataset).items()]
    return {number: name for number, name in filters if number >= h5py.h5z.FILTER_RESERVED}


def plugin_folder(package: str) -> Path | None:
    """None if the package is not installed, or has no plugins."""
    spec = find_spec(package)
    folder = Path(spec.origin).with_name("plugins") if spec and spec.origin else None
    return folder if folder and folder.is_dir() else None


def load_filters(filters: Mapping[int, str], where: str) -> None:
    """Give h5py those of these filters that it lacks. Raises DataError if no installed package has one of them."""
    from h5py import h5pl, h5z

    for number, name in filters.items():
        folders = filter(None, map(plugin_folder, _PACKAGES))
        while not h5z.filter_avail(number):
            folder = next(folders, None)
            if folder is None:
                raise DataError(f"{where} {lacking_filters({number: name})}")
            h5pl.prepend(os.fsencode(folder))  # HDF5 ends its search at a folder that does not exist, as its default


def lacking_filters(filters: Mapping[int, str]) -> str:
    """For a message about a dataset that cannot be decompressed."""
    names = ", ".join(f"{name} (HDF5 filter {number})" for number, name in filters.items()) or "an unknown method"
    advice = "pip install hdf5plugin"
    if folder := plugin_folder("hdf5plugin"):
        advice = f"set HDF5_PLUGIN_PATH to a folder that has it (those of hdf5plugin are in {folder})"
    return f"is compressed with {names}, which needs a plugin: {advice}, or store the data with zlib"
