"""Habits that reach across the stages of a pipeline."""

from __future__ import annotations

import io
from copy import deepcopy
from functools import partial

import torch
from torch import nn
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

import hpctrain
from habits.habit import habit
from habits.meshes import everywhere, without_domain
from habits.networks import FEATURES, TOKENS, Block, Gain, Net, adamw, cross_entropy, sequential, squares, tokens
from hpctrain import column, row


def in_stages(mesh):
    return mesh.has("pipeline")


def only_stages(mesh):
    return mesh.has("pipeline") and not mesh.has("tensor", "domain") and "shard" not in mesh.settings


class Listed(Net):
    """Lists its blocks, two of which are in a container."""

    def __init__(self, width):
        super().__init__(width)
        self.blocks, self.temperature = nn.Sequential(*self.blocks), 1.0

    def pipeline_blocks(self):
        return [self.stem, *self.blocks, self.head]

    def forward(self, x):
        return self.head(self.blocks(self.stem(x))) / self.temperature


class ListedInCheckpoints(Listed):
    def forward(self, x):
        for block in self.pipeline_blocks():
            x = checkpoint(block, x, use_reentrant=False)
        return x


@habit(model=Listed, works=everywhere)
def attribute_of_listed_blocks(model, optimizer, loop):
    """Change an attribute that `forward` uses after its listed blocks."""
    for temperature in (0.5, 2.0):
        model.temperature = temperature
        loop.train(1)


class Shifted(Net):
    def __init__(self, width):
        super().__init__(width)
        self.register_buffer("shift", torch.rand(FEATURES))

    def forward(self, x):
        return super().forward(x - self.shift) + self.shift


@habit(model=Shifted, works=everywhere)
def load_buffer_of_the_model(model, optimizer, loop):
    """Load a buffer that `forward` uses before and after its layers."""
    state = loop.from_first_rank(loop.state_dict())
    state["model"]["shift"] += 1
    loop.load_state_dict(state)
    loop.train(1)


@habit(model=ListedInCheckpoints, works=only_stages)
def checkpoints_of_listed_blocks(model, optimizer, loop):
    """`forward` calls its listed blocks in `checkpoint`."""
    loop.train()


@habit(model=Listed, works=in_stages)
def hooks_of_a_container(model, optimizer, loop):
    """Hooks before and after a container of blocks."""
    model.blocks.register_forward_pre_hook(lambda _, inputs: inputs[0].tanh())
    model.blocks.register_forward_hook(lambda _, __, outputs: outputs * 3)
    loop.train()


@habit(works=only_stages)
@habit("log_first_layer_listed", model=Listed, works=only_stages)
def log_first_layer(model, optimizer, loop):
    """Hooks that change and log the outputs of the first layer."""
    kept = []
    model.stem.register_forward_hook(lambda _, __, outputs: outputs * 2)
    model.stem.register_forward_hook(lambda _, __, outputs: kept.append(outputs.max().item()))
    loop.train(1)
    loop.note(torch.tensor([value for values in loop.from_all_ranks(kept) for value in values]).max(), "largest")


def embedded(width):
    model = sequential(width)
    model.stem, model.head = nn.Embedding(TOKENS, width), nn.LayerNorm(width)
    return model


_SPLIT_TABLE = {"stem": row(), "*.up": column(), "*.down": row()}


@habit(model=embedded, data=tokens, works=in_stages)
@habit("split_table_in_loss", model=embedded, data=tokens, placements=_SPLIT_TABLE, works=in_stages)
def table_in_loss(model, optimizer, loop):
    """Compute logits in the loss from the weights of the embedding, also in an evaluation."""
    table = model.stem.weight

    def loss_fn(hidden, targets):
        return cross_entropy(nn.functional.linear(hidden, table), targets)

    loop.train(2, loss_fn)
    with torch.no_grad():
        loop.backward(loss_fn, *loop.batch())


@habit(model=sequential, works=in_stages)
def first_layer_in_loss_later(model, optimizer, loop):
    """From the second step on, the loss calls the first layer, to compare features."""
    loop.train(1)
    loop.train(2, lambda outputs, targets: squares(model.stem(outputs), model.stem(targets)))


