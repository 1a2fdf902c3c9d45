"""One pass over a rank's share, which surveys it, measures it, and keeps the few samples that later checks need.

The bits of mean and deviation depend on the chunks in which samples are summed, and on the order in which these sums
are merged. Both are the same however the rows are read, and however many ranks of a replica help to read them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from math import prod

import numpy as np

from hpctrain.base.worker_threads import NO_WORKERS
from hpctrain.data.checksums import Checksums, checksums_at
from hpctrain.data.clean import Missing
from hpctrain.data.order import Indices
from hpctrain.data.partition import by_range
from hpctrain.data.rows import RowRange, Rows, RowsAt, chunks_of
from hpctrain.data.share import Share
from hpctrain.data.sources.catalog import note_progress
from hpctrain.data.statistics import Moments
from hpctrain.data.survey import Survey, survey_rows
from hpctrain.layout.rank_group import ALONE, RankGroup

_ROUND_BYTES = 64 * 2**20  # of the moments of chunks that wait to be merged
_MOMENT_BYTES = 32  # for each position of a sample
_LARGEST_BLOCK = 8  # in chunks of a share
_MOST_KEPT_VALUES = 2**21  # of targets
_MOST_SAMPLE_VALUES = 2**24  # of the samples that are kept

_Piece = tuple[np.ndarray, ...]
"""Ascending rows, and arrays with an entry for each."""


@dataclass(frozen=True)
class ScanPlan:
    """What a pass does.

    Attributes:
        rows: those that are measured, of all ranks.
        shape: of a sample, if inputs are measured.
        measures_targets: whether targets are measured.
        missing: the setting, if the pass reads and surveys all rows; None: it reads only `rows`.
        kept_rows: those whose samples are kept.
    """

    rows: Rows
    shape: tuple[int, ...] | None = None
    measures_targets: bool = False
    missing: Missing | None = None
    kept_rows: Indices = field(default_factory=lambda: np.empty(0, np.int64))
    has_checksums: bool = True


@dataclass(frozen=True, kw_only=True)
class ScannedShare(Share):
    """A share with the results of a pass. It does not read again what the pass has kept.

    Attributes:
        measured: the rows of this share that were measured.
        survey: of all its rows, if the plan asked for it.
        input_moments, target_moments: None if they were not measured.
        samples, first_targets: None if none were kept.
        checksums: of the measured rows, and of all rows if they were read.
    """

    measured: Rows
    survey: Survey
    input_moments: Moments | None
    target_moments: Moments | None
    samples: _Piece | None
    first_targets: _Piece | None
    checksums: Checksums

    def has_measured(self, rows: Rows) -> bool:
        """Whether the moments are those of this share's part of these rows."""
        local_rows = self.own(rows)
        pairs = zip(chunks_of(local_rows), chunks_of(self.measured), strict=True)
        return len(local_rows) == len(self.measured) and all(np.array_equal(*pair) for pair in pairs)

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """See `Share`."""
        if kept := _look_up(self.samples, rows):
            return kept[0], kept[1]
        return super().read(rows)

    def read_targets(self, rows: Indices) -> np.ndarray:
        """See `Share`."""
        if kept := _look_up(self.first_targets, rows):
            return kept[0]
        return super().read_targets(rows)


class _ChunkMoments:
    """The moments of consecutive chunks of equal length, from values that arrive in pieces of any length."""

    def __init__(self, length: int) -> None:
        self.chunks: list[Moments] = []
        self._length = length
        self._pieces: list[np.ndarray] = []  # of the next chunk, which are joined once

    def add(self, values: np.ndarray) -> None:
        while len(values):
            num_lacking = self._length - sum(map(len, self._pieces))
            self._pieces.append(values[:num_lacking])
            if len(values) >= num_lacking:
                self.finish()
            values = values[num_lacking:]

    def finish(self) -> None:
        if self._pieces:
            chunk = np.concatenate(self._pieces) if len(self._pieces) > 1 else self._pieces[0]
            self.chunks.append(Moments.of(np.ascontiguousarray(chunk)))
            self._pieces = []


@dataclass
class _ScannedSpan:
    """The results for some consecutive rows of a share."""

    inputs: _ChunkMoments
    targets: _ChunkMoments
    survey: Survey = field(default_factory=Survey)
    checksums: Checksums = field(default_factory=Checksums)
    has_words: bool = False
    samples: list[_Piece] = field(default_factory=list)
    first_targets: list[_Piece] = field(default_factory=list)


