"""Habits that need more of a split layer than one gradient: derivatives, attention, computed weights, adapters."""

from __future__ import annotations

from collections import OrderedDict
from functools import partial

import torch
from support.lora import PeftModel
from torch import nn
from torch.autograd import grad
from torch.func import jacfwd, jvp, vmap
from torch.nn import functional
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint

import hpctrain
from habits.habit import habit
from habits.habits_derivatives import ForceBlock
from habits.meshes import everywhere, with_calls, without_domain
from habits.networks import (
    PLACEMENTS,
    SAMPLES,
    TOKENS,
    Block,
    Net,
    cnn,
    images,
    language_model,
    sequential,
    squares,
    tokens,
)
from hpctrain import classes, column, divided, replicated, row, split

WITH_NORM = {**PLACEMENTS, "*.inner": split()}


def without_stages(mesh):
    return not mesh.has("pipeline")


def fields(generator):
    x, y = torch.randn(2, SAMPLES, 2, 4, 2, generator=generator)
    return x, y


class Energy(nn.Module):
    """A number for each image, by every kind of communication between rows and between channels."""

    def __init__(self, width):
        super().__init__()
        self.up, self.inner = nn.Conv2d(2, 4, 3, padding=1), nn.GroupNorm(1, 4)
        self.down = nn.Conv2d(4, width, (3, 1), padding=(1, 0))
        self.norm, self.mix = nn.InstanceNorm2d(width), nn.Conv2d(width, width, 1)

    def energy(self, x):
        x = functional.silu(self.norm(self.down(self.inner(self.up(x)).tanh())), inplace=True)
        x = self.mix(x)[:, :2]
        return x.square().mean((1, 2, 3)) + x.flatten(1).sin()[:, 3] + x[:, 0, 1, 0]

    def forward(self, x):
        with torch.enable_grad():
            x = x if x.requires_grad else x.detach().requires_grad_()
            energy = self.energy(x)
            (force,) = grad(energy.sum(), x, create_graph=True)
        return x - 0.1 * force + 0.1 * energy[:, None, None, None]


class EnergyByFunc(Energy):
    def __init__(self, width):
        super().__init__(width)
        self.norm = nn.GroupNorm(width, width)  # see `Normed`

    def forward(self, x):
        force = torch.func.grad(lambda x: self.energy(x).sum())(x)
        _, power = jvp(self.energy, (x,), (x.cos(),))
        return x - 0.1 * force + 0.1 * power[:, None, None, None]


class EnergyOfEachSample(Energy):
    def forward(self, x):
        return x - 0.1 * vmap(torch.func.grad(lambda x: self.energy(x[None]).sum()))(x)


def potentials(block, width):
    stem, head = nn.Conv2d(2, 2, 1), nn.Conv2d(2, 2, 1)
    return nn.Sequential(OrderedDict(stem=stem, first=block(width), second=nn.Conv2d(2, 2, 1), head=head))


of_fields = partial(habit, data=fields, placements=WITH_NORM, works=everywhere)


@of_fields(model=partial(potentials, Energy))
@of_fields("force_by_torch_func", model=partial(potentials, EnergyByFunc))
@of_fields("force_by_vmap", model=partial(potentials, EnergyOfEachSample))
def force_of_fields(model, optimizer, loop):
    """The derivative of an energy, through convolutions, norms and means, in `forward`."""
    loop.train()


class Heat(nn.Module):
    """The residual of an equation at points (time, place, ...), with a parameter that is whole on each rank."""

    def __init__(self, width):
        super().__init__()
        self.net, self.speed = sequential(width), nn.Parameter(torch.ones(()))

    def forward(self, x):
        with torch.enable_grad():
            x, scale = x.detach().requires_grad_(), x.new_ones(3, requires_grad=True)
            u = self.net(x * scale)[..., 0]
            first, of_scale = grad(u.sum(), (x, scale), create_graph=True)
            (second,) = grad(first[..., 1], x, torch.ones_like(u), create_graph=True)
        return first - self.speed * second + 0 * of_scale