def with_variance(make, width):
    model = make(width)
    model.log_variance = nn.Parameter(torch.zeros(FEATURES))
    return model


@habit(model=partial(with_variance, Listed), works=everywhere)
@habit("variance_beside_sequential", model=partial(with_variance, sequential), works=everywhere)
def variance_beside_blocks(model, optimizer, loop):
    """Learn a variance that is in no listed block, and that only the loss uses."""
    log_variance = model.log_variance
    loop.train(2, lambda outputs, targets: ((outputs - targets).square() / log_variance.exp() + log_variance).sum())


@habit(model=sequential, works=only_stages)
def penalties_of_single_weights(model, optimizer, loop):
    """Penalties that are sums over weights, written in several ways, each with its own `backward()`."""
    before = [parameter.detach().clone() for parameter in model.parameters()]
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, x, y)
        penalty = torch.tensor(0.0, device=loop.device)
        for parameter, old in zip(model.parameters(), before, strict=True):
            penalty += parameter.norm() + 3 * ((parameter - old) ** 2).sum()
        penalty = penalty + torch.stack([parameter.square().mean() for parameter in model.parameters()]).sum()
        (0.01 * (penalty + torch.cat([parameter.view(-1) for parameter in model.parameters()]).abs().sum())).backward()
        optimizer.step()


@habit(model=sequential, works=only_stages)
def noise_on_weights(model, optimizer, loop):
    """Add seeded noise to each parameter, and initialise a layer again."""
    torch.manual_seed(3)
    for parameter in model.parameters():
        parameter.data = parameter.data + 0.01 * torch.randn_like(parameter)
    model.stem.reset_parameters()
    model.head.reset_parameters()
    loop.train(1)


class FrozenTrunk(Net):
    """Computes no gradients before its last layer."""

    def __init__(self, width):
        super().__init__(width)
        self.requires_grad_(False).head.requires_grad_(True)

    def forward(self, x):
        with torch.no_grad():
            x = self.features(x)
        return self.head(x)


@habit(model=FrozenTrunk, works=everywhere)
def trunk_without_gradients(model, optimizer, loop):
    """`forward` computes a frozen trunk in `torch.no_grad()`."""
    loop.train()


def normalised_stem(norm, width):
    model = Net(width)
    model.stem = nn.Sequential(nn.Linear(FEATURES, FEATURES), norm(model.stem))
    return model


@habit(model=partial(normalised_stem, parametrizations.spectral_norm), works=in_stages)
@habit("spectral_norm_of_stem_by_hook", model=partial(normalised_stem, nn.utils.spectral_norm), works=in_stages)
def spectral_norm_of_stem(model, optimizer, loop):
    """`spectral_norm` before the list of layers."""
    loop.train(3)
    with loop.consensus():
        loop.note([*model.buffers()], "vectors")


class Encoder(nn.Module):
    def __init__(self, width):
        super().__init__()
        layer = nn.TransformerEncoderLayer(width, 2, width, 0.0, batch_first=True)
        self.stem, self.head = nn.Linear(FEATURES, width), nn.Linear(width, FEATURES)
        self.encoder = nn.TransformerEncoder(layer, 4, nn.LayerNorm(width))

    def forward(self, x):
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1], dtype=x.dtype, device=x.device)
        return self.head(self.encoder(self.stem(x), mask))


@habit(model=Encoder, placements={"*.linear1": column(), "*.linear2": row()}, works=without_domain)
def transformer_encoder(model, optimizer, loop):
    """Train and evaluate a `torch.nn.TransformerEncoder`."""
    loop.train()
    model.eval()
    with torch.no_grad():
        loop.backward(squares, *loop.batch())


@habit(works=only_stages)
@habit("copy_and_pickle_sequential", model=sequential, works=only_stages)
def copy_and_pickle(model, optimizer, loop):
    """Inside `consensus`, call the model, a `deepcopy` of it, and what `torch.save(model)` has written."""
    loop.train(1)
    x, file = loop.batch()[0], io.BytesIO()
    with loop.consensus():
        loop.note(model(x), "outputs")
        copy = deepcopy(model)
        torch.save(model, file)
    loop.train(1)
    loop.note([copy(x), torch.load(io.BytesIO(file.getvalue()), weights_only=False)(x)], "outputs of copies")


