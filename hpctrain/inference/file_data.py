"""The labelled data that `evaluate` scores, for jobs with the section `data`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.data.decoded_copy import copy_for
from hpctrain.data.held_memory import check_memory
from hpctrain.data.look_through import look_through, report_on
from hpctrain.data.new_data import missing_error, open_new
from hpctrain.data.open import OpenedData, prepared_dataset
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import DataError
from hpctrain.job.settings import Data, Job
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.rank_group import RankGroup
from hpctrain.train.free_memory import Room
from hpctrain.train.job_data import JobData


def open_labelled(job: Job, preparation: Mapping[str, np.ndarray], path: str, world: Group, mesh: Mesh) -> OpenedData:
    """Data whose test set has all samples of `path`; without a path, the validation samples of the run.

    All ranks. Raises DataError on all.
    """
    saved = SavedPreparation(preparation, {}, is_resumed=True)
    settings = settings_for(job, path) if path else job.data
    opener = _NewJobData if path else JobData
    source = replace(opener.of(job, saved, keeps_test_reader=True), settings=settings)
    data = source.open(world, mesh, None, Retries(settings.retries, settings.timeout_seconds))
    if data.test is None:
        raise DataError("the run has no validation data: name labelled data with --data")
    return data


def settings_for(job: Job, path: str) -> Data:
    """The settings that read this path in place of the data of the training."""
    changes = {"path": Data(path=path).path, "test_path": "", "labelled": "auto"}
    if job.training.reproducible:
        changes["partition"] = "batch"
    return job.data.model_copy(update=changes)


class _NewJobData(JobData):
    """All samples are both the training set, from which the model takes its sizes, and the test set."""

    def _open(self, settings: Data, ranks: RankGroup, world: RankGroup, replica: RankGroup, room: Room) -> OpenedData:
        assert self.saved is not None
        new = open_new(settings, self.saved.arrays, world, has_targets=self.predicts != "inputs")
        source = new.source
        copy = copy_for(settings, [source], self.storage, room.rank_bytes)
        prepare = new.prepare
        if self.predicts == "inputs":
            prepare = replace(prepare, targets=replace(prepare.targets, classes=None, outputs=0, units=None))
        dtype = prepare.transform.dtype
        world.each(lambda: check_memory(settings, [source], dtype, ranks.size, room.rank_bytes, self.storage))
        # `AsTrained` has turned all targets into numbers, classes or gaps.
        (part,) = look_through(
            settings, [source], ranks, of_classes=False, are_words=True, trained=prepare.targets, load=self.load
        )
        cleaning = part.found.cleaning
        if cleaning.first and cleaning.imputed and prepare.transform.fill is None:
            raise missing_error(settings, source.where(*cleaning.first))
        samples = prepared_dataset(part.share, part.kept, prepare)
        summary = f"{source.name}: {len(samples):,} samples"
        report = (*report_on([part], prepare.targets), *copy.notes)
        return OpenedData(samples, samples, summary, report, self.saved.arrays, has_test_source=True, decoded_copy=copy)
