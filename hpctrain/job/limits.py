"""Upper limits of the numbers and lists in a job and on command lines; docs/reference/limits.md shows them.

A setting declares its own limit (`sections/facts.py`), often as one of the constants here.

A limit is above anything real, and catches a slip of the keyboard before time or memory is spent on it. Whether a model
or a table fits into the memory of this machine is checked later, by `train/forecast/memory_check.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Any

from hpctrain.errors import InputError, SettingsError

if TYPE_CHECKING:
    from hpctrain.job.sections.facts import SettingFacts

ANY = 10**100
"""For a whole number that costs nothing, however large it is. Products of such numbers still fit into a float."""
RANKS = 2**20
RANKS_OF_A_NODE = 4096
STAGES = 256
MICRO_BATCHES = 100_000
PASSES = 65_536
"""Forward passes in a step of a pipeline, on all its stages."""
LAYERS = 10_000
WIDTH = 10**9
RUNS = 10_000
"""Of a study."""
VARIANTS = 1000
"""Of a study or a sweep."""
_DEPTH = 100
_BITS = 14_284  # Python prints 4,300 digits

FLAGS: Mapping[str, float] = {
    "--ranks": RANKS,
    "--nodes": RANKS,
    "--ranks-per-run": RANKS,
    "--min-ranks": RANKS,
    "--spare-nodes": RANKS,
    "--debug": RANKS,
    "--restarts": ANY,
    "--chain": 1000,
    "--fit": RANKS,
    "--largest": RANKS,
    "--typical": RANKS,
    "--smallest": RANKS,
    "--runs": ANY,
    "--checkpoint": inf,
    "--batch-size": ANY,
    "--max-new-tokens": ANY,
    "--lead-steps": 100_000,
    "--margin": 4096,
    "--hours-per-job": 4096,
    "--cores-per-node": 4096,
    "--ranks-per-node": RANKS_OF_A_NODE,
    "-n": RANKS_OF_A_NODE,
    "--cores-per-rank": 4096,
    "--gpus-per-node": 4096,
    "--gpu-memory": 4096,
    "--warn-seconds": 65_535,  # Slurm's own limit for --signal
    "--repeats": ANY,
    "--steps": ANY,
    "--timeout": ANY,
    "--samples-per-rank": ANY,
    "--samples-per-step": ANY,
    "--global-batch": ANY,
    "--batch-per-rank": ANY,
    "--tokens-per-sample": ANY,
    "--samples-per-epoch": ANY,
    "--samples": ANY,
    "--epochs": ANY,
    "--sizes": ANY,
    "--keep": inf,
    "--step": inf,
    "--last": inf,
    "--max-seconds": inf,
}
"""The largest value of each numeric option, in every command that has it."""


def past_limit(name: str, value: Any, facts: SettingFacts) -> str:
    """A message if the value of a setting is too large, else "". The value need not be valid otherwise."""
    entries = [*value.values()] if isinstance(value, dict) else value if isinstance(value, list) else None
    if entries is not None and facts.max_entries is not None and len(entries) > facts.max_entries:
        return f"{name} has {len(entries):,} entries, but may have {_at_most(facts.max_entries)}"
    number = _largest(entries or [value])
    if facts.limit is not None and number > facts.limit:
        verb = "is" if entries is None else "has an entry of"
        return f"{name} {verb} {written(number)}, but must be {_at_most(facts.limit)}"
    return ""


def too_large_to_show(tables: Mapping[str, Any]) -> str:
    """Why Python could not print or copy these parsed values; empty if it can."""
    level = [*tables.values()]
    for _ in range(_DEPTH):
        if any(type(value) is int and value.bit_length() > _BITS for value in level):
            return "a number has thousands of digits (see docs/reference/limits.md)"
        inner = [value.values() if type(value) is dict else value for value in level if type(value) in (dict, list)]
        if not (level := [*chain.from_iterable(inner)]):
            return ""
    return "tables or lists are nested too deeply"


def check_flags(given: Mapping[str, Any]) -> None:
    """Raise InputError if options, by their names on the command line, are too large, alone or together."""
    for flag, value in given.items():
        if (number := _largest(value if isinstance(value, tuple) else (value,))) > FLAGS.get(flag, inf):
            raise InputError(f"{flag} is {written(number)}, but must be {_at_most(FLAGS[flag])}")
    nodes, ranks_per_node = given.get("--nodes") or 1, given.get("--ranks-per-node") or 1
    check_count(nodes * ranks_per_node, RANKS, f"ranks (--nodes {nodes} x --ranks-per-node {ranks_per_node})")


def check_count(number: int, most: int, what: str) -> None:
    """Raise InputError if a number that follows from several options is too large; `what` names it, and the options."""
    if number > most:
        raise InputError(f"there would be {written(number)} {what}, but there may be {_at_most(most)}")


def check_pipeline(stages: int, chunks: int, micro_batches: int) -> None:
    """Raise SettingsError for a pipeline whose schedule is too long. `chunks`: of each stage."""
    if stages > STAGES:
        raise SettingsError(f"parallel.pipeline gives {stages:,} stages, but there may be {_at_most(STAGES)}")
    if (passes := stages * chunks * micro_batches) > PASSES:
        parts = f"{stages:,} stages (parallel.pipeline)" + f" x {chunks:,} parallel.chunks" * (chunks > 1)
        raise SettingsError(
            f"{parts} x {micro_batches:,} micro-batches are {passes:,} forward passes in a step, but there may be "
            f"{_at_most(PASSES)}: use fewer parallel.micro_batches (training.micro_batches if reproducible)"
        )


def written(number: float) -> str:
    """A number with all its digits, and a long one as a power of ten: "65,535", "1e+30"."""
    if isinstance(number, float):
        return f"{number:g}"
    if number < 10**16:
        return f"{number:,}"
    return f"{number:.3g}" if number < 10**308 else "more than 1e+308"


def _at_most(limit: float) -> str:
    return f"at most {written(limit)} (see docs/reference/limits.md)"


def _largest(values: Any) -> float:
    """The largest of those that are finite numbers; others are refused for their type."""
    return max((value for value in values if isinstance(value, int | float) and value < inf), default=0)
