"""Timings of any program, and the series of strong and weak scaling that they form."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import sqrt
from pathlib import Path

from hpctrain.errors import DataError
from hpctrain.study.forecast import Scaling
from hpctrain.study.results import StudyRun

_ROUNDING = 1.1  # the largest over the smallest of batches that count as one
_GPU = re.compile(r"(?i)gpu|tesla|[rg]tx|radeon|instinct|pvc|max 1\d{3}|(?<![a-z])(g?[abhlpv]\d+0|mi ?\d+|[lt]4|k80)")


@dataclass(frozen=True)
class Timing:
    """A row of the table. `ranks_per_node` are those of a full node."""

    ranks: int
    ranks_per_node: int
    global_batch: int
    step_seconds: float
    variant: str = ""
    device: str = ""


def named_by_batch(timing: Timing, mode: Scaling) -> Timing:
    """The timing in a series of its own batch: the global one in strong scaling, else that of a rank."""
    name = f"batch {timing.global_batch}"
    if mode is Scaling.WEAK:
        name = f"batch {timing.global_batch / timing.ranks:g} per rank"
    return replace(timing, variant=", ".join(filter(None, [timing.variant, name])))


def check_series(path: Path, timings: Mapping[int, Timing]) -> None:
    """Raise DataError for a row that does not fit the others of its variant. The keys are the numbers of rows."""
    numbers = {timing: number for number, timing in timings.items()}
    for rows in by_variant(timings.values()):
        per_node = max(timing.ranks_per_node for timing in rows)
        for timing, modes in _modes(rows).items():
            if min(timing.ranks, timing.ranks_per_node) != min(timing.ranks, per_node):
                raise DataError(
                    f"{path}, row {numbers[timing]}: ranks_per_node is {timing.ranks_per_node}, but other rows have "
                    f"{per_node}. Give each series its own name, in a column called variant. If a column counts the "
                    "ranks of one node, add --column ranks_per_node=HEADER --column variant=HEADER"
                )
            if not modes:
                raise DataError(
                    f"{path}, row {numbers[timing]}: a batch of {timing.global_batch:,} on {timing.ranks:,} ranks has "
                    "neither the global batch of the other sizes, nor their batch per rank. Add --mode strong for a "
                    "series of each global batch, or --mode weak for one of each batch per rank"
                )


def by_variant(timings: Iterable[Timing]) -> list[list[Timing]]:
    """The rows of each variant, from the smallest size to the largest."""
    variants: dict[str, list[Timing]] = {}
    for timing in timings:
        variants.setdefault(timing.variant, []).append(timing)
    return [sorted(rows, key=lambda timing: timing.ranks) for rows in variants.values()]


def _modes(timings: Sequence[Timing]) -> dict[Timing, list[Scaling]]:
    """Of the rows of one variant. Those of the smallest size may belong to both modes."""
    first = min(timings, key=lambda timing: timing.ranks)
    last = max(timings, key=lambda timing: timing.ranks)
    if len({(timing.ranks, timing.global_batch) for timing in timings}) == len({timing.ranks for timing in timings}):
        # One batch for each size is one series, even if its batches were rounded.
        is_weak = last.global_batch / first.global_batch > sqrt(last.ranks / first.ranks)
        batches = [timing.global_batch / (timing.ranks if is_weak else 1) for timing in timings]
        if max(batches) <= _ROUNDING * min(batches):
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
    for rows in by_variant(timings):
        modes, per_node = _modes(rows), max(timing.ranks_per_node for timing in rows)
        if not all(modes.values()):  # a stored series may have a batch that changes freely
            yield from runs_of([named_by_batch(timing, Scaling.STRONG) for timing in rows])
            continue
        for mode in Scaling:
            repeats: Counter[int] = Counter()
            for timing in (timing for timing in rows if mode in modes[timing]):
                yield StudyRun(
                    variant=timing.variant,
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
                    gpus=timing.ranks if _GPU.search(timing.device) else None,
                    device=timing.device,
                    ranks_of_full_node=per_node,
                )
                repeats[timing.ranks] += 1
