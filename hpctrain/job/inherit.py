"""The settings that a continued run takes from its record: all that the user did not give."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import prod
from typing import Any

from hpctrain.job.describe import with_trait
from hpctrain.job.load import validate
from hpctrain.job.option_words import table_of
from hpctrain.job.record import JobRecord
from hpctrain.job.sections.facts import Trait
from hpctrain.job.sections.parallel import AXES
from hpctrain.job.source import JobSource
from hpctrain.job.unused import REPLACES, default_of, missing_kind

OF_ONE_START = frozenset(with_trait(Trait.ONE_START))
"""Settings that say how to start or continue this time. They are never inherited."""

_DEGREES = tuple(f"parallel.{axis}" for axis in AXES)


def inherit(
    plain: JobSource,
    record: JobRecord,
    *,
    num_ranks: int | None = None,
    without: Collection[str] = (),
) -> JobSource:
    """A job file and overrides, completed by the settings of a record, except those in `without`.

    The job that comes with the package counts as defaults. Recorded settings of section `parallel` yield to given ones
    with which they cannot be combined, and a recorded mesh to `num_ranks` that do not fit it.
    """
    recorded = _recorded(plain, record)
    merged = {**recorded, **{name: plain.value(name) for name in plain.given}}
    left_out = {*OF_ONE_START, *without, *plain.given}
    left_out |= {name for name, other in REPLACES.items() if merged.get(other) != recorded.get(other)}
    if merged.get("checkpoint.key_command") and "checkpoint.key_command" in plain.given:
        left_out.add("checkpoint.key_file")
    if any(merged.get(name) != recorded.get(name) for name in _DEGREES):
        left_out |= {"parallel.data", "parallel.cut"}
    degrees = [plain.value(name) if name in left_out else recorded.get(name, default_of(name)) for name in _DEGREES]
    if num_ranks and not _fits(degrees, num_ranks):
        left_out |= {*with_trait(Trait.MESH)}
    if num_ranks and isinstance(size := recorded.get("parallel.shard_group"), int) and 0 < size < num_ranks:
        left_out |= {"parallel.shard_group"} if num_ranks % size else set()
    while True:
        kept = {name: value for name, value in recorded.items() if name not in left_out}
        source = _with(kept, record, plain)
        conflicts = {
            name
            for problem in validate(source)[1]
            if not left_out.isdisjoint(problem.keys)
            for name in problem.keys
            if name in source.inherited and name.startswith("parallel.") and name != "parallel.strategy"
        }
        if not conflicts:
            source.words = _words(source, record)
            return source
        left_out |= conflicts


def _words(source: JobSource, record: JobRecord) -> dict[str, str]:
    """An option that has its recorded value keeps its meaning: with its recorded word, or without one."""
    words = {}
    for name, word in {**record.words, **source.words}.items():
        section, key, *path = name.split(".")
        before = table_of(record.settings.get(f"{section}.{key}"), path)
        now = table_of(source.value(f"{section}.{key}"), path)
        is_as_recorded = before is not None and now is not None and before[path[-1]] == now[path[-1]]
        if name in (record.words if is_as_recorded else source.words):
            words[name] = word
    return words


def _recorded(plain: JobSource, record: JobRecord) -> dict[str, Any]:
    """The settings of a record, without those that `parallel.strategy=auto` has chosen or is to choose."""
    if not record.before_choice and plain.value("parallel.strategy") != "auto":
        return {**record.settings}
    others = {name: value for name, value in record.settings.items() if not name.startswith("parallel.")}
    return {**others, **record.before_choice}


def _with(kept: Mapping[str, Any], record: JobRecord, plain: JobSource) -> JobSource:
    """The source with those of `kept` that have an effect, and that it would not have anyway."""
    useful = {
        name: value
        for name, value in kept.items()
        if not missing_kind(name, lambda other: kept.get(other, plain.value(other)))
    }
    inherited = {name: value for name, value in useful.items() if name in record.before_choice}
    if useful.get("parallel.compression") == "random_k":  # a new run may have to choose its ratio, but this one has
        inherited |= {name: value for name, value in useful.items() if name == "parallel.compression_ratio"}
    if not any(name.startswith("task.") for name in plain.given):  # else the packaged job would be the start
        inherited |= {name: useful[name] for name in ("task.factory", "task.kind") if useful.get(name)}
    while True:  # an inherited kind of data or model removes other settings of the packaged job
        source = plain.with_inherited(inherited, str(record.path))
        more = {name: value for name, value in useful.items() if name not in inherited and source.value(name) != value}
        if not more:
            return source
        inherited |= more


def _fits(degrees: Sequence[Any], num_ranks: int) -> bool:
    """Whether a mesh with these degrees can have this number of ranks; 0: an axis takes the remaining ones."""
    if not all(isinstance(degree, int) for degree in degrees):
        return True  # refused later
    fixed: int = prod(filter(None, degrees))
    return num_ranks % fixed == 0 if 0 in degrees else num_ranks == fixed
