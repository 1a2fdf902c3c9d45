"""Timings of any program, read from a table for `study import`."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import sqrt
from pathlib import Path

from hpctrain.base.formatting import listed
from hpctrain.base.text import read_text
from hpctrain.errors import DataError
from hpctrain.job.limits import RANKS, RUNS, check_count
from hpctrain.study.forecast import Scaling
from hpctrain.study.results import StudyRun

COLUMNS = ("ranks", "ranks_per_node", "global_batch", "step_seconds")
_NAMING_COLUMNS = ("variant", "series", "device")  # rows that differ in these are no repeats
_MOST_BYTES = 2**24
_SHORTEST, _LONGEST = 1e-9, 1e9  # seconds
_NUMBER = re.compile(r"\+?(\d+\.?\d*|\.\d+)([eE][-+]?\d{1,3})?", re.ASCII)
_GROUPED = re.compile(r"[1-9]\d{0,2}([,.' \u00a0\u202f])\d{3}(\1\d{3})*", re.ASCII)  # 65,536 or 65.536


@dataclass(frozen=True)
class Timing:
    """A row of the table. `ranks_per_node` are those of a full node."""

    ranks: int
    ranks_per_node: int
    global_batch: int
    step_seconds: float
    variant: str = ""
    device: str = ""


def read_timings(path: Path) -> tuple[Timing, ...]:
    """Raises InputError, which names the row."""
    rows = _rows(path)
    varying = [name for name in _NAMING_COLUMNS if len({cells.get(name, "") for cells in rows.values()}) > 1]
    timings = {}
    for number, cells in rows.items():
        try:
            ranks, per_node, batch = (_whole_number(name, cells[name]) for name in COLUMNS[:-1])
            check_count(ranks, RANKS, "ranks")
            seconds = _seconds(cells["step_seconds"])
        except (ValueError, DataError) as error:
            raise DataError(f"{path}, row {number}: {error}") from None
        variant = ", ".join(filter(None, (cells[name] for name in varying)))
        timings[number] = Timing(ranks, per_node, batch, seconds, variant, cells.get("device", ""))
    for variant in dict.fromkeys(timing.variant for timing in timings.values()):
        _check_series(path, {number: timing for number, timing in timings.items() if timing.variant == variant})
    return tuple(timings.values())


def _rows(path: Path) -> dict[int, dict[str, str]]:
    """The cells by column, for each row that has any, by its number in a spreadsheet."""
    try:
        if path.stat().st_size > _MOST_BYTES:
            raise DataError(f"{path} has more than {_MOST_BYTES:,} bytes: give one row for each run, not for each step")
        if path.is_file() and path.read_bytes().startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
            raise DataError(f"{path} is a spreadsheet or an archive: save the table as CSV")
        text = read_text(path)
        # Titles and comments may precede the header, whose separator is that of the table.
        found = re.search(r"(?im)(?:^|\r)[^#\r\n]*?\branks\b[\" ]*([,;\t|])|([,;\t|])[\" ]*ranks[\" ]*\r?$", text)
        separator = (found[1] or found[2]) if found else ","
        table = [*csv.reader(io.StringIO(text, newline=""), delimiter=separator, skipinitialspace=True)]
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}") from None
    except (ValueError, csv.Error) as error:
        raise DataError(f"{path} is no table of text: {error}") from None
    lines = {number: [cell.strip() for cell in cells] for number, cells in enumerate(table, 1)}
    lines = {number: cells for number, cells in lines.items() if any(cells) and not cells[0].startswith("#")}
    names = {number: [re.sub(r"[\s-]+", "_", cell.lower()) for cell in cells] for number, cells in lines.items()}
    start = max(names, key=lambda number: len({*names[number]} & {*COLUMNS}), default=0)
    header = names.get(start, [])
    if missing := [name for name in COLUMNS if name not in header]:
        raise DataError(f"{path} lacks {listed(missing)}: its header must name the columns {', '.join(COLUMNS)}")
    if twice := [name for name in (*COLUMNS, *_NAMING_COLUMNS) if header.count(name) > 1]:
        raise DataError(f"{path}, row {start}: two columns are called {twice[0]}: remove one")
    rows = {}
    for number, cells in lines.items():
        if number <= start or names[number] == header:  # joined files repeat the header
            continue
        if any(cells[len(header) :]):
            raise DataError(
                f"{path}, row {number}: it has {len(cells)} cells, and the header {len(header)}: write numbers with a "
                "decimal point, and without commas"
            )
        rows[number] = dict(zip(header, [*cells, *[""] * len(header)], strict=False))
    if not rows:
        raise DataError(f"{path} has no row below its header")
    check_count(len(rows), RUNS, f"rows in {path}")
    return rows


def _whole_number(name: str, text: str) -> int:
    digits = (
        re.sub(r"\D", "", text) if _GROUPED.fullmatch(text) and name != "ranks_per_node" else text.replace(",", ".")
    )
    if re.fullmatch(r"\d+[.,]000", text):
        raise ValueError(f'{name} is "{text}", which may be thousands or not: write it without a separator')
    if not (_NUMBER.fullmatch(digits) and 1 <= float(digits) < 2**53 and float(digits).is_integer()):
        raise ValueError(f'{name} is "{text:.40}", but must be a whole number of at least 1')
    return int(float(digits))


def _seconds(text: str) -> float:
    digits = text.replace(",", ".")  # a step takes no thousands of seconds, so a comma is a decimal one
    if not (_NUMBER.fullmatch(digits) and _SHORTEST <= float(digits) <= _LONGEST):
        raise ValueError(f'step_seconds is "{text:.40}", but must be a number of seconds above 0, without a unit')
    return float(digits)


def _check_series(path: Path, timings: Mapping[int, Timing]) -> None:
    """Of the rows of one variant."""
    several = "Give each series its own name, in a column called variant"
    per_node = max(timing.ranks_per_node for timing in timings.values())
    modes = _modes([*timings.values()])
    for number, timing in timings.items():
        if min(timing.ranks, timing.ranks_per_node) != min(timing.ranks, per_node):
            raise DataError(
                f"{path}, row {number}: ranks_per_node is {timing.ranks_per_node}, but other rows have {per_node}. "
                + several
            )
        if not modes[timing]:
            raise DataError(
                f"{path}, row {number}: a batch of {timing.global_batch:,} on {timing.ranks:,} ranks has neither the "
                f"global batch of the smallest size, nor its batch per rank. {several}"
            )


def _modes(timings: Sequence[Timing]) -> dict[Timing, list[Scaling]]:
    """Of the rows of one variant. Those of the smallest size may belong to both modes."""
    first = min(timings, key=lambda timing: timing.ranks)
    last = max(timings, key=lambda timing: timing.ranks)
    if len({(timing.ranks, timing.global_batch) for timing in timings}) == len({timing.ranks for timing in timings}):
        # One batch for each size is one series, even if its batches were rounded.
        is_weak = last.global_batch / first.global_batch > sqrt(last.ranks / first.ranks)
        return {timing: [Scaling.WEAK if is_weak else Scaling.STRONG] for timing in timings}
    # The two series meet at some size, which need not be the smallest.
    sizes = {(timing.ranks, timing.global_batch) for timing in timings}
    batch, num_strong = Counter(batch for _, batch in sorted(sizes)).most_common(1)[0]
    per_rank, num_weak = Counter(batch / ranks for ranks, batch in sorted(sizes)).most_common(1)[0]
    modes: dict[Timing, list[Scaling]] = {timing: [] for timing in timings}
    for timing, of_row in modes.items():
        if timing.global_batch == batch and num_strong > 1:
            of_row.append(Scaling.STRONG)
        if timing.global_batch / timing.ranks == per_rank and num_weak > 1:
            of_row.append(Scaling.WEAK)
    return modes


def runs_of(timings: Sequence[Timing]) -> Iterator[StudyRun]:
    """A run for each row, and for each mode that it belongs to."""
    for variant in dict.fromkeys(timing.variant for timing in timings):
        rows = sorted((timing for timing in timings if timing.variant == variant), key=lambda timing: timing.ranks)
        modes, per_node = _modes(rows), max(timing.ranks_per_node for timing in rows)
        for mode in Scaling:
            repeats: Counter[int] = Counter()
            for timing in (timing for timing in rows if mode in modes[timing]):
                yield StudyRun(
                    variant=variant,
                    mode=mode,
                    ranks=timing.ranks,
                    nodes=-(-timing.ranks // per_node),
                    ranks_per_core=1.0,
                    repeat=repeats[timing.ranks],
                    batch_size=timing.global_batch,
                    status="completed",
                    command="",
                    directory="",
                    step_seconds=timing.step_seconds,
                    samples_per_second=timing.global_batch / timing.step_seconds,
                    device=timing.device,
                    ranks_of_full_node=per_node,
                )
                repeats[timing.ranks] += 1
