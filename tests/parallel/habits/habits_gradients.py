"""Habits that read or change gradients."""

from __future__ import annotations

import torch
from torch import nn

from habits.habit import habit
from habits.meshes import everywhere
from habits.networks import adamw, sequential, squares


def steps(optimizer, loop, number=2):
    """Yields between each backward pass and its step."""
    for step, (x, y) in enumerate(loop.batches(number)):
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        yield step
        optimizer.step()


@habit(works=everywhere)
def gradient_norm(model, optimizer, loop):
    """`hpctrain.gradient_norm` before the step."""
    for _ in steps(optimizer, loop):
        loop.note(loop.gradient_norm(), "norm")


@habit(model=sequential, settings={"clip_norm": 0.1}, works=everywhere)
def gradient_norm_with_clipping(model, optimizer, loop):
    """`hpctrain.gradient_norm` after a step with `clip_norm`."""
    for _ in range(2):
        loop.train(1)
        loop.note(loop.gradient_norm(), "norm")


@habit()
def read_gradients(model, optimizer, loop):
    """Copy every `p.grad`."""
    for _ in steps(optimizer, loop):
        loop.note({name: torch.zeros(p.shape).copy_(p.grad) for name, p in model.named_parameters()}, "gradients")


@habit()
def total_norm_by_hand(model, optimizer, loop):
    """Add up `p.grad.norm()` of the parameters that have a gradient."""
    for _ in steps(optimizer, loop):
        loop.note(sum(p.grad.norm().item() ** 2 for p in model.parameters() if p.grad is not None), "norm")


@habit()
def clip_grad_norm(model, optimizer, loop):
    """`clip_grad_norm_`."""
    for _ in steps(optimizer, loop):
        loop.note(nn.utils.clip_grad_norm_(model.parameters(), 0.1), "norm")


@habit()
def clip_grad_value(model, optimizer, loop):
    """`clip_grad_value_`."""
    for _ in steps(optimizer, loop):
        nn.utils.clip_grad_value_(model.parameters(), 0.01)


@habit(model=sequential)
def clip_through_data(model, optimizer, loop):
    """Clip by hand, through `p.grad.data`."""
    for _ in steps(optimizer, loop):
        gradients = [p.grad.data for p in model.parameters() if p.grad is not None]
        norm = float(sum(g.square().sum() for g in gradients).sqrt())
        for g in gradients:
            g.mul_(min(1.0, 0.1 / norm))


@habit()
def clip_through_numpy(model, optimizer, loop):
    """Normalise each gradient through `p.grad.numpy()`."""
    for _ in steps(optimizer, loop):
        for p in (p for p in model.parameters() if p.grad is not None):
            g = (p.grad if p.is_cpu else p.grad.cpu()).numpy()
            g /= (g**2).sum() ** 0.5 + 0.1
            if not p.is_cpu:
                p.grad.copy_(torch.from_numpy(g))


@habit()
def replace_gradients(model, optimizer, loop):
    """Assign a centred gradient to `p.grad`."""
    for _ in steps(optimizer, loop):
        for p in model.parameters():
            if p.grad is not None:
                p.grad = p.grad - p.grad.mean(-1, keepdim=True)


@habit()
def gradient_noise(model, optimizer, loop):
    """Add `randn_like(p.grad)`, with a common seed."""
    for step in steps(optimizer, loop):
        torch.manual_seed(step)
        for p in model.parameters():
            if p.grad is not None:
                p.grad.add_(torch.randn_like(p.grad), alpha=0.1)


@habit(optimizer=adamw)
def cancel_one_gradient(model, optimizer, loop):
    """`p.grad = None` for one layer, which the step then leaves alone."""
    for step in steps(optimizer, loop, 3):
        if step == 1:
            model.blocks[1].up.weight.grad = None


@habit(works=everywhere)
def grad_scaler(model, optimizer, loop):
    """`GradScaler`, with an overflow in one weight of the first layer."""
    scaler, overflows = torch.amp.GradScaler(loop.device, init_scale=64.0), []
    scaler.scale(torch.ones((), device=loop.device))  # stages without the loss never call it

    def overflow(gradient):
        return gradient.index_fill(0, torch.tensor(0, device=loop.device), torch.inf) if overflows else gradient

    model.stem.weight.register_hook(overflow)
    for step, (x, y) in enumerate(loop.batches(3)):
        overflows[:] = [True] * (step == 1)
        optimizer.zero_grad()
        loop.backward(lambda *values: scaler.scale(squares(*values)), x, y)
        scaler.step(optimizer)
        scaler.update()
        loop.note(scaler.get_scale(), "scale")


@habit(model=sequential, optimizer=adamw, works=everywhere)
def grad_scaler_unscale(model, optimizer, loop):
    """`GradScaler.unscale_` and the norm, with an overflow in one sample."""
    scaler = torch.amp.GradScaler(loop.device, init_scale=64.0, growth_interval=1)
    for step, (x, y) in enumerate(loop.batches(3)):
        y[1, 0, 0] = torch.inf if step == 1 else 0.0
        optimizer.zero_grad()
        loop.forward_backward(lambda *values: scaler.scale(squares(*values)), x, y)
        scaler.unscale_(optimizer)
        if step != 1:
            loop.note(loop.gradient_norm(), "norm")
        scaler.step(optimizer)
        scaler.update()
        loop.note(scaler.get_scale(), "scale")


@habit()
def mask_in_gradient_hook(model, optimizer, loop):
    """A hook of a parameter that multiplies its gradient by a mask."""
    for block in model.blocks[:2]:
        block.up.weight.register_hook(
            lambda gradient: gradient * torch.ones(loop.width, loop.width, device=loop.device).tril()
        )
    loop.train()


@habit()
def clamp_in_gradient_hook(model, optimizer, loop):
    """Hooks of parameters that clamp their gradients."""
    for p in model.parameters():
        p.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))
    loop.train()
