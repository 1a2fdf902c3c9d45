"""Habits that read or change weights outside the model's `forward`."""

from __future__ import annotations

from copy import deepcopy

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from habits.habit import habit
from habits.meshes import everywhere, with_calls
from habits.networks import TOKENS, Net, cross_entropy, language_model, sequential, squares, tokens


@habit(works=with_calls)
def penalty_on_norms(model, optimizer, loop):
    """Add `p.norm()` of all parameters to the loss of `model(x)`."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        penalty = sum(p.norm() for p in model.parameters())
        (mse_loss(model(x), y) + 0.1 * penalty).backward()
        optimizer.step()
        loop.note(penalty, "penalty")


@habit(works=with_calls)
def orthogonality_penalty(model, optimizer, loop):
    """Add a penalty on `w @ w.T` to the loss of `model(x)`."""
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        loss = mse_loss(model(x), y)
        for w in (model.blocks[0].up.weight, model.blocks[1].down.weight):
            loss = loss + (w @ w.T - torch.eye(len(w), device=loop.device)).square().mean()
        loss.backward()
        optimizer.step()


@habit(works=everywhere)
def penalty_in_loss_fn(model, optimizer, loop):
    """A penalty on all weights in the `loss_fn` of `forward_backward`."""

    def loss_fn(outputs, targets):
        return squares(outputs, targets) + 0.01 * len(targets) * sum(p.square().sum() for p in model.parameters())

    loop.train(2, loss_fn)


@habit()
def penalty_afterwards(model, optimizer, loop):
    """`backward()` of a penalty on weights after `forward_backward`."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        (0.01 * sum(p.abs().sum() for p in model.parameters())).backward()
        optimizer.step()


def without_head(width):
    model = sequential(width)
    model.stem, model.head = nn.Embedding(TOKENS, width), nn.Linear(width, width)
    nn.init.normal_(model.stem.weight, std=width**-0.5)
    return model


@habit(model=without_head, data=tokens, works=everywhere)
def embedding_in_loss(model, optimizer, loop):
    """Compute logits in `loss_fn`, with the weights of the embedding."""
    table = model.stem.weight
    loop.train(2, lambda hidden, targets: cross_entropy(hidden @ table.T, targets))


def with_variance(width):
    model = Net(width)
    model.log_variance = nn.Parameter(torch.tensor(0.3))
    return model


@habit(model=with_variance, works=everywhere)
def learned_variance(model, optimizer, loop):
    """A parameter that only `loss_fn` uses."""
    loop.train(2, lambda out, y: squares(out, y) / model.log_variance.exp() + len(y) * model.log_variance)


def tied(width):
    model = language_model(width)
    model.head.weight = model.stem.weight
    nn.init.normal_(model.stem.weight, std=width**-0.5)
    return model


@habit(model=tied, data=tokens, works=everywhere)
def tied_embedding(model, optimizer, loop):
    """The last layer shares the weights of the embedding."""
    loop.train(2, cross_entropy)


@habit()
def log_weight_norms(model, optimizer, loop):
    """Log norms, means and extremes of all parameters."""
    for _ in range(2):
        loop.train(1)
        with torch.no_grad():
            loop.note({name: (p.norm(), p.mean(), p.std(), p.abs().max()) for name, p in model.named_parameters()})


@habit()
def weights_to_numpy(model, optimizer, loop):
    """`p.detach().cpu().numpy()`, as for a histogram."""
    loop.train(1)
    loop.note([torch.tensor(p.detach().cpu().numpy()) for p in model.parameters()])


@habit(works=everywhere)
def count_parameters(model, optimizer, loop):
    """Count the parameters with `numel()`, and list their shapes."""
    loop.note(sum(p.numel() for p in model.parameters() if p.requires_grad))
    loop.note({name: tuple(p.shape) for name, p in model.named_parameters()})
    loop.train(1)


@habit()
def clamp_weights(model, optimizer, loop):
    """`p.data.clamp_()` after each step."""
    for _ in range(2):
        loop.train(1)
        for p in model.parameters():
            p.data.clamp_(-0.04, 0.04)


@habit()
def normalise_rows(model, optimizer, loop):
    """Normalise the rows of all matrices after each step."""
    for _ in range(2):
        loop.train(1)
        with torch.no_grad():
            for p in model.parameters():
                if p.dim() == 2:
                    p.div_(p.norm(dim=1, keepdim=True))


@habit()
def reset_parameters(model, optimizer, loop):
    """`reset_parameters()` of all layers, with a common seed."""
    loop.train(1)
    torch.manual_seed(5)
    model.apply(lambda layer: layer.reset_parameters() if isinstance(layer, nn.Linear) else None)
    loop.train(1)


@habit()
def assign_data(model, optimizer, loop):
    """`p.data = ...` between steps."""
    loop.train(1)
    for p in model.parameters():
        p.data = p.data * 0.5
    loop.train(1)


@habit()
def weights_as_vector(model, optimizer, loop):
    """`parameters_to_vector` and `vector_to_parameters`."""
    loop.train(1)
    vector_to_parameters(parameters_to_vector(model.parameters()).detach().roll(1), model.parameters())
    loop.train(1)


@habit()
@habit("moving_average_sequential", model=sequential)
def moving_average(model, optimizer, loop):
    """A moving average of the weights in a whole copy, by `zip` of their `parameters()`."""
    average, _ = loop.create()
    for _ in range(2):
        loop.train(1)
        with torch.no_grad():
            for mean, p in zip(average.parameters(), model.parameters()):  # noqa: B905
                mean.lerp_(p, 0.5)
    loop.note(dict(average.state_dict()), "average")


@habit()
def deepcopy_as_teacher(model, optimizer, loop):
    """`deepcopy(model)` as a frozen teacher."""
    loop.train(1)
    teacher = deepcopy(model).requires_grad_(False)
    for x, _ in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, x, 0.5 * teacher(x))
        optimizer.step()


@habit()
def change_in_consensus(model, optimizer, loop):
    """Normalise all weights inside `consensus`."""
    loop.train(1)
    with loop.consensus(), torch.no_grad():
        for p in model.parameters():
            p.div_(p.norm())
    loop.train(1)


@habit()
def norm_on_first_rank(model, optimizer, loop):
    """Only rank 0 logs the norm of the weights."""
    norms = []
    for _ in range(2):
        if loop.rank == 0:
            norms.append(sum(p.detach().square().sum().item() for p in model.parameters()))
        loop.train(1)
    loop.note(loop.from_first_rank(norms), "norms")


@habit()
def sharpness_aware(model, optimizer, loop):
    """Compute the gradient again at weights that were moved along it (SAM)."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        with torch.no_grad():
            moves = {p: 0.01 * p.grad for p in model.parameters() if p.grad is not None}
            for p, move in moves.items():
                p.add_(move)
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        with torch.no_grad():
            for p, move in moves.items():
                p.sub_(move)
        optimizer.step()
