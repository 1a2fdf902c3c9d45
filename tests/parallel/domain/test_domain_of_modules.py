"""Ranks share out the images of somebody's own torch module: the numbers of one process, or a refusal."""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import hpctrain
from hpctrain import Group
from hpctrain.comm.solo import Solo
from hpctrain.torch_support.tracing.torch_pytree import call_with

mse = partial(functional.mse_loss, reduction="sum")
SAMPLES = 5


class UNet(nn.Module):
    """With layers of all kinds, some of them called as functions."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.ReLU(inplace=True))
        self.down = nn.Conv2d(4, 6, 3, stride=2, padding=1, bias=False)
        self.norm = nn.BatchNorm2d(6)
        self.deep = nn.Conv2d(6, 6, 5, padding="same", groups=2, padding_mode="reflect")
        self.up = nn.ConvTranspose2d(6, 4, 2, stride=2)
        self.last = nn.ConvTranspose2d(8, 4, 4, stride=2, padding=1)
        self.end = nn.Conv2d(4, 3, 3, stride=2, padding=1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        first = self.first(x)
        x = functional.gelu(self.norm(self.down(first)))
        x = x + functional.interpolate(functional.max_pool2d(self.deep(x), 2), scale_factor=2, mode="bilinear")
        x = torch.cat([first, self.up(functional.dropout(x, 0.1, self.training))], 1)
        return self.end(self.last(x))


class Residual(nn.Module):
    """A classifier: channels weighed by what is in the whole image, layers normalised with channels last."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(2, 8, 7, stride=2, padding=3)
        self.pool = nn.MaxPool2d(3, 2, padding=1)
        self.squeeze = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Conv2d(8, 8, 1), nn.Sigmoid())
        self.wide = nn.Conv2d(8, 8, 3, padding=2, dilation=2)
        self.norm = nn.LayerNorm(8)
        self.head = nn.Linear(8, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.pool(self.first(x))
        x = x + self.wide(x * self.squeeze(x))
        x = self.norm(x.permute(0, 2, 3, 1)).permute(0, 3, 1, 2)
        return self.head(x.mean((-2, -1)))


def perceptron_behind() -> nn.Module:
    """Whole images become rows of a matrix."""
    convolutions = nn.Sequential(nn.ZeroPad2d(1), nn.Conv2d(2, 3, 3), nn.AvgPool2d(2), nn.Tanh())
    return nn.Sequential(convolutions, nn.Flatten(), nn.BatchNorm1d(3 * 18 * 6), nn.Linear(3 * 18 * 6, 3))


class Signals(nn.Module):
    """Of one dim."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Conv1d(2, 4, 5, padding=2), nn.GroupNorm(2, 4), nn.GELU())
        self.down = nn.Sequential(nn.Conv1d(4, 4, 3, stride=2, padding=1), nn.BatchNorm1d(4), nn.AvgPool1d(3, 1, 1))
        self.up = nn.Sequential(nn.ConvTranspose1d(4, 4, 2, stride=2), nn.Conv1d(4, 3, 4, padding="same"))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        x = x + functional.interpolate(functional.max_pool1d(x, 2), scale_factor=2, mode="linear")
        return self.up(self.down(x))


def volumes() -> nn.Module:
    """Of three dims, whose last one has another padding than the others."""
    convolutions = nn.Conv3d(2, 3, 3, padding=1), nn.InstanceNorm3d(3), nn.ReLU(), nn.Conv3d(3, 4, 3, padding=(1, 1, 0))
    shrunk = nn.MaxPool3d((2, 2, 1)), nn.BatchNorm3d(4), nn.Upsample(scale_factor=2, mode="trilinear")
    return nn.Sequential(*convolutions, *shrunk, nn.ConvTranspose3d(4, 2, 3, stride=(2, 1, 1), padding=1))


def turned(x: torch.Tensor) -> torch.Tensor:
    """Pairs of numbers (..., positions, 2) as complex ones, turned by their position."""
    turns = torch.polar(torch.ones(x.shape[-2]), torch.arange(x.shape[-2]) / 7)
    return torch.view_as_real(torch.view_as_complex(x) * turns)


class GPT(nn.Module):
    """With attention as a function and as a layer."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(5, 8), nn.Embedding(40, 8)
        self.norm, self.qkv = nn.LayerNorm(8), nn.Linear(8, 24)
        self.attention = nn.MultiheadAttention(8, 4, batch_first=True)
        self.head = nn.Linear(8, 5)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        samples, length = tokens.shape
        x = self.tokens(tokens) + self.positions(torch.arange(length)) + functional.one_hot(tokens, 8)
        q, k, v = (its.view(samples, length, 4, 2).transpose(1, 2) for its in self.qkv(self.norm(x)).chunk(3, -1))
        mixed = functional.scaled_dot_product_attention(turned(q), turned(k), v, is_causal=True)
        x = x + mixed.transpose(1, 2).reshape(samples, length, 8)
        mask = torch.ones(length, length, dtype=torch.bool).triu(1)
        return self.head(x + self.attention(x, x, x, need_weights=False, attn_mask=mask, is_causal=True)[0])


class Decoder(GPT):
    """As pretrained ones are written and called: with masks, positions that count from the first token of a text, a
    bias for each distance and head, and keys and values that several heads share.
    """

    def __init__(self) -> None:
        super().__init__()
        self.distances = nn.Embedding(40, 4)

    def mask(self, attended: torch.Tensor) -> torch.Tensor | None:
        """Only if there is padding."""
        if attended.all():
            return None
        at = torch.arange(attended.shape[1])
        allowed = attended[:, None, None, :] & (at <= at[:, None])
        return self.distances((at[:, None] - at).abs()).permute(2, 0, 1).masked_fill(~allowed, -1e9)

    def forward(self, tokens: torch.Tensor, attended: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        x = self.tokens(tokens) * weights[:, None, None] + self.positions(attended.cumsum(1).clamp(min=1) - 1)
        qkv = torch.addmm(self.qkv.bias, self.norm(x).view(-1, 8), self.qkv.weight.T).view(*x.shape[:-1], 24)
        q, k, v = (its.view(*its.shape[:2], -1, 2).transpose(1, 2) for its in qkv.split(8, 2))
        k, v = (its[:, ::2, None].expand(len(x), 2, 2, *its.shape[2:]).reshape(its.shape) for its in (k, v))
        mask = self.mask(attended)
        mixed = functional.scaled_dot_product_attention(q, k, v, mask, is_causal=mask is None)
        x = x + mixed.transpose(1, 2).reshape(*x.shape[:2], -1)
        return self.head(x + self.attention(x, x, x, need_weights=False)[0])


class Encoder(GPT):
    """With dropout of attention weights, and with attention that cannot exchange positions for heads."""

    def __init__(self) -> None:
        super().__init__()
        self.positions = self.norm = self.qkv = self.attention = None
        self.layer = nn.TransformerEncoderLayer(8, 4, 8, dropout=0.2, batch_first=True)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.layer(self.tokens(tokens))
        attend, heads = functional.scaled_dot_product_attention, x.unflatten(2, (4, 2)).transpose(1, 2)
        shared = attend(heads, heads[:, :2], heads[:, 2:], dropout_p=0.2, is_causal=True, enable_gqa=True)
        at = torch.arange(x.shape[1])
        return self.head(attend(x, x, x, (at[:, None] - at).abs() < 5) + shared.transpose(1, 2).flatten(2))


class ViT(nn.Module):
    """Patches are positions, behind a token of the model's own, whose vector the head takes."""

    def __init__(self) -> None:
        super().__init__()
        self.patches = nn.Conv2d(2, 8, 4, stride=4)
        self.token, self.positions = nn.Parameter(torch.randn(1, 1, 8)), nn.Parameter(torch.randn(1, 28, 8))
        self.attention, self.head = nn.MultiheadAttention(8, 4, batch_first=True), nn.Linear(8, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        assert x.shape[2:] == (36, 12)
        x = self.patches(x).flatten(2).transpose(1, 2)
        x = torch.cat([self.token.expand(len(x), -1, -1), x], 1) + self.positions
        x = x + self.attention(x, x, x, need_weights=False)[0]
        return self.head(x[:, 0] + x[:, 1:].mean(1))


MODELS: dict[str, Any] = {
    "unet": UNet,
    "residual": Residual,
    "perceptron": perceptron_behind,
    "signals": Signals,
    "volumes": volumes,
    "gpt": GPT,
    "decoder": Decoder,
    "encoder": Encoder,
    "vit": ViT,
}
OF_IMAGES: dict[str, Any] = {
    "signals": lambda x: x[..., 0],
    "volumes": lambda x: x.unflatten(-1, (4, 3)),
    "gpt": lambda x: (2 * x[:, 0, :, 0]).long().abs().clamp(max=4),
    "encoder": lambda x: OF_IMAGES["gpt"](x),
    "decoder": lambda x: {
        "tokens": OF_IMAGES["gpt"](x),
        "attended": torch.arange(x.shape[2]) >= torch.arange(len(x))[:, None] % 4 * 5,
        "weights": x[:, 0, 0, 0],
    },
}
"""What a model takes, where that is something else."""


def make(name: str) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(3)
    model = MODELS[name]().double()
    return model, torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)


def images(number: int = SAMPLES, height: int = 36, name: str = "") -> Any:
    made = torch.from_numpy(np.random.default_rng(height).normal(size=(number, 2, height, 12)))
    return OF_IMAGES[name](made) if name in OF_IMAGES else made


def train(model: Any, optimizer: Any, height: int, name: str) -> tuple[list[float], dict[str, torch.Tensor]]:
    """Three steps, the last one of one sample; the losses, and the gradients of the first."""
    losses: list[float] = []
    gradients: dict[str, torch.Tensor] = {}
    for number in (SAMPLES, SAMPLES, 2):
        inputs = images(number, height, name)
        torch.manual_seed(number)
        with torch.no_grad():
            targets = torch.ones_like(call_with(model, inputs))
        torch.manual_seed(number)
        optimizer.zero_grad()
        losses.append(hpctrain.forward_backward(model, mse, inputs, targets))
        if not gradients:
            gradients = {name: its.grad.clone() for name, its in model.named_parameters()}
        optimizer.step()
    return losses, gradients


@pytest.mark.mpi(min_size=2)
@pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel lengths")
@pytest.mark.parametrize("name", MODELS)
def test_gradients_are_those_of_one_process(group: Group, name: str) -> None:
    serial = hpctrain.distribute(*make(name), group=Group(Solo()))
    losses, gradients = train(*serial, 36, name)
    examples = images(2, name=name)
    model, optimizer = hpctrain.distribute(*make(name), group=group, domain=group.size, example_inputs=examples)
    assert hpctrain.replica(model) == (0, 1)
    found_losses, found = train(model, optimizer, 36, name)
    np.testing.assert_allclose(found_losses, losses, rtol=1e-12)
    for key, expected in gradients.items():
        np.testing.assert_allclose(found[key], expected, rtol=1e-11, atol=1e-12, err_msg=key)
    for key, expected in serial[0].state_dict().items():  # means and variances too
        np.testing.assert_allclose(model.state_dict()[key], expected, rtol=1e-10, atol=1e-12, err_msg=key)


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("settings", [{}, {"gradient_sync": "replicated"}, {"shard": "parameters"}], ids=str)
def test_replicas_of_ranks_that_share_out_images(group: Group, settings: dict[str, Any]) -> None:
    """Of 3 samples one replica has 2 and one has 1, of which some ranks have no outputs; then one has none."""
    options: dict[str, Any] = {"clip_norm": 0.5, "read_gradients": False}
    found: list[list[float]] = []
    for ranks, more in ((Group(Solo()), {}), (group, {"domain": 2, "example_inputs": (images(2),), **settings})):
        model, optimizer = make("residual")
        hpctrain.distribute(model, optimizer, group=ranks, **options, **more)
        replica, replicas = hpctrain.replica(model)
        found.append([])
        for number, height in ((3, 36), (1, 29), (7, 36)):
            inputs = images(number, height)[replica::replicas]
            targets = torch.arange(3 * number).reshape(number, 3).double()[replica::replicas]
            optimizer.zero_grad()
            found[-1].append(hpctrain.forward_backward(model, mse, inputs, targets))
            optimizer.step()
        with torch.no_grad():
            found[-1].append(hpctrain.forward_backward(model, mse, inputs, targets))
        with hpctrain.consensus(model):
            found[-1].append(float(model(images(1)).detach().sum()))
    np.testing.assert_allclose(found[1], found[0], rtol=1e-11)


class Wrapped(nn.Module):
    """Between two convolutions, something of its own."""

    def __init__(self, inner: Any) -> None:
        super().__init__()
        self.first, self.last = nn.Conv2d(2, 4, 3, padding=1), nn.Conv2d(4, 2, 3, padding=1)
        self.inner = inner if isinstance(inner, nn.Module) else Called(inner)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(self.inner(self.first(x)))


class Called(nn.Module):
    """A function."""

    def __init__(self, function: Any) -> None:
        super().__init__()
        self.function = function

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.function(x)


def unseen_flip(x: torch.Tensor) -> torch.Tensor:
    """Like a compiled extension, of which a `TorchFunctionMode` sees nothing."""
    result = x.clone()
    with torch._C.DisableTorchFunction():
        return result.copy_(x.flip(2))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("way", ["autocast", "precision"])
def test_the_check_has_the_16_bits_of_training(group: Group, way: str) -> None:
    dtypes = set()

    def kernel(x: torch.Tensor) -> torch.Tensor:
        dtypes.add(x.dtype)
        return x.float().tanh().to(x.dtype)

    def distribute(inner: Any, **settings: Any) -> None:
        model = Wrapped(inner)
        settings |= {"precision": "bf16_mixed"} if way == "precision" else {}
        settings |= {"domain": group.size, "example_inputs": (images(2).float(),)}
        with torch.autocast("cpu", torch.bfloat16, enabled=way == "autocast"):
            hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, **settings)
        hpctrain.close(model)

    torch.manual_seed(3)
    distribute(kernel)
    assert dtypes == {torch.bfloat16}
    with pytest.raises(hpctrain.ModelError, match=r'"inner", a Called, .* differs from that of one process'):
        distribute(unseen_flip)
    distribute(unseen_flip, check=False)


@pytest.mark.mpi(min_size=2)
def test_float32_decides_a_difference_in_16_bits_if_a_kernel_lacks_float64(group: Group) -> None:
    def distribute(differing: set[torch.dtype]) -> None:
        def kernel(x: torch.Tensor) -> torch.Tensor:
            assert x.dtype != torch.float64
            return unseen_flip(x) if x.dtype in differing else x

        torch.manual_seed(3)
        model = Wrapped(kernel)
        settings = {"domain": group.size, "precision": "bf16_mixed", "example_inputs": (images(2).float(),)}
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, **settings)
        hpctrain.close(model)

    distribute({torch.bfloat16})
    with pytest.raises(hpctrain.ModelError, match="differs from that of one process"):
        distribute({torch.bfloat16, torch.float32})


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("inner", "message"),
    [
        (unseen_flip, '"inner", a Called, .* differs from that of one process.* call it in a torch.autograd.Function'),
        (lambda x: x.as_strided(x.shape, x.stride()), '"inner", a Called, .* as_strided .* use unfold'),
    ],
)
def test_what_cannot_be_shared_out_is_refused_by_name(group: Group, inner: Any, message: str) -> None:
    torch.manual_seed(3)
    model = Wrapped(inner).double()
    before = {name: group.broadcast(x).clone() for name, x in model.state_dict().items()}  # `inner` has no seed
    with pytest.raises(hpctrain.ModelError, match=message):
        hpctrain.distribute(
            model,
            torch.optim.SGD(model.parameters()),
            group=group,
            domain=group.size,
            example_inputs=(images(2),),
        )
    assert model(images(1)).requires_grad
    assert all(torch.equal(its, before[name]) for name, its in model.state_dict().items())


