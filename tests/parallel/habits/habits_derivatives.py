"""Habits that differentiate more than once, or with `torch.func`."""

from __future__ import annotations

from functools import partial

import torch
from torch.autograd import grad
from torch.func import functional_call, jacrev, jvp, vmap
from torch.nn.functional import mse_loss

from habits.habit import habit
from habits.meshes import everywhere, with_calls
from habits.networks import Block, Net, cnn, images, sequential


@habit(works=with_calls)
@habit("gradient_penalty_cnn", model=cnn, data=images, works=with_calls)
def gradient_penalty(model, optimizer, loop):
    """A penalty on the gradient of `model(x)` by `x`."""
    for x, _ in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        x = x.clone().requires_grad_()
        scores = model(x)
        (slopes,) = grad(scores.sum(), x, create_graph=True)
        loss = scores.mean() + (slopes.flatten(1).norm(dim=1) - 1).square().mean()
        loss.backward()
        optimizer.step()
        loop.note(loop.mean(loss), "loss")


@habit(model=sequential, works=with_calls)
def laplacian(model, optimizer, loop):
    """A physics-informed loss with second derivatives of `model(x)`."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        x = x.clone().requires_grad_()
        u = model(x)[..., 0]
        (first,) = grad(u.sum(), x, create_graph=True)
        (second,) = grad(first[..., 0].sum(), x, create_graph=True)
        mse_loss(second[..., 0] + u, y[..., 0]).backward()
        optimizer.step()


class ForceBlock(Block):
    def forward(self, x):
        with torch.enable_grad():
            x = x if x.requires_grad else x.detach().requires_grad_()
            energy = self.down(self.activation(self.up(x)))
            (force,) = grad(energy, x, torch.ones_like(energy), create_graph=True)
        return x + energy - force


@habit(model=partial(Net, block=ForceBlock), works=everywhere)
@habit("force_in_sequential", model=partial(sequential, block=ForceBlock), works=everywhere)
def force_in_forward(model, optimizer, loop):
    """A layer that returns a derivative, as in force fields."""
    loop.train()


@habit(works=with_calls)
def jacobians(model, optimizer, loop):
    """`vmap(jacrev(model))` in the loss."""
    for x, _ in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        matrices = vmap(jacrev(model))(x[:, 0])
        loop.note(loop.mean(matrices.mean(0)), "Jacobian")
        (matrices.square().mean() + model(x).mean()).backward()
        optimizer.step()


@habit(model=sequential, works=with_calls)
def forward_mode(model, optimizer, loop):
    """`torch.func.jvp` of the model in the loss."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        outputs, tangents = jvp(model, (x,), (y,))
        mse_loss(outputs, tangents).backward()
        optimizer.step()


@habit(works=with_calls)
def hessian_of_inputs(model, optimizer, loop):
    """`torch.func.hessian` by the inputs, between steps."""
    loop.train(1)
    loop.note(torch.func.hessian(lambda x: model(x).square().sum())(loop.batch()[0][0, 0]), "Hessian")
    loop.train(1)


@habit()
def gradients_of_samples(model, optimizer, loop):
    """Gradients of each sample, by `vmap(grad(functional_call))`."""

    def loss_fn(weights, x, y):
        return mse_loss(functional_call(model, weights, x), y)

    loop.train(1)
    x, y = loop.batch()
    weights = {name: p.detach() for name, p in model.named_parameters()}
    gradients = vmap(torch.func.grad(loss_fn), (None, 0, 0))(weights, x[:2], y[:2])
    loop.note(sum(each.flatten(1).square().sum(1) for each in gradients.values()), "norms")
    loop.train(1)


@habit()
def meta_learning(model, optimizer, loop):
    """Differentiate through an inner step with `functional_call` (MAML)."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        weights = dict(model.named_parameters())
        gradients = grad(mse_loss(model(x), y), [*weights.values()], create_graph=True)
        adapted = {name: p - 0.01 * g for (name, p), g in zip(weights.items(), gradients, strict=True)}
        mse_loss(functional_call(model, adapted, loop.mine(y)), loop.mine(x)).backward()
        optimizer.step()


@habit()
def penalty_on_weight_gradients(model, optimizer, loop):
    """A penalty on the norm of `autograd.grad(loss, parameters)`."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        loss = mse_loss(model(x), y)
        gradients = grad(loss, [*model.parameters()], create_graph=True)
        (loss + 0.1 * sum(g.square().sum() for g in gradients).sqrt()).backward()
        optimizer.step()


@habit(works=with_calls)
def adversarial_inputs(model, optimizer, loop):
    """Perturb inputs along their gradient, then train on them."""
    for x, y in map(loop.mine, loop.batches()):
        x = x.clone().requires_grad_()
        (slopes,) = grad(mse_loss(model(x), y, reduction="sum"), x)
        optimizer.zero_grad()
        mse_loss(model(x.detach() + 0.1 * slopes), y).backward()
        optimizer.step()
