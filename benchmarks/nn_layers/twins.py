"""Each layer and loss of `nn_layers` on NumPy and in torch, with the same weights and inputs."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from hpctrain import nn
from hpctrain.nn import torch_transformer

Shape = tuple[int, ...]
Call = Callable[[], list[Any]]
"""Makes both passes, and returns the gradients of the input and of the weights."""

HEADS = 4
TORCH_LOSSES = {
    "cross_entropy": functional.cross_entropy,
    "binary_cross_entropy": functional.binary_cross_entropy_with_logits,
    "mean_squared_error": functional.mse_loss,
}


class Function(torch.nn.Module):
    """A layer of torch without weights."""

    def __init__(self, function: Callable[[torch.Tensor], torch.Tensor]) -> None:
        super().__init__()
        self.forward = function


def layers(name: str, shape: Shape) -> tuple[nn.Module, torch.nn.Module]:
    """Ours and torch's, for inputs of this shape."""
    channels, width = shape[1], shape[-1]
    match name:
        case "Linear":
            return nn.Linear(np, width, width), torch.nn.Linear(width, width)
        case "Conv2d" | "Conv2d-stride-2":
            arguments = channels, channels, 3, 1 if name == "Conv2d" else 2, 1
            return nn.Conv2d(np, *arguments), torch.nn.Conv2d(*arguments)
        case "MaxPool2d" | "AvgPool2d":
            return getattr(nn, name)(np, 2), getattr(torch.nn, name)(2)
        case "Upsample2d":
            return nn.Upsample2d(np, 2), torch.nn.Upsample(scale_factor=2)
        case "GELU":
            return nn.GELU(np), torch.nn.GELU(approximate="tanh")
        case "Dropout":
            return nn.Dropout(np, 0.1, seed=0, name="dropout"), torch.nn.Dropout(0.1)
        case "LayerNorm":
            return nn.LayerNorm(np, width), torch.nn.LayerNorm(width)
        case "BatchNorm":
            return nn.BatchNorm(np, channels), torch.nn.BatchNorm2d(channels)
        case "Residual":
            return nn.Residual([nn.ReLU(np)]), Function(lambda x: x + x.relu())
        case "Flatten":
            return nn.Flatten(), torch.nn.Flatten()
        case "LastPosition":
            return nn.LastPosition(np), Function(lambda x: x[:, -1])
        case "Positions":
            return nn.Positions(np, *shape[1:]), torch_transformer.Positions(*shape[1:], torch.float32)
        case "Embedding":
            return nn.Embedding(np, *shape[2:]), torch.nn.Embedding(*shape[2:])
        case "CausalAttention":
            return nn.CausalAttention(np, HEADS), torch_transformer.CausalAttention(HEADS, HEADS)
        case "RNN" | "LSTM":
            return getattr(nn, name)(np, width, width), getattr(torch.nn, name)(width, width, batch_first=True)
    return getattr(nn, name)(np), getattr(torch.nn, name)()


def layer_calls(name: str, shape: Shape) -> dict[str, Call]:
    """By contender."""
    random = np.random.default_rng(0)
    ours, theirs = layers(name, shape)
    nn.initialize(ours, seed=0)
    parameters = [parameter for _, parameter in ours.named_parameters()]
    state = {key: parameter.value for key, parameter in ours.named_parameters()} | dict(ours.named_buffers())
    theirs.load_state_dict({key: torch.from_numpy(array) for key, array in state.items()})
    # As in a text, a few tokens are frequent.
    x = random.zipf(1.2, shape[:2]) % shape[2] if name == "Embedding" else random.standard_normal(shape, "float32")
    ids = np.arange(len(x))
    nn.key_dropout(ours, 0, ids)
    gradient = random.standard_normal(ours.forward(x).shape, "float32")
    own_x, own_gradient = samples_last(x), samples_last(gradient)

    def numpy_call() -> list[Any]:
        for parameter in parameters:
            parameter.gradient.fill(0)
        nn.key_dropout(ours, 0, ids)
        output, saved = ours.forward_pass(own_x)
        of_input = ours.backward_pass(own_gradient, saved)
        del output  # the next layer holds it until now
        for layer in ours.modules():
            layer._saved = None  # else the next call would begin with this memory, and seem to need less
        return [*([] if of_input is None else [of_input]), *(parameter.gradient for parameter in parameters)]

    def torch_call(memory_format: torch.memory_format) -> Call:
        inputs, of_output = (in_format(array, memory_format) for array in (x, gradient))
        module = deepcopy(theirs).to(memory_format=memory_format)  # type: ignore[call-overload]
        leaves = [inputs.requires_grad_()] if inputs.is_floating_point() else []
        leaves += module.parameters()

        def call() -> list[Any]:
            output = module(inputs)
            return [*torch.autograd.grad(output[0] if isinstance(output, tuple) else output, leaves, of_output)]

        return call

    return {"numpy": numpy_call, "torch": torch_call(torch.contiguous_format), "tuned": torch_call(torch.channels_last)}


def loss_calls(name: str, shape: Shape) -> dict[str, Call]:
    """By contender. torch does not count the correct samples, which hpctrain's losses do too."""
    random = np.random.default_rng(0)
    outputs = random.standard_normal(shape, "float32")
    has_classes = name == "cross_entropy"
    targets = random.integers(shape[1], size=shape[0]) if has_classes else random.random(shape, "float32")
    their_outputs, their_targets = torch.from_numpy(outputs).requires_grad_(), torch.from_numpy(targets)

    def torch_call() -> list[Any]:
        loss = TORCH_LOSSES[name](their_outputs, their_targets, reduction="sum")
        return [*torch.autograd.grad(loss if has_classes else loss / shape[1], their_outputs)]

    return {"numpy": lambda: [getattr(nn, name)(np, outputs, targets)[1]], "torch": torch_call}


def samples_last(array: np.ndarray) -> np.ndarray:
    """Images in the memory order of `hpctrain.nn.conv`; other arrays as they are."""
    return np.ascontiguousarray(array.transpose(1, 2, 3, 0)).transpose(3, 0, 1, 2) if array.ndim == 4 else array


def in_format(array: np.ndarray, memory_format: torch.memory_format) -> torch.Tensor:
    """A tensor. The format applies only to images."""
    tensor = torch.from_numpy(array)
    return tensor.contiguous(memory_format=memory_format) if array.ndim == 4 else tensor
