"""Functions for `training.loss`, right and wrong. Those for torch need no import of it."""

from hpctrain import nn


def squares(xp, outputs, targets):
    """Like "mse". It works in place, as code from courses does."""
    outputs -= targets
    return (outputs**2).mean(1).sum(), outputs * (2 / outputs.shape[1]), None


def torch_squares(outputs, targets):
    outputs -= targets
    return (outputs**2).mean(1)


def softmax(xp, scores, labels):
    """Like "cross_entropy"."""
    return *nn.cross_entropy(xp, scores, labels)[:2], None


def torch_softmax(scores, labels):
    return -scores.log_softmax(1).gather(1, labels[:, None])


def poisson(xp, outputs, counts):
    return (xp.exp(outputs) - counts * outputs).sum(), xp.exp(outputs) - counts, None


def mean(xp, outputs, targets):
    return ((outputs - targets) ** 2).mean(), 2 * (outputs - targets) / len(targets), None


def no_gradient(xp, outputs, targets):
    return ((outputs - targets) ** 2).sum()


def torch_mean(outputs, targets):
    return ((outputs - targets) ** 2).mean()


def torch_detached(outputs, targets):
    return ((outputs.detach() - targets) ** 2).mean(1)


def torch_network(num_outputs):
    from torch import nn

    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, num_outputs))