@np.errstate(over="ignore", invalid="ignore")  # the caller reports moments that are not finite
def scan(share: Share, plan: ScanPlan, replica: RankGroup = ALONE) -> ScannedShare:
    """Make the pass. All ranks of `replica`, which have the same share: each reads a part, and gets the result."""
    measured, length = share.own(plan.rows), share.chunk_length
    read_rows = share.rows if plan.missing else measured
    target_width = prod(share.read_targets(measured[:0]).shape[1:])
    num_chunks = max(-(-len(measured) // length), 1)
    chunks_per_round = max(_ROUND_BYTES // (_MOMENT_BYTES * (prod(share.source.input_shape) + target_width + 1)), 1)

    def start_of(chunk: int) -> int:
        """The position in `read_rows`."""
        if chunk in (0, num_chunks):
            return len(read_rows) if chunk else 0
        return int(read_rows.searchsorted(measured[chunk * length : chunk * length + 1])[0])

    survey, checksums, has_words = Survey(), Checksums(), False
    inputs, targets = Moments.empty(plan.shape or ()), Moments.empty((target_width if plan.measures_targets else 0,))
    samples: list[_Piece] = []
    first_targets: list[_Piece] = []
    first_rows = RowsAt(read_rows, RowRange(0, min(len(read_rows), _MOST_KEPT_VALUES // max(target_width, 1))))
    for first in range(0, num_chunks, chunks_per_round):
        chunks = by_range(min(chunks_per_round, num_chunks - first), replica.size, replica.rank)
        span = RowsAt(read_rows, RowRange(start_of(first + chunks.start), start_of(first + chunks.stop)))
        for part in replica.collect(partial(_scan_span, share, plan, span, first_rows)):
            survey = survey.merge(part.survey)
            checksums += part.checksums
            inputs = reduce(Moments.merge, part.inputs.chunks, inputs)
            targets = reduce(Moments.merge, part.targets.chunks, targets)
            has_words |= part.has_words
            samples += part.samples
            first_targets += part.first_targets
    if not plan.missing and len(plan.rows) < len(share.source):
        del checksums["all", "inputs"], checksums["all", "targets"]
    return ScannedShare(
        **{name: getattr(share, name) for name in Share.__dataclass_fields__},
        measured=measured,
        survey=survey,
        input_moments=None if plan.shape is None else inputs,
        target_moments=targets if plan.measures_targets and not has_words else None,
        samples=_joined(samples),
        first_targets=_joined(first_targets),
        checksums=checksums,
    )


def _scan_span(share: Share, plan: ScanPlan, span: Rows, first_rows: Rows) -> _ScannedSpan:
    part = _ScannedSpan(_ChunkMoments(share.chunk_length), _ChunkMoments(share.chunk_length))
    workers = share.workers if share.source.random_access else NO_WORKERS
    for rows, (inputs, targets) in workers.map(lambda rows: (rows, share.read(rows)), _blocks(share, span)):
        note_progress()
        if plan.missing:
            part.survey = part.survey.merge(survey_rows(share, rows, (inputs, targets), plan.missing))
        if plan.has_checksums:
            part.checksums += checksums_at(rows, {"inputs": inputs, "targets": targets}, plan.rows)

        is_measured = _are_among(rows, plan.rows)
        measured = slice(None) if is_measured.all() else is_measured  # a slice copies nothing
        if plan.shape is not None:
            part.inputs.add(inputs.reshape(len(rows), *plan.shape)[measured])
        part.has_words |= targets.dtype.kind == "U"
        if plan.measures_targets and not part.has_words:
            part.targets.add(targets.reshape(len(rows), -1)[measured])

        is_kept = _are_among(rows, plan.kept_rows)
        if is_kept.any() and len(plan.kept_rows) * (inputs[0].size + targets[0].size) <= _MOST_SAMPLE_VALUES:
            part.samples.append((rows[is_kept], inputs[is_kept], targets[is_kept]))
        if (is_first := _are_among(rows, first_rows)).any():
            part.first_targets.append((rows[is_first], targets[is_first]))
    part.inputs.finish()
    part.targets.finish()
    return part


def _blocks(share: Share, span: Rows) -> Iterator[Indices]:
    """The rows in the pieces in which they are read. These end where chunks of the file do, unless those are huge."""
    heights = (layout.height for layout in share.source.as_stored().layouts())
    height = max((height for height in heights if height <= _LARGEST_BLOCK * share.chunk_length), default=1)
    if height == 1 or share.whole_chunks or share.loaded is not None:
        yield from share.chunks(span)
        return
    step, start = height * max(share.chunk_length // height, 1), 0
    while start < len(span):
        stop = int(span.searchsorted(np.array([(int(span[start]) // step + 1) * step]))[0])
        yield span[start:stop]
        start = stop


def _are_among(rows: Indices, others: Rows) -> np.ndarray:
    """Which of some ascending rows, at least one, are among the others."""
    start, stop = others.searchsorted(np.array([rows[0], rows[-1] + 1]))
    return np.isin(rows, others[start:stop], assume_unique=True)


def _joined(pieces: Sequence[_Piece]) -> _Piece | None:
    """None if targets are numbers in some pieces and words in others, which cannot be joined without a change."""
    if len({piece[-1].dtype.kind for piece in pieces}) != 1:
        return None
    return tuple(map(np.concatenate, zip(*pieces, strict=True)))


def _look_up(kept: _Piece | None, rows: Indices) -> list[np.ndarray]:
    """The entries of these rows; nothing unless all are kept."""
    if kept is None or not len(rows):
        return []
    places = kept[0].searchsorted(rows).clip(max=len(kept[0]) - 1)
    return [values[places] for values in kept[1:]] if np.array_equal(kept[0][places], rows) else []
