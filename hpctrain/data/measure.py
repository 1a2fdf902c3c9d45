"""Measures the training samples of all ranks: mean, deviation, the sizes of classes, and checksums."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import prod
from operator import add
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.data import id_columns
from hpctrain.data.checksums import Checksums, checksums_at
from hpctrain.data.chunks import SampleChunks
from hpctrain.data.class_counts import ClassCounts, count_classes, has_one_class_each
from hpctrain.data.fingerprint import compared_rows, digested_rows
from hpctrain.data.hold_out import divide_rows
from hpctrain.data.masks import without_mask
from hpctrain.data.open_sources import model_shape
from hpctrain.data.order import Indices, SampleOrder
from hpctrain.data.rounds import rounds_of_chunks
from hpctrain.data.rows import RowRange, Rows
from hpctrain.data.scan import ScannedShare, ScanPlan, scan
from hpctrain.data.share import Share
from hpctrain.data.statistics import Moments, merge_all
from hpctrain.data.survey import MOST_MEASURED, measured_rows
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform, per
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import FAN_IN, RankGroup

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

_FEW_VALUES = 2**18  # reading them only for a checksum costs nothing
_MOST_UNSCALED_VALUES = 2**31  # of training inputs that no pass measures, and that are read only for a checksum
_MOST_COUNTS = 2**18


def plan_scan(settings: Data, share: Share, role: str, measures_targets: bool, ranks: RankGroup) -> ScanPlan | None:
    """The one pass over a source; None if it is in memory, or if its inputs need not be read. All ranks.

    `role`: "train", "test", or "both". The pass measures the rows that are for training if none is dropped.
    """
    source = share.source
    has_moments = settings.normalize != "none" or (settings.missing == "impute" and source.has_gaps)
    has_moments = has_moments and role != "test" and not source.is_tokens
    has_units = measures_targets and role != "test"
    if share.loaded is not None or not (source.has_gaps or has_moments):
        return None
    train_rows: Rows = RowRange(0, len(source))
    test_rows: Rows = RowRange(0, len(source) if role == "test" else 0)
    try:
        shape = model_shape(settings, source) if has_moments else None
        if role == "both":
            train_rows, test_rows, _ = divide_rows(settings, share, train_rows, None, ranks)
    except DataError:  # the survey may have a better explanation, or drop the rows that cause it
        return None
    measured = measured_rows(train_rows, settings.split_seed, settings.order)
    is_costly = source.decoded_when_read or source.has_real_targets or len(measured) < len(train_rows)
    reads_all = source.has_gaps or not is_costly  # test rows lie between the others, and their labels are needed
    compared = np.union1d(compared_rows(train_rows), digested_rows(source, test_rows))
    if source.columns:
        compared = np.union1d(compared, np.arange(id_columns.MOST_ROWS))
    return ScanPlan(measured, shape, has_units, settings.missing if reads_all else None, compared)


def fit_transform(
    settings: Data, dtype: np.dtype, share: Share, train_rows: Rows, has_fill: bool, ranks: RankGroup
) -> Transform:
    """The transform given by the settings, with statistics of the training samples of all ranks."""
    source = share.source
    shape = model_shape(settings, source)
    if source.is_tokens:
        return Transform(shape, np.dtype(np.int64))
    if settings.normalize == "none" and not has_fill:
        return Transform(shape, dtype, divisor=None if settings.scale == 1 else settings.scale)
    with np.errstate(over="ignore", invalid="ignore"):
        seen = _moments_of_all(partial(_input_moments, share, train_rows, shape), settings.order, ranks)
    if not (is_known := np.isfinite(seen.m2)).all():
        raise DataError(
            f"{source.name}: {source.position_name(int(is_known.argmin()))} has values so large that their "
            "standard deviation overflows: if they mark missing values, leave them empty (data.missing)"
        )
    fill, num_masked = None, int((seen.count == 0).sum())
    if has_fill:
        seen = without_mask(seen, source, len(train_rows))
        fill = seen.mean
    if settings.normalize == "none":
        return Transform(shape, dtype, fill, divisor=settings.scale, num_masked=num_masked)
    # Scaling has no effect, because mean and deviation are scaled too. A constant has no deviation.
    used = per(seen.counting(len(train_rows)), settings.normalize_per)
    return Transform(shape, dtype, fill, used.mean, np.where(used.varies, used.deviation, settings.scale), num_masked)


def transform_of_ids(settings: Data, share: Share, has_fill: bool) -> Transform:
    """The transform that leaves ids as they are. Raises DataError for settings that would change them."""
    if has_fill:
        raise DataError(
            f"{share.source.name} has missing values, but the model takes ids, whose mean is no id: set "
            "data.missing=drop, or give missing values an id of their own"
        )
    if settings.scale != 1:
        raise DataError(f"data.scale is {settings.scale:g}, but the model takes ids, which stay as they are: omit it")
    return Transform(model_shape(settings, share.source), np.dtype(np.int64))


def normalized_targets(settings: Data, share: Share, train_rows: Rows, targets: Targets, ranks: RankGroup) -> Targets:
    """The encoding with mean and deviation of each output, or for fields of all positions together. All ranks."""

    def measure() -> Moments:
        if isinstance(share, ScannedShare) and share.target_moments and share.has_measured(train_rows):
            moments = share.target_moments
        else:
            exact = replace(targets, dtype=np.dtype(np.float64))
            values = (exact.encode(share.read_targets(chunk)) for chunk in share.chunks(share.own(train_rows)))
            moments = merge_all(map(Moments.of, values), (targets.outputs,))
        return moments.pooled((0,)) if share.read_targets(train_rows[:0]).ndim > 2 else moments

    return targets.normalized(_moments_of_all(measure, settings.order, ranks))


def _input_moments(share: Share, rows: Rows, shape: tuple[int, ...]) -> Moments:
    """Of this rank's part of the rows. A second pass is needed if the first has measured other rows."""
    if isinstance(share, ScannedShare) and share.input_moments and share.has_measured(rows):
        return share.input_moments
    moments = scan(share, ScanPlan(rows, shape, has_checksums=False)).input_moments
    assert moments is not None
    return moments


