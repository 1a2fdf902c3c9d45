"""The models that are trained, each with its data: random numbers of a fixed seed, since only time is asked.

Batches are small, as on one CPU core: the less there is to compute, the more communication shows. Optimizers are
fused for everybody, because hpctrain fuses them unasked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, scaled_dot_product_attention


def sgd(parameters: Iterator[nn.Parameter]) -> torch.optim.Optimizer:
    """The cheapest optimizer that people train with: what a dearer one costs would hide what communication costs."""
    return torch.optim.SGD(parameters, lr=0.01, momentum=0.9, fused=True)


def slow_sgd(parameters: Iterator[nn.Parameter]) -> torch.optim.Optimizer:
    """For a model that makes a hundred steps. Once it begins to fit its batch, a difference in the last bit of a weight
    grows to the fifth digit of the loss, and contenders could not be held to the same loss."""
    return torch.optim.SGD(parameters, lr=0.001, momentum=0.9, fused=True)


def adam(parameters: Iterator[nn.Parameter]) -> torch.optim.Optimizer:
    """The usual one. Steps are small, since it makes a step of full length out of a gradient that is rounding alone:
    contenders that sum in another order would drift apart, and could not be held to the same loss."""
    return torch.optim.Adam(parameters, lr=1e-5, fused=True)


@dataclass(frozen=True)
class Workload:
    """A model, and the batch of one rank, which it sees again in every step; and which optimizer updates it."""

    model: nn.Module
    inputs: Tensor
    targets: Tensor
    optimizer_of: Callable[[Iterator[nn.Parameter]], torch.optim.Optimizer] = sgd
    autocast: bool = False

    def loss(self, model: nn.Module) -> Tensor:
        """Mean cross-entropy of `model`, which is `self.model` or wraps it."""
        with torch.autocast("cpu", torch.bfloat16, enabled=self.autocast):
            return cross_entropy(model(self.inputs).flatten(0, -2).float(), self.targets.flatten())

    def optimizer(self) -> torch.optim.Optimizer:
        """Over the model's parameters."""
        return self.optimizer_of(self.model.parameters())


def mlp(rank: int, batch: int = 64) -> Workload:
    """25.2 M weights in 4 layers, `batch` samples a rank: many bytes to send for what there is to compute."""
    torch.manual_seed(0)
    layers: list[nn.Module] = []
    for before, after in [(1024, 4096), (4096, 4096), (4096, 1024), (1024, 10)]:
        layers += [nn.Linear(before, after), nn.ReLU()]
    model = nn.Sequential(*layers[:-1])
    data = torch.Generator().manual_seed(rank)
    return Workload(model, torch.randn(batch, 1024, generator=data), torch.randint(10, (batch,), generator=data))


def mlp_adam(rank: int) -> Workload:
    """The same with Adam: twice as much optimizer state, and an update that costs."""
    return replace(mlp(rank), optimizer_of=adam)


def cnn(rank: int) -> Workload:
    """0.81 M weights in 8 layers, 16 images of 3 x 32 x 32 a rank: next to nothing to send."""
    torch.manual_seed(0)
    layers: list[nn.Module] = []
    for before, after in [(3, 32), (32, 64), (64, 128)]:
        layers += [nn.Conv2d(before, after, 3, padding=1), nn.ReLU()]
        layers += [nn.Conv2d(after, after, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    model = nn.Sequential(*layers, nn.Flatten(), nn.Linear(2048, 256), nn.ReLU(), nn.Linear(256, 10))
    data = torch.Generator().manual_seed(rank)
    images, labels = torch.randn(16, 3, 32, 32, generator=data), torch.randint(10, (16,), generator=data)
    return Workload(model, images, labels, slow_sgd)


class Block(nn.Module):
    """One layer of a GPT: attention to what came before, then a perceptron, each added to what it was given."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.query_key_value, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.perceptron = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x: Tensor) -> Tensor:
        split = self.query_key_value(self.norm1(x)).unflatten(-1, (3, self.heads, -1))
        query, key, value = split.permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.perceptron(self.norm2(x))


class Gpt(nn.Module):
    """GPT-2's architecture (Radford et al. 2019), with an output layer of its own."""

    def __init__(self, vocabulary: int, context: int, width: int, heads: int, depth: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(depth)))
        self.out = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, vocabulary, bias=False))

    def forward(self, tokens: Tensor) -> Tensor:
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        return self.out(self.blocks(self.tokens(tokens) + self.positions(positions)))


def gpt(rank: int) -> Workload:
    """10.9 M weights in 6 layers of width 384, 4 texts of 128 bytes a rank: many middling arrays to send."""
    torch.manual_seed(0)
    model = Gpt(vocabulary=256, context=128, width=384, heads=6, depth=6)
    tokens = torch.randint(256, (4, 129), generator=torch.Generator().manual_seed(rank))
    return Workload(model, tokens[:, :-1], tokens[:, 1:])


WORKLOADS: Mapping[str, Callable[[int], Workload]] = {"cnn": cnn, "mlp": mlp, "gpt": gpt, "mlp_adam": mlp_adam}


class Embedding(nn.Module):
    """Vectors of tokens and of their positions, added."""

    def __init__(self, vocabulary: int, context: int, width: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(context, width)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.tokens(tokens) + self.positions(torch.arange(tokens.shape[1], device=tokens.device))


def gpt_chain() -> Workload:
    """The GPT of 10.9 M weights as blocks in a row, and 16 texts of 128 bytes: the batch of all ranks."""
    torch.manual_seed(0)
    blocks = (Block(width=384, heads=6) for _ in range(6))
    model = nn.Sequential(Embedding(256, 128, 384), *blocks, nn.LayerNorm(384), nn.Linear(384, 256, bias=False))
    tokens = torch.randint(256, (16, 129), generator=torch.Generator().manual_seed(0))
    return Workload(model, tokens[:, :-1], tokens[:, 1:])


def mlp_chain() -> Workload:
    """25.2 M weights in 6 layers alike, which can be cut evenly, and 256 samples: the batch of all ranks."""
    torch.manual_seed(0)
    layers = [layer for _ in range(6) for layer in (nn.Linear(2048, 2048), nn.ReLU())]
    data = torch.Generator().manual_seed(0)
    inputs, targets = torch.randn(256, 2048, generator=data), torch.randint(10, (256,), generator=data)
    return Workload(nn.Sequential(*layers, nn.Linear(2048, 10)), inputs, targets)


CHAINS: Mapping[str, tuple[Callable[[], Workload], Mapping[int, list[int]]]] = {
    "gpt": (gpt_chain, {2: [4], 4: [2, 4, 6]}),
    "mlp": (mlp_chain, {2: [6], 4: [4, 6, 10]}),
}
"""Models that can be cut into stages, and the blocks with which stages begin, by how many there are."""
