"""`RollOut`: a network that predicts the change of a step, applied again and again to its own result."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch.nn import functional

from hpctrain.errors import ModelError
from hpctrain.fields.schema import ROLES, TARGET
from hpctrain.fields.trained_fields import TrainedFields
from hpctrain.job.settings import Model
from hpctrain.models.build import build_torch
from hpctrain.models.factory import call_factory


class RollOut(torch.nn.Module):
    """The whole roll-out is one forward pass, so ranks can divide its rows.

    The network gets, as channels: the standardised targets of the last time; their changes in the earlier steps of the
    history; the forcings of each time that it sees; the constants; and, if it learns anomalies, the climatology of the
    time that it predicts. Changes are in units of their usual size, and so are the outputs: a change that is small
    beside the state would otherwise be lost in 16 bits.
    """

    change: torch.Tensor
    bounds: torch.Tensor | None
    of_climatology: torch.Tensor | None

    def __init__(self, network: torch.nn.Module, trained: TrainedFields, cell: int = 1, margin: int = 0) -> None:
        """`cell`: the network needs sides that are multiples of it. `margin`: the columns it sees across a seam."""
        super().__init__()
        self.network = network
        self._num_forced_times, self._cell, self._margin = trained.num_forced_times, cell, margin
        scaling = trained.scaling
        mean, deviation = scaling.mean[TARGET], scaling.deviation[TARGET]
        buffers = {
            "change": scaling.change,
            "bounds": None if trained.bounds is None else (trained.bounds[:, :, None, None] - mean) / deviation,
            "of_climatology": trained.anomaly_share,
        }
        for name, values in buffers.items():
            self.register_buffer(name, None if values is None else torch.tensor(values.tolist()), persistent=False)

    def forward(
        self,
        state: torch.Tensor,
        mask: torch.Tensor,
        leads: int,
        changes: torch.Tensor | None = None,
        forcings: torch.Tensor | None = None,
        constants: torch.Tensor | None = None,
        climatology: torch.Tensor | None = None,
        decay: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Return the change since `state` at each lead, (samples, leads, channels, height, width).

        Each argument is (samples, channels, height, width), in which times follow each other; None has no channels.
        `climatology` begins at the start. `decay` is the change of damped persistence for a state of 1, which the
        network corrects.
        """
        width, usual_change = state.shape[1], self.change.to(state.dtype)
        earlier = [] if changes is None else [changes[:, at : at + width] for at in range(0, changes.shape[1], width)]
        totals: list[torch.Tensor] = []
        for lead in range(leads):
            seen = [state + totals[-1] * usual_change if totals else state, *earlier]
            if forcings is not None:
                per_time = forcings.shape[1] // (self._num_forced_times + leads - 1)
                seen.append(forcings[:, lead * per_time : (lead + self._num_forced_times) * per_time])
            if constants is not None:
                seen.append(constants)
            unchanged = state  # what a total of 0 stands for, standardised
            if climatology is not None and self.of_climatology is not None:
                usual = climatology[:, (lead + 1) * width : (lead + 2) * width]
                seen.append(usual * self.of_climatology.to(state.dtype))
                unchanged = state + usual
            change = self._step(torch.cat(seen, 1), state.shape)
            if decay is not None:
                change = change + decay * seen[0]
            if self.bounds is not None:
                least, most = ((bound.to(state.dtype) - unchanged) / usual_change for bound in self.bounds)
                total = totals[-1] + change if totals else change
                # The gradient passes, or a point that is forecast dry could never learn that it rains.
                change = change + (torch.minimum(torch.maximum(total, least), most) - total).detach()
            change = change * mask
            totals.append(totals[-1] + change if totals else change)
            earlier = [*earlier, change][1:]
        return torch.stack(totals, 1)

    def _step(self, inputs: torch.Tensor, shape: torch.Size) -> torch.Tensor:
        (height, width), margin = shape[2:], self._margin
        below, beside = -height % self._cell, -width % self._cell
        if margin:
            around = torch.cat([inputs] * math.ceil((margin + beside) / width), 3)
            inputs, beside = torch.cat([around[:, :, :, -margin:], inputs, around[:, :, :, : margin + beside]], 3), 0
        if below or beside or margin:
            padded = functional.pad(inputs, (0, beside, 0, below), mode="replicate")
            cropped: torch.Tensor = self.network(padded)[:, :, :height, margin : margin + width]
            return cropped
        outputs: Any = self.network(inputs)
        if not torch.is_tensor(outputs) or outputs.shape not in (shape, (shape[0], math.prod(shape[1:]))):
            found = f"the shape {[*outputs.shape]}" if torch.is_tensor(outputs) else f"a {type(outputs).__name__}"
            raise ModelError(
                f"the model of model.factory returns {found} for inputs of the shape {[*inputs.shape]}, but must "
                f"return {[*shape]}: a channel for each target and level. Let it take in_channels and out_channels"
            )
        return outputs if outputs.dim() == len(shape) else outputs.reshape(shape)


def build_roll_out(settings: Model, trained: TrainedFields, seed: int) -> RollOut:
    """The network is that of `model.factory`, or the built-in U-Net."""
    scaling, grid = trained.scaling, trained.schema.shape
    out_channels, forcings, constants = (len(scaling.mean[role]) for role in ROLES)
    in_channels = (trained.history + bool(trained.anomalous)) * out_channels + trained.num_forced_times * forcings
    in_channels += constants + len(scaling.masked[TARGET])
    if settings.factory:
        channels = {"in_channels": in_channels, "out_channels": out_channels}
        num_outputs = out_channels * math.prod(grid)
        return RollOut(
            call_factory(settings, input_shape=(in_channels, *grid), num_outputs=num_outputs, **channels), trained
        )
    cell, margin = 2 ** (len(settings.channels) - 1), 0
    if settings.wrap and trained.schema.is_global:
        # Each level has four convolutions and a change of size, and the lowest has two convolutions.
        reach = (cell - 1) * (4 * (settings.kernel_size // 2) + 1) + cell * 2 * (settings.kernel_size // 2)
        margin = reach + -reach % cell
    padded = [side + -side % cell for side in (grid[0], grid[1] + 2 * margin)]
    sizes = {"input_shape": (in_channels, *padded), "num_outputs": out_channels * math.prod(padded)}
    *layers, last, _flatten = build_torch(settings, seed=seed, dtype="float32", **sizes).children()
    for weights in last.parameters():  # so that training begins at persistence
        torch.nn.init.zeros_(weights)
    return RollOut(torch.nn.Sequential(*layers, last), trained, cell, margin)
