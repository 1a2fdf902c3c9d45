"""Usual models in plain torch, each with one batch of random samples, and a task that trains on that batch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

import hpctrain
from benchmarks.harness.models import Gpt

LR = 1e-5
ADAM = "optimizer.name=adam", f"optimizer.lr={LR}", "optimizer.weight_decay=0", "schedule.name=constant"
BYTES, VOCABULARY, CLASSES = 256, 8000, 10


@dataclass(frozen=True)
class Case:
    """A model and its batch.

    Attributes:
        sample_shape: of an input.
        num_tokens: if inputs and targets are tokens, how many there are. Else a target is one of `CLASSES`.
        has_dropout: then hpctrain draws other masks than torch, so losses differ.
        built_in: the settings of the built-in model with the same layers, if there is one.
    """

    build: Callable[[], nn.Module]
    batch_size: int
    sample_shape: tuple[int, ...]
    num_tokens: int = 0
    has_dropout: bool = False
    built_in: str = ""

    def model(self) -> nn.Module:
        torch.manual_seed(0)
        return self.build()

    def batch(self) -> tuple[Tensor, Tensor]:
        random, shape = torch.Generator().manual_seed(0), (self.batch_size, *self.sample_shape)
        if self.num_tokens:
            inputs, targets = torch.randint(self.num_tokens, (2, *shape), generator=random)
            return inputs, targets
        return torch.randn(shape, generator=random), torch.arange(self.batch_size) % CLASSES


def losses(outputs: Tensor, targets: Tensor) -> Tensor:
    """The mean cross-entropy of each sample."""
    each = nn.functional.cross_entropy(outputs.flatten(0, -2), targets.flatten(), reduction="none")
    return each.view(len(targets), -1).mean(1)


class OneBatch(hpctrain.Task):
    """Every step has the batch of a case."""

    def __init__(self, name: str, num_batches: int) -> None:
        self.case = CASES[name]
        self.num_batches = num_batches

    def model(self) -> nn.Module:
        return self.case.model()

    def datasets(self) -> tuple[Any, None]:
        return [*zip(*self.case.batch(), strict=True)] * self.num_batches, None

    def loss(self, outputs: Tensor, batch: Any) -> Tensor:
        return losses(outputs, batch[1])


def settings_of_task(name: str, num_steps: int, num_ranks: int = 1) -> list[str]:
    """Those of a job in which each rank has so many batches of a case."""
    task = f"task.factory={__name__}:OneBatch", f'task.options={{name="{name}", num_batches={num_steps * num_ranks}}}'
    return [*task, *ADAM, "data.shuffle=false", f"training.batch_size={CASES[name].batch_size * num_ranks}"]


def mlp() -> nn.Module:
    layers = [layer for _ in range(4) for layer in (nn.Linear(2048, 2048), nn.ReLU())]
    return nn.Sequential(*layers, nn.Linear(2048, CLASSES))


def cnn() -> nn.Module:
    layers: list[nn.Module] = []
    for before, after in (3, 64), (64, 128), (128, 256):
        layers += [nn.Conv2d(before, after, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(4096, 256), nn.ReLU(), nn.Linear(256, CLASSES))


class Lstm(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(BYTES, 256)
        self.lstm = nn.LSTM(256, 512, num_layers=2, batch_first=True)
        self.head = nn.Linear(512, BYTES)

    def forward(self, tokens: Tensor) -> Tensor:
        scores: Tensor = self.head(self.lstm(self.tokens(tokens))[0])
        return scores


def gpt() -> nn.Module:
    return Gpt(vocabulary=BYTES, context=128, width=384, heads=6, depth=6)


def encoder() -> nn.Module:
    blocks = [nn.TransformerEncoderLayer(512, 8, 2048, 0.1, batch_first=True, norm_first=True) for _ in range(4)]
    return nn.Sequential(nn.Embedding(BYTES, 512), *blocks, nn.LayerNorm(512), nn.Linear(512, BYTES))


class OfTransformers(nn.Module):
    """A model of that library with random weights, which returns only its scores."""

    def __init__(self, kind: str, head: str, **sizes: Any) -> None:
        import transformers

        super().__init__()
        self.model = getattr(transformers, kind + head)(getattr(transformers, f"{kind}Config")(**sizes))

    def forward(self, inputs: Tensor) -> Tensor:
        scores: Tensor = self.model(inputs).logits
        return scores


def resnet() -> nn.Module:
    """ResNet-18."""
    sizes = {"depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512], "layer_type": "basic"}
    return OfTransformers("ResNet", "ForImageClassification", num_labels=CLASSES, **sizes)


def vit() -> nn.Module:
    """Half the layers of ViT-S/16. An image has 197 tokens, so no batch has a round number of rows."""
    sizes = {"hidden_size": 384, "num_attention_heads": 6, "intermediate_size": 1536, "num_hidden_layers": 6}
    return OfTransformers("ViT", "ForImageClassification", num_labels=CLASSES, **sizes)


def bert() -> nn.Module:
    """Two layers of BERT-base."""
    return OfTransformers("Bert", "ForMaskedLM", vocab_size=VOCABULARY, num_hidden_layers=2)


def llama() -> nn.Module:
    sizes = {"hidden_size": 768, "num_attention_heads": 12, "num_key_value_heads": 4, "intermediate_size": 2048}
    return OfTransformers("Llama", "ForCausalLM", vocab_size=VOCABULARY, num_hidden_layers=2, use_cache=False, **sizes)


CASES: Mapping[str, Case] = {
    "mlp": Case(mlp, 256, (2048,), built_in="kind=mlp hidden=[2048,2048,2048,2048]"),
    "cnn": Case(cnn, 64, (3, 32, 32), built_in="kind=cnn channels=[64,128,256] hidden=[256]"),
    "resnet": Case(resnet, 16, (3, 112, 112)),
    "lstm": Case(Lstm, 32, (32,), BYTES, built_in="kind=lstm width=256 hidden=[512,512]"),
    "gpt": Case(gpt, 4, (128,), BYTES, built_in="kind=transformer width=384 heads=6 layers=6"),
    "encoder": Case(encoder, 4, (128,), BYTES, has_dropout=True),
    "vit": Case(vit, 4, (3, 224, 224)),
    "bert": Case(bert, 4, (128,), VOCABULARY, has_dropout=True),
    "llama": Case(llama, 2, (256,), VOCABULARY),
}
