"""Opens data for a trained model: its preparation decides on columns, classes and scaling, and nothing is measured."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data.dataset import Preparation
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.open_sources import consent_to_grids, source_options
from hpctrain.data.preparation_file import from_arrays, stored_layout, trained_marks
from hpctrain.data.sources.as_trained import AsTrained
from hpctrain.data.sources.channels import ChannelsFirst
from hpctrain.data.sources.csv_numbers import NumberFormat
from hpctrain.data.sources.files import list_folder, place_of, reading
from hpctrain.data.sources.kinds import open_together
from hpctrain.data.sources.names import TARGET_NAMES
from hpctrain.data.sources.source import Source
from hpctrain.data.transform import is_joined
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import RankGroup

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

_TABLES = ("csv", "parquet")
_ENDINGS = {"csv": r"[ct]sv(\.gz)?", "parquet": "parquet|parq|pq", "npy": "np[yz]", "hdf5": "h5|hdf5|nc"}


@dataclass(frozen=True)
class NewData:
    """Samples for a trained model.

    Attributes:
        stored: as the files have them.
        source: as `prepare` takes them.
        prepare: that of the training.
    """

    stored: Source
    source: Source
    prepare: Preparation


def open_new(
    settings: Data, saved: Mapping[str, np.ndarray], ranks: RankGroup, *, has_targets: bool, is_predicted: bool = False
) -> NewData:
    """Open `settings.path` for the `saved` preparation. All ranks. Raises DataError if the model cannot take it."""
    kind = ranks.once(lambda: _kind(settings))
    shape, channels_last = stored_layout(saved)
    features, categories, target = _names(settings, saved, kind)
    options = replace(
        source_options(settings, "inputs"),
        role="test",
        features=features,
        categories=tuple(categories),
        target=target if has_targets or not features else "",
        targets="read" if has_targets else "ignored",
        are_values=not len(saved["classes"]),
        trained_shape=shape,
        trained_grids=GridRecord.from_arrays(saved),
        other_grid=consent_to_grids(settings) if "grids" in saved else "as stored",
        is_streamed=not has_targets or (settings.order == "chunks" and kind == "parquet"),
        marks=trained_marks(settings, saved),
        trained_columns=_trained_columns(settings, saved, [*features, target]),
        trained_target=target,
    )
    if is_predicted:  # spreadsheets pad a table with empty rows, which shift no prediction at its end
        options = replace(options, empty_rows="inner" if settings.missing == "refuse" else "all")
    # A short file may have no fraction that shows its decimal mark, and its "1.686" must not pass for less than 2.
    if str(saved.get("decimal", "")) == ",":
        options = replace(options, number_format=NumberFormat(","))
    stored = open_together(kind, options, ranks)
    if not len(stored):
        raise DataError(f"{stored.name} contains no samples")
    if has_targets and features and not target and kind == "csv":
        _check_guessed_target(stored)
    if kind == "csv":
        classes = saved["classes"].astype(np.str_).tolist() if has_targets else []
        _check_spaces(stored, {**categories, target: classes})
    source = stored
    if not stored.is_tokens:
        source = AsTrained(stored, categories, saved["classes"], ignores_unseen=settings.unseen_categories == "ignore")
    _check_shape(source, "sample", source.input_shape, shape)
    if channels_last:
        source = ChannelsFirst(source, shape)
    if has_targets:
        target_shape = source.read_targets(np.empty(0, np.int64)).shape[1:]
        _check_shape(source, "target", target_shape, tuple(saved["target_shape"].tolist()))
    return NewData(stored, source, _preparation(settings, saved))


def _check_spaces(table: Source, words: Mapping[str, Sequence[str]]) -> None:
    """Parquet keeps the spaces around a word, and CSV does not. `words`: those of training, by their columns."""
    for column, known in words.items():
        by_stripped: dict[str, str] = {}
        for word in known:
            if (other := by_stripped.setdefault(word.strip(), word)) != word:
                raise DataError(
                    f'{table.name}: the model tells {other!r} from {word!r} in the column "{column}", but a CSV file '
                    "is read without such spaces: give the table as Parquet"
                )


def _kind(settings: Data) -> str:
    """The source that reads the path: by the endings of its files, or else as in training."""
    if settings.source in ("text", "stdlib"):
        return "text"
    with reading("the data"):
        place = place_of(settings.path)
        files = list_folder(place).files if settings.source in _TABLES and place.is_dir() else [place]
    kinds = {kind for file in files for kind, end in _ENDINGS.items() if re.search(rf"\.({end})$", file.name.lower())}
    return kinds.pop() if len(kinds) == 1 else settings.source


def _names(
    settings: Data, saved: Mapping[str, np.ndarray], kind: str
) -> tuple[tuple[str, ...], dict[str, list[str]], str]:
    """The numeric columns or arrays, the words of each text column, and the target. Empty ones are found as usual."""
    features = saved["features"].tolist()
    if (kind in _TABLES) != bool(features):  # the names of columns say nothing about arrays
        return (), {}, settings.target_name
    if settings.path.lower().partition("?")[0].endswith(".npy"):  # its name is that of the file
        return (), {}, settings.target_name
    target = settings.target_name or str(saved.get("target_name", ""))
    if not features:
        return tuple(settings.features or map(str, saved.get("input_names", ()))), {}, target

    # Older runs have saved only the features, such as "age", "list[0]" and "site=B".
    is_old_parquet = "input_names" not in saved and settings.source == "parquet"
    inputs = {*saved.get("input_names", ())}
    text_columns = sorted(map(str, saved.get("category_names", settings.categories)), key=len, reverse=True)
    numeric: dict[str, None] = {}
    categories: dict[str, list[str]] = {}
    for name in features:
        columns = [column for column in text_columns if name.lower().startswith(f"{column.lower()}=")]
        if is_old_parquet and "=" in name:
            columns.append(name.partition("=")[0])
        if name in inputs:
            numeric[name] = None
        elif columns:
            column = next((column for column in columns if name.startswith(column)), columns[0])
            categories.setdefault(column, []).append(name[len(column) + 1 :])
        else:
            numeric[re.sub(r"\[\d+\]$", "", name) if inputs or is_old_parquet else name] = None
    return (*numeric, *categories), categories, target


def _trained_columns(settings: Data, saved: Mapping[str, np.ndarray], used: Sequence[str]) -> tuple[str, ...]:
    """All columns of the training table in their order; empty if they are not known."""
    if "column_names" in saved:
        return tuple(saved["column_names"].tolist())
    # An older run without a header names all positions, unless data.features has left some out.
    named = {*used, *settings.ignore, settings.split_column} - {""}
    positions = tuple(map(str, range(len(named))))
    return positions if named == {*positions} and used[-1] and not settings.features else ()


def _check_guessed_target(table: Source) -> None:
    """Raise DataError if the last column was taken for the target, although another one could be it."""
    assert table.columns is not None
    features, target = table.columns
    if target.casefold() not in TARGET_NAMES and len(table.names) > len(features) + len(table.words) + 1:
        raise DataError(f"the run has not saved the name of its target: set data.target to its column in {table.name}")


def _check_shape(source: Source, what: str, shape: tuple[int, ...], trained: tuple[int, ...]) -> None:
    if not is_joined(shape, trained):
        raise DataError(
            f"a {what} of {source.name} has the shape {[*shape]}, but the model was trained on {[*trained]}: "
            "store the data in that shape"
        )


def _preparation(settings: Data, saved: Mapping[str, np.ndarray]) -> Preparation:
    """Its fill is None unless missing values can be imputed. If training had none, the means are in the shift."""
    prepare = from_arrays(saved)
    means = [saved[name] for name in ("fill", "shift") if saved[name].ndim and settings.missing == "impute"]
    return replace(prepare, transform=replace(prepare.transform, fill=means[0] if means else None))


def missing_error(settings: Data, where: str) -> DataError:
    """The error for a missing value that is neither dropped nor imputed."""
    advice = ', or to "impute" (the mean of the training data)'
    if settings.missing == "impute":
        advice = "; the run has saved no means to impute"
    return DataError(f'{where}: a value is missing or infinite. Correct it, or set data.missing to "drop"{advice}')
