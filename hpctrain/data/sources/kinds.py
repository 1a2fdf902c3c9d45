"""The table of sources: each has its own module, which is imported when it is used."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial

import numpy as np

from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.base.url import without_credentials
from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.files import check_format, place_of
from hpctrain.data.sources.formats import HEAD_BYTES
from hpctrain.data.sources.source import Source, SourceOptions
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup

KINDS = ("digits", "npy", "csv", "parquet", "hdf5", "idx", "cifar", "images", "text", "stdlib", "functions", "burgers")
_WITHOUT_FILES = ("digits", "stdlib", "functions", "burgers")


def open_together(
    kind: str,
    options: SourceOptions,
    ranks: RankGroup,
    recall: Callable[[Callable[[], Catalog]], Catalog] = lambda find: find(),
) -> Source:
    """Open a source on rank 0, and then with its catalog on the others. All ranks; an error is raised on all.

    `recall`: on rank 0, returns the recorded `Catalog.costly_part`, or else calls its argument to find it.
    """
    own = Catalog()
    open_first = cache(lambda: open_source(kind, options, own))

    def find_index() -> Catalog:
        open_first()
        return own.costly_part()

    def open_with_index() -> Source:
        own.entries = recall(find_index).entries | own.entries
        return open_first()

    first = ranks.each(lambda: None if ranks.rank else open_with_index())
    catalog = ranks.gather(own)[0]
    return ranks.each(lambda: open_source(kind, options, catalog) if first is None else first)


def open_source(kind: str, options: SourceOptions, catalog: Catalog | None = None) -> Source:
    """Open a source of one of `KINDS`. Raises DataError with file, expected and actual content."""
    if kind not in KINDS:
        raise DataError(f'data.source is "{kind}", but must be one of: {", ".join(KINDS)}')
    if kind not in _WITHOUT_FILES and not options.path:
        raise DataError(f'data.source = "{kind}" reads a file or a folder: set data.path')
    module = importlib.import_module(f"hpctrain.data.sources.{kind}")
    try:
        source: Source = module.open_source(replace(options, catalog=catalog or Catalog()))
    except (OSError, DataError) as error:
        if kind not in (*_WITHOUT_FILES, "csv", "text"):  # these two check first, as any bytes may be text
            _name_format(kind, options.path)
        if isinstance(error, DataError):
            raise
        raise DataError(f"{without_credentials(options.path) or kind} cannot be read: {error}") from error
    source.reopen = partial(open_source, kind, options, catalog)
    return source


def _name_format(kind: str, path: str) -> None:
    """Raise DataError if a file could not be opened because it has another format."""
    with suppress(OSError):
        place = place_of(path)
        if place.is_dir() and any((place / name).is_file() for name in ("zarr.json", ".zgroup", ".zarray")):
            raise DataError(
                f'{place} is a Zarr store, which data.source = "{kind}" cannot read: forecast it with task.kind = '
                '"field_forecast" (docs/fields.md), open it in the datasets() of a task (docs/tasks.md), or convert it '
                'for data.source = "hdf5" with xarray.open_zarr(path).to_netcdf("data.nc")'
            )
        if place.is_file():
            with open_for_small_reads(place) as file:
                check_format(place, np.frombuffer(file.read(HEAD_BYTES), np.uint8), kind)
