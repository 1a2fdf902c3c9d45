"""Opens the data of a job: from settings to a training set and a test set that are the same on every rank."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from operator import add
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.data.class_counts import ClassCounts, count_classes, has_one_class_each
from hpctrain.data.clean import TARGET
from hpctrain.data.dataset import Dataset, OnDemandReader, Preparation, PreparedReader
from hpctrain.data.fingerprint import fingerprint, held_out_digest
from hpctrain.data.held_memory import check_memory
from hpctrain.data.id_columns import notes_on_ids
from hpctrain.data.order import SampleOrder
from hpctrain.data.preparation_file import name_arrays, to_arrays, trained_marks
from hpctrain.data.rows import RowRange, Rows, RowsAt, RowsExcept, positions_in
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.share import Partition, Share
from hpctrain.data.sources.categories import Categories, find_categories
from hpctrain.data.sources.channels import ChannelsFirst, with_channels_first
from hpctrain.data.sources.kinds import open_source, open_together
from hpctrain.data.sources.marks import Marks, Replaced, notes_on_replaced, usual_marks_at
from hpctrain.data.sources.names import not_among, shown
from hpctrain.data.sources.source import ColumnUse, OtherGrid, Source, SourceOptions
from hpctrain.data.split import split_by_keys
from hpctrain.data.split_keys import read_split_keys
from hpctrain.data.statistics import Moments, merge_all
from hpctrain.data.survey import Survey, measured_rows, merge_surveys, moments, survey, target_moments
from hpctrain.data.target_notes import notes_on_targets
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform, fitted_shape, per
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import ALONE, FAN_IN, Gather, RankGroup, ReduceObjects
from hpctrain.layout.slabs import DomainPart

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import DTypeLike

    from hpctrain.job.settings import Data

PREPARED_BYTES = 256 * 2**20
"""Data up to this size after preparation are prepared completely by every rank and kept in memory."""
_MOST_LOST_CLASSES = 100  # that a note names


@dataclass(frozen=True)
class OpenedData:
    """The data of a job.

    Attributes:
        train: the training set.
        test: the test set; None if there is none.
        summary: a short description of the data.
        report: messages for the user, one per line: missing values, removed samples, slow formats.
        preparation: the content of preparation.npz; see `preparation_file`.
        fingerprint: of the training samples; see `hpctrain.data.fingerprint`.
        test_fingerprint: a digest of the test samples; empty if there are none.
        has_test_source: whether the test samples are stored apart, and not held out.
        column_use, class_counts: None for data without names, or without classes.
        test_reader: reads any test sample from the files. None unless it was requested, since it keeps them open.
    """

    train: Dataset
    test: Dataset | None
    summary: str
    report: tuple[str, ...]
    preparation: Mapping[str, np.ndarray] = field(default_factory=dict)
    fingerprint: Mapping[str, Any] = field(default_factory=dict)
    test_fingerprint: str = ""
    has_test_source: bool = False
    column_use: ColumnUse | None = None
    class_counts: ClassCounts | None = None
    test_reader: OnDemandReader | None = None

    def part(self, domain: DomainPart) -> OpenedData:
        """The same samples, of which a rank reads only that part."""
        return replace(self, train=self.train.part(domain), test=None if self.test is None else self.test.part(domain))


@dataclass(frozen=True)
class _Part:
    """A source, this rank's share of it, the findings of all ranks, the rows that are kept, and the marked cells."""

    share: Share
    found: Survey
    kept: Rows
    replaced: Replaced


