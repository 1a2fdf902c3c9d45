"""Decides which columns of a table give the size, the batch and the speed, or names the flags that would."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from hpctrain.base.printable import shell_line
from hpctrain.study.forecast import Scaling
from hpctrain.study.runs.table_rows import TextTable
from hpctrain.study.runs.table_words import MEANINGS, SECONDS, SPEEDS, meaning_of, number_and_unit, words_of

_LABELS = ("variant", "device", "ignore")
_CHANGES_BATCH = re.compile(r"accum|grad acc|\b(gas?|[tpcm]p|tensor|pipeline)\b")
_GPU_MODEL = re.compile(r"\b(nvidia|amd|tesla|[rg]tx( ?a?\d+)?|(g?[abhklptv]|mi ?)\d+[a-z]?|\d+ ?gb?|sxm\d?|pcie)\b")


@dataclass(frozen=True)
class TableOptions:
    """The flags of `study import`. `counts` stand for columns, and `columns` are pairs of our name and a header."""

    counts: Mapping[str, int] = field(default_factory=dict)
    columns: tuple[tuple[str, str], ...] = ()
    decimal: str = ""
    mode: Scaling | None = None


def plain_name(header: str) -> str:
    """A header without its case, its spacing, and the # with which a line of names may begin."""
    return re.sub(r"[\s-]+", "_", header.lstrip("# ").strip().lower())