@habit(model=Heat, works=without_stages)
def equation_in_forward(model, optimizer, loop):
    """A model that returns second derivatives of all its layers by the inputs."""
    loop.train()


class Steers(Block):
    """Takes a derivative without a graph, which must not count as a gradient of the weights."""

    def forward(self, x):
        with torch.enable_grad():
            probe = x.detach().requires_grad_()
            (slope,) = grad(super().forward(probe).square().sum(), probe)
        return super().forward(x + 0.1 * slope.tanh())


class SteersAgain(Steers):
    def forward(self, x):
        return checkpoint(super().forward, x, use_reentrant=False)


@habit(model=partial(sequential, block=Steers), settings={"micro_batches": 4}, works=everywhere)
@habit("slope_in_checkpoint", model=partial(sequential, block=SteersAgain), works=without_domain)
def slope_without_graph(model, optimizer, loop):
    """`autograd.grad` without `create_graph` in `forward`."""
    loop.train()


class Normed(Block):
    """Also with a weight that each rank uses for a part of the features.

    torch's own LayerNorm and InstanceNorm are no reference for the gradient of a `jvp`: they fail `gradcheck`.
    """

    def __init__(self, width, norm=nn.RMSNorm):
        super().__init__(width)
        self.inner, self.slope = norm(width), nn.Parameter(torch.ones(()))

    def forward(self, x):
        return x + self.down((self.inner(self.up(x)) * self.slope).tanh_())


def normed_language_model(width):
    model = language_model(width)
    model.blocks[0] = Normed(width, nn.LayerNorm)
    return model


OF_TOKENS = {**WITH_NORM, "stem": row(), "head": classes()}


@habit(model=normed_language_model, data=tokens, placements=OF_TOKENS, works=with_calls)
def penalty_on_embeddings(model, optimizer, loop):
    """A penalty on the gradient of `hpctrain.cross_entropy` by the vectors of tokens."""
    for x, y in loop.batches():
        optimizer.zero_grad()
        vectors = []
        with model.stem.register_forward_hook(lambda _, __, output, kept=vectors: kept.append(output)):
            loss = hpctrain.cross_entropy(model(x), y, label_smoothing=0.1, ignore_index=3)
        (slopes,) = grad(loss.square(), vectors, create_graph=True)
        (loss + slopes.square().sum()).backward()
        optimizer.step()


@habit(model=partial(Net, block=Normed), placements={**WITH_NORM, "head": classes()}, works=with_calls)
def transforms_of_the_loss(model, optimizer, loop):
    """`vmap(hessian)` and `jacfwd` of `hpctrain.cross_entropy` by the inputs."""

    def loss_fn(x, y):
        return hpctrain.cross_entropy(model(x), y, label_smoothing=0.1, ignore_index=2, reduction="sum")

    x, y = loop.batch()
    x, y = x[:2, :2], y[:2, :2].argmax(-1)
    hessians, slopes = vmap(torch.func.hessian(loss_fn))(x, y), jacfwd(loss_fn)(x, y)
    loop.note([hessians, slopes], "derivatives")
    (hessians.square().sum() + slopes.square().sum()).backward()
    optimizer.step()


@habit(model=partial(Net, block=Normed), placements={**WITH_NORM, "head": column(gather=True)}, works=with_calls)
def vectorized_jacobian(model, optimizer, loop):
    """`torch.autograd.functional` with `vectorize=True`, and dual numbers."""
    x = loop.batch()[0][0, :2]
    jacobian = torch.autograd.functional.jacobian(model, x, create_graph=True, vectorize=True)
    hessian = torch.autograd.functional.hessian(lambda x: model(x).square().sum(), x, vectorize=True)
    with torch.autograd.forward_ad.dual_level():
        _, tangent = torch.autograd.forward_ad.unpack_dual(model(torch.autograd.forward_ad.make_dual(x, x.cos())))
    loop.note([jacobian, hessian, tangent], "derivatives")
    (jacobian.square().sum() + tangent.square().sum() + model(x).sum()).backward()
    optimizer.step()


