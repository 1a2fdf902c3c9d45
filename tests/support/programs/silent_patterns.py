"""A user's loop with a pattern that gives wrong numbers on a mesh, or with its correction.

    silent_patterns.py CLASS wrong|right [dropout]

Each subclass of `Net` is one pattern. Many act only after a warm-up, which the checks in `distribute` do not reach.
The loop shuffles by itself and uses AdamW, because random numbers and normalised updates both hide mistakes.
"""

import sys

import torch
from torch import nn
from torch.autograd import Variable

import hpctrain

IS_WRONG = sys.argv[2] == "wrong"
HAS_DROPOUT = "dropout" in sys.argv[3:]
DOMAIN = {"domain": 2}
PIPELINE = {"pipeline": 2, "micro_batches": 2, "cut": [1]}
kept = {}  # for one step
activation = None


class Block(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.conv = nn.Conv2d(4, 4, 3, padding=1)
        self.dropout = nn.Dropout(dropout)

    def forward(self, x):
        return x + self.dropout(self.conv(x).tanh())


class Net(nn.Module):
    mesh = DOMAIN
    first_block = Block
    is_warm = False

    def __init__(self):
        super().__init__()
        self.stem = nn.Conv2d(1, 4, 1)
        # Rank 0 of a pipeline does not see this dropout.
        self.layers = nn.ModuleList([self.first_block(), Block(), Block(), Block(0.2 * HAS_DROPOUT), Block()])
        self.head = nn.Conv2d(4, 1, 1)
        self.add_hooks()

    def forward(self, x):
        return self.head(self.blocks(self.after_stem(self.stem(x))))

    def blocks(self, x):
        for layer in self.layers:
            x = layer(x)
        return x

    def after_stem(self, x):
        return x

    def loss(self, outputs, targets):
        return (outputs - targets).square().mean((1, 2, 3))

    def batch(self, inputs, targets):
        return inputs, targets

    def logged(self):
        return {name: kept[name] for name in ("norm",) if name in kept}

    def add_hooks(self):
        pass

    def after_distribute(self):
        pass


def log_norm(tensor):
    kept["norm"] = float(tensor.detach().norm())


def remember(tensor):
    global activation
    activation = tensor


# Domain parallelism.


def kernel(x):
    """Stands for compiled code, whose operations Python does not see."""
    with torch._C.DisableTorchFunction():
        return x.detach().abs().amax((2, 3), keepdim=True)


class Kernel(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return kernel(x)

    @staticmethod
    def backward(context, gradient):
        raise NotImplementedError


class Extension(Net):
    def after_stem(self, x):
        if not self.is_warm:
            return x
        return x / (kernel(x) if IS_WRONG else Kernel.apply(x.detach()))


class OldVariable(Net):
    def after_stem(self, x):
        if not self.is_warm:
            return x
        constant = Variable(x) if IS_WRONG else x.detach()
        return x / constant.detach().abs().amax((2, 3), keepdim=True)


class NormalisedGradient(torch.autograd.Function):
    @staticmethod
    def forward(x):
        return x.clone()

    @staticmethod
    def setup_context(context, inputs, output):
        pass

    @staticmethod
    def backward(context, gradient):
        return gradient / gradient.square().sum((2, 3), keepdim=True).sqrt()


class FunctionInTransform(Net):
    def after_stem(self, x):
        def energy(x):
            return NormalisedGradient.apply(x).square().sum()

        if not self.is_warm:
            return x
        if IS_WRONG:
            return x - torch.func.grad(energy)(x)
        return x - torch.autograd.grad(energy(x), x, create_graph=True)[0]


class GlobalActivation(Net):
    def add_hooks(self):
        if not IS_WRONG:
            self.stem.register_forward_hook(lambda layer, inputs, x: remember(x))

    def after_stem(self, x):
        if IS_WRONG:
            remember(x)
        return x

    def logged(self):
        return {"norm": float(activation.detach().norm())}


class GradFnHook(Net):
    def after_stem(self, x):
        if x.requires_grad and IS_WRONG:
            x.grad_fn.register_prehook(lambda gradients: log_norm(gradients[0]))
        elif x.requires_grad:
            x.register_hook(log_norm)
        return x


class SkipThroughHook(Net):
    def add_hooks(self):
        if IS_WRONG:
            self.stem.register_forward_hook(lambda layer, inputs, x: self.keep(x))

    def keep(self, x):
        kept["skip"] = x
        if x.requires_grad:
            x.register_hook(log_norm)

    def forward(self, x):
        x = self.stem(x)
        if not IS_WRONG:
            self.keep(x)
        return self.head(self.blocks(x) + kept.pop("skip"))


class HookAroundBlocks(Net):
    """It is right as it is."""

    mesh = DOMAIN | PIPELINE

    def add_hooks(self):
        self.register_forward_hook(self.centre)

    def centre(self, layer, inputs, x):
        return x - x.mean((2, 3), keepdim=True) if self.is_warm else x


class StopGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return None


class NoGradient(Net):
    def after_stem(self, x):
        return StopGradient.apply(x) if IS_WRONG else x.detach()


# Pipelines.


class UncheckedCut(Net):
    mesh = PIPELINE | {"check": False}

    def __init__(self):
        super().__init__()
        self.activation = nn.ReLU() if IS_WRONG else nn.Tanh()

    def after_stem(self, x):
        return x.tanh()

    def pipeline_blocks(self):
        return [self.stem, self.activation, *self.layers, self.head]


def penalty_of(x):
    return 0.01 * x.square().mean((1, 2, 3))


class BlockWithAttribute(Block):
    def forward(self, x):
        self.penalty = penalty_of(x)
        return super().forward(x)


class TermByGetattr(Net):
    mesh = PIPELINE if IS_WRONG else {"shard": "optimizer"}
    first_block = BlockWithAttribute
    terms = ("penalty",)

    def after_distribute(self):
        vars(self.layers[0]).pop("penalty", None)

    def loss(self, outputs, targets):
        return super().loss(outputs, targets) + sum(getattr(self.layers[0], name, 0.0) for name in self.terms)


class BlockWithNormalisedGradient(Block):
    def forward(self, x):
        if x.requires_grad and IS_WRONG:
            x.register_hook(lambda g: g / g.norm())
        elif x.requires_grad:
            x.register_hook(lambda g: g / g.square().sum((1, 2, 3), keepdim=True).sqrt())
        return super().forward(x.clone())


class HookMixesSamples(Net):
    mesh = PIPELINE
    first_block = BlockWithNormalisedGradient


class LateHook(Net):
    mesh = PIPELINE

    def blocks(self, x):
        first = x = self.layers[0](x)
        if not IS_WRONG:
            self.damp(first)
        for layer in self.layers[1:]:
            x = layer(x)
        if IS_WRONG:
            self.damp(first)
        return x

    def damp(self, x):
        if x.requires_grad:
            x.register_hook(lambda g: g / 2)


class HookOnSkip(Net):
    mesh = PIPELINE

    def forward(self, x):
        x = skip = self.stem(x)
        if not IS_WRONG:
            x = x.clone()
        if self.is_warm:
            x.register_hook(lambda g: g.clamp(-1e-3, 1e-3))
        return self.head(self.blocks(x) + skip)


class Meter:
    total = 0.0

    def add(self, gradient):
        self.total += float(gradient.sum())


class HookStatistics(Net):
    mesh = PIPELINE
    meter = Meter()

    def forward(self, x):
        skip = self.stem(x)
        if skip.requires_grad:
            skip.register_hook(self.meter.add)
        return self.head(self.blocks(skip) + skip)

    def after_distribute(self):
        if not IS_WRONG:
            self.meter.total = 0.0

    def logged(self):
        total, self.meter.total = self.meter.total, 0.0
        return {"gradient": float(run.world.all_reduce(torch.tensor([total])))}


class NoiseByRank(Net):
    """The loss needs the noise that the first stage has added, but only the inputs differ."""

    mesh = PIPELINE

    def pipeline_blocks(self):
        return [self.stem, *self.layers, self.head]

    def after_distribute(self):
        torch.manual_seed(run.world.rank if IS_WRONG else hpctrain.replica(self)[0])

    def batch(self, inputs, targets):
        kept["level"] = torch.randn(())
        return images[:4] + kept["level"], labels[:4]

    def loss(self, outputs, targets):
        return super().loss(outputs, targets + kept["level"])


class DummiesByRank(NoiseByRank):
    """Each stage gets only what it uses, so no batches can be compared."""

    def batch(self, inputs, targets):
        if run.world.size == 1:
            return inputs, targets
        if run.world.rank == 0:
            return inputs, torch.zeros_like(targets)
        return torch.zeros_like(inputs), targets

    loss = Net.loss


class NoiseInLoss(Net):
    """After the warm-up, the last stage draws more numbers than the first, and so shuffles otherwise."""

    mesh = PIPELINE

    def loss(self, outputs, targets):
        if self.is_warm:
            generator = None if IS_WRONG else torch.Generator().manual_seed(run.num_steps)
            targets = targets + 0.1 * torch.randn(targets.shape, generator=generator)
        return super().loss(outputs, targets)


class RescaledMean(Net):
    """It equals the sum until some targets are left out."""

    mesh = PIPELINE

    def loss(self, outputs, targets):
        mask = targets > (0 if self.is_warm else -9)
        errors = (outputs - targets).square() * mask
        if IS_WRONG:
            return errors.sum() / mask.sum() * len(outputs)
        return errors.sum()


with hpctrain.Run("patterns") as run:
    images = torch.randn(32, 1, 8, 4)
    labels = images.roll(1, 2).sin()
    model = globals()[sys.argv[1]]()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    hpctrain.distribute(model, optimizer, **model.mesh, example_inputs=(images[:2],))
    model.after_distribute()
    replica, replicas = hpctrain.replica(model)
    shuffling = None
    if replicas > 1 or "shard" in model.mesh:
        shuffling = torch.Generator().manual_seed(0)
        run.track(shuffling=shuffling)
    run.track(model=model, optimizer=optimizer)
    for _ in run.steps(100):
        model.is_warm = run.num_steps >= 2
        chosen = torch.randperm(32, generator=shuffling)[:4][replica::replicas]
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, model.loss, *model.batch(images[chosen], labels[chosen]))
        optimizer.step()
        run.step(loss=loss, **model.logged())
