"""Applies `model.sync_batch_norm` to the module of a job or a task."""

from __future__ import annotations

from torch import nn

from hpctrain.job.settings import Job
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase
from hpctrain.train.batch_norm import BatchNormChoice, choose_batch_norm


def batch_norm_of(
    module: nn.Module, job: Job, num_replicas: int, *, may_thaw: bool
) -> tuple[BatchNormChoice, list[BatchNormBase]]:
    """Return the choice, and the layers for `share_statistics`. Raises SettingsError.

    `may_thaw`: code of the user may later call train() on layers whose statistics are frozen now.
    """
    layers = {
        name: layer
        for name, layer in module.named_modules()
        if isinstance(layer, BatchNormBase) and "Sync" not in type(layer).__name__  # of torch, Horovod and others
    }
    learning = {name: layer for name, layer in layers.items() if layer.training}
    if not layers or not (learning or may_thaw):
        return BatchNormChoice(), []
    obstacles = (
        f'the layer "{name}" ({type(layer).__name__}) has a forward of its own'
        for name, layer in learning.items()
        if not _has_forward_of_torch(layer)
    )
    choice = choose_batch_norm(job, num_replicas, next(obstacles, ""), is_frozen=not learning)
    return choice, [*filter(_has_forward_of_torch, layers.values())] if choice.is_shared else []


def _has_forward_of_torch(layer: BatchNormBase) -> bool:
    """Another one may also apply an activation, as that of timm does."""
    return getattr(layer.forward, "__func__", None) is BatchNormBase.forward
