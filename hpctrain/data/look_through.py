"""Divides sources among the ranks, which agree on the rows that are kept and on the encoding of targets."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from operator import add
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.base.notes import named_note, note_about, warning
from hpctrain.base.worker_threads import WorkerThreads
from hpctrain.data.chunks import SampleChunks, is_read_in_chunks
from hpctrain.data.clean import TARGET, CleaningReport
from hpctrain.data.masks import find_mask
from hpctrain.data.rows import RowRange, Rows, RowsExcept
from hpctrain.data.scan import ScannedShare, ScanPlan, scan
from hpctrain.data.share import LoadRows, Share, read_rows
from hpctrain.data.sources.marks import Replaced, notes_on_replaced, usual_marks_at
from hpctrain.data.sources.names import not_among
from hpctrain.data.sources.source import Source
from hpctrain.data.survey import Survey, known_survey, merge_surveys, survey
from hpctrain.data.survey_record import UNRECORDED, RecordedFindings
from hpctrain.data.targets import Targets, TargetSurvey
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import ALONE, RankGroup

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

MOST_WHOLE_ROWS, MOST_WHOLE_VALUES = 2**18, 2**23
"""Up to this size, each node keeps a whole table. It decides how a run rounds, so it does not depend on free memory."""
_MOST_LOST_CLASSES = 100  # that a note names


@dataclass(frozen=True)
class SurveyedSource:
    """A source after its survey.

    Attributes:
        share: this rank's.
        scanned: the same, with what its pass has measured and kept, if there was one.
        found: the findings of all ranks.
        kept: the rows that are not dropped.
        replaced: the marked cells.
    """

    share: Share
    scanned: Share
    found: Survey
    kept: Rows
    replaced: Replaced


def look_through(
    settings: Data,
    sources: list[Source],
    ranks: RankGroup,
    of_classes: bool,
    *,
    are_words: bool = False,
    plan: Callable[[Share], ScanPlan | None] = lambda share: None,
    replica: RankGroup = ALONE,
    findings: RecordedFindings = UNRECORDED,
    trained: Targets | None = None,
    load: LoadRows = read_rows,
) -> list[SurveyedSource]:
    """Take this rank's share of each source, and agree on what is kept. `are_words`: if the targets are known to be.

    `plan` says what else the pass over a share does, which the ranks of `replica` then divide. `trained`: the
    encoding of a run that goes on or is evaluated. Its mask holds for all sources, or else that of the first source.
    """
    shares: list[Share] = []
    scanned: list[Share] = []
    found: list[Survey] = []
    mask = trained.mask if trained else None
    workers = WorkerThreads(settings.workers)
    is_small = _fit_on_each_node(sources)

    def survey_last() -> Survey:
        scanned[-1], of_all_ranks = _survey(settings, shares[-1], plan, ranks, replica)
        return of_all_ranks

    for number, source in enumerate(sources):
        if source.marks:
            source.marks.replaced.clear()  # the search for categories has read some cells
        share = replica.each(partial(_share, settings, source, ranks, is_small=is_small))
        share = replace(share, of_classes=of_classes, workers=workers)
        share = replica.each(partial(ranks.each, partial(share.with_loaded, load)))
        if not (number or trained) and settings.missing != "refuse" and _may_have_target_mask(source):
            mask = findings.get("mask", partial(replica.each, partial(find_mask, share, share.read_targets, ranks)))
        if mask is not None:
            findings = findings.given(mask)
        shares.append(replace(share, target_mask=mask))
        scanned.append(shares[-1])
        found.append(findings.get(f"survey {number}", survey_last, Survey, CleaningReport, TargetSurvey))
        # Whole numbers that are stored as real ones in the test data alone are labels too.
        of_classes = of_classes or not found[0].targets.has_reals
    # A few samples to test on may all be called "inf".
    are_words = are_words or merge_surveys(found).are_words(sources[0].has_raw_targets)
    parts = []
    for number, share in enumerate(shares):
        settled = found[number].settled(are_words)
        if settled.cleaning.bad_samples == len(share.source) and settings.missing != "impute":
            replica.each(partial(_refuse_masks, share, settled.cleaning, ranks))
        kept = _select_rows(settings, share.source, settled)
        replaced = findings.get(f"marks {number}", partial(_count_replaced, scanned[number], are_words, ranks))
        parts.append(SurveyedSource(share, scanned[number], settled, kept, replaced))
    return parts


def _survey(
    settings: Data, share: Share, plan: Callable[[Share], ScanPlan | None], ranks: RankGroup, replica: RankGroup
) -> tuple[Share, Survey]:
    """The share after its pass, and the survey of all shares. All ranks.

    The ranks of a replica belong to different groups of `ranks`. So both kinds of groups must hear of each error.
    """
    scan_plan = replica.each(partial(plan, share))
    if not all(replica.gather(scan_plan is not None)):
        scan_plan = None
    marks = share.source.marks
    if marks and share.loaded is None:
        marks.replaced.clear()  # the plan may have read some cells
    if scan_plan is not None:
        share = replica.each(lambda: ranks.each(partial(scan, share, scan_plan, replica)))
        if marks:
            marks.replaced = replica.merged(marks.replaced.copy, add)

    def local_survey() -> Survey:
        if isinstance(share, ScannedShare) and scan_plan and scan_plan.missing:
            return known_survey(share.source).merge(share.survey)
        return survey(share, settings.missing)

    return share, replica.each(lambda: ranks.merged(local_survey, Survey.merge))


def check_shapes(parts: list[SurveyedSource]) -> None:
    """Raise DataError if training and test samples differ in shape."""
    sources = [part.share.source for part in parts]
    if len({source.input_shape for source in sources}) > 1:
        found = " and ".join(f"{source.name} of shape {list(source.input_shape)}" for source in sources)
        raise DataError(f"training and test samples differ: {found}")


def target_encoding(parts: list[SurveyedSource], dtype: np.dtype, regression: bool, ranks: RankGroup) -> Targets:
    """The encoding of training and test targets. All ranks."""
    found = merge_surveys(part.found for part in parts).targets
    if regression:
        found = found.as_values()
    nothing = np.empty(0, dtype=np.int64)
    outputs = {math.prod(part.share.read_targets(nothing).shape[1:]) for part in parts}
    if found.has_reals and len(outputs) > 1:
        raise DataError(f"training and test targets differ in their number of values: {sorted(outputs)}")
    word = found.misfit
    return found.targets(outputs.pop(), dtype, _where(word, parts, ranks) if word else parts[0].share.source.name)


def report_on(parts: list[SurveyedSource], targets: Targets) -> tuple[str, ...]:
    """What the user should know about these sources, one message per line."""
    lines: list[str] = []
    for part in parts:
        name, cleaning = part.share.source.name, part.found.cleaning
        if cleaning.bad_samples:
            lines.append(named_note("missing-values", f"{name}: {cleaning.done()}"))
        notes = notes_on_replaced(part.replaced)
        if num_empty := len(part.share.source) - len(part.kept) - cleaning.dropped:
            notes.append(named_note("empty-rows", f"{count(num_empty, 'empty row')} skipped"))
        if targets.classes is not None:
            kept_labels = map(str, part.found.targets.labels)
            if lost := not_among(map(str, part.found.dropped_targets.labels), kept_labels):
                names = ", ".join(f'"{label:.100}"' for label in lost[:_MOST_LOST_CLASSES])
                notes.append(
                    warning(
                        "class-lost", f"data.missing drops all samples of {count(len(lost), 'class label')}: {names}"
                    )
                )
        lines += [note_about(name, note) for note in notes]
        lines += part.share.source.notes
    return tuple(lines)


def _count_replaced(share: Share, are_words: bool, ranks: RankGroup) -> Replaced:
    """The marked cells of a table, which a share reads once: its own rows, or else all. All ranks."""
    marks, columns = share.source.marks, share.source.columns
    if marks is None or columns is None:
        return Replaced()
    if share.loaded is None:  # the survey has read each row once
        return ranks.merged(marks.replaced.copy, add)
    if ranks.rank and not share.is_held:
        marks.replaced.clear()
    for rows in share.chunks(share.rows):
        targets = share.read_targets(rows)
        if targets.dtype.kind == "U" and not are_words:
            marks.count(columns[1], targets[usual_marks_at(targets)].tolist())
    return ranks.merged(marks.replaced.copy, add)


def _fit_on_each_node(sources: list[Source]) -> bool:
    """Whether tables are so small that each node may keep them whole."""
    num_values = sum(len(source) * math.prod(source.input_shape) for source in sources)
    return sum(map(len, sources)) <= MOST_WHOLE_ROWS and num_values <= MOST_WHOLE_VALUES


def _share(settings: Data, source: Source, ranks: RankGroup, *, is_small: bool) -> Share:
    """This rank's share of a source. Unless the user asks for ranges, the order of a table does not decide it."""
    if settings.order == "chunks" and is_read_in_chunks(source):
        return Share.in_chunks(source, ranks.rank, ranks.size, SampleChunks.of(source, settings))
    share_by = partial(
        Share.of, source, rank=ranks.rank, size=ranks.size, seed=settings.split_seed, order=settings.order
    )
    if settings.partition != "auto" and settings.partition != "feature":
        return share_by(settings.partition)
    if source.random_access:
        return share_by("batch")
    if ranks.size == 1:
        return share_by("range")
    if is_small:
        return share_by("batch")
    return replace(share_by("range"), dealt_among=ranks)


