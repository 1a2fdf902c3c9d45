"""The data of runs of the first release, which recorded neither its columns nor their preparation.

It chose target and features by simpler rules. They are applied here once, and the result is stated as settings.
"""

from __future__ import annotations

import csv
import re
import zipfile
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import numpy as np

from hpctrain.data.sources.files import list_folder
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions, import_for
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

_MISSING = frozenset({"", "?", "na", "n/a", "nan", "null", "none"})
_TARGET_NAMES = ("label", "y", "labels", "target")


def as_first_release(settings: Data) -> Data:
    """The settings with which today's sources give the samples of that release. Raises DataError.

    Values that a user has set are kept. Reads no samples.
    """
    by_source = {"csv": _csv, "parquet": _parquet, "npy": _arrays, "hdf5": _arrays}
    try:
        changes = by_source[settings.source](settings) if settings.source in by_source else {}
    except (OSError, ValueError, LookupError, csv.Error, zipfile.BadZipFile) as error:
        raise DataError(f"{settings.path} cannot be read as it was when the run began: {error}") from error
    if settings.channels == "auto" and (settings.source in ("npy", "hdf5", "idx") or (changes and settings.shape)):
        changes["channels"] = "first"
    if settings.source == "hdf5":
        changes["netcdf"] = "none"
    return settings.model_copy(update=changes)


def check_class_order(preparation: Mapping[str, np.ndarray]) -> None:
    """Raise DataError if labels are in another order than in that release, for which 007 was the number 7."""
    labels = preparation["classes"].tolist()
    if all(isinstance(label, str) and re.fullmatch(r"[+-]?\d{1,18}", label) for label in labels):
        numbers = [*map(int, labels)]
        if numbers != sorted({*numbers}):
            raise DataError(
                f"labels such as {', '.join(labels[:4])} were numbers when this run began, but leading zeros make "
                "them words, in another order: write them without leading zeros"
            )


def _csv(settings: Data) -> dict[str, Any]:
    """The last column was the target, all others were features, and a header had words."""
    with open(settings.path, encoding="utf-8-sig", newline="") as file:
        delimiter = max(",;\t|", key=next(filter(str.strip, file), "").count)
        file.seek(0)
        first, *below = islice(filter(None, csv.reader(file, delimiter=delimiter)), 2)
    above_numbers = [name for name, cell in zip(first, below[0] if below else [], strict=False) if _is_number(cell)]
    has_header = all(map(_is_word, first)) or any(map(_is_word, above_numbers))
    header = has_header if settings.header == "auto" else settings.header
    source: Any = open_source("csv", SourceOptions(settings.path, header=header, delimiter=delimiter))
    names = [*source.names]
    then = [cell.strip() or str(number) for number, cell in enumerate(first)] if header else names
    renamed = dict(zip(then, names, strict=False))  # a column without a name had its number
    target = renamed.get(settings.target_name, settings.target_name) or names[-1]
    features = [renamed.get(name, name) for name in settings.features]
    if not features and len(source.columns[0]) < len(names) - 1:  # today some columns are left out
        features = [name for name in names if name != target]
    marks = "everywhere" if settings.missing_marks == "auto" else settings.missing_marks
    return {"header": header, "target": target, "features": features, "missing_marks": marks}


def _parquet(settings: Data) -> dict[str, Any]:
    """All columns of the first file and of its folders were features, also the index of pandas."""
    root = Path(settings.path)
    files = [root] if root.is_file() else [Path(str(file)) for file in list_folder(root).files]
    first = next((file for file in files if file.suffix in (".parquet", ".parq") or file.name[:5] == "part-"), root)
    folders = first.relative_to(root).parts[:-1]
    names = import_for("parquet", "pyarrow.parquet", "pyarrow").read_schema(first).names
    names += [unquote(folder.partition("=")[0]) for folder in folders if "=" in folder]
    target = settings.target_name or _usual_target(names)
    return {"target": target, "features": settings.features or [name for name in names if name != target]}


def _arrays(settings: Data) -> dict[str, Any]:
    """All arrays but those for tests were features, and these were only used if `data.test_path` named them."""
    path = Path(settings.path)
    if settings.source == "hdf5":
        h5py = import_for("hdf5", "h5py", "h5py")
        names: list[str] = []
        with h5py.File(path, "r", locking=False) as file:
            file.visititems(lambda name, item: names.append(name) if isinstance(item, h5py.Dataset) else None)
    elif path.is_dir():
        names = [file.stem for file in path.glob("*.npy")]
    elif path.suffix == ".npy":
        return {}
    else:
        with zipfile.ZipFile(path) as archive:
            names = [name.removesuffix(".npy") for name in archive.namelist()]
    here = sorted(name for name in names if not name.endswith("_test"))
    changes: dict[str, Any] = {"test_split": "fraction"} if len(here) < len(names) and not settings.test_path else {}
    stems = {name.removesuffix("_train"): name for name in here}
    target = settings.target_name or stems[_usual_target([*stems])]
    target = target if target in names else f"{target}_train"
    return {**changes, "features": settings.features or [name for name in here if name != target]}


def _usual_target(names: list[str]) -> str:
    for usual in _TARGET_NAMES:
        for name in names:
            if name.casefold() == usual:
                return name
    raise ValueError(f"nothing in it is called {', '.join(_TARGET_NAMES)}")


def _is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def _is_word(cell: str) -> bool:
    return not _is_number(cell) and cell.strip().casefold() not in _MISSING