def open_data(
    settings: Data,
    *,
    dtype: DTypeLike,
    rank: int,
    size: int,
    gather: Gather,
    predicts: str = "auto",
    for_images: bool = False,
    free_bytes: float = math.inf,
    reduce: ReduceObjects | None = None,
    world: RankGroup | None = None,
    saved: SavedPreparation | None = None,
    keeps_test_reader: bool = False,
) -> OpenedData:
    """Open, clean and measure the data, and prepare reading. All `size` ranks must call.

    `dtype` is that of inputs and of regression targets. `gather` returns every rank's value, in rank order, on every
    rank; it is used to agree, and an error on one rank is raised on all. `reduce`: see `RankGroup`. `world`: all
    ranks that call, if there are several such groups; only the first of them lists and indexes files. `saved`: the
    preparation of the weights that the job starts from.

    `predicts`: see `Job.predicts`. With "values" (or normalised targets) integer targets are values, otherwise labels
    of classes; with "classes" real numbers that are all integers are labels too; with "inputs" targets are not used.
    Raises DataError, or EnvironmentProblem for a missing package.

    Raises MemoryShortage, before samples are read, if a rank cannot hold its part of them in `free_bytes`.
    """
    ranks, dtype = RankGroup(rank, size, gather, reduce), np.dtype(dtype)
    of_classes = predicts == "classes"
    sources = _open(settings, world or ranks, for_images, predicts, saved)
    ranks.each(partial(check_memory, settings, sources, dtype, size, free_bytes))
    main, *tests = parts = look_through(settings, sources, ranks, of_classes)
    _check_shapes(parts)
    is_normalized = settings.normalize_targets == "standard"
    was_regression = predicts == "auto" and saved is not None and saved.is_regression
    targets = _targets(parts, dtype, predicts == "values" or is_normalized or was_regression, ranks)
    uses_targets = predicts != "inputs"
    if saved and uses_targets:
        targets = saved.targets(targets)
    split = None
    if tests:
        train_rows, test_rows = main.kept, tests[0].kept
    elif settings.split == "random":
        hold_out = main.share.source.split
        train_rows, test_rows = hold_out(main.kept, settings.test_fraction, settings.split_seed, settings.order)
    else:
        split = split_by_keys(read_split_keys(settings, main.share, main.kept, targets, ranks), settings)
        train_rows, test_rows = RowsAt(main.kept, split.train), RowsAt(main.kept, split.test)
    num_samples = sum(len(part.kept) for part in parts)
    describe = partial(notes_on_targets, main.share, train_rows, num_samples, targets, predicts, is_normalized)
    notes = ranks.each(describe) if uses_targets else []
    if not settings.features:
        notes = ranks.once(partial(notes_on_ids, main.share, settings.categories)) + notes
    counts = None
    if uses_targets and has_one_class_each(main.share, targets):
        counts = _class_counts(settings, [(main.share, train_rows), (parts[-1].share, test_rows)], targets, ranks)
        notes = counts.notes_on_unlearned(settings.split) + notes + counts.notes(settings.split)
    has_fill = any(part.found.cleaning.imputed for part in parts)  # a column may then have only a few values
    measured = train_rows if has_fill else measured_rows(train_rows, settings.split_seed, settings.order)
    if is_normalized and uses_targets:
        measure = partial(target_moments, main.share, measured, targets)
        targets = targets.normalized(_moments_of_all(measure, settings.order, ranks))
    prepare = Preparation(_fit_transform(settings, dtype, main.share, measured, has_fill, ranks), targets)
    if len(measured) < len(train_rows) and (prepare.transform.shift is not None or targets.units):
        notes.append(f"mean and deviation are those of {len(measured):,} training samples, spread evenly over all")
    # The fingerprint needs the mean and deviation of the present data, even if the saved ones are used.
    train_fingerprint = fingerprint(main.share, train_rows, prepare, ranks)
    if split:
        train_fingerprint |= split.fingerprint
        notes.append(split.note)
    if saved:
        prepare = saved.scaling(prepare, main.share.source)
        if not saved.is_resumed and prepare.transform.shift is not None:
            origin = "the earlier run" if prepare.transform.shift is saved.arrays["shift"] else "the new data"
            notes.append(f"inputs are normalised with the mean and deviation of {origin}")
        if not saved.is_resumed:
            notes += saved.notes_on_scaling(prepare)
    train_set = ranks.each(lambda: prepared_dataset(main.share, train_rows, prepare))
    test_set = ranks.each(lambda: prepared_dataset(parts[-1].share, test_rows, prepare)) if len(test_rows) else None
    target_shape = main.share.read_targets(train_rows[:0]).shape[1:]
    source = main.share.source
    stored = source.stored if isinstance(source, ChannelsFirst) else source.input_shape
    is_turned = isinstance(source, ChannelsFirst)
    arrays = to_arrays(prepare, source.feature_names, stored, target_shape, channels_last=is_turned)
    arrays |= name_arrays(source)
    if saved and source.marks and {*saved.arrays.get("column_names", ())} == {*source.names}:
        arrays["column_names"] = saved.arrays["column_names"]  # files without a header keep their meaning
    if source.grids and not (saved and saved.other_grid(settings.changed) == "as stored"):
        accepted = [difference for opened in sources if opened.grids for difference in opened.grids.accepted]
        arrays |= replace(source.grids, accepted=tuple(accepted)).to_arrays()
    summary, report = _summary(main, train_set, test_set, uses_targets), (*report_on(parts, targets), *notes)
    test_fingerprint = held_out_digest(parts[-1].share, test_rows, targets, ranks)
    return OpenedData(
        train_set,
        test_set,
        summary,
        report,
        arrays,
        train_fingerprint,
        test_fingerprint,
        bool(tests),
        source.column_use,
        counts,
        OnDemandReader(replace(parts[-1].share, loaded=None), test_rows, prepare) if keeps_test_reader else None,
    )


