"""Opens the data of a job: from settings to a training set and a test set that are the same on every rank."""

from __future__ import annotations

import math
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from hpctrain.base.notes import as_note, note_about
from hpctrain.data.batch import Batch
from hpctrain.data.chunks import notes_on_rereading
from hpctrain.data.class_counts import ClassCounts, has_one_class_each
from hpctrain.data.dataset import Dataset, OnDemandReader, Preparation, Reconstruction, WithClasses
from hpctrain.data.decoded_copy import CopyStorage, DecodedCopy, copy_for
from hpctrain.data.description import describe_inputs, describe_validation
from hpctrain.data.fingerprint import fingerprint, held_out_digest, named_checksums
from hpctrain.data.held_memory import check_memory
from hpctrain.data.hold_out import divide_rows
from hpctrain.data.id_columns import check_ids, notes_on_ids
from hpctrain.data.look_through import SurveyedSource, check_shapes, look_through, report_on, target_encoding
from hpctrain.data.measure import (
    checksums_of,
    class_counts_of,
    crowding_of_classes,
    fit_transform,
    normalized_targets,
    plan_scan,
    transform_of_ids,
)
from hpctrain.data.open_sources import model_shape, open_sources
from hpctrain.data.preparation_file import from_arrays, id_arrays, name_arrays, to_arrays
from hpctrain.data.prepared_samples import PreparedSamples
from hpctrain.data.rows import RowRange, Rows
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.scan import ScanPlan
from hpctrain.data.share import LoadRows, Share, read_rows
from hpctrain.data.sources.channels import ChannelsFirst
from hpctrain.data.sources.source import ColumnUse, Source
from hpctrain.data.survey import measured_rows
from hpctrain.data.target_notes import check_classes, for_own_loss, notes_on_targets
from hpctrain.data.targets import Targets
from hpctrain.data.transform import Transform
from hpctrain.errors import DataError, HpctrainError, StoreUnavailableError
from hpctrain.layout.rank_group import ALONE, Gather, RankGroup, ReduceObjects, ShiftObjects
from hpctrain.layout.slabs import DomainPart

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from numpy.typing import DTypeLike

    from hpctrain.job.settings import Data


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
        decoded_copy: that of the node, which may give way to the model.
        train_reader: as `test_reader`, for the training samples.
        where: the place of a training sample in its file, by its number in `train`.
        inputs, validation: for the header: what is done to the inputs, and where the test samples come from.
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
    decoded_copy: DecodedCopy | None = None
    train_reader: OnDemandReader | None = None
    where: Callable[[int], str] = str
    inputs: str = ""
    validation: str = ""

    def name_sample(self, batch: Batch, number: int) -> str:
        """See `TrainingData`."""
        return self.where(number)

    def part(self, domain: DomainPart) -> OpenedData:
        """The same samples, of which a rank reads only that part."""
        return replace(self, train=self.train.part(domain), test=None if self.test is None else self.test.part(domain))

    @property
    def prepared(self) -> list[PreparedSamples]:
        """The readers that can keep the training and the test samples; none for data that are read in chunks."""
        readers = [data.reader for data in (self.train, self.test) if data is not None and not data.chunks]
        readers = [reader.reader if isinstance(reader, Reconstruction | WithClasses) else reader for reader in readers]
        return [reader for reader in dict.fromkeys(readers) if isinstance(reader, PreparedSamples)]

    def keep_in_this_process(self) -> None:
        """Keep shards and small data without sharing memory on the node. All ranks. Raises DataError."""
        for samples in self.prepared:
            if samples.is_held or samples.is_small:
                samples.keep_in(np.zeros(samples.num_bytes, np.uint8))
            if samples.fills_at_start:
                samples.fill_at_start()
        self.free_stored_samples()

    @property
    def is_in_memory(self) -> bool:
        """Whether each batch is only a gather, as `free_stored_samples` has last found."""
        return bool(self.prepared) and all(samples.reader is None for samples in self.prepared)

    def free_stored_samples(self, start: float = 0.0) -> None:
        """Let the prepared samples replace the stored ones, if they have memory.

        Decoded images are prepared now, and so are all other samples if most are in memory: a chunk is needed until its
        last row is prepared. Each rank of the node begins at another `start`, a fraction of the samples.
        """
        prepared, copy = self.prepared, self.decoded_copy
        shares = [samples.reader.share for samples in prepared if samples.reader]
        have_memory = bool(prepared) and all(samples.has_memory for samples in prepared)
        are_images = all(share.source.decoded_when_read and not share.loaded for share in shares)
        is_mostly_decoded = copy and copy.has_most_of(sum(samples.num_values for samples in prepared))
        if have_memory and (are_images or is_mostly_decoded or any(share.loaded for share in shares)):
            fill = PreparedSamples.fill_decoded_from if are_images else PreparedSamples.fill_from
            for samples in prepared:
                with suppress(DataError, StoreUnavailableError):  # the batch that needs this sample raises it again
                    fill(samples, int(start * len(samples.ids)))
        with ExitStack() as locks:
            for samples in prepared:
                locks.enter_context(samples.lock)
            are_complete = [samples.close_source_if_complete() for samples in prepared]
            if have_memory and (are_images or all(are_complete)) and copy and not self.test_reader:
                copy.release()


