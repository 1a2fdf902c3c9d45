"""The targets of the last stage must belong to the inputs of the first."""

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain.errors import ModelError

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.most_ranks(2),
    pytest.mark.filterwarnings("error:the first and the last stage"),
]


def squares(outputs, targets):
    return (outputs - targets).square().mean(1)


def in_stages(group, **options):
    """The model, a batch, and its loss in one process."""
    torch.manual_seed(0)
    model, (x, y) = nn.Sequential(*(nn.Linear(4, 4) for _ in range(4))), torch.randn(2, 8, 4)
    loss = squares(model(x), y).mean().item()
    model, _ = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), pipeline=2, group=group, **options)
    return model, x, y, loss


def test_noise_that_is_seeded_by_rank_is_refused(group):
    model, x, y, loss = in_stages(group)
    torch.manual_seed(group.rank)
    noise = torch.randn_like(x)
    with pytest.raises(ModelError, match="different inputs and different targets"):
        hpctrain.forward_backward(model, squares, x + noise, noise)
    assert hpctrain.forward_backward(model, squares, x, y) == pytest.approx(loss)


def test_other_differences_give_a_warning(group):
    model, x, y, _ = in_stages(group)
    with pytest.warns(UserWarning, match="different inputs and different targets") as caught:
        hpctrain.forward_backward(model, squares, x + group.rank, y + group.rank)
    assert caught[0].filename == __file__


@pytest.mark.parametrize("unused", ["inputs", "targets", "zeros", "v"])
def test_what_a_stage_does_not_use_may_differ(group, unused):
    model, x, y, loss = in_stages(group, schedule="zb_v" if unused == "v" else "1f1b")
    torch.manual_seed(group.rank)
    by_rank = {
        "inputs": [(x, y), (x + 1, y)],
        "targets": [(x, y + 1), (x, y)],
        "zeros": [(x, 0 * y), (0 * x, y)],
        "v": [(x, y), (x + 1, y + 1)],
    }
    assert hpctrain.forward_backward(model, squares, *by_rank[unused][group.rank]) == pytest.approx(loss)