def _may_have_target_mask(source: Source) -> bool:
    return bool(source.grids and source.grids.target and math.prod(source.grids.target.shape) > 1)


def _refuse_masks(share: Share, cleaning: CleaningReport, ranks: RankGroup) -> None:
    """Raise DataError if a mask is why no sample is complete. All ranks."""
    masks = [find_mask(share, lambda rows: share.read(rows)[0], ranks)]
    if share.target_mask is None:
        masks.append(find_mask(share, share.read_targets, ranks))
    if cleaning.first and (num_points := sum(int(mask.sum()) for mask in masks if mask is not None)):
        raise DataError(
            f"{share.source.name} has {cleaning.found()}; the first is {share.source.where(*cleaning.first)}. "
            f"{count(num_points, 'point')} of its arrays {'is' if num_points == 1 else 'are'} missing in every sample, "
            'as under a land mask: set data.missing to "impute", which gives such inputs a constant, and leaves such '
            "targets out of the loss"
        )


def _select_rows(settings: Data, source: Source, found: Survey) -> Rows:
    """The rows that are kept. Raises DataError if samples are refused, or none is left."""
    if settings.missing == "refuse" and found.cleaning.first is not None:
        raise DataError(
            f"{source.name} has {found.cleaning.found()}; the first is {source.where(*found.cleaning.first)}. "
            'Correct the data, or set data.missing to "drop" (these samples) or "impute" (the mean)'
        )
    kept = (
        RowsExcept(len(source), np.sort(np.concatenate(found.dropped))) if found.dropped else RowRange(0, len(source))
    )
    if not len(kept):
        first = f"; the first is {source.where(*found.cleaning.first)}" if found.cleaning.first else ""
        raise DataError(f"{source.name} has no samples left: {found.cleaning.done()}{first}")
    return kept


def _where(word: str, parts: list[SurveyedSource], ranks: RankGroup) -> str:
    """The place of the first sample with this target. All ranks."""

    def first_row(share: Share) -> list[int]:
        for rows in share.chunks(share.rows):
            if (is_word := share.read_targets(rows).astype(np.str_).reshape(len(rows), -1)[:, 0] == word).any():
                return [int(rows[is_word.argmax()])]
        return []

    for part in parts:
        if rows := [row for found in ranks.collect(partial(first_row, part.share)) for row in found]:
            return part.share.source.where(min(rows), TARGET)
    return parts[0].share.source.name
