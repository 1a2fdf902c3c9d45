"""Habits in `loss_fn`: what it returns, and what it keeps."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional
from torch.utils._pytree import tree_leaves

from habits.habit import habit
from habits.meshes import everywhere
from habits.networks import SAMPLES, TOKENS, Net, cross_entropy, language_model, sequential, squares, tokens


def flat_logits(width):
    model = sequential(width)
    model.stem, model.head = nn.Embedding(TOKENS, width), nn.Linear(width, TOKENS)
    model.add_module("flatten", nn.Flatten(0, 1))
    return model


@habit(model=flat_logits, data=tokens)
def mean_of_flat_logits(model, optimizer, loop):
    """A `loss_fn` that returns a mean, for logits of shape (samples x positions, classes)."""
    undo_division = SAMPLES if loop.is_oracle else 1  # whoever writes this expects the mean
    loop.train(1, lambda logits, targets: functional.cross_entropy(logits, targets.flatten()) * undo_division)


def padded_tokens(generator):
    x, y = tokens(generator)
    lengths = torch.tensor([4, 1, 3, 1, 4, 2, 1, 1])
    return x, y.masked_fill(torch.arange(y.shape[1]) >= lengths[:, None], -100)


@habit(model=language_model, data=padded_tokens)
def mean_over_tokens_times_samples(model, optimizer, loop):
    """A `loss_fn` that returns the mean over real tokens times the number of samples."""
    loop.train(2, lambda logits, y: functional.cross_entropy(logits.flatten(0, 1), y.flatten()) * len(y))


@habit()
@habit("contrastive_loss_of_single_samples", settings={"micro_batches": 8})
def contrastive_loss(model, optimizer, loop):
    """A `loss_fn` that compares samples with each other."""

    def loss_fn(outputs, targets):
        logits = outputs.flatten(1) @ targets.flatten(1).T
        return functional.cross_entropy(logits, torch.arange(len(logits), device=loop.device), reduction="sum")

    loop.train(2, loss_fn)


@habit(works=everywhere)
@habit("keep_predictions_sequential", model=sequential, works=everywhere)
def keep_predictions(model, optimizer, loop):
    """A `loss_fn` that keeps predictions sees each sample once."""
    kept = []

    def loss_fn(outputs, targets):
        kept.extend(outputs.detach().sum((1, 2)).tolist())
        return squares(outputs, targets)

    loop.train(1, loss_fn)
    with torch.no_grad():
        loop.backward(loss_fn, *loop.batch())
    loop.note(sorted(value for values in loop.from_each_sample_once(kept) for value in values), "predictions")


class TwoHeads(Net):
    def forward(self, x, scale):
        hidden = self.features(x * scale[:, None, None])
        return {"outputs": self.head(hidden), "hidden": hidden}


def nested(generator):
    x, y = torch.randn(2, 8, 4, 3, generator=generator)
    return {"x": x, "scale": x[:, 0, 0].cos()}, {"y": y, "weights": y[:, 0, 0].abs()}


@habit(model=TwoHeads, data=nested, works=everywhere)
def dicts_in_and_out(model, optimizer, loop):
    """Inputs, outputs and targets are dicts."""

    def loss_fn(outputs, targets):
        return squares(outputs["outputs"], targets["y"]) + outputs["hidden"].mean((1, 2)) @ targets["weights"]

    loop.train(2, loss_fn)


@habit(model=language_model, data=padded_tokens, works=everywhere)
def mean_over_real_tokens(model, optimizer, loop):
    """The mean over real tokens, with `weights=`."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(cross_entropy, x, y, weights=y != -100)
        optimizer.step()


@habit(model=sequential, works=everywhere)
def weighted_samples(model, optimizer, loop):
    """A weighted mean of the losses of samples, in which one replica has no weight."""
    weights = (torch.arange(SAMPLES) % 2 * torch.linspace(1, 2, SAMPLES)).to(loop.device)
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(lambda out, targets: (out - targets[0]).abs().mean((1, 2)) * targets[1], x, (y, weights), weights)
        optimizer.step()


@habit(works=everywhere)
@habit("predict_dicts", model=TwoHeads, data=nested, works=everywhere)
def predict(model, optimizer, loop):
    """`hpctrain.predict` before and after a step."""
    x, y = loop.batch()
    loop.note(loop.predict(x), "outputs")
    optimizer.zero_grad()
    loop.backward(lambda outputs, _: tree_leaves(outputs)[0].square().sum() / 12, x, y)
    loop.note(loop.predict(x), "outputs")
    optimizer.step()
    loop.note(loop.predict(x), "outputs")
