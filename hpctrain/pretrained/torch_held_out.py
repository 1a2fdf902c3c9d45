"""Finds the records from which the validation samples of a pretrained model were made."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np
from torch.utils.data import Subset

from hpctrain.data.rows import Rows, RowsAt
from hpctrain.errors import DataError
from hpctrain.pretrained.record_files import RecordFiles
from hpctrain.pretrained.records import CorpusRecord
from hpctrain.pretrained.torch_causal_records import RecordPacks, TokenRows
from hpctrain.pretrained.torch_task import PretrainedTask

_ADVICE = "name the records to predict with --data"


def held_out_records(task: PretrainedTask, samples: Any) -> tuple[RecordFiles, Rows | None]:
    """The records of the validation `samples`, and their numbers in the files; None if they are all. All ranks.

    Raises DataError if the samples are no records.
    """
    data = task.data_settings
    if data.mix:
        raise DataError(f"the validation samples are those of data.mix: {_ADVICE}")
    if data.source in ("text", "stdlib") and not task.reads_images:
        raise DataError(f"the validation samples are plain text, which has nothing to predict: {_ADVICE}")
    if task.auto_class == "AutoModelForMaskedLM":
        raise DataError(f"the validation texts have no masks to fill, but get random ones: {_ADVICE}")
    files = task.read_records(data.test_path or data.path)
    if task.reads_images:
        files = _with_classes(files)
    if data.test_path:
        return files, None

    if isinstance(samples, RecordPacks):
        samples = samples.records
    assert isinstance(samples, Subset)
    whole: Any = samples.dataset
    rows: Any = samples.indices
    num_records = len(whole)
    if isinstance(whole, TokenRows):
        if whole.is_packed:
            raise DataError(f"with data.packing, the validation samples are pieces of several records: {_ADVICE}")
        rows = RowsAt(whole.kept, rows)
        num_records += whole.num_dropped

    def blocks() -> Iterator[list[CorpusRecord]]:
        start = 0
        for block in files.blocks():
            is_held_out = np.diff(rows.searchsorted(np.arange(start, start + len(block) + 1)))
            start += len(block)
            if is_held_out.any():
                yield [*compress(block, is_held_out)]
        if start != num_records:
            raise DataError(f"{files.path} has {start:,} records, but the run has {num_records:,} samples: {_ADVICE}")

    return replace(files, blocks=blocks), rows


def _with_classes(images: RecordFiles) -> RecordFiles:
    """The images in the folders of classes, with the field "class"."""

    def blocks() -> Iterator[list[CorpusRecord]]:
        for (record,) in images.blocks():
            folder, slash, _ = record.content["file"].partition("/")
            if slash:
                yield [replace(record, content={**record.content, "class": folder})]

    return replace(images, blocks=blocks)
