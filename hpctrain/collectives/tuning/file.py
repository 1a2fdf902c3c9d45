"""A tuning file: tables as readable JSON, written whole or not at all.

{"format": 1,
 "tables": [{
   "library": "Open MPI 5.0.11",
   "num_nodes": 1, "ranks_per_node": 8, "crowded": true,
   "processor": "AMD EPYC",
   "measured": "Open MPI 5.0.11, AMD EPYC, 2 cores, 2026-11-21",
   "links": {"messages": {"alpha_us": 1.1, "gbytes_per_second": 5.2}, "shared": {...}, "between": null},
   "all_reduce": [{"up_to_bytes": 8192, "use": "native"}, {"up_to_bytes": null, "use": "node_shared"}],
   "bytes": [4, 8, ...],
   "microseconds": {"native": [1.1, 1.1, ...], "ring": [3.2, null, ...]}
 }]}
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any

from hpctrain.base.text import read_text
from hpctrain.base.whole_file import whole_file
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.table import TuningTable
from hpctrain.collectives.tuning.thresholds import Thresholds
from hpctrain.costs.links import Link, Links
from hpctrain.errors import SettingsError

FORMAT = 1
PACKAGED = Path(__file__).with_name("defaults.json")
_MOST_RANKS = 2**20  # as in job/limits.py
_AGAIN = "measure again: mpirun -n N python -m hpctrain.bench collectives --out FILE"


@cache
def packaged_tables() -> tuple[TuningTable, ...]:
    """The tables that come with the package."""
    return _tables(PACKAGED)


def read(path: Path, known: Collection[str]) -> tuple[TuningTable, ...]:
    """The tables of a file, in which nothing is used but `known` algorithms.

    Raises SettingsError if the file does not exist, is not a tuning file, or has another format or units.
    """
    tables = _tables(path)
    unknown = {name for table in tables for name in table.thresholds.names} - set(known)
    if unknown:
        raise SettingsError(
            f"{path} contains unknown algorithms {', '.join(sorted(unknown))}; available: {', '.join(known)}; {_AGAIN}"
        )
    return tables


def _tables(path: Path) -> tuple[TuningTable, ...]:
    try:
        content = json.loads(read_text(path))
    except OSError as error:
        raise SettingsError(f"the tuning file {path} cannot be read (in {Path.cwd()}): {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise SettingsError(f"{path} is not a tuning file, because it is not JSON ({error}); {_AGAIN}") from error
    found = content.get("format") if isinstance(content, dict) else None
    if found != FORMAT:
        what = "is not a tuning file" if found is None else f"is a tuning file of format {found!r}"
        raise SettingsError(f"{path} {what}; this version of hpctrain reads format {FORMAT}; {_AGAIN}")
    try:
        return tuple(_table(entry) for entry in content["tables"])
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        wrong = f"there is no {error}" if isinstance(error, KeyError) else str(error)
        raise SettingsError(f"{path} is a damaged tuning file: {wrong}; {_AGAIN}") from error


def write(path: Path, tables: Sequence[TuningTable]) -> None:
    """Replace the file, or make it. Raises SettingsError where that cannot be."""
    text = json.dumps({"format": FORMAT, "tables": [_entry(table) for table in tables]}, indent=1)
    on_one_line = re.sub(r"[\[{][^\[\]{}]*[\]}]", lambda inner: " ".join(inner[0].split()), text)
    try:
        with whole_file(path) as file:
            file.write(f"{on_one_line}\n".encode())
            os.fchmod(file.fileno(), 0o644)  # a site's file must be readable for all, whatever the user's umask
    except OSError as error:
        raise SettingsError(f"the tuning file {path} cannot be written (in {Path.cwd()}): {error.strerror}") from error


def merged(tables: Sequence[TuningTable], measured: Sequence[TuningTable]) -> tuple[TuningTable, ...]:
    """All of them, in a fixed order.

    New measurements replace existing ones of the same library, shape and processor.
    """
    by_key = {_key(table): table for table in (*tables, *measured)}
    return tuple(by_key[key] for key in sorted(by_key))


def _key(table: TuningTable) -> tuple[str, int, int, bool, str]:
    shape = table.shape
    return table.family, shape.num_nodes, shape.ranks_per_node, shape.crowded, table.processor


def _entry(table: TuningTable) -> dict[str, Any]:
    ranges = zip(table.thresholds.bounds, table.thresholds.names[:-1], strict=True)
    return {
        "library": table.library,
        "num_nodes": table.shape.num_nodes,
        "ranks_per_node": table.shape.ranks_per_node,
        "crowded": table.shape.crowded,
        "processor": table.processor,
        "measured": table.measured,
        "links": {level: _link_entry(link) for level, link in vars(table.links).items()},
        "all_reduce": [
            *({"up_to_bytes": bound, "use": name} for bound, name in ranges),
            {"up_to_bytes": None, "use": table.thresholds.names[-1]},
        ],
        "bytes": list(table.sizes),
        "microseconds": {
            name: [time and float(f"{time * 1e6:.4g}") for time in times] for name, times in table.seconds.items()
        },
    }


def _table(entry: dict[str, Any]) -> TuningTable:
    sizes = tuple(entry["bytes"])
    if not sizes:
        raise ValueError('"bytes" is empty')
    _check_numbers("bytes", sizes)
    _check_numbers("microseconds", [time for row in entry["microseconds"].values() for time in row if time is not None])
    for key in ("num_nodes", "ranks_per_node"):
        if type(entry[key]) not in (int, float) or not 1 <= entry[key] <= _MOST_RANKS or entry[key] % 1:
            raise ValueError(f'"{key}" is {entry[key]!r:.40}, but must be a whole number from 1 to {_MOST_RANKS:,}')
    names = tuple(line["use"] for line in entry["all_reduce"])
    if not all(isinstance(text, str) for text in (entry["library"], entry.get("processor", ""), *names)):
        raise ValueError('"library", "processor" and "use" must be texts')
    seconds = {name: tuple(time and time * 1e-6 for time in times) for name, times in entry["microseconds"].items()}
    if any(len(times) != len(sizes) for times in seconds.values()):
        raise ValueError(f"not every algorithm has {len(sizes)} times")
    bounds = [its["up_to_bytes"] for its in entry["all_reduce"]]
    if bounds[-1:] != [None] or any(low >= high for low, high in pairwise(bounds[:-1])):
        raise ValueError('"up_to_bytes" must rise, and must be null in the last line')
    _check_numbers("up_to_bytes", bounds[:-1])
    return TuningTable(
        library=entry["library"],
        shape=Shape(int(entry["num_nodes"]), int(entry["ranks_per_node"]), bool(entry["crowded"])),
        measured=entry["measured"],
        links=Links(**{level: _link(link) for level, link in entry["links"].items()}),
        sizes=sizes,
        seconds=seconds,
        thresholds=Thresholds(tuple(bounds[:-1]), names),
        processor=entry.get("processor", ""),
    )


def _check_numbers(key: str, values: Sequence[Any]) -> None:
    """Within these limits, no product or ratio of the cost model overflows."""
    for value in values:
        if not isinstance(value, (int, float)) or not (1e-30 < value < 1e30 or value == 0):
            raise ValueError(f'"{key}" has {value!r:.40}, but needs 0 or numbers between 1e-30 and 1e30')


def _link_entry(link: Link | None) -> dict[str, float] | None:
    """alpha in microseconds, and 1/beta, which is more familiar than beta."""
    if link is None:
        return None
    speed = {"gbytes_per_second": float(f"{1e-9 / link.beta:.4g}")} if link.beta else {}
    return {"alpha_us": float(f"{link.alpha * 1e6:.4g}"), **speed}


def _link(entry: dict[str, float] | None) -> Link | None:
    if entry is None:
        return None
    speed = entry.get("gbytes_per_second")
    _check_numbers("links", [entry["alpha_us"], speed or 0])
    return Link(entry["alpha_us"] * 1e-6, 1e-9 / speed if speed else 0.0)
