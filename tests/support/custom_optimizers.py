"""Small optimizers of the kinds that users bring."""

from __future__ import annotations

import torch


class Rule(torch.optim.Optimizer):
    """Subclasses define the update of one parameter."""

    def __init__(self, parameters, lr=0.02, **options):
        super().__init__(parameters, {"lr": lr, **options})

    def trained(self):
        return [(p, group) for group in self.param_groups for p in group["params"] if p.grad is not None]

    @torch.no_grad()
    def step(self):
        for p, group in self.trained():
            self.update(p, self.state[p], group["lr"])


class SignMomentum(Rule):
    def update(self, p, state, rate):
        momentum = state.setdefault("momentum", torch.zeros_like(p))
        p -= rate * momentum.lerp(p.grad, 0.1).sign()
        momentum.lerp_(p.grad, 0.01)


class Assigning(Rule):
    """Counts in Python, adds state late, and changes no tensor in place."""

    def update(self, p, state, rate):
        state["count"] = state.get("count", 0) + 1
        if state["count"] > 1:
            state["sum"] = state.get("sum", 0) + p.grad
        p.data = p.data - rate * state.get("sum", p.grad) / state["count"]


class Interpolating(Rule):
    """Like a schedule-free optimizer, it has other weights for evaluations."""

    def __init__(self, parameters):
        super().__init__(parameters, train_mode=False)

    def update(self, p, state, rate):
        assert self.param_groups[0]["train_mode"]
        p.lerp_(state.setdefault("z", p.clone()).sub_(rate * p.grad), 0.3)

    @torch.no_grad()
    def train(self, mode=True):
        for group in self.param_groups:
            for p in group["params"]:
                if mode != group["train_mode"] and "z" in self.state[p]:
                    p.lerp_(self.state[p]["z"], 0.5 if mode else -1)
            group["train_mode"] = mode

    def eval(self):
        self.train(False)


class Derived(torch.optim.Adagrad):
    """Its constructor creates the state."""


class TrustRatio(Rule):
    def update(self, p, state, rate):
        p -= rate * p.grad * p.norm() / p.grad.norm()


class DecaysMatrices(Rule):
    def update(self, p, state, rate):
        p -= rate * (p.grad + 1e-4 * p * (p.ndim > 1))


class ClipsLarge(Rule):
    def update(self, p, state, rate):
        norm = sum(other.grad.square().sum() for other, _ in self.trained()).sqrt()
        p -= rate * p.grad * (1000 / norm).clamp(max=1)


class EstimatesRate(Rule):
    def update(self, p, state, rate):
        group = self.param_groups[0]
        group["squares"] = group.get("squares", 1) + float(p.grad.square().sum())
        p -= rate * p.grad / group["squares"] ** 0.5


class Noisy(Rule):
    def update(self, p, state, rate):
        p -= rate * (p.grad + torch.randn_like(p))


class SharpnessAware(Rule):
    """Its state dict lacks the momentum of the optimizer inside."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.inner = torch.optim.SGD(self.param_groups, momentum=0.9)
        self.param_groups = self.inner.param_groups

    @torch.no_grad()
    def first_step(self):
        norm = sum(p.grad.square().sum() for p, _ in self.trained()).sqrt()
        for p, _ in self.trained():
            self.state[p]["start"] = p.clone()
            p += 0.05 * p.grad / norm

    def second_step(self):
        for p, _ in self.trained():
            p.data = self.state[p]["start"].clone()
        self.inner.step()

    def step(self, closure=None):
        self.first_step()
        closure()
        self.second_step()


class CountsInState(Rule):
    """Its state has one Python number for all parameters."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.state["count"] = 0

    @torch.no_grad()
    def step(self):
        self.state["count"] += 1
        for p, group in self.trained():
            p -= group["lr"] * p.grad / self.state["count"]


class CountsWithoutDicts(Rule):
    """The state of each parameter is a Python number."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.state.update(dict.fromkeys(self.param_groups[0]["params"], 0))

    def update(self, p, state, rate):
        self.state[p] = (state or 0) + 1
        p -= rate * p.grad / self.state[p]


class Projects(Rule):
    """As SGDP does, it removes the part along each row, but only from a gradient that is nearly orthogonal to all."""

    def update(self, p, state, rate):
        update = p.grad
        if p.dim() == 2 and torch.cosine_similarity(p.grad, p).abs().max() < 0.1 / p.shape[1] ** 0.5:
            update = p.grad - p * (p * p.grad).sum(1, keepdim=True) / p.square().sum(1, keepdim=True)
        p -= rate * update


def with_enclosed_model(model, habit):
    """Return an optimizer whose `step` first calls `habit(model)`."""

    class Enclosing(torch.optim.SGD):
        def step(self):
            with torch.no_grad():
                habit(model)
            super().step()

    return Enclosing(model.parameters(), lr=0.1)