def open_data(
    settings: Data,
    *,
    dtype: DTypeLike,
    rank: int,
    size: int,
    gather: Gather,
    predicts: str = "auto",
    standardizes_values: bool = False,
    needs_classes: bool = False,
    has_own_loss: bool = False,
    for_images: bool = False,
    free_bytes: float = math.inf,
    reduce: ReduceObjects | None = None,
    shift: ShiftObjects | None = None,
    world: RankGroup | None = None,
    replica: RankGroup = ALONE,
    saved: SavedPreparation | None = None,
    keeps_test_reader: bool = False,
    storage: CopyStorage | None = None,
    load: LoadRows = read_rows,
    is_for_gpu: Callable[[], bool] = lambda: False,
    takes_ids: Callable[[tuple[int, ...], int], bool] = lambda sample_shape, num_outputs: False,
) -> OpenedData:
    """Open, clean and measure the data, and prepare reading. All `size` ranks must call.

    `dtype` is that of inputs and of regression targets. `gather` returns every rank's value, in rank order, on every
    rank; it is used to agree, and an error on one rank is raised on all. `reduce`, `shift`: see `RankGroup`. `world`:
    all ranks that call, if there are several such groups; only the first of them lists and indexes files. `replica`:
    the ranks of these groups that have the same `rank`, and divide its survey. `saved`: the preparation of the weights
    that the job starts from. What the `SurveyRecord` in use has of these data is not read again.
    `storage`, `load`: for decoded data and for tables, with which the caller also provides the memory for
    `OpenedData.prepared`; by default, all are in this process's memory. `is_for_gpu`: see `PreparedSamples`.

    `predicts`: see `Job.predicts`. With "values" (or normalised targets) integer targets are values, otherwise labels
    of classes; with "classes" real numbers that are all integers are labels too; with "inputs" targets are not used.
    `standardizes_values`: what `data.normalize_targets="auto"` means if the targets turn out to be values.
    `needs_classes`: the model has no other use for targets, whatever the loss.
    `has_own_loss`: messages then name `training.loss_targets` as the choice between classes and values.
    `takes_ids`: whether the model for these sizes gets its inputs as integers. All ranks call it, unless the run is
    resumed: `saved` then decides.
    Raises DataError, or EnvironmentProblem for a missing package.

    Raises MemoryShortage, before samples are read, if a rank cannot hold its part of them in `free_bytes`.
    """
    ranks, dtype = RankGroup(rank, size, gather, reduce, shift), np.dtype(dtype)
    of_classes = predicts == "classes"
    sources, findings = open_sources(settings, world or ranks, for_images, predicts, saved)
    copy = copy_for(settings, sources, storage, free_bytes)
    replica.each(lambda: ranks.each(partial(check_memory, settings, sources, dtype, size, free_bytes, storage)))

    uses_targets, is_standard = predicts != "inputs", settings.normalize_targets == "standard"
    may_standardize = uses_targets and (is_standard or (standardizes_values and settings.normalize_targets == "auto"))

    def plan(share: Share) -> ScanPlan | None:
        if len(sources) == 1:
            return plan_scan(settings, share, "both", may_standardize, ranks)
        return plan_scan(settings, share, "train" if share.source is sources[0] else "test", may_standardize, ranks)

    resumed = from_arrays(saved.arrays).targets if saved and saved.is_resumed else None
    parts = look_through(
        settings, sources, ranks, of_classes, plan=plan, replica=replica, findings=findings, trained=resumed, load=load
    )
    main, *tests = parts
    trained, tested = main.scanned, parts[-1].scanned
    check_shapes(parts)
    was_regression = predicts == "auto" and saved is not None and saved.is_regression
    targets = target_encoding(parts, dtype, predicts == "values" or is_standard or was_regression, ranks)
    is_resumed, num_samples = bool(saved and saved.is_resumed), sum(len(part.kept) for part in parts)
    if not (is_resumed or settings.is_unchecked):
        if not settings.features:
            check_ids(trained, settings.categories, ranks)
        has_known_classes = saved is not None and saved.knows_classes(targets)
        if predicts == "auto" and not (needs_classes or has_known_classes or settings.split == "stratified"):
            check_classes(trained.source, targets, num_samples, has_own_loss=has_own_loss)
    if saved and uses_targets:
        targets = saved.targets(targets)
    is_normalized = may_standardize and targets.classes is None
    findings = findings.given(targets)
    if tests:
        train_rows, test_rows, split = main.kept, tests[0].kept, None
    else:
        train_rows, test_rows, split = divide_rows(settings, trained, main.kept, targets, ranks, findings)

    if saved and is_resumed:
        are_ids = "takes_ids" in saved.arrays
    else:
        shape = model_shape(settings, trained.source)
        num_outputs = targets.outputs if uses_targets else math.prod(shape)
        are_ids = not trained.source.is_tokens and takes_ids(shape, num_outputs)
    if are_ids and not uses_targets:
        raise DataError("training.loss=reconstruction compares real numbers, but the model takes ids: use another loss")

    def find_notes() -> list[str]:
        describe = partial(notes_on_targets, trained, train_rows, num_samples, targets, predicts, is_normalized)
        notes = ranks.each(describe) if uses_targets else []
        if not (settings.features or are_ids):
            notes = ranks.once(partial(notes_on_ids, trained, settings.categories)) + notes
        prefix = f"{trained.source.name}: "  # the files may move
        return [as_note(note).with_text(note.removeprefix(prefix)) for note in notes]

    notes = [note_about(trained.source.name, note) for note in findings.get("notes", find_notes)]
    if has_own_loss:
        notes = [as_note(note).with_text(for_own_loss(note)) for note in notes]
    counts = None
    if uses_targets and has_one_class_each(trained, targets):
        count = partial(class_counts_of, settings, [(trained, train_rows), (tested, test_rows)], targets, ranks)
        counts = findings.get("class counts", count, ClassCounts)
        notes = counts.notes_on_unlearned(settings.split) + notes + counts.notes(settings.split)
    has_fill = any(part.found.cleaning.imputed for part in parts)  # a column may then have only a few values
    measured = train_rows if has_fill else measured_rows(train_rows, settings.split_seed, settings.order)
    if is_normalized:
        targets = findings.get(
            "targets", partial(normalized_targets, settings, trained, measured, targets, ranks), Targets
        )
    if are_ids:
        transform = transform_of_ids(settings, trained, has_fill)
    else:
        fit = partial(fit_transform, settings, dtype, trained, measured, has_fill, ranks)
        transform = findings.given(dtype).get("transform", fit, Transform)
    prepare = Preparation(transform, targets)
    if len(measured) < len(train_rows) and (prepare.transform.shift is not None or targets.units):
        notes.append(f"mean and deviation are those of {len(measured):,} training samples, spread evenly over all")
    if num_masked := prepare.transform.num_masked:
        notes.append(
            f"no training sample has a value at {num_masked:,} of {math.prod(prepare.transform.shape):,} points of the "
            "inputs: they get the mean of their channel or array"
        )

    def find_fingerprint() -> dict[str, Any]:
        entries = fingerprint(trained, train_rows, prepare, ranks)
        if not settings.path:  # no user edits built-in data, and processors round them differently
            return entries
        compared = measured_rows(train_rows, settings.split_seed, settings.order)
        of_tests = checksums_of(tested, RowRange(0, len(tested.source)), targets, ranks) if tests else {}
        return entries | named_checksums(checksums_of(trained, compared, targets, ranks, is_trained=True), of_tests)

    # The fingerprint needs the mean and deviation of the present data, even if the saved ones are used.
    train_fingerprint = findings.get("fingerprint", find_fingerprint)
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
    if uses_targets and (mask := main.share.target_mask) is not None:
        prepare = replace(prepare, targets=prepare.targets.masked(mask))
        notes.append(
            f"no sample has a value at {mask.sum():,} of {len(mask):,} points of the target: they stay out of the loss "
            "and the scores, and are NaN in predictions"
        )
    dataset_of = partial(prepared_dataset, prepare=prepare, is_resumed=is_resumed, is_for_gpu=is_for_gpu)
    train_set = dataset_of(main.share, train_rows)
    test_set = dataset_of(parts[-1].share, test_rows) if len(test_rows) else None
    if counts and (chunks := train_set.chunks) and chunks.in_rounds and chunks.num_rounds > 1:
        measure = partial(crowding_of_classes, settings, trained, train_rows, chunks, targets, ranks)
        train_set = replace(train_set, chunks=replace(chunks, crowding=findings.get("crowding", measure)))
    is_read_by_row = not (cast(PreparedSamples, train_set.reader).is_small or main.share.is_held or train_set.chunks)
    if storage and is_read_by_row and settings.shuffle and not copy.notes:  # these give the same advice
        notes += ranks.once(partial(notes_on_rereading, main.share.source))
    target_shape = main.share.read_targets(train_rows[:0]).shape[1:]
    source = main.share.source
    stored = source.stored if isinstance(source, ChannelsFirst) else source.input_shape
    is_turned = isinstance(source, ChannelsFirst)
    arrays = to_arrays(prepare, source.feature_names, stored, target_shape, channels_last=is_turned)
    arrays |= name_arrays(source)
    if are_ids:
        arrays |= id_arrays(dtype)
    if saved and source.marks and {*saved.arrays.get("column_names", ())} == {*source.names}:
        arrays["column_names"] = saved.arrays["column_names"]  # files without a header keep their meaning
    if source.grids and not (saved and saved.other_grid(settings.changed) == "as stored"):
        accepted = [difference for opened in sources if opened.grids for difference in opened.grids.accepted]
        arrays |= replace(source.grids, accepted=tuple(accepted)).to_arrays()
    summary, report = (
        _summary(main, train_set, test_set, uses_targets),
        (*report_on(parts, targets), *copy.notes, *notes),
    )
    test_fingerprint = findings.get("test digest", partial(held_out_digest, tested, test_rows, targets, ranks))
    data = OpenedData(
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
        copy,
        OnDemandReader(replace(main.share, loaded=None), train_rows, prepare) if keeps_test_reader else None,
        partial(_where, source.name, cache(source.as_stored().reopen), train_rows),
        describe_inputs(prepare.transform, source),
        describe_validation(settings, [part.share.source for part in parts], len(test_rows)),
    )
    if storage is None:
        ranks.each(data.keep_in_this_process)
    return data


