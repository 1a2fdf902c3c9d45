"""Habits in the code of the model: its layers, what is frozen, and what is compiled."""

from __future__ import annotations

from functools import partial

import torch
from torch import nn
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

from habits.habit import habit
from habits.meshes import everywhere, with_calls, without_domain
from habits.networks import Block, Net, cnn, images, sequential, squares
from hpctrain import column, row


class AddsInPlace(Block):
    def forward(self, x):
        out = self.down(self.up(x).tanh_())
        out += x
        return out


@habit(model=partial(Net, block=partial(Block, activation=partial(nn.ReLU, inplace=True))), works=everywhere)
@habit("in_place_residual", model=partial(sequential, block=AddsInPlace), works=everywhere)
def in_place_activation(model, optimizer, loop):
    """Change the output of a layer in place."""
    loop.train()


class StartsInPlace(Block):
    def forward(self, x):
        return self.down(self.up(nn.functional.silu(x, inplace=True)).tanh())


@habit(model=partial(sequential, block=StartsInPlace), works=everywhere)
def in_place_input(model, optimizer, loop):
    """A block that changes its input in place."""
    loop.train()


def encoder_layer(width):
    return nn.TransformerEncoderLayer(width, 4, width, dropout=0.0, batch_first=True)


@habit(
    model=partial(Net, block=encoder_layer), placements={"*.linear1": column(), "*.linear2": row()}, works=everywhere
)
def transformer_encoder_layer(model, optimizer, loop):
    """`TransformerEncoderLayer`, trained and then evaluated."""
    loop.train()
    model.eval()
    with torch.no_grad():
        loop.backward(squares, *loop.batch())


class Attends(Block):
    def __init__(self, width):
        super().__init__(width)
        self.attention = nn.MultiheadAttention(width, 4, batch_first=True)

    def forward(self, x):
        return super().forward(x + self.attention(x, x, x, need_weights=False)[0])


@habit(model=partial(sequential, block=Attends), settings={"bucket_bytes": 64}, works=everywhere)
def multihead_attention(model, optimizer, loop):
    """`MultiheadAttention`, with a bucket for each parameter."""
    loop.train()


def normalised(norm, split, width):
    model = Net(width)
    for layer in (model.blocks[0].up, model.blocks[1].down) if split else (model.stem, model.head):
        norm(layer)
    return model


@habit("weight_norm", model=partial(normalised, parametrizations.weight_norm, False), works=everywhere)
@habit("weight_norm_split", model=partial(normalised, parametrizations.weight_norm, True), works=everywhere)
@habit("weight_norm_by_hook", model=partial(normalised, nn.utils.weight_norm, False), works=everywhere)
def weight_norm(model, optimizer, loop):
    """`weight_norm`."""
    loop.train()


@habit("spectral_norm", model=partial(normalised, parametrizations.spectral_norm, False), works=everywhere)
@habit("spectral_norm_split", model=partial(normalised, parametrizations.spectral_norm, True), works=everywhere)
@habit("spectral_norm_by_hook", model=partial(normalised, nn.utils.spectral_norm, False), works=everywhere)
def spectral_norm(model, optimizer, loop):
    """`spectral_norm`, with one power iteration for each batch."""
    loop.train()


def frozen(make, *trained):
    def create(width):
        model = make(width)
        for name, p in model.named_parameters():
            p.requires_grad_(name.startswith(trained))
        return model

    return create


def sgd_of_trained(model):
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.01, momentum=0.5)


@habit("frozen_trunk", model=frozen(sequential, "head"), optimizer=sgd_of_trained, works=everywhere)
@habit("frozen_after_stem", model=frozen(Net, "stem"), works=everywhere)
@habit("frozen_but_one_block", model=frozen(Net, "blocks.1.up"), optimizer=sgd_of_trained, works=everywhere)
def frozen_layers(model, optimizer, loop):
    """Train one layer of a frozen model."""
    loop.train()


@habit(works=everywhere)
def freeze_and_thaw(model, optimizer, loop):
    """Freeze the first layers for one step."""
    for is_trained in (True, False, True):
        model.stem.requires_grad_(is_trained)
        model.blocks[0].requires_grad_(is_trained)
        loop.train(1)


def on_replicas_and_shards(mesh):
    return not mesh.has("tensor", "pipeline", "domain")


def adamw_of_trained(model):
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-3, eps=1e-3)