def _moments_of_all(measure: Callable[[], Moments], order: SampleOrder, ranks: RankGroup) -> Moments:
    """Merged along a tree; with the sorted order rank after rank, as the runs that have it were rounded. All ranks."""

    def own() -> Moments:
        found = measure()
        return found if ranks.rank else merge_all([found], found.count.shape)

    return ranks.merged(own, Moments.merge, ranks.size if order == "sorted" else FAN_IN)


def class_counts_of(settings: Data, sides: list[tuple[Share, Rows]], targets: Targets, ranks: RankGroup) -> ClassCounts:
    """The counts in the training rows and the test rows. All ranks."""
    assert targets.classes is not None

    def count_in(share: Share, rows: Rows) -> np.ndarray:
        chunks = share.chunks(share.own(measured_rows(rows, settings.split_seed, settings.order)))
        return count_classes(lambda chunk: targets.encode(share.read_targets(chunk)), chunks, targets.outputs, ranks)

    return ClassCounts([*map(str, targets.classes)], *(count_in(*side) for side in sides))


def crowding_of_classes(
    settings: Data, share: Share, rows: Rows, chunks: SampleChunks, targets: Targets, ranks: RankGroup
) -> float:
    """How many times as often as by chance two samples of a round have the same class, at least. All ranks.

    It is 1 for samples in a random order, and 4 if each round has a quarter of the classes.
    """
    num_classes, first_rows = targets.outputs, rows[chunks.bounds[:-1]]
    num_counted = min(chunks.num_rounds, _MOST_COUNTS // num_classes + 1)  # later rounds only add to the totals
    rounds = rounds_of_chunks(len(first_rows), chunks.num_rounds, keys=range(6)).clip(max=num_counted)

    def cells_at(some: Indices) -> Indices:
        classes = targets.encode(share.read_targets(some))
        return np.asarray(rounds[first_rows.searchsorted(some, side="right") - 1] * num_classes + classes)

    pieces = share.chunks(share.own(measured_rows(rows, settings.split_seed, settings.order)))
    counts = count_classes(cells_at, pieces, (num_counted + 1) * num_classes, ranks).reshape(-1, num_classes)
    totals, counts = counts.sum(axis=0), counts[:-1].astype(np.float64)
    num_pairs = max((counts.sum(axis=1) * (counts.sum(axis=1) - 1)).sum(), 1)
    chances = np.maximum(totals - 1, 1) / max(totals.sum() - 1, 1)
    standard_error = np.sqrt(2 * num_classes / num_pairs)
    return float((counts * (counts - 1) / chances).sum() / num_pairs - 4 * standard_error)


def checksums_of(
    share: Share, train_rows: Rows, targets: Targets, ranks: RankGroup, *, is_trained: bool = False
) -> Checksums:
    """Those that need no second pass over the inputs in large files. All ranks."""
    source, checksums = share.source, Checksums()
    if isinstance(share, ScannedShare):
        checksums = ranks.merged(share.checksums.copy, add)
        if all(ranks.gather(share.has_measured(train_rows))):
            return checksums
        del checksums["training", "inputs"], checksums["training", "targets"]
    is_small = len(source) * prod(source.input_shape) <= _FEW_VALUES and not source.decoded_when_read
    is_unread = is_trained and not (isinstance(share, ScannedShare) or source.is_tokens)
    is_small |= is_unread and len(source) * prod(source.input_shape) <= _MOST_UNSCALED_VALUES
    reads_inputs = is_small or share.loaded is not None
    if not (reads_inputs or (has_one_class_each(share, targets) and len(source) <= MOST_MEASURED)):
        return checksums

    def terms_at(rows: Indices) -> Checksums:
        if not reads_inputs:
            return checksums_at(rows, {"targets": share.read_targets(rows)}, train_rows)
        inputs, raw_targets = share.read(rows)
        return checksums_at(rows, {"inputs": inputs, "targets": raw_targets}, train_rows)

    more: Checksums = ranks.merged(lambda: sum(map(terms_at, share.chunks(share.rows)), Checksums()), add)
    return checksums | more