def prepared_dataset(
    share: Share,
    rows: Rows,
    prepare: Preparation,
    is_resumed: bool = False,
    is_for_gpu: Callable[[], bool] = lambda: False,
) -> Dataset:
    """The data set whose sample k is in row `rows[k]` of the source."""
    samples = PreparedSamples(OnDemandReader(share, rows, prepare), is_resumed=is_resumed, is_for_gpu=is_for_gpu)
    held = samples.ids[:] if share.is_held else None
    chunks = share.whole_chunks.at(rows) if share.whole_chunks else None
    return Dataset(len(rows), prepare.transform.shape, prepare.targets, samples, held, chunks)


def _where(name: str, reopen: Callable[[], Source], rows: Rows, number: int) -> str:
    """The source is opened again, since a reference to it would keep its content in memory during all training."""
    row = int(rows[number])
    try:
        return reopen().where(row)
    except HpctrainError:  # the files have been changed or removed
        return f"{name}, sample {row:,} (from 0)"


def _summary(main: SurveyedSource, train: Dataset, test: Dataset | None, uses_targets: bool) -> str:
    samples = f"{len(train):,} training and {0 if test is None else len(test):,} test samples"
    if not uses_targets:
        return f"{main.share.source.name}: {samples} of {math.prod(train.sample_shape):,} values to reconstruct"
    kind = (
        f"{train.num_outputs} value{'s' if train.num_outputs > 1 else ''} to predict"
        if train.num_classes is None
        else f"{train.num_classes} classes"
    )
    return f"{main.share.source.name}: {samples}, {kind}"
