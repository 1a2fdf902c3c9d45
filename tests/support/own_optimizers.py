"""Subclasses of `hpctrain.optim.Optimizer`, as users write them."""

import numpy as np

from hpctrain import optim


class PlainAdam(optim.Optimizer):
    """Like `optim.Adam`. Without `amsgrad`, its last slot is unused."""

    slots = ("mean", "square", "largest")

    def __init__(self, parameters, lr, beta1=0.9, amsgrad=False, weight_decay=0.0):
        super().__init__(parameters, lr, weight_decay)
        self.xp, self.beta1, self.amsgrad = np, beta1, amsgrad

    def _update(self, value, gradient, slots, scratch, lr):
        mean, square, largest = slots
        mean[...] = self.beta1 * mean + (1 - self.beta1) * gradient
        square[...] = 0.999 * square + 0.001 * gradient**2
        if self.amsgrad:
            square = largest[...] = self.xp.maximum(largest, square)
        divisor = self.xp.sqrt(square / (1 - 0.999**self.num_steps)) + 1e-8
        value -= lr * mean / (1 - self.beta1**self.num_steps) / divisor


class Lars(optim.Optimizer):
    def _update(self, value, gradient, slots, scratch, lr):
        value -= lr * 0.001 * np.linalg.norm(value) / np.linalg.norm(gradient) * gradient