class Columns:
    """The meaning of a table's columns. Raises ValueError if that is in doubt.

    Attributes:
        named: the columns that --column names, by their meaning.
        used: the column of each figure that is read.
        speed: the key of `SPEEDS` among them.
        unit: the text that has the unit of that column.
    """

    def __init__(self, table: TextTable, options: TableOptions) -> None:
        self.header, self._rows, self._counts = table.header, table.rows, options.counts
        self._listed = ", ".join(table.header[:-1])  # the last column holds subheadings
        self.named: dict[str, list[int]] = {}
        self.used: dict[str, int] = {}
        self.speed = self.unit = ""
        self._meanings = [self._guess(column) for column in range(len(self.header))]
        # "H100 GPUs" counts ranks, unless another column does. Beside "A100 GPUs", both may hold speeds.
        without_model = [meaning_of(_GPU_MODEL.sub("", words_of(name))) for name in self.header]
        for size in "ranks", "nodes":
            if without_model.count(size) == 1 and not self._meanings[without_model.index(size)]:
                self._meanings[without_model.index(size)] = size
        for ours, theirs in options.columns:
            self._name(ours, theirs)
        if problems := [*self._choose_size(), *self._choose_speed(), *self._choose_batch(), *self._check_tokens()]:
            raise ValueError("\n  ".join([f"its columns are {self._listed}.", *problems]))

    def cells(self, column: int) -> list[str]:
        """The cells of a column, from the top."""
        return [cells[column] for cells in self._rows.values()]

    @property
    def devices(self) -> list[int]:
        """The columns that describe the hardware. One that --column names, or that is called "device", stands alone."""
        columns = [column for column, meaning in enumerate(self._meanings) if meaning == "device"]
        exact = [column for column in columns if plain_name(self.header[column]) == "device"]
        return self.named.get("device") or exact or columns

    def _guess(self, column: int) -> str:
        header, cells = self.header[column], self.cells(column)
        if plain_name(header) in ("device", "gpu_type", "gpu_model", "hardware", "accelerator"):
            return "device"
        if plain_name(header) == "gpu" and not any(cell[:1].isdecimal() for cell in cells):
            return "device"
        return meaning_of(header) or meaning_of(f"{header} {max(number_and_unit(cell)[1] for cell in cells)}")

    def _name(self, ours: str, theirs: str) -> None:
        meaning = ours if ours in _LABELS else meaning_of(ours)
        if not meaning:
            raise ValueError(f"--column {ours}: before the = write one of {', '.join([*MEANINGS, *_LABELS])}")
        columns = [column for column, name in enumerate(self.header) if plain_name(name) == plain_name(theirs)]
        if len(columns) != 1:
            raise ValueError(f'{len(columns)} of its columns are called "{theirs}": {self._listed}')
        if f"{meaning}_per_rank" in SPEEDS and "per rank" in words_of(theirs):
            meaning += "_per_rank"
        if meaning in SPEEDS:
            self.unit = ours
        if meaning != "variant":  # a figure may name a series too
            self._meanings[columns[0]] = meaning
        self.named.setdefault(meaning, []).extend(columns)

    def _take(self, meaning: str) -> bool:
        """Use the column with this meaning, and return whether it or a flag gives the figure."""
        columns = [column for column, guess in enumerate(self._meanings) if guess == meaning]
        exact = [column for column in columns if plain_name(self.header[column]) == meaning]
        columns = self.named.get(meaning) or exact or columns
        if len({plain_name(self.header[column]) for column in columns}) < len(columns):
            raise ValueError(f"two columns are called {self.header[columns[0]]}: remove one")
        if len(columns) > 1:
            flags = " or ".join(self.flag(meaning, column) for column in columns)
            raise ValueError(f"several columns give {meaning}: choose one, with {flags}")
        if columns:
            self.used[meaning] = columns[0]
        return bool(columns) or meaning in self._counts

    def flag(self, ours: str, column: int) -> str:
        """The flag that gives a column this meaning."""
        return shell_line(["--column", f"{ours}={self.header[column]}"])

    def _choose_size(self) -> Iterator[str]:
        if self.devices:
            self.used["device"] = self.devices[0]
        has_ranks, has_per_node = self._take("ranks"), self._take("ranks_per_node")
        has_nodes = not {"ranks", "ranks_per_node"} <= {*self.used} and self._take("nodes")
        if not (has_ranks or has_nodes):
            yield "It lacks ranks: add --column ranks=HEADER for the GPUs or processes, or --column nodes=HEADER"
        if not (has_per_node or (has_ranks and has_nodes)):
            yield "It lacks ranks_per_node: add --ranks-per-node N, the GPUs or processes of a full node"

    def _choose_speed(self) -> Iterator[str]:
        self.speed = next((kind for kind in (*self.named, *SPEEDS) if kind in SPEEDS and self._take(kind)), "")
        if not self.speed:
            yield f"It lacks a known time or rate: add --column KIND=HEADER, where KIND is one of {', '.join(SPEEDS)}"
            return
        column = self.used[self.speed]
        if not self.speed.endswith("_seconds") or {*words_of(self.header[column]).split()} & {*SECONDS, "hh"}:
            self.unit = self.header[column]
        elif not self.unit and any(digits and not unit for digits, unit in map(number_and_unit, self.cells(column))):
            other = "step_ms" if self.speed == "step_seconds" else "epoch_minutes"
            yield f"Its times lack a unit: add {self.flag(self.speed, column)} or {self.flag(other, column)}"
        if self.speed == "epoch_seconds" and not self._take("samples_per_epoch"):
            yield "Its times are those of epochs: add --samples-per-epoch N"

    @property
    def has_batch_of_tokens(self) -> bool:
        """Whether the column of the batch counts tokens, not samples."""
        return any("token" in words_of(self.header[column]) for name, column in self.used.items() if "batch" in name)

    def _check_tokens(self) -> Iterator[str]:
        if (self.speed.startswith("tokens") or self.has_batch_of_tokens) and not self._take("tokens_per_sample"):
            yield "It counts tokens: add --tokens-per-sample N, the sequence length"

    def _unused(self) -> dict[int, str]:
        known = [*self.used.values(), *self.named.get("ignore", ())]
        return {column: words_of(name) for column, name in enumerate(self.header) if column not in known}

    def _batch_factors(self) -> list[int]:
        """With accumulation or a split model, a step does not have the batch of a GPU times the GPUs."""
        factors = [column for column, words in self._unused().items() if _CHANGES_BATCH.search(words)]
        return [column for column in factors if {*self.cells(column)} != {"1"}]

    def _choose_batch(self) -> Iterator[str]:
        if "micro_batch" in self.named and self._take("micro_batch"):
            if not self._take("accumulation"):
                yield "It lacks the passes of a step: add --column accumulation=HEADER"
            for column in self._batch_factors():
                yield (
                    f'With "{self.header[column]}", several ranks may compute one micro-batch: add a column '
                    f"global_batch in its place, or {self.flag('ignore', column)} if each rank has its own"
                )
            return
        if "batch_per_rank" not in self.named and self._take("global_batch") and "global_batch" in self.used:
            return
        others, factors = self._unused(), self._batch_factors()
        if "batch_per_rank" in self.named or (not factors and "global_batch" not in self._counts):
            self._take("batch_per_rank")
        if "batch_per_rank" in self.used:
            return
        batches = [column for column in others if "batch" in others[column].split()]
        batches = [column for column in batches if any(number_and_unit(cell)[0] for cell in self.cells(column))]
        flags = "--global-batch N or --batch-per-rank N"
        if {"global_batch", "batch_per_rank"} & {*self._counts}:  # one number cannot stand for a batch that changes
            batches = [column for column in batches if others[column] == "batch" and len({*self.cells(column)}) > 1]
            flags = " ".join(self.flag("ignore", column) for column in batches)
        elif not batches:
            yield f"It lacks global_batch, the samples of a step: add {flags}, or --column global_batch=HEADER"
        for column in batches:
            offers = [f"{self.flag('global_batch', column)} if it has all samples of a step"]
            if [self._meanings[factor] for factor in factors] == ["accumulation"]:
                offers.append(f"{self.flag('micro_batch', column)} if those of one pass on one rank")
            offers.append(f"{self.flag('batch_per_rank', column)} if those of a step divided by the ranks")
            beside = "".join(f' beside "{self.header[factor]}"' for factor in factors[:1])
            yield f'"{self.header[column]}" is ambiguous{beside}: add {", ".join(offers)}, and otherwise {flags}'
