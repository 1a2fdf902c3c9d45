"""Models of `hpctrain.nn` that take ids, and data for them."""

import numpy as np

from hpctrain import nn

NUM_IDS = 12


def write_sites(path, *, seed=0, num_samples=60, dtype="int16", has_classes=False):
    """Returns the ids and the targets."""
    x = np.random.default_rng(seed).integers(0, NUM_IDS, (num_samples, 3)).astype(dtype)
    y = x[:, 0] % 3 if has_classes else np.sin(x.astype("float64")).sum(1, keepdims=True)
    np.savez(path, x=x, y=y)
    return x, y


class Table(nn.Module):
    """A user's own embedding, which fails for real numbers."""

    takes_ids = True

    def __init__(self, xp, dtype):
        super().__init__()
        self.xp, values = xp, xp.asarray(np.cos(np.arange(NUM_IDS * 4)).reshape(NUM_IDS, 4).astype(dtype))
        self.rows = nn.Parameter(values, xp.zeros_like(values))

    def _forward(self, x):
        return self.rows.value[x], x

    def _backward_input(self, gradient, x):
        return None, (gradient, x)

    def _backward_weight(self, kept):
        gradient, x = kept
        is_used = self.xp.arange(NUM_IDS)[:, None] == x.reshape(-1)
        self.rows.gradient += is_used.astype(gradient.dtype) @ gradient.reshape(-1, 4)

    def named_parameters(self):
        return [("rows", self.rows)]


def network(xp, dtype, seed, num_outputs, own_table=False):
    table = Table(xp, dtype) if own_table else nn.Embedding(xp, NUM_IDS, 4, dtype)
    head = [nn.Linear(xp, 12, 8, dtype), nn.Tanh(xp), nn.Linear(xp, 8, num_outputs, dtype)]
    model = nn.Sequential([table, nn.Flatten(), *head])
    nn.initialize(model, seed)
    return model
