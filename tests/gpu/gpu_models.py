"""Small models: those for which torch calls cuDNN, and one that kills its rank."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from itertools import count
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import scaled_dot_product_attention


def convolutions() -> nn.Module:
    """For images of 8 channels and 16 by 16 pixels."""
    features = nn.Conv2d(8, 16, 3, padding=1), nn.Tanh(), nn.Conv2d(16, 8, 3, stride=2), nn.Tanh()
    return nn.Sequential(*features, nn.Flatten(), nn.Linear(8 * 7 * 7, 3)).to(memory_format=torch.channels_last)


class Recurrent(nn.Module):
    """For sequences of 8 features. cuDNN applies dropout between the two layers."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        self.lstm = nn.LSTM(8, 16, num_layers=2, batch_first=True, dropout=dropout)
        self.head = nn.Linear(16, 1)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(self.lstm(inputs)[0])


class RowReader(nn.Module):
    """For the job of digits: a convolution, torch's dropout, and an LSTM with cuDNN's dropout over the rows."""

    def __init__(self) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(1, 1, 3, padding=1), nn.Dropout(0.2))
        self.rows = Recurrent(dropout=0.5)
        self.head = nn.Linear(8, 10)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(self.rows(self.features(images)[:, 0]).flatten(1))


class Attention(nn.Module):
    """For sequences of 128 features: two causal heads in float16, which every fused kernel takes."""

    def __init__(self) -> None:
        super().__init__()
        self.projection = nn.Linear(128, 3 * 128)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        query, key, value = self.projection(inputs).half().unflatten(2, (3, 2, 64)).permute(2, 0, 3, 1, 4)
        return scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2).flatten(2).float()


def perceptron() -> nn.Module:
    """For the job of digits."""
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 10))


def killed_once() -> nn.Module:
    """The same, which kills one of its ranks in the eighth step, once in a working directory."""
    passes = count(1)

    def kill(module: nn.Module, *_: object) -> None:
        if module.training and torch.is_grad_enabled() and next(passes) == 8:
            with suppress(FileExistsError):
                Path("killed").touch(exist_ok=False)
                os.kill(os.getpid(), signal.SIGKILL)

    model = perceptron()
    model[2].register_forward_hook(kill)
    return model