@pytest.mark.mpi(min_size=2)
def test_no_rank_waits_for_one_whose_rows_a_layer_cannot_take(group: Group) -> None:
    """Of 37 rows the first rank has one more than the last."""

    def choosy(x: torch.Tensor) -> torch.Tensor:
        if x.stride(1) == x.stride(2) * (37 // group.size):  # its shape is that of whole images
            raise ValueError("not so many rows")
        return x

    model = Wrapped(choosy).double()
    with pytest.raises(hpctrain.ModelError, match=r'"inner", a Called, .* not so many rows'):
        hpctrain.distribute(
            model,
            torch.optim.SGD(model.parameters()),
            group=group,
            domain=group.size,
            example_inputs=(images(2, height=37),),
        )


@pytest.mark.mpi(min_size=2)
def test_the_gradient_of_the_inputs_is_whole_and_the_loss_cannot_take_it(group: Group) -> None:
    torch.manual_seed(3)
    model, inputs = Wrapped(torch.tanh).double(), images(group.size).requires_grad_()
    targets = torch.ones_like(inputs)
    (expected,) = torch.autograd.grad(mse(model(inputs), targets) / len(inputs), inputs)
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, domain=group.size, example_inputs=(images(2),))
    hpctrain.forward_backward(model, mse, inputs, targets)
    torch.testing.assert_close(inputs.grad, expected, rtol=1e-11, atol=1e-14)
    optimizer.step()

    def penalty(outputs: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
        return torch.autograd.grad(outputs.sum(), inputs, create_graph=True)[0].square().sum()

    with pytest.raises(hpctrain.ModelError, match=r"call torch\.autograd\.grad in the forward\(\) of the model"):
        hpctrain.forward_backward(model, penalty, inputs, targets)


@pytest.mark.mpi(min_size=2)
def test_ways_of_use_that_would_go_wrong(group: Group) -> None:
    model, optimizer = make("residual")
    shared = partial(hpctrain.distribute, model, optimizer, group=group, domain=group.size)
    with pytest.raises(hpctrain.SettingsError, match=r"needs example inputs for a check, .* example_inputs="):
        shared()
    shared(example_inputs=(images(2),))
    with pytest.raises(hpctrain.ModelError, match=r"call hpctrain\.forward_backward\(model"):
        model(images())
    with torch.no_grad():  # as torch.optim.swa_utils.AveragedModel makes one
        torch.testing.assert_close(deepcopy(model)(images()), model(images()))
    with pytest.raises(hpctrain.ModelError, match="the ranks of a replica got different samples"):
        hpctrain.forward_backward(model, mse, images() + group.rank, torch.zeros(SAMPLES, 3).double())
    with pytest.raises(hpctrain.ModelError, match="several ranks compute each image together"):
        hpctrain.uneven(model).__enter__()
    hpctrain.close(model)
    assert model(images()).requires_grad


class Spread(nn.Module):
    """Gives, or keeps, what no gradient depends on."""

    def __init__(self, keeps: bool) -> None:
        super().__init__()
        self.first, self.keeps = nn.Conv2d(2, 4, 3, padding=1), keeps
        self.register_buffer("spread", torch.zeros(()))

    def forward(self, x: torch.Tensor) -> Any:
        x = self.first(x)
        if self.keeps:
            self.spread = unseen_flip(x.detach())[:, :, 0].std()
        return x.mean((2, 3)), unseen_flip(x.detach())[:, :, 0] * (not self.keeps)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("keeps", "message"), [(False, "differs from that of one process"), (True, 'buffer "spread"')])
