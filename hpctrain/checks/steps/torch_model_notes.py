"""What the layers of a torch module, and their modes, mean for its training."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from torch import nn

from hpctrain.base.notes import NOTE, WARNING, Note, named_note, warning
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase, DropoutBase, NormBase


def notes_on_model(
    model: nn.Module, learning: Collection[int], in_training: Collection[nn.Module], replicas: int, has_single: bool
) -> Iterator[Note]:
    """Yield notes, perhaps several with one id.

    Args:
        model: after a step.
        learning: the ids of the parameters that learn.
        in_training: further layers that count as being in training mode.
        replicas: their number.
        has_single: whether a pass of the epoch's last batch has a single sample.
    """
    # One image, or one sequence, still has several values for each channel.
    has_sequences = any(isinstance(layer, nn.Conv1d) for layer in model.modules())
    for name, layer in model.named_modules():
        if not (layer.training or layer in in_training):
            # A single layer is in this mode on purpose, as BatchNorm with frozen statistics is.
            learns = [*layer.children()] and any(id(weights) in learning for weights in layer.parameters())
            if learns and any(map(_is_switched_off, layer.modules())):
                yield warning(
                    "learns-in-evaluation-mode",
                    f'"{name or type(layer).__name__}" learns in evaluation mode. To use its dropout and batch '
                    "statistics, call train() on it",
                )
            continue
        has_statistics = isinstance(layer, NormBase) and layer.track_running_stats and layer.affine
        if has_statistics and not layer.weight.requires_grad:
            yield named_note(
                "frozen-norm-changes",
                f'the layer "{name}" has frozen weights, but is in training mode, so its running statistics change. To '
                "keep them, call train() on the model, and then eval() on its frozen layers",
            )
        if isinstance(layer, BatchNormBase) and "Sync" not in type(layer).__name__ and replicas > 1:
            yield named_note(
                "batch-norm-by-rank",
                f'the BatchNorm "{name}" sees only the samples of its rank, so results depend on the number of ranks. '
                "SyncBatchNorm uses all samples",
            )
        if isinstance(layer, nn.BatchNorm1d) and has_single:
            yield named_note(
                "last-batch-too-small",
                f'the last batch of an epoch gives the BatchNorm "{name}" a single sample, which can end the run. Use '
                "another batch size, data.drop_last=true in a job, or drop_last=True in run.loader",
                NOTE if has_sequences else WARNING,
            )


def _is_switched_off(layer: nn.Module) -> bool:
    """Attention and recurrent layers have their rate of dropout in an attribute."""
    rates = [value for name, value in vars(layer).items() if "drop" in name and isinstance(value, float)]
    has_dropout = layer.p > 0 if isinstance(layer, DropoutBase) else any(rates)
    return not layer.training and (has_dropout or isinstance(layer, BatchNormBase))
