"""A user's models with buffers and with ids, whose runs the fixtures of releases hold. A change spoils those runs."""

from hpctrain import nn


def with_statistics(xp, dtype, seed, input_shape, num_outputs):
    hidden = [nn.Linear(xp, input_shape[0], 3, dtype), nn.BatchNorm(xp, 3, dtype), nn.Tanh(xp)]
    model = nn.Sequential([*hidden, nn.Linear(xp, 3, num_outputs, dtype)])
    nn.initialize(model, seed)
    return model


def with_ids(xp, dtype, seed, input_shape, num_outputs):
    hidden = [nn.Embedding(xp, 5, 2, dtype), nn.Flatten()]
    model = nn.Sequential([*hidden, nn.Linear(xp, 2 * input_shape[0], num_outputs, dtype)])
    nn.initialize(model, seed)
    return model