def sample_shape(settings: Data, *, for_images: bool = False, predicts: str = "auto") -> tuple[int, ...]:
    """The shape of one sample, from the beginnings of the files.

    Any process, alone; raises the same errors as `open_data`.

    Categories are searched in the complete files.
    """
    source, *_ = _open(settings, ALONE, for_images, predicts)
    return _shape(settings, source)


def has_test_data(settings: Data, *, predicts: str = "auto") -> bool:
    """Whether there is test data. Reads only file headers. Any process; raises the same errors as `open_data`."""
    if settings.test_path or settings.test_fraction:
        return True
    return (
        settings.test_split == "auto" and open_source(settings.source, source_options(settings, predicts)).has_test_data
    )


def source_options(settings: Data, predicts: str) -> SourceOptions:
    """The options of the source of training samples."""
    if settings.labelled is False and (predicts != "inputs" or settings.target):
        reason = f'data.target is "{settings.target}"' if settings.target else "the model needs targets"
        raise DataError(f"data.labelled is false, but {reason}: omit it")
    are_read = predicts != "inputs" or settings.labelled is True
    return SourceOptions(
        settings.path,
        features=tuple(settings.features),
        target=settings.target,
        ignore=tuple(settings.ignore),
        split_column=settings.split_column,
        context=settings.context,
        categories=tuple(settings.categories),
        delimiter=settings.delimiter,
        header=settings.header,
        grid=tuple(settings.grid),
        targets="read" if are_read else "ignored" if settings.labelled else "absent",
        num_inputs=math.prod(settings.shape) if settings.shape else 0,
        netcdf=settings.netcdf,
        decimal=settings.decimal,
        encoding=settings.encoding,
        skip_lines=settings.skip_lines,
        are_values=predicts == "values",
        marks=Marks(settings.missing_marks),
        other_grid=_among_first_files(settings),
    )


