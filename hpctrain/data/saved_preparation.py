"""Prepares data for weights that exist already: with the columns, categories, classes and scaling that they know."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from hpctrain.data.dataset import Preparation
from hpctrain.data.fingerprint import columns_checksum
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.preparation_file import from_arrays
from hpctrain.data.sources.names import not_among, shown
from hpctrain.data.sources.source import OtherGrid, Source
from hpctrain.data.targets import Targets
from hpctrain.errors import DataError


@dataclass(frozen=True)
class SavedPreparation:
    """The preparation with which the weights of a checkpoint were trained.

    If the data cannot be expressed in it, a resumed run raises DataError. A run with initial weights then prepares them
    in its own way, and `load_initial_weights` decides, because it knows which layers are new.

    Attributes:
        arrays: see `preparation_file`.
        fingerprint: of the data that the weights were trained on.
        is_resumed: False for `training.initial_weights`.
        has_new_weights: whether `training.new_weights` is set, usually for other outputs.
    """

    arrays: Mapping[str, np.ndarray]
    fingerprint: Mapping[str, Any]
    is_resumed: bool
    has_new_weights: bool = False

    @property
    def is_regression(self) -> bool:
        """Whether the targets must be values, even if all of them are now whole numbers."""
        return self.is_resumed and not len(self.arrays["classes"])

    @property
    def has_standard_targets(self) -> bool:
        """Whether the weights predict values in units of their deviation."""
        return bool(np.nan_to_num(self.arrays["target_shift"]).any() or np.any(self.arrays["target_divisor"] != 1))

    @property
    def grids(self) -> GridRecord | None:
        """None for other data than arrays, and for older runs."""
        return GridRecord.from_arrays(self.arrays)

    def other_grid(self, changed: OtherGrid) -> OtherGrid:
        """See `SourceOptions`. `changed`: the setting."""
        if not self.is_resumed:
            return "new run"
        return changed if "grids" in self.arrays else "as stored"

    def columns(self, table: Source, target: str) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
        """The numeric columns and the text columns of a table in the saved order; None if it needs no other order.

        `target`: the setting. Without it, another order of the columns may have changed the target.
        """
        if table.columns is None or not len(self.arrays["features"]):
            return None
        numeric, words = self._by_column(table)
        saved, present = [*numeric, *words], [*table.columns[0], *table.words]
        if not target and not self.has_new_weights and table.columns[1] in saved:
            raise DataError(
                f'{table.name}: "{table.columns[1]}" would be the target, but the weights were trained with it as an '
                "input: set data.target to the column to predict"
            )
        if missing := not_among(saved, present):
            self._refuse(f"{table.name} lacks the input columns {shown(missing)}")
        elif unknown := not_among(present, saved):
            self._refuse(f"{table.name} has the new input columns {shown(unknown)}")
        elif saved != present:
            return tuple(numeric), tuple(words)
        return None

    def categories(self, table: Source, present: Mapping[str, list[str]]) -> dict[str, list[str]]:
        """The words to encode for each text column, given those that are `present` in the data."""
        _, saved = self._by_column(table)
        chosen = {**present}
        for column, words in present.items():
            known = saved.get(column, [])
            if unknown := not_among(words, known):
                self._refuse(f'column "{column}" has the new categories {_quoted(unknown)} (known: {_quoted(known)})')
            else:
                chosen[column] = known
        return chosen

    def knows_classes(self, present: Targets) -> bool:
        """Whether the weights were trained on all of these classes."""
        return present.classes is not None and not not_among(
            map(str, present.classes), map(str, self.arrays["classes"])
        )

    def targets(self, present: Targets) -> Targets:
        """The encoding of the targets with the saved classes, of which the data may lack some."""
        if self.has_new_weights:
            return present
        saved = from_arrays(self.arrays).targets
        if saved.classes is None or present.classes is None:
            if _outputs_in_words(saved) != _outputs_in_words(present):
                self._refuse(f"a target was {_outputs_in_words(saved)}, and is {_outputs_in_words(present)}")
            return present
        known = [*map(str, saved.classes)]
        if unknown := not_among(map(str, present.classes), known):
            self._refuse(f"the targets have the new classes {_quoted(unknown)} (known: {_quoted(known)})")
            return present
        return saved

    def scaling(self, measured: Preparation, source: Source) -> Preparation:
        """The preparation with the saved means, deviations and fill values in place of the `measured` ones."""
        transform, targets, arrays = measured.transform, measured.targets, self.arrays
        if [*transform.shape] != arrays["shape"].tolist():
            self._refuse(f"the shape of a sample was {arrays['shape'].tolist()}, and is {[*transform.shape]}")
            return measured
        # Only names show that the data of a new run are the same quantities.
        has_same_columns = bool(source.feature_names) and [*source.feature_names] == arrays["features"].tolist()
        if not (self.is_resumed or has_same_columns):
            return measured
        # Settings still decide whether there is a normalisation. Without one, the saved arrays have no axes.
        if transform.shift is not None and transform.shift.shape == arrays["shift"].shape:
            transform = replace(transform, shift=arrays["shift"], divisor=arrays["divisor"])
        if arrays["fill"].ndim and (self.is_resumed or transform.fill is not None):
            transform = replace(transform, fill=arrays["fill"])
        has_same_target = self.fingerprint.get("columns") == columns_checksum(source) and not self.has_new_weights
        has_saved_units = targets.units is not None and targets.units[1].shape == arrays["target_divisor"].shape
        if has_saved_units and (self.is_resumed or has_same_target):
            targets = replace(targets, units=(arrays["target_shift"], arrays["target_divisor"]))
        return Preparation(transform, targets)

    def notes_on_scaling(self, prepare: Preparation) -> list[str]:
        """For a job that normalises inputs or targets, unlike the run of its initial weights, or the reverse."""
        has_other_units = self.has_standard_targets != (prepare.targets.units is not None)
        differs = {
            "data.normalize": bool(self.arrays["shift"].ndim) != (prepare.transform.shift is not None),
            "data.normalize_targets": has_other_units and not self.has_new_weights,
        }
        return [
            f"the initial weights were trained with another {name}, so their predictions are wrong at first"
            for name in differs
            if differs[name]
        ]

    def _by_column(self, table: Source) -> tuple[Collection[str], dict[str, list[str]]]:
        """The numeric columns and the words of each text column, from names such as "age", "list[0]" and "site=B"."""
        table_columns = {*table.columns[0]} if table.columns else set()
        text_columns = sorted(table.words, key=len, reverse=True)  # a name may contain "=" itself
        numeric: dict[str, None] = {}
        words: dict[str, list[str]] = {}
        for name in self.arrays["features"].tolist():
            list_column = name.rpartition("[")[0]
            text_column = next((column for column in text_columns if name.startswith(f"{column}=")), None)
            if name in table_columns:
                numeric[name] = None
            elif text_column is not None:
                words.setdefault(text_column, []).append(name.removeprefix(f"{text_column}="))
            else:
                numeric[list_column if list_column in table_columns else name] = None
        return numeric, words

    def _refuse(self, problem: str) -> None:
        if self.is_resumed:
            raise misfit_error(problem)


def misfit_error(problem: str) -> DataError:
    """The error for data that the weights of a resumed run cannot take."""
    return DataError(
        f"the data do not fit the checkpoint: {problem}. Correct the data or their settings, or start again in "
        "another run.dir, where training.initial_weights and training.new_weights can keep the layers that fit"
    )


def _outputs_in_words(targets: Targets) -> str:
    return f"real numbers ({targets.outputs:,})" if targets.classes is None else "a class"


def _quoted(words: Sequence[str]) -> str:
    return shown([f'"{word}"' for word in words])