class Gated(Block):
    """Multiplies divided activations by a whole one, as force fields do with a cutoff."""

    def __init__(self, width):
        nn.Module.__init__(self)
        self.up, self.gate, self.down = nn.Linear(3, width), nn.Identity(), nn.Linear(width, 3)

    def forward(self, x):
        return self.down(self.up(x).tanh() * self.gate(x[..., :1]))


GATED = {"up": column(), "down": row()}


@habit(model=Gated, placements={**GATED, "gate": replicated()}, works=with_calls)
@habit("gate_without_placement", model=Gated, placements=GATED)
def gate_by_the_input(model, optimizer, loop):
    """The gradient by an input that multiplies divided activations."""
    loop.train(1)
    x = loop.batch()[0].requires_grad_()
    loop.note(grad(model(x).square().sum(), x), "gradient")


class AttendsWithOptions(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.self_attn = nn.MultiheadAttention(width, 4, add_bias_kv=True, add_zero_attn=True)
        self.cross_attn = nn.MultiheadAttention(width, 2, kdim=3, vdim=3, bias=False, batch_first=True)
        self.memory, self.distances = nn.Parameter(torch.randn(1, 5, 3)), nn.Parameter(torch.randn(4, 4, 4))

    def forward(self, x):
        padding = x[..., 0].detach() > 1
        first, biases = x.transpose(0, 1), self.distances.repeat(len(x), 1, 1)
        mixed, weights = self.self_attn(first, first, first, padding * -1e3, attn_mask=biases)
        memory = self.memory.expand(len(x), -1, -1)
        read, of_heads = self.cross_attn(x, memory, memory, average_attn_weights=False)
        read += mixed.transpose(0, 1)
        return x + read * weights[..., :1] + of_heads[:, 1, :, :1]


BY_HEADS = {"*.*_attn": divided("num_heads")}
OF_ENCODER = {**BY_HEADS, "*.linear1": column(), "*.linear2": row()}


@habit(model=partial(sequential, block=AttendsWithOptions), placements=BY_HEADS, works=everywhere)
def attention_with_weights(model, optimizer, loop):
    """`MultiheadAttention` with masks, other keys, and the weights that it returns."""
    loop.train()


class Encodes(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(width, 4, width, 0.0, batch_first=True), 1)

    def forward(self, x):
        padding = torch.arange(x.shape[1], device=x.device) >= 2 + (x[:, :1, 0] > 0)
        return self.encoder(x, src_key_padding_mask=padding).masked_fill(padding[..., None], 0)


class Decodes(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.decoder = nn.TransformerDecoderLayer(width, 4, width, 0.0, batch_first=True, norm_first=True)

    def forward(self, x):
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1], device=x.device)
        return self.decoder(x, x.sin(), tgt_mask=mask, tgt_is_causal=True, memory_mask=mask.isinf())


@habit(model=partial(sequential, block=Encodes), placements=OF_ENCODER, works=everywhere)
@habit("decoder_by_heads", model=partial(sequential, block=Decodes), placements=OF_ENCODER, works=everywhere)
def encoder_by_heads(model, optimizer, loop):
    """torch's transformer layers with masks, trained and then evaluated."""
    loop.train()
    model.eval()
    with torch.no_grad():
        loop.backward(squares, *loop.batch())


def with_hooks(width):
    model = cnn(width)
    nn.utils.weight_norm(model.first.up)
    nn.utils.weight_norm(model.first.down, dim=None)
    prune.l1_unstructured(model.second.up, "bias", 0.5)
    prune.l1_unstructured(model.second.down, "weight", 0.5)
    return model


def attention_with_norms(width):
    model = sequential(width, Decodes)
    parametrizations.weight_norm(model.first.decoder.self_attn, "in_proj_weight")
    parametrizations.weight_norm(model.first.decoder.self_attn.out_proj)
    return model


