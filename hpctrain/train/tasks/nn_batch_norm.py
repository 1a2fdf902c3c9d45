"""Applies `model.sync_batch_norm` to a user's model of `hpctrain.nn` in a job."""

from __future__ import annotations

from hpctrain.errors import SettingsError
from hpctrain.job.settings import Job
from hpctrain.nn.batch_norm import BatchNorm
from hpctrain.nn.module import Module
from hpctrain.train.batch_norm import BatchNormChoice, choose_batch_norm


def set_batch_norm(model: Module, job: Job, num_replicas: int, num_samples: int) -> BatchNormChoice:
    """Before the model is distributed. Raises SettingsError."""
    layers = [layer for layer in model.modules() if isinstance(layer, BatchNorm)]
    if not layers:
        return BatchNormChoice()
    batch_size = job.training.batch_per_rank * num_replicas or job.training.batch_size
    has_single = 0 < num_samples % batch_size < 2 * num_replicas and not job.data.drop_last
    is_together = job.parallel.consistency == "synchronous" and job.parallel.strategy != "hogwild"
    obstacle = "" if is_together and not job.parallel.dedicated_servers else "not all ranks make each pass together"
    choice = choose_batch_norm(job, num_replicas, obstacle, is_frozen=False, has_single=has_single)
    if choice.refusal:
        raise SettingsError(choice.refusal)
    for layer in layers:
        layer.shares_statistics = choice.is_shared
    return choice