def _open(
    settings: Data, ranks: RankGroup, for_images: bool, predicts: str, saved: SavedPreparation | None = None
) -> list[Source]:
    """The source of all samples, or those of the training and test samples."""
    options = source_options(settings, predicts)
    if saved and (saved.is_resumed or len(saved.arrays["features"])) and not saved.has_new_weights:
        options = replace(options, marks=trained_marks(settings, saved.arrays))
    if saved:
        options = replace(options, trained_grids=saved.grids, other_grid=saved.other_grid(settings.changed))
    sources = [open_together(settings.source, options, ranks)]
    if saved and (columns := ranks.once(partial(saved.columns, sources[0], settings.target))):
        options = replace(options, features=columns[0], categories=columns[1])
        sources = [open_together(settings.source, options, ranks)]
    categories = sources[0].words or options.categories
    if path := settings.test_path or _own_test_path(settings, sources[0], ranks):
        features, target = sources[0].columns or (options.features, options.target)
        target = target or options.target
        test_options = replace(options, path=path, role="test", features=features, target=target, categories=categories)
        test_options = replace(test_options, number_format=sources[0].number_format, marks=Marks(options.marks.setting))
        test_options = replace(test_options, trained_columns=tuple(sources[0].names), trained_target=target)
        test_options = _on_grids_of(sources[0], test_options, settings)
        sources.append(open_together(settings.source, test_options, ranks))
    for source in sources:
        _check_same(source, ranks)
        if not len(source):
            raise DataError(f"{source.name} contains no samples")
    if categories:
        words = find_categories(sources, categories, ranks)
        if saved:
            words = saved.categories(sources[0], words)
        sources = [Categories(source, {name: np.array(words[name]) for name in words}) for source in sources]
    return [with_channels_first(source, settings.shape, settings.channels, for_images) for source in sources]


def _on_grids_of(source: Source, options: SourceOptions, settings: Data) -> SourceOptions:
    """The options with which test data are read on the grids of the training data."""
    if source.grids is None or options.other_grid == "as stored":
        return options
    accepted = options.trained_grids.accepted if options.trained_grids else ()
    other_grid = _among_first_files(settings) if options.other_grid == "new run" else options.other_grid
    return replace(options, trained_grids=replace(source.grids, accepted=accepted), other_grid=other_grid)


def _among_first_files(settings: Data) -> OtherGrid:
    """People train on several regions, and validate on another one, on purpose."""
    return "accept" if settings.changed == "accept" else "regions"


def _own_test_path(settings: Data, source: Source, ranks: RankGroup) -> str:
    """The path of test data beside the training data. Nodes may have their own copies, and must agree. All ranks."""
    found = ranks.collect(lambda: source.has_test_data and settings.test_split == "auto")
    if any(found) and not all(found):
        raise DataError(f"rank {found.index(False)} finds no test data in {source.name}, but other ranks do")
    if found[0] and settings.split != "random":
        raise DataError(
            f'data.split is "{settings.split}", but {source.name} has its own test set: omit it, or set '
            "data.test_split=fraction"
        )
    return settings.path if found[0] else ""


def _shape(settings: Data, source: Source) -> tuple[int, ...]:
    """The shape of one sample, as the model gets it."""
    if isinstance(source, ChannelsFirst):
        return source.input_shape
    return fitted_shape(settings.shape, source.input_shape, source.name)


def look_through(
    settings: Data, sources: list[Source], ranks: RankGroup, of_classes: bool, *, are_words: bool = False
) -> list[_Part]:
    """Take this rank's share of each source, and agree on what is kept. `are_words`: if the targets are known to be."""
    shares: list[Share] = []
    found: list[Survey] = []
    for source in sources:
        if source.marks:
            source.marks.replaced.clear()  # the search for categories has read some cells
        shares.append(_share(settings, source, ranks, of_classes))
        found.append(ranks.merged(partial(survey, shares[-1], settings.missing), Survey.merge))
        # Whole numbers that are stored as real ones in the test data alone are labels too.
        of_classes = of_classes or not found[0].targets.has_reals
    # A few samples to test on may all be called "inf".
    are_words = are_words or merge_surveys(found).are_words(sources[0].has_raw_targets)
    parts = []
    for share, findings in zip(shares, found, strict=True):
        findings = findings.settled(are_words)
        kept = _select_rows(settings, share.source, findings)
        parts.append(_Part(share, findings, kept, _count_replaced(share, are_words, ranks)))
    return parts


