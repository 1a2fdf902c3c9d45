"""Applies `model.sync_batch_norm` to the module of a job or a task."""

from __future__ import annotations

from torch import nn

from hpctrain.errors import SettingsError
from hpctrain.job.settings import Job
from hpctrain.run.run import Run
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase
from hpctrain.train.batch_norm import BatchNormChoice, choose_batch_norm, may_get_one_sample
from hpctrain.train.task import Callback


def batch_norm_of(
    module: nn.Module, job: Job, num_replicas: int, num_samples: int, *, may_thaw: bool
) -> tuple[BatchNormChoice, list[BatchNormBase]]:
    """Return the choice, and the layers for `share_statistics`. Raises SettingsError.

    `may_thaw`: callbacks of the user may still call train() or eval() on layers: see `FewSamplesCheck`.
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
    is_last_short = may_get_one_sample(job, num_replicas, num_samples)
    has_single = is_last_short and any(isinstance(layer, nn.BatchNorm1d) for layer in learning.values())
    choice = choose_batch_norm(job, num_replicas, next(obstacles, ""), is_frozen=not learning, has_single=has_single)
    if choice.refusal and not may_thaw:
        raise SettingsError(choice.refusal)
    return choice, [*filter(_has_forward_of_torch, layers.values())] if choice.is_shared else []


def _has_forward_of_torch(layer: BatchNormBase) -> bool:
    """Another one may also apply an activation, as that of timm does."""
    return getattr(layer.forward, "__func__", None) is BatchNormBase.forward


class FewSamplesCheck(Callback):
    """The last callback of a task: it refuses the job unless the others have frozen the statistics at the start."""

    def __init__(self, refusal: str) -> None:
        self._refusal = refusal

    def on_start(self, run: Run, model: nn.Module) -> None:
        """See `Callback`."""
        if any(isinstance(layer, BatchNormBase) and layer.training for layer in model.modules()):
            error = SettingsError(self._refusal)
            error.is_everywhere = True
            raise error
