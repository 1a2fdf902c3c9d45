"""Operations that the example inputs never reach give the results and gradients of one process."""

from __future__ import annotations

import warnings
from copy import deepcopy
from functools import cache, partial
from random import Random

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import hpctrain

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.filterwarnings("ignore:domain=", "ignore:no gradient of step")]

# Statements that change x, of shape (2, 4, rows, 6). w is a whole tensor of that shape, and m a 6 x 6 weight.
LOCAL = """
x = x.reshape(shape=x.shape).view(size=(2, 4, -1)).unflatten(dim=2, sizes=(-1, 6))
x = torch.reshape(input=x, shape=(2, 2, 2, -1, 6)).sum(axis=1, keepdims=True)
x = x - torch.mean(input=x, axis=2, keepdims=True) + x.sum(()) / x.numel()
x = torch.concatenate(tensors=[w, x], axis=1)
x = torch.stack([x, w], axis=-1).cumsum(axis=2)
x = torch.cat([w[:, :, :1], x], 2)
x = torch.add(input=w, other=x).clamp(min=w).max(other=-w)
x = torch.where(condition=w > 0, input=x, other=w) + torch.min(w, x)
x = x[:, :1].expand(size=x.shape) + m[0].expand_as(x) + w.flatten().view_as(x) + w.type_as(x) + w.to(x)
x = x[:, :1].squeeze().mT.swapaxes(1, 2).repeat(1, 1, 2)
x = x.softmax(1).flip(1, 3).roll(shifts=1, dims=3) * x.std(-1, keepdim=True)
x = sum(x.unbind(3)) + x.norm(dim=-1) + x.select(3, 1) + x.topk(2).values.prod(3)
x = F.normalize(x) + F.layer_norm(x, (6,), m[0]) + F.rms_norm(x, (6,)) + F.prelu(x, m[0, :4])
x = x @ m + (m @ x.mT).mT + torch.einsum("...w,vw->...v", x, m)
x = torch.einsum("nchw,nchv->nhwv", w, x)
x = torch.fft.irfft(torch.fft.rfft(x).conj())
x = x[:, [2, 0]][..., torch.tensor([1, 1, 4])][:, 0, :, [0, 2]]
x[:, 1] = w[:, 0]; x[..., 0] += x[..., 1]
x += w; x.unsqueeze_(-1).transpose_(1, 2)
x[:, :, -1].mul_(3)
v = x[:, :, 0]; x += w; x = x * v[:, :, None]
x = x * x.mean().item() * len(x.transpose(0, 2)) / x.size(dim=2)
x = F.dropout2d(x); F.dropout(x, inplace=True)
x = F.scaled_dot_product_attention(query=x, key=x, value=x, is_causal=True)
v = x.transpose(1, 2); x = F.scaled_dot_product_attention(v, v, v)
x = F.cross_entropy(x, (w[:, 0] > 0).long(), reduction="none")
x = F.cross_entropy(x[:, 0].flatten(0, 1), (x[:, 1, :, 0] > 0).long().flatten(), reduction="none").view(2, -1)
x.register_hook(lambda gradient: gradient - gradient.mean(2, keepdim=True))
x = checkpoint(lambda v: v.cumsum(2).sin()[:, :, -1], x, use_reentrant=True)
x = again(lambda v: F.interpolate(v.sin(), scale_factor=2, mode="bilinear"), x)
x = again(lambda v: again(lambda u: u.cumsum(2).sin(), v.sin()).cos(), x)
""".strip().splitlines()
OTHERS = """
x = x.roll(4, 2) + x.roll(5) + x.flip(2) + x.softmax(axis=2) + x.tril()
x = x.sort(2).values + x.cummax(2)[0] + x.cumprod(2) + x.gather(2, x.argsort(2))
x = x / x.std() + x.var(False) + x.norm() + x.median() + x.amax((2, 3), True) + x.logsumexp(2, True)
x = torch.cat(x.chunk(2, 2)[::-1], 2)
x = x.repeat(1, 1, 2, 1) + x.repeat_interleave(2, 2)
x = x[:, :, 1:] - x[:, :, :-1] + x.diff(dim=2)
x = x[:, :, 1:].contiguous().mul_(2).sum(2, True) + x
x = x[:, :, 1:].flatten(1).mul_(2).mean() + x
x = x.mT.flatten(1).mul_(2).mean() + x
x = x.unfold(2, 2, 1)
x = x.rot90(1, (2, 3))
x = torch.fft.irfft2(torch.fft.rfft2(x) * w[..., :4])
x = torch.fft.fft(torch.fft.fft(x).conj(), dim=2).real
x = (x @ x.mT).softmax(-1) @ x
x = x.mT @ x + torch.einsum("nchw,nchv->ncwv", x, w)
x = torch.einsum("nchw,ncgw->nchg", x, x) + F.linear(x, x[0, 0])
x = x[..., :1] * x[..., :1].mT
x = F.layer_norm(x, x.shape[2:]) + F.normalize(x, dim=2)
x = F.pad(x, (1, 1, 2, 1), "circular") + F.pad(x, (1, 1, 2, 1), "reflect")
x = F.pad(x, (0, 0, 1 - x.shape[2], 2))
x = F.pad(x.flatten(0, 2), (0, 0, 1, 1)).view(2, -1)
x = F.interpolate(x, size=(7, 5), mode="bilinear", align_corners=True) + F.adaptive_avg_pool2d(x, (7, 5))
x = F.max_pool2d(x, 2, ceil_mode=True)
x = F.max_unpool2d(*F.max_pool2d(x, 2, return_indices=True), 2)
x = F.conv2d(x, m.view(1, 4, 3, 3), dilation=8, padding=8) + F.conv2d(x[0], m.view(1, 4, 3, 3), padding=1)
x = F.conv2d(x.mT, m.view(1, 4, 3, 3), padding=5, stride=2)
x = F.conv2d(x, x)
x = F.unfold(x, 3)
x = F.grid_sample(x, x[:, :2].permute(0, 2, 3, 1), align_corners=False)
x = F.scaled_dot_product_attention(w, x, x) + F.scaled_dot_product_attention(x, w, w)
x = x * F.one_hot((x * 9).abs().long()).shape[-1]
x = x + torch.randn_like(x) + torch.empty_like(x.mT).uniform_().mT + F.alpha_dropout(x, training=True)
x = x + x[x > 0].mean() + torch.where(x > 0)[2].sum() / 99 + x.nonzero().sum() / 999
x = x[[0, 1], :, :, [1, 2]]
x = x + m[(x[..., 0] > 0).long()]
x = x * torch.tensor(x.tolist()) + torch.from_numpy(x.detach().numpy()).flip(2)
x[:, :, 0] = 0; x[:, :, 1:] += w[:, :, :-1]; x[x > 0.5] = 1
x[:, :, :1].zero_(); x.narrow(2, 1, 2).mul_(2); x.diagonal(0, 2, 3).add_(1)
v = x.contiguous(); v.view(2, -1)[:, ::5] *= 2; x = v
v = x[:, :, :1]; x.mul_(2); x = x + v
x.index_add_(2, torch.tensor([0, 2]), w[:, :, :2]); x.cumsum_(2)
v = w.clone(); v += x; v[:, 0] = x[:, 1]; x = v
v = torch.empty_like(x); torch.cumsum(x.detach(), 2, out=v); x = x * v
x = Rolled.apply(x, w)
x = rolled(x)
x = scripted()(x)
x = again(lambda v: Rolled.apply(v.sin(), w).flip(2).sin(), x)
""".strip().splitlines()


