"""A user's `_update` is refused if ranks or a resume would change its result, and accepted otherwise."""

import numpy as np
import pytest
from support.own_optimizers import Lars, PlainAdam

from hpctrain import ModelError, nn, optim


def parameters(dtype="float32"):
    values = np.linspace(-1, 1, 6, dtype=dtype).reshape(2, 3)
    return [("weight", nn.Parameter(values, np.cos(values)))]


def with_update(update, slots=("mean",), **members):
    def initialize(self):
        optim.Optimizer.__init__(self, parameters(), lr=0.1)
        self.count, self.means = 0, {}

    return type("Own", (optim.Optimizer,), {"slots": slots, "_update": update, "__init__": initialize, **members})()


def descends(self, value, gradient, slots, scratch, lr):
    value -= lr * gradient


def clips(self, value, gradient, slots, scratch, lr):
    value -= lr * gradient / max(np.linalg.norm(gradient) / 5, 1)


def counts(self, value, gradient, slots, scratch, lr):
    self.count += 1
    value -= lr * gradient / self.count


def keeps_means(self, value, gradient, slots, scratch, lr):
    self.means[value.size] = 0.9 * self.means.get(value.size, 0) + gradient
    value -= lr * self.means[value.size]


def draws(self, value, gradient, slots, scratch, lr):
    value -= lr * gradient + 0.01 * np.random.default_rng().normal(size=value.shape)


def rebinds_value(self, value, gradient, slots, scratch, lr):
    value *= 0.99
    value = value - lr * gradient


def rebinds_slot(self, value, gradient, slots, scratch, lr):
    slots[0] = 0.9 * slots[0] + gradient
    value -= lr * slots[0]


def ignores_lr(self, value, gradient, slots, scratch, lr):
    value -= self.lr * gradient


def ends_early(self, value, gradient, slots, scratch, lr):
    value -= lr * np.linspace(1, 0, 100)[self.num_steps] * gradient


def looks_ahead(self, value, gradient, slots, scratch, lr):
    (slow,) = slots
    value -= lr * min(self.num_steps // 100, 1) * np.tanh(gradient)
    if self.num_steps % 50 == 0:
        slow += 0.5 * (value - slow)
        value[...] = slow


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        *((with_update(update), "in several pieces") for update in (clips, counts, keeps_means, draws)),
        (Lars(parameters(), lr=0.1), "the optimizer Lars gives another result"),
        (with_update(rebinds_value), "does not move the weights"),
        (with_update(ignores_lr), "ignores the argument lr"),
        (with_update(rebinds_slot), 'reads its slot "mean", but never changes it'),
        (with_update(descends, slots="mean"), "must have a tuple of different names"),
        (with_update(descends, step=lambda self: optim.Optimizer.step(self)), r"overrides step\(\)"),
    ],
)
def test_mistakes_are_refused_before_a_weight_changes(optimizer, message):
    with pytest.raises(ModelError, match=message):
        optimizer.step()
    assert np.array_equal(optimizer.parameters[0][1].value, parameters()[0][1].value)
    assert optimizer.num_steps == 0


@pytest.mark.parametrize("update", [descends, ends_early, looks_ahead])
def test_unused_slots_warm_ups_and_periods_are_accepted(update):
    optimizer = with_update(update)
    optimizer.step()
    assert optimizer.num_steps == 1


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("amsgrad", [False, True])
def test_the_trial_leaves_no_trace(dtype, amsgrad):
    own, ours = PlainAdam(parameters(dtype), 0.1, amsgrad=amsgrad), optim.Adam(parameters(dtype), 0.1)
    for optimizer in (own, ours) * 3:
        optimizer.step()
    np.testing.assert_allclose(own.parameters[0][1].value, ours.parameters[0][1].value, rtol=1e-5)
