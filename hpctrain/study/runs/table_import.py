"""Turns the rows of a table into series of timings, for `study import`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

from hpctrain.base.printable import one_line
from hpctrain.data.sources.csv_numbers import NumberFormat
from hpctrain.errors import DataError
from hpctrain.job.limits import RANKS, RUNS, check_count
from hpctrain.study.runs.table_columns import Columns, TableOptions, plain_name
from hpctrain.study.runs.table_rows import Rows, TextTable, read_table
from hpctrain.study.runs.table_words import (
    MEANINGS,
    SPEEDS,
    meaning_of,
    number_and_unit,
    span_of,
    speed_of,
    whole_number,
    words_of,
)
from hpctrain.study.runs.timings import Timing, by_variant, check_series, named_by_batch

_SHORTEST, _LONGEST = 1e-9, 1e9  # seconds
_LEVEL = 1.1  # times or throughputs within this factor count as equal
_FAILED = re.compile(r"(?i)\b(oom|out.of.mem|fail|error|crash|time[d ]*out|h[au]ng|cancel|diverge|pending|dnf)")
_NO_VALUE = re.compile(r"(?i)(#?n[/.]?a|nan|null|none|tb[ad]|x)?\W*")
_OUR_NAMES = ("variant", "series", "device")
_MACHINE_OR_DATA = ("system", "cluster", "dataset")
_NAMES_SERIES = re.compile(r"variant|series|model( name)?|precision|dtype|param(eter)?s")
_NAMES_NO_SERIES = re.compile(  # repeats differ in these
    r"\b(rep|repeat|repetition|trial|attempt|seed|(job)?id|date|day|user|host(name)?s?|nodelist"
    r"|std(dev|ev|err)?|deviation|util(i[sz]ation)?|^(sd|spread|temperature)$"
    r"|notes?|comments?|remarks?|status|time|s|ms|loss|accuracy|mem|memory|[mh]fu|tflops?|efficiency|speedup)\b"
)
_MAY_COUNT_REPEATS = ("", "run", "job", "step", "epoch", "index", "round", "try", "sample", "measurement")
_MODE_OR_DATE = re.compile(r"(strong|weak)(.?scaling)?|ss|ws|both|(\d{4}-\d\d-\d\d|\d+[/.]\d+[/.]\d{4}).*|")


def read_timings(path: Path, options: TableOptions, tell: Callable[[str], None]) -> tuple[Timing, ...]:
    """`tell` gets lines that say how the table is read. Raises InputError, which names the row or a flag."""
    table = read_table(path)
    check_count(len(table.rows), RUNS, f"rows in {path}")
    table = replace(table, header=[*table.header, "(subheading)"], rows=_rows_of_runs(path, table))
    try:
        columns = Columns(table, options)
    except ValueError as error:
        raise DataError(f"{path}: {error}") from None
    speed = columns.used[columns.speed]
    decimal = options.decimal or _decimal_mark(columns.cells(speed), table.delimiter)
    outcomes = [speed, *(column for column, name in enumerate(table.header) if name.lower() in ("status", "state"))]
    timings = {}
    for number, cells in table.rows.items():
        if _NO_VALUE.fullmatch(cells[speed]) or any(_FAILED.search(cells[column]) for column in outcomes):
            tell(one_line(f"row {number} is left out as a failed run: {', '.join(filter(None, cells)):.80}"))
            continue
        try:
            timings[number] = _timing(cells, columns, options.counts, decimal)
        except ValueError as error:
            raise DataError(f"{path}, row {number}: {error}") from None
    if not timings:
        raise DataError(f'{path} has no completed run in "{table.header[speed]}": name another column with --column')
    naming = _name_series(timings, table, columns)
    if options.mode:
        timings = {number: named_by_batch(timing, options.mode) for number, timing in timings.items()}
    check_series(path, timings)
    for line in _readings(columns, naming):
        tell(one_line(line))
    sizes = {(timing.variant, timing.ranks) for timing in timings.values()}
    if naming and len(sizes) == len(dict(sizes)):
        tell("no series has two sizes, so none shows scaling. If the rows are one series, add --column ignore=HEADER")
    number, first = next(iter(timings.items()))
    tell(f"so row {number} is a step of {first.global_batch:,} samples in {first.step_seconds:.4g} s")
    if doubt := _doubt_about_throughput(timings.values(), columns):
        tell(one_line(doubt))
    return tuple(timings.values())


def _decimal_mark(cells: Iterable[str], delimiter: str) -> str:
    """Empty if no number shows it and the file has semicolons, as files with decimal commas do."""
    if found := NumberFormat.shown_by(number_and_unit(cell)[0] for cell in cells):
        return found.decimal
    return "" if delimiter == ";" else "."


def _rows_of_runs(path: Path, table: TextTable) -> Rows:
    """The rows with a cell for each column, and a last one for the nearest line of text above them."""
    rows, subheading, width = {}, "", len(table.header)
    for number, cells in table.rows.items():
        filled = [*filter(None, cells)]
        is_header = [*map(plain_name, cells)] == [*map(plain_name, table.header)]  # joined files repeat it
        is_total = cells[0].lower() == "total" and number == next(reversed(table.rows))
        if is_header or is_total or not filled:
            continue
        if not any(re.match(r"\W?\d", cell) for cell in filled) and (len(filled) == 1 or len(cells) != width):
            subheading = " ".join(filled)
        elif any(cells[width:]):
            raise DataError(
                f"{path}, row {number}: it has {len(cells)} cells, and the header {width}: write numbers with a "
                "decimal point and without commas, and - for an empty cell"
            )
        else:
            rows[number] = [*cells[:width], *[""] * (width - len(cells)), subheading]
    if not rows:
        raise DataError(f"{path} has no row below its header")
    return rows


def _timing(row: list[str], columns: Columns, flags: Mapping[str, int], decimal: str) -> Timing:
    cells = {name: row[column] for name, column in columns.used.items()}
    counts = {name: whole_number(name, cell) for name, cell in cells.items() if name in MEANINGS.keys() - SPEEDS}
    counts = {**flags, **counts}
    ranks = counts.get("ranks") or counts["nodes"] * counts["ranks_per_node"]
    check_count(ranks, RANKS, "ranks")
    per_node = counts.get("ranks_per_node") or -(-ranks // counts["nodes"])
    if "nodes" in counts and counts["nodes"] != -(-ranks // per_node):
        raise ValueError(
            f"{ranks} ranks are not {counts['nodes']} nodes of {per_node}. If a column counts the ranks of one node, "
            "add --column ranks_per_node=HEADER"
        )
    if "micro_batch" in counts:
        counts["batch_per_rank"] = counts["micro_batch"] * counts["accumulation"]
    batch = counts.get("global_batch") or counts["batch_per_rank"] * ranks
    if columns.has_batch_of_tokens:
        batch = max(1, round(batch / counts["tokens_per_sample"]))
    for name, value in {**counts, "batch_per_rank": batch / ranks}.items():
        if flags.get(name, value) != value:
            raise ValueError(f"{name} is {value:g}, not {flags[name]}: omit --{name.replace('_', '-')}")
    kind, header = columns.speed, columns.header[columns.used[columns.speed]]
    speed = speed_of(kind, cells[kind], columns.unit, decimal) / span_of(kind, header)
    if kind.endswith("_per_rank"):
        speed *= ranks
    elif kind.startswith(("samples", "tokens")) and "per node" in words_of(columns.unit):
        speed *= -(-ranks // per_node)
    if kind.startswith("tokens"):
        speed /= counts["tokens_per_sample"]
    if kind == "step_seconds" or not speed:
        seconds = speed
    elif kind == "epoch_seconds":
        seconds = speed * batch / counts["samples_per_epoch"]
    elif kind == "steps_per_second":
        seconds = 1 / speed
    else:
        seconds = batch / speed
    if not _SHORTEST <= seconds <= _LONGEST:
        raise ValueError(f'{kind} is "{cells[kind]:.40}", but must be a number above 0, or - for a failed run')
    return Timing(ranks, per_node, batch, seconds, device=cells.get("device", ""))


def _name_series(timings: dict[int, Timing], table: TextTable, columns: Columns) -> list[int]:
    """Set the variants of `timings`, and return the columns that name them."""
    words = [*map(words_of, table.header)]
    asked = columns.named.get("variant", [])
    certain = [column for column, name in enumerate(words) if _NAMES_SERIES.fullmatch(name)]
    certain += [column for column, name in enumerate(table.header) if plain_name(name) in _MACHINE_OR_DATA]
    certain.sort(key=lambda column: (words[column] != "variant", column))
    certain += [column for column, name in enumerate(words) if meaning_of(name) == "tokens_per_sample"]
    certain += [*asked, *columns.devices]
    possible = [column for column, name in enumerate(words) if not _NAMES_NO_SERIES.search(name)]
    naming = []
    for column in dict.fromkeys([*certain, *possible]):
        header, cells = plain_name(table.header[column]), _merged_cells(table, column)
        if column in columns.named.get("ignore", ()) or len({cells[number] for number in timings}) == 1:
            continue
        if column in asked or header in _OUR_NAMES:
            names_series = True
        elif header in _MACHINE_OR_DATA or column in columns.devices:
            names_series = not _restates_size(cells, timings, is_data=header == "dataset")
        elif column in certain:
            names_series = True
        else:
            names_series = column not in columns.used.values() and _is_setting(
                table.header[column].lower(), cells, timings
            )
        if not names_series:
            continue
        naming.append(column)
        for number, timing in timings.items():
            label = cells[number]
            if header not in _OUR_NAMES and re.fullmatch(r"(?i)[\d.]+|true|false|yes|no|on|off", label):
                label = f"{table.header[column]} {label}"
            timings[number] = replace(timing, variant=", ".join(filter(None, [timing.variant, label])))
    return naming


def _merged_cells(table: TextTable, column: int) -> dict[int, str]:
    """A first cell with only empty ones below it counts for all rows: a spreadsheet saves merged cells so."""
    cells = {number: row[column] for number, row in table.rows.items()}
    first, *below = cells.values()
    if any(below) or words_of(table.header[column]) == "variant":
        return cells
    return dict.fromkeys(cells, first)


def _restates_size(cells: Mapping[int, str], timings: Mapping[int, Timing], *, is_data: bool) -> bool:
    """Whether each size has a value of its own, and these differ only in that size, as "4xA100" and "8xA100" do."""
    pairs = {(cells[number], timing.ranks) for number, timing in timings.items()}
    values, sizes = map(set, zip(*pairs, strict=True))
    # The number in "A100" is no size. Data grow with the ranks in their own units, as from "cube64" to "cube80".
    number = r"[\d.,]+" if is_data else r"(?<![a-wyzA-WYZ\d])[\d.,]+"
    return len(pairs) == len(values) == len(sizes) and len({re.sub(number, "", value) for value in values}) == 1


def _is_setting(header: str, cells: Mapping[int, str], timings: Mapping[int, Timing]) -> bool:
    """Whether a column differs between rows that would count as repeats, and its values recur, unlike results."""
    values = Counter(cells[number].lower() for number in timings)
    if all(map(_MODE_OR_DATE.fullmatch, values)):
        return False
    may_count = words_of(header) in _MAY_COUNT_REPEATS and "size" not in header  # image_size has the words of "sample"
    if may_count and all(re.fullmatch(r"(r|run)?[\W_]?[\d.]+|.?", value) for value in values):
        return False
    is_text = any(value[:1].isalpha() for value in values)  # numbers may recur by chance, or follow from the batch
    if len(values) == len(timings) or (not is_text and 2 * len(values) > len(timings) + 1):
        return False
    cases = {n: (timing.variant, timing.ranks, is_text or timing.global_batch) for n, timing in timings.items()}
    rows = Counter((case, cells[number]) for number, case in cases.items())
    # Rounded results and remarks recur too, but unevenly: a setting has equally many repeats at each of its sizes.
    is_uneven = len({(value, repeats) for (_, value), repeats in rows.items()}) > len({value for _, value in rows})
    has_fractions = any(re.fullmatch(r"\W?\d*[.,]\d+ ?%?", value) for value in values)
    if is_uneven and (has_fractions or 2 * values[""] > len(timings)) and _times_agree(cases, timings):
        return False
    return len(rows) > len({*cases.values()})


def _times_agree(cases: Mapping[int, object], timings: Mapping[int, Timing]) -> bool:
    """Whether the rows of each case are as close as repeats."""
    fastest: dict[object, float] = {}
    for number, case in cases.items():
        fastest[case] = min(fastest.get(case, _LONGEST), timings[number].step_seconds)
    return all(timings[number].step_seconds <= _LEVEL * fastest[case] for number, case in cases.items())


def _doubt_about_throughput(timings: Iterable[Timing], columns: Columns) -> str:
    """A question if no series gains from twice the ranks or more, as when a rate or batch is that of one rank."""
    series = [(rows[0], rows[-1]) for rows in by_variant(timings) if rows[-1].ranks >= 2 * rows[0].ranks]
    gains = [last.global_batch / last.step_seconds * first.step_seconds / first.global_batch for first, last in series]
    if not gains or max(gains) > _LEVEL:
        return ""
    if f"{columns.speed}_per_rank" in SPEEDS:
        flag = columns.flag(f"{columns.speed}_per_rank", columns.used[columns.speed])
        advice = f"rates are those of one GPU, add {flag}"
    elif not columns.speed.startswith("step") or any(first.global_batch != last.global_batch for first, last in series):
        return ""
    elif "global_batch" in columns.used:
        advice = f"batch is that of one GPU, add {columns.flag('batch_per_rank', columns.used['global_batch'])}"
    else:
        advice = "batch is that of one GPU, use --batch-per-rank"
    first, last = series[0]
    return (
        f"check this reading: {last.ranks:,} ranks together have only {gains[0]:.2f} times the throughput of "
        f"{first.ranks:,}. If the {advice}"
    )


def _readings(columns: Columns, naming: list[int]) -> Iterator[str]:
    meanings = {column: name for name, column in columns.used.items()}
    for column, header in enumerate(columns.header):
        if column in naming:
            yield f'"{header}" tells series apart'
        if column in meanings:
            yield f'"{header}" is read as {meanings[column]}'
    unused = [name for column, name in enumerate(columns.header[:-1]) if name and column not in (*naming, *meanings)]
    if unused:
        yield f"not used: {', '.join(unused)}. If one tells series apart, add --column variant=HEADER"
