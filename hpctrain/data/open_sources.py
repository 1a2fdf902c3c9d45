"""Opens the sources of training and test samples that the settings name, the same on every rank."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

import numpy as np

from hpctrain.data.preparation_file import trained_marks
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.sources.arrays import held_out_arrays
from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.categories import Categories, find_categories
from hpctrain.data.sources.channels import ChannelsFirst, with_channels_first
from hpctrain.data.sources.kinds import open_source, open_together
from hpctrain.data.sources.marks import Marks
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.source import OtherGrid, Source, SourceOptions
from hpctrain.data.survey_record import RecordedFindings, findings_about
from hpctrain.data.transform import fitted_shape
from hpctrain.errors import DataError
from hpctrain.layout.rank_group import ALONE, RankGroup

if TYPE_CHECKING:
    from hpctrain.job.settings import Data


def open_sources(
    settings: Data, ranks: RankGroup, for_images: bool, predicts: str, saved: SavedPreparation | None = None
) -> tuple[list[Source], RecordedFindings]:
    """The source of all samples, or those of the training and test samples; and what the run has recorded of them."""
    options = source_options(settings, predicts)
    if (settings.test_features or settings.test_target) and not settings.test_path:
        raise DataError("data.test_features and data.test_target name arrays in data.test_path: set it, or omit them")
    if saved and (saved.is_resumed or len(saved.arrays["features"])) and not saved.has_new_weights:
        options = replace(options, marks=trained_marks(settings, saved.arrays))
    if saved:
        options = replace(options, trained_grids=saved.grids, other_grid=saved.other_grid(consent_to_grids(settings)))
    sources = [_open(settings, options, ranks)]
    if saved and (columns := ranks.once(partial(saved.columns, sources[0], settings.target_name))):
        options = replace(options, features=columns[0], categories=columns[1])
        sources = [_open(settings, options, ranks)]
    categories = sources[0].words or options.categories
    if path := settings.test_path or _own_test_path(settings, sources[0], ranks):
        features, target = sources[0].columns or (options.features, options.target)
        if path == settings.path and not options.is_unchecked:
            features, target = held_out_arrays(*sources[0].arrays, sources[0].names) or (features, target)
        features, target = tuple(settings.test_features) or features, settings.test_target or target or options.target
        test_options = replace(options, path=path, role="test", features=features, target=target, categories=categories)
        test_options = replace(test_options, number_format=sources[0].number_format, marks=Marks(options.marks.setting))
        test_options = replace(test_options, trained_columns=tuple(sources[0].names), trained_target=target)
        test_options = _on_grids_of(sources[0], test_options, settings)
        sources.append(_open(settings, test_options, ranks))
    for source in sources:
        _check_same(source, ranks)
        if not len(source):
            raise DataError(f"{source.name} contains no samples")
    findings = _findings(settings, sources, ranks).given(predicts, options.marks.setting, categories)
    if categories:
        words = findings.get("categories", partial(find_categories, sources, categories, ranks))
        if saved:
            words = saved.categories(sources[0], words)
        sources = [Categories(source, {name: np.array(words[name]) for name in words}) for source in sources]
    sources = [with_channels_first(source, settings.shape, settings.channels, for_images) for source in sources]
    if findings.record:  # the weights of a run decide on the order of columns and on categories
        layouts = ranks.once(lambda: [(len(source), source.input_shape, source.feature_names) for source in sources])
        findings = findings.given(layouts)
    return sources, findings


def _open(settings: Data, options: SourceOptions, ranks: RankGroup) -> Source:
    """All ranks. Before a CSV file can be divided, rank 0 must find its records, unless the run has recorded them."""

    def recall(find: Callable[[], Catalog]) -> Catalog:
        if settings.source != "csv" or not options.path:
            return find()
        from hpctrain.data.sources.csv import TableFiles

        conditions = options.features, options.categories, options.target, options.targets, options.trained_columns
        findings = findings_about([TableFiles(options.path)], [options.path], settings, ALONE)
        return findings.given(conditions).get("index", find, Catalog)

    return open_together(settings.source, options, ranks, recall)


def _findings(settings: Data, sources: list[Source], ranks: RankGroup) -> RecordedFindings:
    files = [source.files for source in sources if source.files is not None]
    are_known = len(files) == len(sources)
    return findings_about(files if are_known else None, (settings.path, settings.test_path), settings, ranks)


def sample_shape(settings: Data, *, for_images: bool = False, predicts: str = "auto") -> tuple[int, ...]:
    """The shape of one sample, from the beginnings of the files.

    Any process, alone; raises the same errors as `open_data`.

    Categories are searched in the complete files.
    """
    (source, *_), _ = open_sources(settings, ALONE, for_images, predicts)
    return model_shape(settings, source)


def has_test_data(settings: Data, *, predicts: str = "auto") -> bool:
    """Whether there is test data. Reads only file headers. Any process; raises the same errors as `open_data`."""
    if settings.test_path or settings.test_fraction:
        return True
    return (
        settings.test_split == "auto" and open_source(settings.source, source_options(settings, predicts)).has_test_data
    )


def source_options(settings: Data, predicts: str) -> SourceOptions:
    """The options of the source of training samples."""
    if settings.labelled is False and (predicts != "inputs" or settings.target_name):
        reason = f'data.target is "{settings.target_name}"' if settings.target_name else "the model needs targets"
        raise DataError(f"data.labelled is false, but {reason}: omit it")
    are_read = predicts != "inputs" or settings.labelled is True
    return SourceOptions(
        settings.path,
        features=tuple(settings.features),
        target=settings.target_name,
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
        legacy_netcdf=settings.legacy_netcdf,
        decimal=settings.decimal,
        encoding=settings.encoding,
        skip_lines=settings.skip_lines,
        are_values=predicts == "values",
        is_streamed=settings.order == "chunks" and settings.source == "parquet",
        marks=Marks(settings.missing_marks),
        other_grid=_among_first_files(settings),
        totals=settings.totals,
        unwritten=settings.unwritten,
        is_unchecked=settings.is_unchecked,
        takes_held_out=settings.test_split == "auto" and not settings.is_unchecked,
        legacy_files=settings.legacy_files,
        legacy_reading=settings.legacy_reading,
    )


def model_shape(settings: Data, source: Source) -> tuple[int, ...]:
    """The shape of one sample, as the model gets it."""
    if isinstance(source, ChannelsFirst):
        return source.input_shape
    return fitted_shape(settings.shape, source.input_shape, source.name)


def _on_grids_of(source: Source, options: SourceOptions, settings: Data) -> SourceOptions:
    """The options with which test data are read on the grids of the training data."""
    if source.grids is None or options.other_grid == "as stored":
        return options
    accepted = options.trained_grids.accepted if options.trained_grids else ()
    other_grid = _among_first_files(settings) if options.other_grid == "new run" else options.other_grid
    return replace(options, trained_grids=replace(source.grids, accepted=accepted), other_grid=other_grid)


def consent_to_grids(settings: Data) -> OtherGrid:
    """Which other grids than those of training the settings accept."""
    return _among_first_files(settings) if settings.other_regions == "accept" else settings.changed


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
