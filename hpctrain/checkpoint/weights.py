"""The weights of a checkpoint that predictions and exports use: their moving average (EMA), if the run kept one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpctrain.errors import CheckpointError

if TYPE_CHECKING:
    from hpctrain.checkpoint.reader import Checkpoint

EMA = "ema"
"""The kind of the arrays with the averages of trained weights; buffers and frozen weights have none."""


def weight_arrays(checkpoint: Checkpoint, *, ema: bool = True) -> dict[str, str]:
    """By each name in the model's `state_dict()`, the array to read. Without `ema`: the weights of the last step."""
    arrays = {name: f"model/{name}" for name in checkpoint.names("model")}
    averages = {name: f"{EMA}/{name}" for name in checkpoint.names(EMA) if ema}
    if unknown := averages.keys() - arrays.keys():
        raise CheckpointError(f"{checkpoint.path} has an average of {min(unknown)}, but no such weights")
    return arrays | averages


def describe_weights(checkpoint: Checkpoint, *, ema: bool = True) -> str:
    """Those of `weight_arrays`, for messages."""
    which = "the moving average (EMA) of the weights" if ema and checkpoint.names(EMA) else "the weights"
    return f"{which} after step {checkpoint.step}"