def test_numbers_without_a_gradient_are_compared_too(group: Group, keeps: bool, message: str) -> None:
    model = Spread(keeps).double()
    with pytest.raises(hpctrain.ModelError, match=message):
        hpctrain.distribute(
            model, torch.optim.SGD(model.parameters()), group=group, domain=group.size, example_inputs=(images(2),)
        )


@pytest.mark.mpi(min_size=2)
def test_images_are_shared_out_in_autocast(group: Group) -> None:
    """Gradients differ by the rounding of bfloat16, whose numbers have 8 bits."""

    def gradients(group: Group, **settings: Any) -> torch.Tensor:
        torch.manual_seed(3)
        model = nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.GELU(), nn.Conv2d(4, 2, 3, padding=1))
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, **settings)
        inputs = images().float()
        targets = torch.ones_like(inputs)
        with torch.autocast("cpu", torch.bfloat16):
            hpctrain.forward_backward(model, lambda its, wanted: mse(its.float(), wanted), inputs, targets)
        return torch.cat([its.grad.flatten() for its in model.parameters()])

    expected = gradients(Group(Solo()))
    found = gradients(group, domain=group.size, example_inputs=(images(2).float(),))
    assert float((found - expected).norm() / expected.norm()) < 0.02


@pytest.mark.mpi(min_size=2)
def test_rows_of_images_that_raised_are_not_those_of_the_next(group: Group) -> None:
    """Neighbours have them before torch refuses their channels."""

    def train(group: Group, **settings: Any) -> list[float]:
        torch.manual_seed(3)
        model = nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.Tanh(), nn.Conv2d(4, 3, 3, padding=1)).double()
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
        hpctrain.distribute(model, optimizer, group=group, **settings)
        losses, inputs = [], images()
        targets = torch.ones(SAMPLES, 3, *inputs.shape[2:]).double()
        for _ in range(3):
            optimizer.zero_grad()
            losses.append(hpctrain.forward_backward(model, mse, inputs, targets))
            optimizer.step()
            with pytest.raises(RuntimeError, match="to have 2 channels, but got 4 channels"):
                hpctrain.forward_backward(model, mse, torch.cat([inputs, inputs], 1), targets)
        return losses

    expected = train(Group(Solo()))
    for _ in range(2):  # another model does not get them either
        np.testing.assert_allclose(train(group, domain=group.size, example_inputs=(images(2),)), expected, rtol=1e-12)


@pytest.mark.mpi(min_size=4)
def test_a_refusal_closes_the_groups_of_the_axes(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    """MPI has a limited number of communicators."""
    split, made = Group.split, list[Group]()

    def noted(self: Group, *args: Any, **kwargs: Any) -> Group:
        made.append(split(self, *args, **kwargs))
        return made[-1]

    monkeypatch.setattr(Group, "split", noted)
    model = Wrapped(unseen_flip).double()
    shared = partial(hpctrain.distribute, model, torch.optim.SGD(model.parameters()), group=group)
    with pytest.raises(hpctrain.ModelError, match=r'"inner", a Called, .* differs from that of one process'):
        shared(domain=2, example_inputs=(images(2),))
    with pytest.raises(hpctrain.ModelError, match='"last" needs complete activations'):
        shared(tensor=2, placements={"first": hpctrain.column()}, example_inputs=(images(2),))
    assert [its.is_closed for its in made] == [True] * 3
