"""Compares the files of a resumed run with those of an undisturbed one. A second undisturbed run shows what varies."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from hpctrain.base.formatting import count, listed
from hpctrain.rehearsal.file_content import FileContent

_Files = Mapping[str, FileContent]

_ROUNDING = 1e-3
_GROWTH = 10
_MOST_NAMES = 5
_MOST_CANDIDATES = 20
_OF_ONE_START = re.compile(r"version_\d|20\d\d[-_]?[01]\d|\d\d[-_:]\d\d")  # in a name that each start makes anew
# Two runs may agree on a coarse time by chance.
_TIME = re.compile(
    r"\d+:\d\d(:\d\d)?([.,]\d+)?|[\d.]+ ?(m?s|sec|seconds|min|\w+/s)\b|(time|seconds|elapsed|eta)\W{1,3}[\d.]+",
    re.IGNORECASE,
)
_FRACTION = re.compile(r"-?\d+(\.\d+)?e[-+]?\d+|-?\d*\.\d+")


@dataclass
class FileComparison:
    """`differences`: how each file differs, by its name. `notes`: on what may be meant, or was left out."""

    num_compared: int = 0
    differences: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def compare_files(first: _Files, second: _Files, resumed: _Files, *, is_exact: bool) -> FileComparison:
    """`is_exact`: whether the weights of all three runs have the same bits."""
    result = FileComparison()
    extra = sorted(resumed.keys() - first.keys() - second.keys())
    extra_kinds = {*map(_without_numbers, extra)}
    left_out = []
    for name in sorted(first.keys() & second.keys()):
        if _without_numbers(name) in extra_kinds and (name in resumed or _OF_ONE_START.search(name)):
            continue  # each start writes such a file of its own
        reference, repeated, other = first[name], second[name], resumed.get(name)
        if reference.is_of_set_up:
            continue
        if other is None:
            result.differences[name] = "is missing"
        elif reference.lines is not None and repeated.lines is not None and other.lines is not None:
            texts = [_masked(lines, is_exact=is_exact) for lines in (reference.lines, repeated.lines, other.lines)]
            if texts[0] != texts[1]:
                left_out.append(name)
                if len(texts[0]) == len(texts[1]) > len(texts[2]):
                    result.notes.append(f"after the stops, {name} has {len(texts[2])} of its {len(texts[0])} lines")
                continue
            _compare_lines(name, texts[0], texts[2], result)
        elif (noise := _distance(reference, repeated, is_exact=is_exact)) is None or noise * _GROWTH >= 1:
            left_out.append(name)
            continue
        elif (_distance(reference, other, is_exact=is_exact) or 0) > max(_ROUNDING, _GROWTH * noise):
            result.differences[name] = "has other values"
        result.num_compared += 1
    kinds = {*map(_without_numbers, first)}
    extra = [name for name in extra if not (_OF_ONE_START.search(name) and _without_numbers(name) in kinds)]
    if extra:
        result.notes.append(f"only the resumed run has written {some_names(extra)}")
    if left_out:
        result.notes.append(f"files left out, because they vary or could not be read: {some_names(left_out)}")
    return result


def _compare_lines(name: str, reference: Sequence[str], other: Sequence[str], result: FileComparison) -> None:
    """New lines are no difference: a script may say that it has resumed."""
    expected, actual = Counter(reference), Counter(other)
    lost = list((expected - actual).elements())
    repeated = [line for line in (actual - expected).elements() if line in expected and line.strip()]
    new = [line for line in other if line not in expected]
    if lost and new and len(other) >= len(reference):
        result.differences[name] = f"has {_quoted(new[0])} instead of {_quoted(lost[0])}"
    elif lost:
        result.differences[name] = (
            f"lacks {len(lost)} of its {count(len(reference), 'line')}, such as {_quoted(lost[0])}"
        )
    elif repeated:
        # A log may show what a resumed script does again, and a line without a number is a heading.
        results = [line for line in repeated if re.search(r"\b\d", line) and line != reference[0]]
        if results and not name.endswith((".log", ".out")):
            result.differences[name] = f"repeats {count(len(results), 'line')}, such as {_quoted(results[0])}"
        else:
            result.notes.append(f"after the stops, {name} repeats lines such as {_quoted(repeated[0])}")


def _masked(lines: Sequence[str], *, is_exact: bool) -> list[str]:
    lines = [_TIME.sub("#", line) for line in lines]
    return lines if is_exact else [_FRACTION.sub("#", line) for line in lines]


def _distance(first: FileContent, second: FileContent, *, is_exact: bool) -> float | None:
    """From 0 to about 1, or None if it cannot be told. If the runs are exact, any difference is 1."""
    if first.checksum is not None and is_exact:
        return float(first.checksum != second.checksum)
    # Arrays have no names outside the pickle, and their order may change with a resume.
    by_size: dict[int, list[tuple[int, bytes]]] = {}
    for place, (size, start) in enumerate(second.arrays):
        by_size.setdefault(size, []).append((place, start))
    common = set(second.arrays)
    distances = []
    for place, (size, start) in enumerate(first.arrays):
        if (size, start) in common:
            distances.append(0.0)
        elif size in by_size and is_exact:
            return 1.0
        elif size in by_size:
            nearby = sorted(by_size[size], key=lambda candidate: abs(candidate[0] - place))[:_MOST_CANDIDATES]
            distances.append(min(_relative_distance(start, other) for _, other in nearby))
    return float(np.median(distances)) if distances else None


def _relative_distance(first: bytes, second: bytes) -> float:
    """Read as float32. In other types, half of the words have leading bits, so the lower quartile fits them too."""
    with np.errstate(all="ignore"):
        one, other = (np.frombuffer(data[: len(data) // 4 * 4], np.float32) for data in (first, second))
        ratios = (abs(one - other) / np.maximum(abs(one), abs(other)))[one != 0]
    return float(np.quantile(np.nan_to_num(ratios, nan=0, posinf=1), 0.25)) if ratios.size else 0.0


def _without_numbers(name: str) -> str:
    return re.sub(r"(-v)?\d+", "", name)


def _quoted(line: str) -> str:
    return f'"{line.strip()[:50]}"'


def some_names(names: Sequence[str]) -> str:
    """The first few as in a sentence, and the number of the others."""
    if len(names) > _MOST_NAMES:
        return listed([*names[:_MOST_NAMES], f"{len(names) - _MOST_NAMES} more"])
    return listed(names)
