"""Habits that treat the model as the user's own module: attributes, hooks, methods, dropout."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn
from torch.nn.functional import mse_loss

from habits.habit import habit
from habits.meshes import everywhere, with_calls
from habits.networks import Block, Net, sequential, squares


class WithTemperature(Net):
    temperature = 1.0

    def forward(self, x):
        return self.head(self.features(x * self.temperature)) / self.temperature


@habit(model=WithTemperature, works=everywhere)
def set_attribute(model, optimizer, loop):
    """Set an attribute that `forward` reads."""
    for model.temperature in (0.5, 2.0):
        loop.train(1)


@habit(works=everywhere)
@habit("hooks_of_sequential", model=sequential, works=everywhere)
def hooks_of_the_model(model, optimizer, loop):
    """Hooks of the whole model that change inputs and outputs, added after `distribute` and removed."""
    before = model.register_forward_pre_hook(lambda _, inputs: (inputs[0] * 0.5 + 1,))
    after = model.register_forward_hook(lambda _, inputs, outputs: outputs.tanh())
    loop.train(1)
    before.remove()
    after.remove()
    loop.train(1)


def with_hooks(width):
    model = sequential(width)
    model.register_forward_pre_hook(lambda _, inputs: (inputs[0] / 3,))
    model.second.down.register_forward_hook(lambda _, inputs, outputs: 2 * outputs)
    return model


@habit(model=with_hooks, works=everywhere)
def hooks_before_distribute(model, optimizer, loop):
    """Hooks that were added before `distribute`."""
    loop.train()


@habit()
def penalty_on_activations(model, optimizer, loop):
    """Add a penalty on hooked hidden activations to the loss of `model(x)`."""
    kept = []
    model.blocks[0].activation.register_forward_hook(lambda _, inputs, outputs: kept.append(outputs))
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        (mse_loss(model(x), y) + kept.pop().norm(dim=-1).mean()).backward()
        optimizer.step()


@habit()
def hooked_activations_in_loss_fn(model, optimizer, loop):
    """Use hooked hidden activations of the last block in `loss_fn`."""
    kept = []
    model.blocks[1].up.register_forward_hook(lambda _, inputs, outputs: kept.append(outputs))
    loop.train(2, lambda outputs, targets: squares(outputs, targets) + kept[-1].square().mean((1, 2)).sum())


@habit()
def hook_normalises_activations(model, optimizer, loop):
    """A hook that normalises hidden activations over features and positions."""
    model.blocks[0].up.register_forward_hook(lambda _, inputs, out: out / out.std((1, 2), keepdim=True))
    loop.train()


@habit()
def log_activations(model, optimizer, loop):
    """Log the largest hidden activation in a hook."""
    kept = []
    model.blocks[0].activation.register_forward_pre_hook(lambda _, inputs: kept.append(inputs[0].max().item()))
    loop.train(1)
    loop.note(max(value for values in loop.from_all_ranks(kept) for value in values), "largest")


@habit()
def backward_hook(model, optimizer, loop):
    """A backward hook that reorders the features of a gradient."""
    model.blocks[0].activation.register_full_backward_hook(lambda _, gradients, __: (gradients[0].flip(-1),))
    loop.train()


@habit(works=with_calls)
def own_method(model, optimizer, loop):
    """Train through a method other than `forward`, which leaves out the last layer."""
    for x, _ in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        model.features(x).square().mean().backward()
        optimizer.step()


@habit()
def call_one_layer(model, optimizer, loop):
    """Call one hidden layer by itself, and use its outputs."""
    loop.train(1)
    with torch.no_grad():
        loop.note(model.blocks[1].up(torch.ones(2, loop.width, device=loop.device)).softmax(-1).tolist(), "outputs")
    loop.train(1)


@habit()
def replace_layer(model, optimizer, loop):
    """Replace an activation function after `distribute`."""
    loop.train(1)
    model.blocks[1].activation = nn.Softplus()
    loop.train(1)


def dropping(width):
    return Block(width, lambda: nn.Sequential(nn.Tanh(), nn.Dropout(0.5)))


@habit(model=partial(Net, block=dropping), works=everywhere)
@habit("monte_carlo_dropout_sequential", model=partial(sequential, block=dropping), works=everywhere)
def monte_carlo_dropout(model, optimizer, loop):
    """Dropout draws new masks in each pass, and follows `torch.manual_seed`."""
    x, y = loop.batch()
    losses = []
    for seed in (1, 2, 1):
        torch.manual_seed(seed)
        with torch.no_grad():
            losses += [loop.forward_backward(squares, x, y) for _ in range(2)]
    loop.note([losses.index(loss) for loss in losses], "passes with the same masks")


@habit(model=partial(Net, block=dropping), works=everywhere)
def change_dropout(model, optimizer, loop):
    """Set `p` through references to dropout layers from before `distribute`."""
    model, optimizer = loop.create()
    layers = [layer for layer in model.modules() if isinstance(layer, nn.Dropout)]
    loop.distribute(model, optimizer)
    for layer in layers:
        layer.p = 0.0
    loop.train()


class DropsTwice(Block):
    def __init__(self, width):
        super().__init__(width)
        self.dropout = nn.Dropout(0.5)

    def forward(self, x):
        return super().forward(x) + self.dropout(x) - self.dropout(x)


@habit(model=partial(Net, block=DropsTwice), works=everywhere)
def dropout_called_twice(model, optimizer, loop):
    """One dropout layer that is called twice draws two masks."""
    x, y = loop.batch()
    with torch.no_grad():
        dropped = loop.forward_backward(squares, x, y)
        model.eval()
        loop.note(abs(dropped - loop.forward_backward(squares, x, y)) > 1e-6, "the masks differ")
