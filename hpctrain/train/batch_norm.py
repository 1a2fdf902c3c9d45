"""`model.sync_batch_norm`: whether the BatchNorm layers of a job use the samples of all replicas."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.collectives.group import Group
from hpctrain.data.loader import Loader
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Job
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.nn.batch_norm import BatchNorm
from hpctrain.nn.module import Module

_ENOUGH_SAMPLES = 32  # the usual part of a GPU in published recipes, which do not synchronise
_FEWEST_SAMPLES = 8  # below that, errors rise steeply: Wu and He, "Group normalization", ECCV 2018, figure 1
_COUNTED_SAMPLES, _MOST_CROWDING = 256, 1.2
_ACCEPT = "To train in this way nevertheless, set model.sync_batch_norm=false"


@dataclass(frozen=True)
class BatchNormChoice:
    """Which samples the BatchNorm layers use.

    Attributes:
        is_shared: those of all replicas.
        header: the choice in words; empty if the number of ranks does not matter.
        obstacle: why they cannot use those of all replicas, although they should; else empty.
        refusal: why the job must not train with these layers in training mode; else empty.
    """

    is_shared: bool = False
    header: str = ""
    obstacle: str = ""
    refusal: str = ""


def holds_ranges(job: Job) -> bool:
    """Whether each rank computes only some ranges or chunks of a file, which may be sorted."""
    return job.data.order == "chunks" or job.data.partition == "range"


def may_get_one_sample(job: Job, num_replicas: int, num_samples: int) -> bool:
    """Whether the last batch of an epoch gives a replica fewer than two samples."""
    batch_size = job.training.batch_per_rank * num_replicas or job.training.batch_size
    return 0 < num_samples % batch_size < 2 * num_replicas and not job.data.drop_last


def choose_batch_norm(
    job: Job, num_replicas: int, obstacle_of_model: str, *, is_frozen: bool, has_single: bool
) -> BatchNormChoice:
    """For a model with BatchNorm. Raises SettingsError if the setting is true, and cannot be followed.

    `is_frozen`: no layer is in training mode yet. `has_single`: the last batch of an epoch would give a layer only one
    value for each channel.
    """
    training, parallel, setting = job.training, job.parallel, job.model.sync_batch_norm
    # Stages, private steps and reproducible steps refuse the layers that would differ, with messages of their own.
    if num_replicas == 1 or parallel.pipeline != 1 or job.privacy.is_on or training.reproducible:
        return BatchNormChoice()
    per_pass = (training.batch_per_rank or training.batch_size / num_replicas) / training.accumulate
    samples = count(max(round(per_pass), 1), "sample")
    local = "" if is_frozen else f"each rank uses its own samples, {samples} at a time"
    has_enough = per_pass >= _ENOUGH_SAMPLES and not (has_single or holds_ranges(job))
    if setting is False or (setting == "auto" and has_enough):
        return BatchNormChoice(header=local)

    obstacle = obstacle_of_model
    if training.accumulate > 1 or training.micro_batch_tokens:
        obstacle = "a step has several passes (training.accumulate)"
    if setting == "auto" and not _step_together(job):
        obstacle = f"parallel.strategy is {parallel.strategy}"
    if not obstacle:
        shared = "" if is_frozen else f"synchronised: it uses the samples of all {num_replicas:,} replicas"
        return BatchNormChoice(is_shared=True, header=shared)
    if is_frozen:
        return BatchNormChoice()
    if setting is True:
        raise SettingsError(f"model.sync_batch_norm=true is not possible, because {obstacle}: change one of them")
    refusal = ""
    if per_pass < _FEWEST_SAMPLES:
        refusal = (
            f"on {num_replicas:,} replicas, BatchNorm would see only {samples} at a time, and learn badly. It cannot "
            f"use the samples of other ranks, because {obstacle}. Change that, or give each pass at least "
            f"{_FEWEST_SAMPLES} samples, with a larger batch or fewer ranks. {_ACCEPT}"
        )
    return BatchNormChoice(header=local, obstacle=obstacle, refusal=refusal)


def set_nn_batch_norm(model: Module, job: Job, num_replicas: int, num_samples: int) -> BatchNormChoice:
    """Choose for a user's model of `hpctrain.nn`, before it is distributed. Raises SettingsError."""
    layers = [layer for layer in model.modules() if isinstance(layer, BatchNorm)]
    if not layers:
        return BatchNormChoice()
    has_single = may_get_one_sample(job, num_replicas, num_samples)
    obstacle = "" if _step_together(job) else f"parallel.strategy is {job.parallel.strategy}"
    choice = choose_batch_norm(job, num_replicas, obstacle, is_frozen=False, has_single=has_single)
    if choice.refusal:
        raise SettingsError(choice.refusal)
    for layer in layers:
        layer.shares_statistics = choice.is_shared
    return choice


def _step_together(job: Job) -> bool:
    parallel = job.parallel
    is_exact = STRATEGY_FACTS[parallel.strategy].is_exact and parallel.consistency == "synchronous"
    return is_exact and not parallel.dedicated_servers


def refuse_sorted_parts(loader: Loader, num_classes: int, replicas: Group, obstacle: str) -> None:
    """Raise SettingsError if the first batches give the ranks clearly different classes. All ranks of `replicas`."""
    num_batches = min(-(-_COUNTED_SAMPLES * replicas.size // loader.batch_size), loader.batches_per_epoch)
    counts = np.zeros(num_classes)
    for batch in filter(len, loader.epoch(0, 0, num_batches)):
        counts += np.bincount(batch.targets.ravel(), minlength=num_classes)

    # How many times as often as by chance two samples of one rank have the same class, less four standard errors.
    totals = replicas.all_reduce(counts.copy())
    chances = np.maximum(totals - 1, 1) / max(totals.sum() - 1, 1)
    own = np.array([(counts * (counts - 1) / chances).sum(), counts.sum() * (counts.sum() - 1)])
    weighted_pairs, num_pairs = replicas.all_reduce(own).tolist()
    num_pairs = max(num_pairs, 1)
    if weighted_pairs / num_pairs - 4 * np.sqrt(2 * num_classes / num_pairs) > _MOST_CROWDING:
        raise SettingsError(
            "the samples are sorted by class, and each rank holds ranges or chunks of them, so its BatchNorm would see "
            f"only some classes, and learn badly. It cannot use the samples of other ranks, because {obstacle}. Change "
            f"that, or store the samples in a random order. {_ACCEPT}"
        )
