"""Habits around passes and steps: their number and order, steps that are left out, evaluation in between."""

from __future__ import annotations

from math import isfinite

import torch
from torch.nn.functional import mse_loss

from habits.habit import habit
from habits.meshes import everywhere, with_calls
from habits.networks import adamw, cnn, images, sequential, squares


@habit(works=everywhere)
@habit("ordinary_steps_sequential", model=sequential, optimizer=adamw, works=everywhere)
@habit("ordinary_steps_cnn", model=cnn, data=images, works=everywhere)
def ordinary_steps(model, optimizer, loop):
    """`forward_backward` and `step()`."""
    loop.train()


@habit(works=with_calls)
def call_and_backward(model, optimizer, loop):
    """`loss_fn(model(x), y).backward()`."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        loss = mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        loop.note(loop.mean(loss), "loss")


@habit(works=everywhere)
def skip_step_after_nan(model, optimizer, loop):
    """Leave out the step of a batch whose loss is NaN."""
    for factor, (x, y) in zip((1, torch.nan, 1), loop.batches(3), strict=True):
        optimizer.zero_grad()
        if isfinite(loop.backward(squares, x, y * factor)):
            optimizer.step()


@habit(optimizer=adamw, works=with_calls)
def skip_first_step(model, optimizer, loop):
    """Leave out a step after `backward()`, with `model.zero_grad(set_to_none=False)`."""
    for step, (x, y) in enumerate(map(loop.mine, loop.batches(3))):
        mse_loss(model(x), y).backward()
        if step:
            optimizer.step()
        model.zero_grad(set_to_none=False)


@habit(works=everywhere)
def accumulate(model, optimizer, loop):
    """Several calls of `forward_backward` for a step."""
    for calls in (2, 3):
        optimizer.zero_grad()
        for x, y in loop.batches(calls):
            loop.backward(squares, x, y)
        optimizer.step()


@habit(model=sequential, works=everywhere)
def two_losses(model, optimizer, loop):
    """Two calls of `forward_backward` with different losses and batch sizes, and `zero_grad()` after the step."""
    for x, y in loop.batches():
        loop.backward(squares, x, y)
        loop.backward(lambda outputs, targets: (outputs * targets).sin().sum(), x[:4], y[:4])
        optimizer.step()
        optimizer.zero_grad()


@habit(works=everywhere)
def metric_before_step(model, optimizer, loop):
    """A pass in `no_grad()` between the backward pass and the step."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        with torch.no_grad():
            loop.backward(squares, y, x)
        optimizer.step()


@habit(works=with_calls)
def call_around_step(model, optimizer, loop):
    """`model(x)` in `inference_mode()` before and after the step."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        with torch.inference_mode():
            before = model(x)
        optimizer.step()
        with torch.inference_mode():
            loop.note([before, model(x)], "outputs")


@habit(works=with_calls)
def forward_without_backward(model, optimizer, loop):
    """A validation pass without `no_grad()`, whose graph is dropped."""
    for x, y in loop.batches():
        loop.note(model(y), "outputs")
        optimizer.zero_grad()
        mse_loss(model(loop.mine(x)), loop.mine(y)).backward()
        loop.note(model(y), "outputs")
        optimizer.step()


@habit(works=with_calls)
def two_forwards_one_backward(model, optimizer, loop):
    """Call the model twice for one loss, as a Siamese network does."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        mse_loss(model(x), model(model(y))).backward()
        optimizer.step()


@habit(works=with_calls)
def retain_graph(model, optimizer, loop):
    """Two backward passes through one graph."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        outputs = model(x)
        mse_loss(outputs, y).backward(retain_graph=True)
        outputs.sin().mean().backward()
        optimizer.step()


@habit()
def never_zero_grad(model, optimizer, loop):
    """Carry gradients over to the next step, without `zero_grad()`."""
    for x, y in loop.batches():
        loop.backward(squares, x, y)
        optimizer.step()


@habit(works=everywhere)
def evaluate_first(model, optimizer, loop):
    """Evaluate in `inference_mode()` before the first step, with another batch size."""
    x, y = loop.batch()
    model.eval()
    with torch.inference_mode():
        loop.backward(squares, x[:3], y[:3])
    model.train()
    loop.train()
