"""Models that have failed in other libraries. Each docstring names the report on GitHub that gave the idea."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import torch
from torch import nn
from torch.nn import functional

from habits.habit import habit
from habits.meshes import everywhere
from habits.networks import (
    PLACEMENTS,
    TOKENS,
    Block,
    Net,
    adamw,
    cross_entropy,
    language_model,
    sequential,
    squares,
    tokens,
)
from hpctrain import row


class TakesTurns(Block):
    is_used = True

    def forward(self, x):
        return super().forward(x) if self.is_used else x


@habit(model=partial(Net, block=TakesTurns), optimizer=adamw, works=everywhere)
def layers_take_turns(model, optimizer, loop):
    """Blocks that are not used in every step.

    pytorch/pytorch#83107
    """
    for unused in (0, 1, 0):
        for number, block in enumerate(model.blocks[:2]):
            block.is_used = number != unused
        loop.train(1)


class UnusedOutput(Net):
    def __init__(self, width):
        super().__init__(width)
        self.other_head = nn.Linear(width, 2)

    def forward(self, x):
        hidden = self.features(x)
        return self.head(hidden), self.other_head(hidden)


@habit(model=UnusedOutput, optimizer=adamw, works=everywhere)
def unused_output(model, optimizer, loop):
    """An output that the loss does not use.

    pytorch/pytorch#80245
    """
    loop.train(2, lambda outputs, targets: squares(outputs[0], targets))


class Twice(Block):
    def __init__(self, width):
        super().__init__(width)
        self.up.requires_grad_(False)

    def forward(self, x):
        return super().forward(super().forward(x))


@habit(model=partial(Net, block=Twice), works=everywhere)
def layer_used_twice(model, optimizer, loop):
    """Frozen and trained layers that a pass calls twice.

    pytorch/pytorch#110948
    """
    loop.train()


def with_common_block(width):
    model = Net(width)
    model.blocks[3] = model.blocks[2]
    model.blocks[1].up.weight = model.blocks[0].up.weight
    return model


@habit(model=with_common_block)
def common_weights(model, optimizer, loop):
    """Two blocks that share a weight, and a block that is listed twice.

    pytorch/pytorch#179532
    """
    loop.train()


class LongSkip(Net):
    def forward(self, x):
        x = first = self.stem(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x * first.tanh())


class Dense(Net):
    def forward(self, x):
        hidden = [self.stem(x)]
        for block in self.blocks:
            hidden.append(block(hidden[-1]))
        return self.head(sum(hidden) / 4)


@habit(model=LongSkip)
@habit("all_hidden_states", model=Dense)
def long_skip(model, optimizer, loop):
    """Activations that skip stages.

    pytorch/pytorch#127964
    """
    loop.train()


class Detaches(Block):
    def forward(self, x):
        return super().forward(x.detach())


def stop_gradient(width):
    model = sequential(width)
    model.second = Detaches(width)
    return model


@habit(model=stop_gradient, optimizer=adamw, works=everywhere)
def no_gradient_for_earlier_layers(model, optimizer, loop):
    """A block that detaches its input.

    pytorch/pytorch#152827
    """
    loop.train()


class HooksItsInput(Block):
    def forward(self, x):
        if x.requires_grad:
            x.register_hook(lambda gradient: -0.5 * gradient)
        return super().forward(x)


@habit(model=partial(sequential, block=HooksItsInput), works=everywhere)
def gradient_reversal(model, optimizer, loop):
    """A block that adds a hook to its input in each pass.

    pytorch/pytorch#185331
    """
    loop.train()


@habit(model=partial(LongSkip, block=HooksItsInput))
def gradient_reversal_of_a_skip(model, optimizer, loop):
    """A block that adds a hook to activations that also skip stages."""
    loop.train()


class Carries(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, values):
        if isinstance(values, torch.Tensor):
            return self.layer(values), values[..., :1] > 0, values.argmax(-1, keepdim=True)
        x, mask, number = values
        return self.layer(x) * mask + 0.1 * number.to(x), mask, number


@habit(model=lambda width: nn.Sequential(*map(Carries, sequential(width))))
def masks_between_blocks(model, optimizer, loop):
    """Blocks that pass on tuples with booleans and integers.

    deepspeedai/DeepSpeed#969
    """
    loop.train(2, lambda outputs, targets: squares(outputs[0], targets))


class Rotates(Net):
    def __init__(self, width):
        super().__init__(width)
        self.register_buffer("frequencies", torch.rand(width // 2), persistent=False)

    def forward(self, x):
        x = self.stem(x)
        angles = torch.arange(x.shape[1], device=x.device)[:, None] * self.frequencies
        turns = torch.polar(torch.ones((), device=x.device), angles)
        for block in self.blocks:
            x = torch.view_as_real(torch.view_as_complex(block(x).unflatten(-1, (-1, 2))) * turns).flatten(-2)
        return self.head(x)


@habit(model=Rotates)
def rotary_positions(model, optimizer, loop):
    """Complex rotations from a buffer, which all blocks use.

    pytorch/pytorch#184361
    """
    loop.train()


@habit(works=everywhere)
def changing_shapes(model, optimizer, loop):
    """Another number of positions and samples in each step.

    pytorch/PiPPy#941
    """
    for (samples, positions), (x, y) in zip(((8, 4), (3, 2), (1, 3)), loop.batches(3), strict=True):
        optimizer.zero_grad()
        loop.backward(squares, x[:samples, :positions], y[:samples, :positions])
        optimizer.step()


class TakesLabels(Net):
    def forward(self, x, labels):
        return (super().forward(x) - labels).square().mean((1, 2))


def with_labels(generator):
    x, y = torch.randn(2, 8, 4, 3, generator=generator)
    return {"x": x, "labels": y}, y


@habit(model=TakesLabels, data=with_labels, works=everywhere)
def loss_in_forward(model, optimizer, loop):
    """A model that takes labels and returns the loss of each sample.

    pytorch/pytorch#128115
    """
    loop.train(2, lambda losses, _: losses.sum())


def with_embedding(width, **options):
    model = language_model(width)
    model.stem = nn.Embedding(TOKENS, width, **options)
    return model


_ROWS = {**PLACEMENTS, "stem": row()}


@habit(model=partial(with_embedding, padding_idx=7), data=tokens, placements=_ROWS, works=everywhere)
def padding_index(model, optimizer, loop):
    """An embedding with `padding_idx`.

    pytorch/torchtitan#4637
    """
    loop.train(2, cross_entropy)


@habit(model=partial(with_embedding, max_norm=1.0), data=tokens)
def embedding_max_norm(model, optimizer, loop):
    """An embedding with `max_norm`, which changes its weights in `forward`.

    pytorch/torchtitan#4637
    """
    loop.train(2, cross_entropy)


class ReadsChildWeights(Block):
    def forward(self, x):
        return x + functional.linear(self.up(x).tanh(), self.down.weight, self.down.bias)


class ReadsEmbedding(Net):
    def forward(self, x):
        return self.features(x) @ self.stem.weight + self.head.bias


@habit(model=partial(Net, block=ReadsChildWeights))
@habit("weights_of_an_earlier_layer", model=ReadsEmbedding)
def weights_of_a_child(model, optimizer, loop):
    """`forward` uses the weights of another layer without calling it.

    huggingface/transformers#32021
    """
    loop.train()


class WithEmptyLayer(Block):
    def __init__(self, width):
        super().__init__(width)
        self.empty = nn.Parameter(torch.zeros(width, 0))

    def forward(self, x):
        return super().forward(x) + (x @ self.empty).sum(-1, keepdim=True)


@habit(model=partial(Net, block=WithEmptyLayer), optimizer=adamw, works=everywhere)
def empty_parameter(model, optimizer, loop):
    """A parameter without elements.

    deepspeedai/DeepSpeed#8279
    """
    loop.train()


@dataclass
class Output:
    value: torch.Tensor


class Wraps(nn.Linear):
    def forward(self, x):
        return SimpleNamespace(output=Output(super().forward(x)), device=x.device)


class Unwraps(Block):
    def __init__(self, width):
        super().__init__(width)
        self.gate = Wraps(width, 1)

    def forward(self, x):
        return super().forward(x) * self.gate(x).output.value.sigmoid()


@habit(model=partial(Net, block=Unwraps), settings={"bucket_bytes": 64}, works=everywhere)
def objects_as_outputs(model, optimizer, loop):
    """A layer that returns its tensors in an object of its own.

    deepspeedai/DeepSpeed#1960
    """
    loop.train()


class Routes(Block):
    def __init__(self, width):
        super().__init__(width)
        self.experts = nn.ModuleList(nn.Linear(width, 1) for _ in range(8))

    def forward(self, x):
        choice, gates = x[:, 0, :8].argmax(-1), x.new_zeros(*x.shape[:2], 1)
        for number in choice.unique().tolist():
            gates = gates + self.experts[number](x) * (choice == number)[:, None, None]
        return super().forward(x) + gates


@habit(model=partial(Net, block=Routes), optimizer=adamw, settings={"bucket_bytes": 64})
def experts_by_sample(model, optimizer, loop):
    """Experts that only some ranks call, depending on their samples.

    deepspeedai/DeepSpeed#5008
    """
    loop.train()


class DropsLayers(Net):
    def features(self, x):
        x = self.stem(x)
        for number, block in enumerate(self.blocks):
            if number not in self.dropped:
                x = block(x)
        return x

    dropped = ()


@habit(model=DropsLayers, optimizer=adamw)
def layer_drop(model, optimizer, loop):
    """`forward` leaves out other blocks in each step (LayerDrop).

    deepspeedai/DeepSpeed#1888
    """
    for model.dropped in ((1,), (), (0, 3)):
        loop.train(1)


class WithTeacher(Block):
    def __init__(self, width):
        super().__init__(width)
        self.student, self.teacher = nn.Linear(width, 1), nn.Linear(width, 1).requires_grad_(False)

    def forward(self, x):
        return super().forward(x) + self.student(x) - self.teacher(x)


@habit(model=partial(Net, block=WithTeacher))
def momentum_teacher(model, optimizer, loop):
    """Frozen weights of the model follow trained ones as a moving average.

    facebookresearch/fairscale#805
    """
    for _ in range(2):
        loop.train(1)
        for block in model.blocks[:2]:
            block.teacher.weight.data = 0.5 * block.teacher.weight.data + 0.5 * block.student.weight.data