@habit(model=frozen(Net, "head", "blocks.0"), optimizer=adamw_of_trained, works=on_replicas_and_shards)
def unfreeze_gradually(model, optimizer, loop):
    """Unfreeze layers one after the other, with `add_param_group`, a scheduler, and clipping by hand."""
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for layer in (None, model.blocks[1], model.stem):
        x, y = loop.mine(loop.batch())
        optimizer.zero_grad()
        (model(x) - y).abs().mean().backward()  # its gradients stay
        if layer:
            optimizer.add_param_group({"params": layer.requires_grad_(True).parameters(), "lr": 1e-2})
        (model(x) - y).square().mean().backward()
        loop.note(nn.utils.clip_grad_norm_(model.parameters(), 0.1), "norm")
        optimizer.step()
        scheduler.step()


@habit(model=frozen(Net, "head", "blocks.1"), works=everywhere)
def unfreeze_and_distribute_again(model, optimizer, loop):
    """Unfreeze layers, then `close` and `distribute`, with a scheduler."""
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loop.train(1)
    scheduler.step()
    model.requires_grad_(True)
    loop.distribute(model, optimizer)
    loop.train(1)


@habit(model=frozen(Net, "head", "blocks.1"), works=on_replicas_and_shards)
@habit("unfreeze_in_16_bits", model=frozen(Net, "head", "blocks.1"), settings={"precision": "bf16_mixed"})
def unfreeze_later(model, optimizer, loop):
    """Unfreeze layers that were frozen in `distribute`."""
    loop.train(1)
    model.requires_grad_(True)
    loop.train(1)


def frozen_batch_norm(width):
    model = cnn(width, nn.BatchNorm2d)
    for block in (model.first, model.second):
        block.norm.running_var.uniform_(0.5, 2)
        block.norm.eval()
    return model


@habit(model=frozen_batch_norm, data=images, works=everywhere)
def batch_norm_in_eval_mode(model, optimizer, loop):
    """Train with `BatchNorm` in evaluation mode."""
    loop.train()


@habit(model=frozen_batch_norm, data=images)
def batch_norm_back_in_training(model, optimizer, loop):
    """`model.train()` with `BatchNorm`, after `distribute` in evaluation mode; all replicas have the same samples."""
    model.train()
    for x, y in loop.batches():
        optimizer.zero_grad()
        loop.backward(squares, *loop.on_every_replica((x, y)))
        optimizer.step()


@habit(model=partial(cnn, norm=nn.SyncBatchNorm), data=images, works=lambda mesh: not mesh.has("pipeline"))
def sync_batch_norm(model, optimizer, loop):
    """`SyncBatchNorm`."""
    loop.train()


def converted(width):
    return nn.SyncBatchNorm.convert_sync_batchnorm(cnn(width, partial(nn.BatchNorm2d, momentum=None)))


@habit(model=converted, data=images, works=lambda mesh: not mesh.has("pipeline"))
def sync_batch_norm_uneven(model, optimizer, loop):
    """`convert_sync_batchnorm`, with different numbers of samples on the replicas."""
    for size, (x, y) in zip((5, 1), loop.batches(), strict=True):
        optimizer.zero_grad()
        loop.backward(squares, x[:size], y[:size])
        optimizer.step()


def compiled(model):
    torch.compiler.reset()  # after a few versions of a function, torch would no longer compile it
    return torch.compile(model, backend="aot_eager")


@habit(model=lambda width: compiled(Net(width)), works=everywhere)
def compile_before(model, optimizer, loop):
    """`torch.compile` before `distribute`."""
    loop.train()


@habit(model=sequential, works=everywhere)
def compile_blocks_after(model, optimizer, loop):
    """`block.compile()` after `distribute`."""
    torch.compiler.reset()
    for block in (model.first, model.second):
        block.compile(backend="aot_eager")
    loop.train()


@habit(works=with_calls)
def compile_after(model, optimizer, loop):
    """Call `torch.compile(model)` after `distribute`."""
    fast = compiled(model)
    for x, y in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        nn.functional.mse_loss(fast(x), y).backward()
        optimizer.step()


class Recomputes(Block):
    def __init__(self, width, is_reentrant):
        super().__init__(width)
        self.is_reentrant = is_reentrant

    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=self.is_reentrant)


@habit(model=partial(Net, block=partial(Recomputes, is_reentrant=False)), works=without_domain)
@habit("checkpoint_reentrant", model=partial(sequential, block=partial(Recomputes, is_reentrant=True)))
def checkpoint_activations(model, optimizer, loop):
    """`torch.utils.checkpoint`."""
    loop.train()