def _count_replaced(share: Share, are_words: bool, ranks: RankGroup) -> Replaced:
    """The marked cells of a table, which a share reads once: its own rows, or else all. All ranks."""
    marks, columns = share.source.marks, share.source.columns
    if marks is None or columns is None:
        return Replaced()
    if ranks.rank and not share.is_held:
        marks.replaced.clear()
    for rows in share.chunks(share.rows):
        targets = share.read_targets(rows)
        if targets.dtype.kind == "U" and not are_words:
            marks.count(columns[1], targets[usual_marks_at(targets)].tolist())
    return ranks.merged(marks.replaced.copy, add)


def _share(settings: Data, source: Source, ranks: RankGroup, of_classes: bool) -> Share:
    """This rank's share of a source. All ranks."""
    automatic: Partition = "batch" if source.random_access else "range"
    asked = settings.partition
    partition: Partition = automatic if asked == "auto" or asked == "feature" else asked
    share = ranks.each(lambda: Share.of(source, partition, ranks.rank, ranks.size, settings.split_seed, settings.order))
    return replace(share, of_classes=of_classes)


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


def _check_same(source: Source, ranks: RankGroup) -> None:
    """Raise DataError, on every rank, if ranks have opened different data, because nodes may have their own copies."""
    features, target = source.columns or ((), "")
    columns = (*features, *source.words, target)
    facts = (
        (len(source), f"{len(source):,} samples of {source.name}"),
        (source.input_shape, f"{source.name} with samples of shape {list(source.input_shape)}"),
        (crc32(repr(columns).encode()), f"{source.name} with the columns {shown(columns)}"),
    )
    of_first = ranks.once(lambda: facts)

    def compare() -> None:
        for (fact, found), (first, expected) in zip(facts, of_first, strict=True):
            if fact != first:
                raise DataError(
                    f"all ranks must open the same data, but rank {ranks.rank} has {found}, and rank 0 has {expected}"
                )

    ranks.each(compare)


def _check_shapes(parts: list[_Part]) -> None:
    sources = [part.share.source for part in parts]
    if len({source.input_shape for source in sources}) > 1:
        found = " and ".join(f"{source.name} of shape {list(source.input_shape)}" for source in sources)
        raise DataError(f"training and test samples differ: {found}")


def _fit_transform(
    settings: Data, dtype: np.dtype, share: Share, train_rows: Rows, has_fill: bool, ranks: RankGroup
) -> Transform:
    """The transform given by the settings, with statistics of the training samples of all ranks."""
    source = share.source
    shape = _shape(settings, source)
    if source.is_tokens:
        return Transform(shape, np.dtype(np.int64))
    if settings.normalize == "none" and not has_fill:
        return Transform(shape, dtype, divisor=None if settings.scale == 1 else settings.scale)
    with np.errstate(over="ignore", invalid="ignore"):
        seen = _moments_of_all(partial(moments, share, train_rows, shape), settings.order, ranks)
    if not (is_known := np.isfinite(seen.m2)).all():
        raise DataError(
            f"{source.name}: {source.position_name(int(is_known.argmin()))} has values so large that their "
            "standard deviation overflows: if they mark missing values, leave them empty (data.missing)"
        )
    fill = _fill(seen, share) if has_fill else None
    if settings.normalize == "none":
        return Transform(shape, dtype, fill, divisor=settings.scale)
    # Scaling has no effect, because mean and deviation are scaled too. A constant has no deviation.
    used = per(seen.counting(len(train_rows)), settings.normalize_per)
    return Transform(shape, dtype, fill, used.mean, np.where(used.varies, used.deviation, settings.scale))


def _moments_of_all(measure: Callable[[], Moments], order: SampleOrder, ranks: RankGroup) -> Moments:
    """Merged along a tree; with the sorted order rank after rank, as the runs that have it were rounded. All ranks."""

    def own() -> Moments:
        found = measure()
        return found if ranks.rank else merge_all([found], found.count.shape)

    return ranks.merged(own, Moments.merge, ranks.size if order == "sorted" else FAN_IN)


