"""`hpctrain.nn.recurrent` in torch: torch's own layers with other return values. Imported only if torch is used."""

from __future__ import annotations

from typing import Any

import torch


class RNN(torch.nn.RNN):
    """Returns only the outputs (n, positions, width), without the last state."""

    def forward(self, input: torch.Tensor, hx: Any = None) -> Any:  # type: ignore[override]
        """From (n, positions, in_features)."""
        return super().forward(input, hx)[0]


class LSTM(torch.nn.LSTM):
    """Returns only the outputs (n, positions, width), without the last state."""

    def forward(self, input: torch.Tensor, hx: Any = None) -> Any:  # type: ignore[override]
        """From (n, positions, in_features)."""
        return super().forward(input, hx)[0]


class ImageToSequence(torch.nn.Module):
    """From images (n, channels, height, width) to (n, height, channels * width)."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the rows from top to bottom."""
        return x.transpose(1, 2).flatten(2)


class LastPosition(torch.nn.Module):
    """From (n, positions, width) to (n, width)."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Returns the last position of each sequence."""
        return x[:, -1]
