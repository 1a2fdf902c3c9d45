"""Models and data that every mesh can divide, and their two widths."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from math import isqrt
from typing import Any

import torch
from torch import Tensor, nn

from hpctrain import column, row
from hpctrain.assembly import torch_weight_gradients
from hpctrain.collectives import node_collectives, scratch
from hpctrain.collectives.all_reduce.native import PIECE_BYTES as NATIVE_PIECE_BYTES
from hpctrain.nn import torch_matmul
from hpctrain.parallel.adapters.torch_parameters import PIECE
from hpctrain.parallel.data import weight_partition
from hpctrain.parallel.plan import DEFAULT_BUCKET_BYTES

SAMPLES, POSITIONS, FEATURES, TOKENS = 8, 4, 3, 11

_BYTES_OF_MODEL = max(
    DEFAULT_BUCKET_BYTES,
    node_collectives.PIECE_BYTES,
    NATIVE_PIECE_BYTES,
    scratch.PIECE_BYTES,
    weight_partition._GRAIN_BYTES,
)
# Of each of the four square matrices of `Net`, of which a rank may have half.
_WEIGHTS = max(PIECE, 2 * torch_weight_gradients._LARGE, _BYTES_OF_MODEL // 8 // 4, torch_matmul._LONG_SUMS**2)
WIDTHS = {"tiny": 8, "wide": (isqrt(_WEIGHTS) // 8 + 1) * 8}
"""Below all thresholds of sizes, and above. That of the multiplications in a product is lowered: see `cells.py`."""

PLACEMENTS = {"*.up": column(), "*.down": row()}


class Block(nn.Module):
    def __init__(self, width: int, activation: Callable[[], nn.Module] = nn.Tanh) -> None:
        super().__init__()
        self.up, self.activation, self.down = nn.Linear(width, width), activation(), nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(self.activation(self.up(x)))


class Gain(nn.Module):
    """A cheap block: some schedules need four."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.gain = nn.Parameter(torch.rand(width))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.gain * x.sin()


class Net(nn.Module):
    """(samples, POSITIONS, FEATURES) to the same. Lists no blocks: stages run its `forward`."""

    def __init__(self, width: int, block: Callable[[int], nn.Module] = Block) -> None:
        super().__init__()
        self.stem = nn.Linear(FEATURES, width)
        self.blocks = nn.ModuleList([block(width), block(width), Gain(width), Gain(width)])
        self.head = nn.Linear(width, FEATURES)

    def features(self, x: Tensor) -> Tensor:
        x = self.stem(x)
        for block in self.blocks:
            x = block(x)
        return x

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.features(x))


def sequential(width: int, block: Callable[[int], nn.Module] = Block) -> nn.Sequential:
    """The layers of `Net`, without its cheap blocks."""
    net = Net(width, block)
    return nn.Sequential(OrderedDict(stem=net.stem, first=net.blocks[0], second=net.blocks[1], head=net.head))


def language_model(width: int) -> Net:
    """Tokens (samples, POSITIONS) to logits."""
    net = Net(width)
    net.stem, net.head = nn.Embedding(TOKENS, width), nn.Linear(width, TOKENS)
    return net


class ConvBlock(nn.Module):
    def __init__(self, width: int, activation: Callable[[int], nn.Module]) -> None:
        super().__init__()
        self.up, self.down = nn.Conv2d(width, width, (3, 1), padding=(1, 0)), nn.Conv2d(width, width, 1)
        self.norm = activation(width)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.norm(self.down(self.up(x).tanh()))


def cnn(width: int, norm: Callable[[int], nn.Module] = nn.Identity) -> nn.Sequential:
    """Images to images."""
    blocks = {"first": ConvBlock(width, norm), "second": ConvBlock(width, norm)}
    return nn.Sequential(OrderedDict(stem=nn.Conv2d(2, width, 1), **blocks, head=nn.Conv2d(width, 2, 1)))


def vectors(generator: torch.Generator) -> tuple[Tensor, Tensor]:
    x, y = torch.randn(2, SAMPLES, POSITIONS, FEATURES, generator=generator)
    return x, y


def tokens(generator: torch.Generator) -> tuple[Tensor, Tensor]:
    x, y = torch.randint(TOKENS, (2, SAMPLES, POSITIONS), generator=generator)
    return x, y


def images(generator: torch.Generator) -> tuple[Tensor, Tensor]:
    x, y = torch.randn(2, SAMPLES, 2, POSITIONS, 1, generator=generator)
    return x, y


def squares(outputs: Tensor, targets: Tensor) -> Tensor:
    """A sum over samples."""
    return (outputs - targets).square().sum() / 12


def cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    """A sum over samples."""
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum") / POSITIONS


def sgd(model: nn.Module) -> Any:
    """Its momentum keeps every gradient for the comparison."""
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)


def adamw(model: nn.Module) -> Any:
    """With an `eps` that does not turn rounding errors of gradients near zero into steps."""
    return torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-3)
