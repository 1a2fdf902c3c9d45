"""What the loop cannot do with divided weights and activations, and what needs no other rank.

The habits in `tests/parallel/habits/habits_split.py` compare everything else with one process.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from copy import deepcopy
from inspect import signature

import pytest
import torch
from torch import Tensor, nn

import hpctrain
from hpctrain import Group, column, row
from hpctrain.arrays.parts import take_part
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part

pytestmark = pytest.mark.mpi(min_size=2)


class Hidden(nn.Module):
    """Odd sizes; keeps a mean over hidden features, and can return them."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.flat, self.down = nn.Linear(3, 13), nn.Flatten(0), nn.Linear(13, 2)

    def forward(self, x: Tensor, with_hidden: bool = False) -> Tensor | tuple[Tensor, Tensor]:
        hidden = self.up(x).tanh()
        self.activity = hidden.abs().mean()
        outputs = self.down(self.flat(hidden.T).view(-1, len(x)).T)
        return (outputs, hidden) if with_hidden else outputs


class ByHand(Hidden):
    """Its own code computes with the part of a weight."""

    def forward(self, x: Tensor) -> Tensor:  # type: ignore[override]
        return self.down(self.up(x) * self.up.bias / len(self.up.weight[0]))


X = torch.linspace(-1, 1, 15, dtype=torch.float64).view(5, 3)


def divide(group: Group, kind: type[Hidden] = Hidden) -> tuple[Hidden, Hidden, torch.optim.Optimizer]:
    """A divided model, the whole one, and the optimizer of the first."""
    torch.manual_seed(0)
    model = kind().double()
    whole, optimizer = deepcopy(model), torch.optim.SGD(model.parameters(), lr=0.1)
    options = {"placements": {"up": column(), "down": row()}, "example_inputs": (X[:2],)}
    hpctrain.distribute(model, optimizer, group=group, tensor=group.size, **options)
    return model, whole, optimizer


@pytest.fixture(scope="module")
def models(group: Group) -> Iterator[tuple[Hidden, Hidden]]:
    model, whole, _ = divide(group)
    yield model, whole
    hpctrain.close(model)


def test_shapes_and_changes_of_elements_need_no_other_rank(group: Group, models: tuple[Hidden, Hidden]) -> None:
    model, whole = models
    if group.rank == 0:
        assert [p.shape for p in model.parameters()] == [p.shape for p in whole.parameters()]
        assert "shape=(13, 3)" in f"{model.up.weight}"
        assert [*signature(model.forward).parameters] == ["x", "with_hidden"]
        model.up.weight.data.mul_(torch.ones(13, 1)).clamp_(-9, 9)
        model.load_state_dict(whole.state_dict())
        assert torch.zeros_like(model.to("cpu").down.weight).tolist() == [[0] * 13] * 2
    assert model.down.weight.tolist() == whole.down.weight.tolist()


def test_ranks_that_use_different_weights_are_told(group: Group, models: tuple[Hidden, Hidden]) -> None:
    model, whole = models
    with pytest.raises(ModelError, match=r'rank 0: norm of "up.weight"; ranks? 1.*: norm of "down.weight". All ranks'):
        (model.down if group.rank else model.up).weight.norm()
    with pytest.raises(ModelError, match=r'rank 0: std of "up.bias"; ranks? 1.*: a forward pass of the model'):
        model(X) if group.rank else model.up.bias.std()
    torch.testing.assert_close(model.up.weight.norm(), whole.up.weight.norm())


def test_numbers_from_the_features_of_one_rank_are_refused(models: tuple[Hidden, Hidden]) -> None:
    model, whole = models
    outputs, hidden = model(X, with_hidden=True)  # the check has not seen this output
    torch.testing.assert_close(outputs, whole(X))
    with pytest.raises(ModelError, match="sum got an output of the model, which each rank has computed from its own"):
        hidden.sum()
    with pytest.raises(ModelError, match='item got an activation that the model keeps in "activity"'):
        model.activity.item()


def test_a_dim_of_features_and_samples_is_refused_only_to_hooks_that_read_it(models: tuple[Hidden, Hidden]) -> None:
    model, whole = models
    kept = []
    with model.flat.register_forward_hook(lambda _, __, output: kept.append(output.detach())):
        torch.testing.assert_close(model(X), whole(X))
    with pytest.raises(ModelError, match='max got an output of "flat"'):
        kept[0].max()


def test_other_shapes_are_refused(models: tuple[Hidden, Hidden]) -> None:
    model, _ = models
    with pytest.raises(ModelError, match=r'shape \(2, 3\) to .data would change the shape of "up.weight"'):
        model.up.weight.data = torch.ones(2, 3)
    with torch.no_grad(), pytest.raises(ModelError, match=r't_\(\) would change the shape of "up.weight"'):
        model.up.weight.t_()
    hook = model.up.register_forward_hook(lambda _, __, output: output[:, :4])
    with hook, pytest.raises(ModelError, match=r'an output of "up" must have 13 elements in dim -1.*\(5, 4\)'):
        model(X)


def test_the_state_is_saved_whole_and_the_parts_of_a_rank_are_loaded(group: Group) -> None:
    model, whole, _ = divide(group)
    file = io.BytesIO()
    torch.save(model.state_dict(), file)
    file.seek(0)
    torch.testing.assert_close(torch.load(file), whole.state_dict(), rtol=0, atol=0)
    own = take_part(2 * whole.up.weight.detach(), (Part.of(13, group.size, group.rank), Part.whole(3)))
    model.load_state_dict({"up.weight": own}, strict=False)
    assert model.up.weight.tolist() == (2 * whole.up.weight).tolist()
    with pytest.raises(ModelError, match=r"cannot be pickled.*hpctrain.state_dict"):
        torch.save(model, file)
    hpctrain.close(model)
    torch.save(model, file)
    assert {type(p) for p in model.parameters()} == {nn.Parameter}


def test_a_forward_that_computes_with_parts_of_weights_keeps_them(group: Group) -> None:
    model, whole, _ = divide(group, ByHand)
    torch.testing.assert_close(model(X), whole(X))
    hpctrain.close(model)


def test_a_step_after_a_backward_pass_on_some_ranks_is_refused(group: Group) -> None:
    model, whole, optimizer = divide(group)
    loss = model(X).sum()
    if group.rank == 0:
        loss.backward()  # needs no other rank
    with pytest.raises(ModelError, match=r"rank 0: optimizer.step\(\) after 1 backward .*1.*: .* after 0 backward"):
        optimizer.step()
    assert model.up.weight.tolist() == whole.up.weight.tolist()
