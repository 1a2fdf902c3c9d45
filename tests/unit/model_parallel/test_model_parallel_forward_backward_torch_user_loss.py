"""Which loss functions count as sums over samples, and how often they are called."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.nn.functional import binary_cross_entropy, cross_entropy, mse_loss, normalize

from hpctrain.model_parallel.forward_backward.torch_user_loss import UserLoss

POSITIONS, CLASSES = 6, 5
TABLE = torch.nn.Parameter(torch.linspace(-1, 1, CLASSES**2).double().view(CLASSES, CLASSES))
SIZES = pytest.mark.parametrize("size", [1, 2, 3, 6])


def batch(size: int, *, padded: bool = True) -> tuple[torch.Tensor, torch.Tensor]:
    """Logits, and tokens of which each sample has another number."""
    random = torch.Generator().manual_seed(size)
    logits = torch.randn(size, POSITIONS, CLASSES, generator=random, dtype=torch.double).requires_grad_()
    tokens = torch.randint(CLASSES, (size, POSITIONS), generator=random)
    is_padding = torch.arange(POSITIONS) >= 4 - torch.arange(size)[:, None] % 3
    return logits, tokens.masked_fill(is_padding & padded, -100)


def of_tokens(logits: torch.Tensor, tokens: torch.Tensor, reduction: str = "sum") -> torch.Tensor:
    return cross_entropy(logits.reshape(-1, CLASSES), tokens.flatten(), reduction=reduction)


def added_in_place(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    total = torch.zeros((), dtype=torch.double)
    total += of_tokens(logits, tokens)
    total += 0.1 * logits.square().sum()
    return total


def contrastive(logits: torch.Tensor, _: Any, reduction: str = "sum") -> torch.Tensor:
    first, second = normalize(logits[:, 0]), normalize(logits[:, 1])
    return cross_entropy(first @ second.T, torch.arange(len(first)), reduction=reduction)


def call(loss_fn: Callable[..., Any], *batches: tuple[Any, Any]) -> tuple[str, list[int]]:
    """The refusal, and the number of samples in each call."""
    loss, calls = UserLoss(), []

    def counting(outputs: Any, targets: Any) -> Any:
        calls.append(len(targets))
        return loss_fn(outputs, targets)

    with loss.calling(counting):
        for outputs, targets in batches:
            loss(outputs, targets)
    return loss.refusal, calls


SUMS = {
    "sum": of_tokens,
    "each sample": lambda x, t: of_tokens(x, t, "none").view(len(x), -1).sum(1),
    "mean within each sample": lambda x, t: of_tokens(x, t, "none").view(t.shape).sum(1) / (t >= 0).sum(1),
    "masked": lambda x, t: cross_entropy(x[t >= 0], t[t >= 0], reduction="sum"),
    "literal factors": lambda x, t: 0.5 * (1 - x).square().sum() / 2,
    "literal sign": lambda x, t: 0.5 * x.square().sum() * -1,
    "mean times length": lambda x, t: mse_loss(x, torch.zeros_like(x)) * len(x),
    "indexed": lambda x, t: -x[:, 0].log_softmax(1)[torch.arange(len(x)), t[:, 0]].sum(),
    "in place": added_in_place,
    "weights": lambda x, t: of_tokens(x @ TABLE.tanh().T, t),
    "noise": lambda x, t: (x - torch.randn_like(x)).square().sum(),
    "probabilities": lambda x, t: binary_cross_entropy(x.sigmoid()[..., 0], (t > 1).double(), reduction="sum"),
    "right answers": lambda x, t: (x.argmax(2) == t).sum(),
    "zero": lambda x, t: (x.tolist(), torch.tensor(0.0))[1],
}


@SIZES
@pytest.mark.parametrize("name", SUMS)
def test_a_sum_gets_each_sample_once(name: str, size: int) -> None:
    assert call(SUMS[name], batch(size), batch(size)) == ("", [size, size])


NO_SUMS = {
    "mean": lambda x, t: of_tokens(x, t, "mean"),
    "divided by length": lambda x, t: of_tokens(x, t) / len(x),
    "factor from length": lambda x, t: of_tokens(x, t) * (0.3 / x.shape[0]),
    "each divided by length": lambda x, t: x.square().sum((1, 2)) / len(x),
    "divided by a count": lambda x, t: of_tokens(x, t) / (t >= 0).sum().item(),
    "token mean times length": lambda x, t: of_tokens(x, t, "mean") * len(x),
    "count times length": lambda x, t: of_tokens(x, t) / int((t >= 0).sum()) * len(x),
    "mask times length": lambda x, t: (x[..., 0] ** 2 * (t >= 0)).sum() / (t >= 0).sum().clamp(min=1) * len(x),
    "contrastive": contrastive,
    "contrastive, of each sample": lambda x, t: contrastive(x, t, "none"),
    "contrastive term": lambda x, t: of_tokens(x, t) + contrastive(x, t),
    "centred": lambda x, t: (x - x.mean(0)).square().sum(),
    "root": lambda x, t: x.square().sum().sqrt(),
    "penalty": lambda x, t: of_tokens(x, t) + TABLE.square().sum(),
    "mean in NumPy": lambda x, t: torch.tensor(abs(x.detach().numpy()).mean()),
}


@SIZES
@pytest.mark.parametrize("name", NO_SUMS)
def test_what_is_no_sum_is_refused(name: str, size: int) -> None:
    refusal, _ = call(NO_SUMS[name], batch(size))
    assert "it must return the loss of each sample, or their sum" in refusal


@SIZES
@pytest.mark.parametrize("name", ["token mean times length", "count times length", "mask times length"])
def test_a_mean_over_tokens_times_the_samples_is_refused_once_there_is_padding(name: str, size: int) -> None:
    assert not call(NO_SUMS[name], batch(size, padded=False))[0]
    assert "weights=mask" in call(NO_SUMS[name], batch(size, padded=False), batch(size))[0]


@pytest.mark.parametrize("size", [1, 2, 4])
@pytest.mark.parametrize("reduction", ["sum", "mean"])
@pytest.mark.parametrize("layout", ["flat", "positions first", "flat, positions first"])
def test_outputs_need_not_have_the_samples_first(layout: str, reduction: str, size: int) -> None:
    logits, tokens = batch(size)
    logits = logits.transpose(0, 1) if "first" in layout else logits
    logits = logits.flatten(0, 1) if "flat" in layout else logits
    refusal, calls = call(lambda x, t: of_tokens(x, t.T if "first" in layout else t, reduction), (logits, tokens))
    assert (bool(refusal), calls == [size]) == (reduction == "mean", reduction == "sum")


def test_a_function_that_becomes_another_one_is_checked_again() -> None:
    reductions = iter(["sum", *["mean"] * 20])
    assert "used twice" in call(lambda x, t: of_tokens(x, t, next(reductions)), batch(4), batch(4))[0]


def test_the_check_changes_neither_tensors_of_the_user_nor_random_numbers() -> None:
    confusion, total = torch.zeros(CLASSES, CLASSES), torch.zeros((), dtype=torch.double)

    def count(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        confusion.index_put_((tokens, logits.argmax(2)), torch.ones(()), accumulate=True)
        loss = torch.nn.functional.dropout(logits, 0.0).square().sum()
        total.add_(loss.detach())
        return loss

    logits, tokens = batch(4, padded=False)
    before = torch.get_rng_state()
    assert call(count, (logits, tokens)) == ("", [4])
    assert (confusion.sum(), total) == (4 * POSITIONS, logits.square().sum())
    assert torch.equal(before, torch.get_rng_state())


def test_activations_that_a_hook_has_kept_are_samples_too() -> None:
    logits, tokens = batch(4)
    hidden = logits.tanh()
    assert call(lambda x, t: of_tokens(x, t) + hidden.abs().sum(), (logits, tokens)) == ("", [4])
    assert "used twice" in call(lambda x, t: of_tokens(x, t) + hidden.abs().mean(), (logits, tokens))[0]


def test_a_sum_that_python_computes_is_called_again_only_at_first() -> None:
    with torch.no_grad():
        refusal, calls = call(lambda x, t: torch.tensor(abs(x.detach().numpy()).sum()), batch(4), batch(7), batch(9))
    assert (refusal, calls[0], calls[-2:]) == ("", 4, [7, 9])


def test_a_function_that_cannot_be_checked_gets_a_warning() -> None:
    factors = torch.ones(7).double()
    with pytest.warns(UserWarning, match="cannot check that loss_fn returns a sum"):
        assert not call(lambda x, t: x.sum((1, 2)) @ factors, batch(7))[0]


def test_other_shapes_are_refused() -> None:
    assert "shape (4, 6), but must return the loss of each sample, (4,)" in call(lambda x, t: x.sum(2), batch(4))[0]


def test_a_loss_that_is_right_for_whole_batches_only_gets_a_warning_there() -> None:
    """A mean over real tokens times the samples; a plain mean would be divided twice."""
    loss = UserLoss(is_divided=False)
    with loss.calling(lambda x, y: of_tokens(x, y, "mean") * len(y)), pytest.warns(UserWarning, match="will refuse"):
        loss(*batch(6))
    assert not loss.refusal
    with loss.calling(lambda x, y: of_tokens(x, y, "mean")):
        loss(*batch(6))
    assert "not the mean" in loss.refusal