@habit(works=only_stages)
@habit("compile_sequential_for_forward_backward", model=sequential, works=only_stages)
@habit("compile_listed_for_forward_backward", model=Listed, works=only_stages)
def compile_for_forward_backward(model, optimizer, loop):
    """Pass the model to `forward_backward` after `torch.compile`."""
    torch.compiler.reset()
    loop.model = torch.compile(model, backend="eager")
    loop.train()
    loop.model = model


@habit(model=sequential, works=only_stages)
def averaged_model_loaded(model, optimizer, loop):
    """Keep an `AveragedModel`, and load it at the end."""
    averaged = torch.optim.swa_utils.AveragedModel(model, multi_avg_fn=torch.optim.swa_utils.get_ema_multi_avg_fn(0.5))
    for _ in range(3):
        loop.train(1)
        averaged.update_parameters(model)
    model.load_state_dict(averaged.module.state_dict())
    loop.train(1)


@habit(works=everywhere)
def save_and_load_an_average(model, optimizer, loop):
    """Evaluate an `AveragedModel`, save it with `hpctrain.state_dict`, and load it into another."""
    make = partial(torch.optim.swa_utils.AveragedModel, model, avg_fn=lambda mean, p, _: 0.75 * mean + 0.25 * p)
    averaged, resumed = make(), make()
    for _ in range(2):
        loop.train(1)
        averaged.update_parameters(model)
    state = hpctrain.state_dict(averaged)
    loop.note(dict(state["model"]), "average")
    hpctrain.load_state_dict(resumed, None, state)
    loop.train(1)
    resumed.update_parameters(model)
    with torch.inference_mode():
        loop.note(resumed(loop.batch()[0]), "outputs")
    resumed.update_parameters(model)


@habit(model=Listed, works=everywhere)
@habit("hooks_around_sequential", model=sequential, works=everywhere)
@habit("hooks_around_forward", works=everywhere)
def hooks_around_blocks(model, optimizer, loop):
    """Hooks of the model and of a container of its blocks, which mix the positions of a sample."""
    for module in (model, getattr(model, "blocks", model)):
        module.register_forward_pre_hook(lambda _, inputs: inputs[0] - inputs[0].mean(1, keepdim=True) / 2)
        module.register_forward_hook(lambda _, __, outputs: outputs.cumsum(1))
    loop.train()


@habit()
@habit("sum_of_hooked_sequential", model=sequential)
def sum_of_hooked_activations(model, optimizer, loop):
    """`loss_fn` adds up whatever a hook on the first block has collected."""
    kept = []
    first = model.first if hasattr(model, "first") else model.blocks[0]
    first.up.register_forward_hook(lambda _, __, outputs: kept.append(outputs.square().mean((1, 2))))

    def loss_fn(outputs, targets):
        loss = squares(outputs, targets) + sum(term.sum() for term in kept)
        kept.clear()
        return loss

    loop.train(2, loss_fn)


class WithPenalty(Block):
    penalty = None

    def forward(self, x):
        x = super().forward(x)
        self.penalty = x.square().mean((1, 2))
        return x


@habit(model=partial(Net, block=WithPenalty))
def penalties_of_blocks(model, optimizer, loop):
    """`loss_fn` adds up the penalties that blocks have set as attributes, as for a mixture of experts."""

    def loss_fn(outputs, targets):
        penalties = (block.penalty for block in model.blocks[:2] if block.penalty is not None)
        return squares(outputs, targets) + sum(penalty.sum() for penalty in penalties)

    loop.train(2, loss_fn)


class DetachesAtTimes(Gain):
    detaches = False

    def forward(self, x):
        return super().forward(x.detach() if self.detaches else x)


def with_detaching_end(width):
    model = Net(width)
    model.blocks[3] = DetachesAtTimes(width)
    return model


@habit(model=with_detaching_end, optimizer=adamw, works=everywhere)
def detach_in_some_steps(model, optimizer, loop):
    """The last block detaches its input in some steps, in which earlier layers have no gradient."""
    for detaches in (True, False, True):
        model.blocks[3].detaches = detaches
        loop.train(1)
        loop.note([p.grad is None for p in model.parameters()], "without gradient")