class Rolled(torch.autograd.Function):
    """Only its backward pass combines rows, and is not linear."""

    @staticmethod
    def forward(ctx, x, factors):
        ctx.save_for_backward(factors)
        return x * factors

    @staticmethod
    def backward(ctx, gradient):
        return gradient.roll(1, 2).abs() * ctx.saved_tensors[0], None


class Inherited(Rolled):
    pass


class SquareAndSign(torch.autograd.Function):
    """Of the newer kind, with a result that has no gradient."""

    @staticmethod
    def forward(x, shift=1):
        return x.square().roll(shift, 2), x > 0

    @staticmethod
    def setup_context(ctx, inputs, outputs):
        x, ctx.shift = inputs
        ctx.save_for_backward(x)
        ctx.mark_non_differentiable(outputs[1])

    @staticmethod
    def backward(ctx, gradient, _):
        return 2 * ctx.saved_tensors[0] * gradient.roll(-ctx.shift, 2), None


class DoubledInPlace(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.mark_dirty(x)
        return x.mul_(2)

    @staticmethod
    def backward(ctx, gradient):
        return gradient.flip(2).abs()


class Clipped(torch.autograd.Function):
    """Its backward pass depends on the scale of the gradient, and on the terms of all ranks."""

    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return clipped(gradient)


def clipped(gradient):
    return gradient / (1 + gradient.norm())


class Recomputed(torch.autograd.Function):
    """Differentiates by weights inside its backward pass, as reversible layers do."""

    @staticmethod
    def forward(ctx, x, matrix):
        ctx.save_for_backward(x, matrix)
        return x @ matrix

    @staticmethod
    def backward(ctx, gradient):
        x, matrix = ctx.saved_tensors
        with torch.enable_grad():
            x = x.detach().requires_grad_()
            return torch.autograd.grad(x @ matrix, [x, matrix], gradient)


NOT_LINEAR = """
x = Clipped.apply(x)
x = x @ Clipped.apply(m)
x = x * Clipped.apply(x.mean((2, 3), keepdim=True))
x = Clipped.apply(x.flatten(1)).view(x.shape)
x.register_hook(clipped)
x.register_hook(lambda gradient: [gradient.div_(1 + gradient.norm()), None][1])
x = x + torch.autograd.grad(Clipped.apply(x).sin().sum(), x)[0]
x = x + torch.autograd.grad(Clipped.apply(x.sin().mean(2)), x, w.mean(2))[0]
x.register_hook(lambda gradient: [gradient.data.clamp_(-1e-3, 1e-3), None][1])
x.register_hook(partial(torch.mul, other=x.detach().mean(2, keepdim=True)))
p = x.mean(2, keepdim=True); p.register_hook(clipped); x = x * p
p = x.mean(2, keepdim=True); p.register_hook(lambda gradient: gradient.clamp_(-1e-3, 1e-3)); x = x * p
p = x.mean(2, keepdim=True); p.register_hook(lambda gradient: [gradient.data.relu_(), None][1]); x = x * p
p = x.mean(2, keepdim=True); p.register_hook(lambda gradient, y=x.detach(): gradient * y.std()); x = x * p
p = x.sin().mean(2); p.register_hook(torch.clone); x = torch.autograd.grad(p.cos().sum(), x, create_graph=True)[0]
p = x.mean(2, True); p.register_hook(clipped); x = torch.autograd.grad((x * p).cos().sum(), x, create_graph=True)[0]
x = Recomputed.apply(x, m)
""".strip().splitlines()

KEPT = []  # by statements

clip = Clipped.apply
roll, inherited, square_and_sign, double = Rolled.apply, Inherited.apply, SquareAndSign.apply, DoubledInPlace.apply
THROUGH_ALIASES = """
x = roll(x, w)
x = inherited(x, w).relu_()
x = roll(roll(x, w), w)
x = x + roll(w * m[0], w)
x = x * roll(x.detach(), w)
x = again(lambda v: roll(v.sin(), w).sin(), x)
y, sign = square_and_sign(x, 2); x = y * sign
x = torch.autograd.grad(square_and_sign(x)[0].sin().sum(), x, create_graph=True)[0]
x = x @ clip(m).relu_()
x = x * clip(x.mean(2, keepdim=True))
x = double(x).add_(1) * x
double(x); x = x.roll(1, 2) * w
with torch.no_grad(): w = w + roll(x, w); x.add_(w.requires_grad)
""".strip().splitlines()
if torch.__version__ >= "2.13":  # torch 2.8 refuses the keyword
    THROUGH_ALIASES.append("y, sign = square_and_sign(x, shift=2); x = y * sign")


@torch.library.custom_op("domain_tests::rolled", mutates_args=())
def rolled(x: torch.Tensor) -> torch.Tensor:
    return x.roll(1, 2)


rolled.register_autograd(lambda _, gradient: gradient.roll(-1, 2))


@cache
def scripted():
    return torch.jit.CompilationUnit("def flipped(x):\n    return x.flip(2)\n").flipped


class Hidden(nn.Module):
    """Runs the statements that it gets after `distribute`."""

    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(2, 4, 3, padding=1)
        self.matrix = nn.Parameter(torch.randn(6, 6))
        self.statements = []

    def forward(self, x):
        x = self.first(x)
        names = {"F": functional, "again": partial(checkpoint, use_reentrant=False), "w": torch.randn(x.shape).double()}
        for statement in self.statements:
            scope = {**globals(), **names, "x": x.tanh() * 1, "m": self.matrix}
            exec(statement, scope)
            result = scope["x"]
            x = result if result.shape == x.shape else x * (result * torch.randn(result.shape)).mean()
        return x + self.matrix[0]


def loss(outputs, targets):
    return (outputs - targets).square().mean((1, 2, 3))


@pytest.fixture
def compare(group):
    """A function that compares a pass with that of one process."""
    torch.manual_seed(0)
    model = Hidden().double()
    alone = deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    example = torch.randn(2, 2, 8, 6).double()
    hpctrain.distribute(model, optimizer, group=group, domain=group.size, example_inputs=(example,))

    def run(statements, height):
        model.statements = alone.statements = statements
        inputs, targets = torch.randn(2, 6, height, 6).double().split([2, 4], 1)
        alone.zero_grad()
        optimizer.zero_grad()
        try:
            torch.manual_seed(height)
            expected = loss(alone(inputs), targets).mean()
            expected.backward()
            torch.manual_seed(height)
            assert hpctrain.forward_backward(model, loss, inputs, targets) == pytest.approx(expected.item(), rel=1e-10)
            for parameter, other in zip(model.parameters(), alone.parameters(), strict=True):
                torch.testing.assert_close(parameter.grad, other.grad, rtol=1e-9, atol=1e-11)
        except Exception as error:
            error.add_note(f"{statements} with {height} rows")
            raise
        optimizer.step()

    yield run
    hpctrain.close(model)


@pytest.mark.filterwarnings("error:domain=")
def test_local_operations_gather_nothing(compare):
    for statement in LOCAL:
        if "checkpoint" not in statement and "again" not in statement:  # they load torch's compiler
            compare([statement], 11)


@pytest.mark.slow
@pytest.mark.parametrize("statement", LOCAL + OTHERS)
def test_each_operation(compare, statement):
    for height in (3, 8, 13):  # ranks with a single row, with as many rows as channels, and with unequal numbers
        compare([statement], height)


@pytest.mark.slow
def test_random_chains_of_operations(compare):
    random = Random(0)
    for _ in range(80):
        compare([f"x = x.contiguous(); {line}" for line in random.sample(LOCAL + OTHERS, 3)], random.randint(3, 14))


def test_an_operation_that_gathers_is_named_once(group, compare):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for height in (9, 10):
            compare(["x = x.roll(4, 2)", "x = Rolled.apply(x, w)"], height)
    assert sum("positions for Rolled, roll." in str(warning.message) for warning in caught) == (group.rank == 0)


def test_a_sample_with_fewer_rows_than_ranks_is_computed_whole(compare):
    compare([], 1)


def test_places_in_memory_are_refused_by_name(compare):
    with pytest.raises(hpctrain.ModelError, match=r"as_strided addresses the memory .* use unfold"):
        compare(["x = x.as_strided(x.shape, x.stride())"], 9)


@pytest.mark.slow
def test_calls_that_torch_hides_from_modes(compare):
    """They depend on private names, so the oldest and the newest torch run this test too."""
    compare(["x = again(lambda v: Rolled.apply(scripted()(v.sin()), w).sin(), x)"], 9)
    assert "apply" not in vars(torch.autograd.function._SingleLevelFunction)


def test_backward_passes_that_are_not_linear_get_the_gradient_of_one_process(compare):
    for statement in NOT_LINEAR:
        compare([statement], 9)


class Pooled(nn.Module):
    """Gives the mean of its images to `watch`. Its step size gets no gradient."""

    def __init__(self, watch=lambda mean: None):
        super().__init__()
        self.first, self.pool, self.watch = nn.Conv2d(2, 4, 3, padding=1), nn.AdaptiveAvgPool2d(1), watch
        self.step = nn.Parameter(torch.tensor(0.125))

    def forward(self, x):
        x = Rounded.apply(self.first(x), self.step)
        mean = self.pool(x)
        if x.requires_grad:
            self.watch(mean)
        return x * mean


class Rounded(torch.autograd.Function):
    @staticmethod
    def forward(_, x, step):
        return (x / step).round() * step

    @staticmethod
    def backward(_, gradient):
        return gradient, None


def pass_of_pooled(group, prepare):
    """The gradients of the first layer, in one process if there is no group."""
    torch.manual_seed(0)
    model = Pooled().double()
    inputs, targets = torch.randn(2, 6, 8, 6).double().split([2, 4], 1)
    prepare(model)
    if group is None:
        loss(model(inputs), targets).mean().backward()
        return model.first.weight.grad
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    hpctrain.distribute(model, optimizer, group=group, domain=group.size, example_inputs=(inputs,))
    hpctrain.forward_backward(model, loss, inputs, targets)
    gradient = model.first.weight.grad.clone()
    optimizer.step()
    hpctrain.close(model)
    return gradient


@pytest.mark.parametrize("how", ["register_hook", "retain_grad"])
def test_a_logged_gradient_of_a_mean_is_that_of_one_process(group, how):
    seen, means = [], []

    def watch(mean):
        means.append(mean)
        mean.register_hook(seen.append) if how == "register_hook" else mean.retain_grad()

    found = [pass_of_pooled(ranks, lambda model: setattr(model, "watch", watch)) for ranks in (None, group)]
    torch.testing.assert_close(*found, rtol=1e-9, atol=1e-11)
    expected, *_, logged = seen or [mean.grad for mean in means]
    torch.testing.assert_close(logged, expected, rtol=1e-9, atol=1e-11)


def test_a_hook_of_a_module_may_log_a_gradient_on_one_rank(group):
    seen = []

    def prepare(model):
        if group.rank == 0:
            model.pool.register_forward_hook(lambda _, __, mean: [mean.register_hook(seen.append), None][1])

    torch.testing.assert_close(pass_of_pooled(None, prepare), pass_of_pooled(group, prepare), rtol=1e-9, atol=1e-11)
    if group.rank == 0:
        expected, *_, logged = seen
        torch.testing.assert_close(logged, expected, rtol=1e-9, atol=1e-11)


def test_a_hook_of_a_module_may_clip_a_gradient_in_place(group):
    def clip_later(_, __, mean):
        mean.register_hook(lambda gradient: [gradient.div_(0.01 + gradient.norm()), None][1])

    def prepare(model):
        model.pool.register_forward_hook(clip_later)

    torch.testing.assert_close(pass_of_pooled(None, prepare), pass_of_pooled(group, prepare), rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("activation", ["x", "x.mean(2)"])
def test_a_hook_of_one_rank_is_refused(group, activation):
    model, inputs = Hidden(), torch.ones(2, 2, 8, 6)
    model.statements = [f"x = {activation}\nif x.requires_grad and {group.rank == 0}: x.register_hook(print)"]
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    hpctrain.distribute(model, optimizer, group=group, domain=group.size, example_inputs=(inputs,))
    with pytest.raises(hpctrain.ModelError, match=r"on 1 activations, and another on 0.* call it on all ranks"):
        hpctrain.forward_backward(model, loss, inputs, inputs[:, :1])
    hpctrain.close(model)


def test_a_hook_keeps_all_rows_of_a_gradient(compare):
    KEPT.clear()
    compare(["x.register_hook(KEPT.append)"], 9)
    expected, kept = KEPT
    torch.testing.assert_close(kept, expected, rtol=1e-9, atol=1e-11)


def test_the_check_accepts_backward_passes_that_are_not_linear(group):
    torch.manual_seed(0)
    model = Hidden().double()
    model.statements = NOT_LINEAR[:5] + NOT_LINEAR[-1:]
    inputs, targets = torch.randn(2, 6, 8, 6).double().split([2, 4], 1)
    expected = loss(model(inputs), targets).mean().item()
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    hpctrain.distribute(model, optimizer, group=group, domain=group.size, example_inputs=(inputs,))
    assert hpctrain.forward_backward(model, loss, inputs, targets) == pytest.approx(expected, rel=1e-10)
    hpctrain.close(model)


@pytest.mark.slow
def test_functions_that_are_called_through_aliases(compare):
    """From torch 2.14 on they take another way, so the oldest and the newest torch run this test too."""
    kinds = Rolled, Inherited, SquareAndSign, torch.autograd.function.BackwardCFunction
    before = [dict(vars(kind)) for kind in kinds]
    for statement in THROUGH_ALIASES:
        compare([statement], 9)
    assert [dict(vars(kind)) for kind in kinds] == before


class GathersLarge(nn.Conv2d):
    """Returns whole images on every rank, unless they are small."""

    def forward(self, x):
        x = super().forward(x)
        return x.flatten(1).roll(5, 1).view(x.shape) if x.shape[2] > 8 else x


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
def test_a_stage_sends_rows_also_after_a_gather(group):
    torch.manual_seed(0)
    model = nn.Sequential(GathersLarge(2, 2, 1), nn.Conv2d(2, 2, 3, padding=1)).double()
    inputs = torch.randn(4, 2, 11, 6).double()
    expected = loss(model(inputs), inputs).mean().item()
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    hpctrain.distribute(model, optimizer, group=group, domain=2, pipeline=2, example_inputs=(inputs[:2, :, :8],))
    assert hpctrain.forward_backward(model, loss, inputs, inputs) == pytest.approx(expected, rel=1e-10)
    hpctrain.close(model)