def _fill(seen: Moments, share: Share) -> np.ndarray:
    """The means that replace missing values. Raises DataError if there are no values to average."""
    empty = np.flatnonzero(seen.count.reshape(-1) == 0)
    if len(empty):
        names = ", ".join(share.source.position_name(int(position)) for position in empty[:4])
        raise DataError(
            f"{share.source.name}: {names}{', ...' if len(empty) > 4 else ''} has no value in any training "
            "sample, so there is no mean to impute: remove it from data.features"
        )
    return seen.mean


def _targets(parts: list[_Part], dtype: np.dtype, regression: bool, ranks: RankGroup) -> Targets:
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


def _class_counts(settings: Data, sides: list[tuple[Share, Rows]], targets: Targets, ranks: RankGroup) -> ClassCounts:
    """The counts in the training rows and the test rows. All ranks."""
    assert targets.classes is not None

    def count_in(share: Share, rows: Rows) -> np.ndarray:
        chunks = share.chunks(share.own(measured_rows(rows, settings.split_seed, settings.order)))
        return count_classes(lambda chunk: targets.encode(share.read_targets(chunk)), chunks, targets.outputs, ranks)

    return ClassCounts([*map(str, targets.classes)], *(count_in(*side) for side in sides))


def _where(word: str, parts: list[_Part], ranks: RankGroup) -> str:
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


def prepared_dataset(share: Share, rows: Rows, prepare: Preparation) -> Dataset:
    """The data set whose sample k is in row `rows[k]` of the source."""

    def dataset(reader: PreparedReader | OnDemandReader, held: np.ndarray | None) -> Dataset:
        return Dataset(len(rows), prepare.transform.shape, prepare.targets, reader, held)

    if share.is_held:
        ids = positions_in(rows, share.rows)[:]
        return dataset(PreparedReader.of(share, RowsAt(rows, ids), ids, prepare), ids)
    sample_bytes = sum(array.itemsize * math.prod(array.shape[1:]) for array in prepare(share.read(rows[:0])))
    if share.source.decoded_when_read or len(rows) * sample_bytes > PREPARED_BYTES:
        return dataset(OnDemandReader(share, rows, prepare), None)
    return dataset(PreparedReader.of(share, rows, None, prepare), None)


def _summary(main: _Part, train: Dataset, test: Dataset | None, uses_targets: bool) -> str:
    samples = f"{len(train):,} training and {0 if test is None else len(test):,} test samples"
    if not uses_targets:
        return f"{main.share.source.name}: {samples} of {math.prod(train.sample_shape):,} values to reconstruct"
    kind = (
        f"{train.num_outputs} value{'s' if train.num_outputs > 1 else ''} to predict"
        if train.num_classes is None
        else f"{train.num_classes} classes"
    )
    return f"{main.share.source.name}: {samples}, {kind}"


def report_on(parts: list[_Part], targets: Targets) -> tuple[str, ...]:
    """What the user should know about these sources, one message per line."""
    lines = []
    for part in parts:
        name, cleaning = part.share.source.name, part.found.cleaning
        lines += [f"{name}: {cleaning.done()}"] if cleaning.bad_samples else []
        notes = notes_on_replaced(part.replaced)
        if num_empty := len(part.share.source) - len(part.kept) - cleaning.dropped:
            notes.append(f"{count(num_empty, 'empty row')} skipped")
        if targets.classes is not None:
            kept_labels = map(str, part.found.targets.labels)
            if lost := not_among(map(str, part.found.dropped_targets.labels), kept_labels):
                names = ", ".join(f'"{label:.100}"' for label in lost[:_MOST_LOST_CLASSES])
                notes.append(f"data.missing drops all samples of {count(len(lost), 'class label')}: {names}")
        lines += [f"{name}: {note}" for note in notes]
        lines += part.share.source.notes
    return tuple(lines)