@habit(model=with_hooks, data=images, works=everywhere)
@habit("attention_with_weight_norm", model=attention_with_norms, placements=OF_ENCODER, works=everywhere)
def computed_weights(model, optimizer, loop):
    """`weight_norm` and pruning of divided layers."""
    loop.train()


def critic(width):
    model = cnn(width)
    nn.utils.spectral_norm(model.first.up)
    nn.utils.spectral_norm(model.first.down)
    parametrizations.spectral_norm(model.second.up)
    parametrizations.spectral_norm(model.second.down)
    return model


@habit(model=critic, data=images, works=with_calls)
def critic_with_spectral_norm(model, optimizer, loop):
    """Two passes and a gradient penalty through convolutions with `spectral_norm`."""
    for real, fake in map(loop.mine, loop.batches()):
        optimizer.zero_grad()
        scores = model(real.requires_grad_())
        (slopes,) = grad(scores.sum(), real, create_graph=True)
        (model(fake).mean() - scores.mean() + slopes.square().mean()).backward()
        optimizer.step()


def with_lora(width):
    model = Net(width)
    model.tp_plan = {"blocks.*.up": "colwise", "blocks.*.down": "rowwise", "head": "colwise_gather_output"}
    return PeftModel(model, ["0.up", "0.down", "head"], modules_to_save=["blocks.1"])


@habit(model=with_lora, placements=None, works=everywhere)
def lora(model, optimizer, loop):
    """LoRA and `modules_to_save` as peft builds them, with the model's `tp_plan`."""
    loop.train()


class Predicts(Net):
    def __init__(self, width):
        super().__init__(width, Normed)
        self.stem, self.head = nn.Embedding(TOKENS, width), nn.Linear(width, TOKENS)
        parametrizations.weight_norm(self.blocks[0].down)

    def forward(self, x):
        return super().forward(x).double()[:, 1:]


def compiled(width):
    torch.compiler.reset()
    return torch.compile(Predicts(width), backend="aot_eager")


@habit(model=compiled, data=tokens, placements=OF_TOKENS, works=everywhere)
def compile_with_classes(model, optimizer, loop):
    """`torch.compile` of a language model with every kind of placement."""
    loop.train(loss_fn=lambda logits, y: hpctrain.cross_entropy(logits, y[:, 1:], reduction="sum"))


@habit(works=everywhere)
def compile_with_gradients(model, optimizer, loop):
    """Compile when the weights have gradients, as for the first evaluation."""
    torch.compiler.reset()
    loop.train(1)
    for block in model.blocks:
        block.compile(backend="aot_eager")
    with torch.no_grad():
        loop.backward(squares, *loop.batch())
    loop.train(1)


class KeepsPadding(Encodes):
    def __init__(self, width):
        super().__init__(width)
        self.encoder.norm = nn.LayerNorm(width)
        nn.init.normal_(self.encoder.norm.bias)

    def forward(self, x):
        return self.encoder(x, src_key_padding_mask=torch.arange(x.shape[1], device=x.device) >= 2 + (x[:, :1, 0] > 0))


@habit(model=partial(sequential, block=KeepsPadding), placements=OF_ENCODER, works=everywhere)
def padding_in_the_fast_path(model, optimizer, loop):
    """Use the outputs of a `TransformerEncoder` for padding, which torch sets to 0 in evaluation."""
    model.eval()
    with torch.no_grad():
        loop.backward(squares, *loop.batch())


in_16_bits = partial(habit, settings={"precision": "bf16_mixed"}, works=everywhere)


@in_16_bits(model=partial(sequential, block=Decodes), placements=OF_ENCODER)
@in_16_bits("lora_in_16_bits", model=with_lora, placements=None)
@in_16_bits("slope_in_16_bits", model=partial(sequential, block=Steers))
@in_16_bits("force_in_16_bits", model=partial(sequential, block=ForceBlock))
@in_16_bits("computed_weights_in_16_bits", model=with_hooks, data=images)
def attention_in_16_bits(model, optimizer, loop):
    """Derivatives, attention, computed weights and adapters with `bf16_mixed`."""
    loop.train()
