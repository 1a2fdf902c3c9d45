from types import SimpleNamespace

import pytest
import torch

from hpctrain.train.tasks.torch_batch_copy import copied


class Attributes(dict):
    def __init__(self, **items):
        super().__init__(items)
        self.__dict__ = self


class Grid:
    def __init__(self):
        self.points = torch.zeros(3)


def test_a_copy_behaves_as_the_batch_and_leaves_it_alone():
    boxes, grid = torch.ones(2), Grid()
    boxes.image_size = 224
    batch = Attributes(boxes=boxes, grid=grid, extra=SimpleNamespace(y=torch.ones(())))

    other = copied(batch)
    other["doubled"] = other.boxes.mul_(2)
    other.extra.y += 1

    assert (other.doubled.tolist(), other.boxes.image_size, other.grid) == ([2, 2], 224, grid)
    assert (batch.boxes.tolist(), batch.extra.y, "doubled" in batch) == ([1, 1], 1, False)


def test_a_batch_of_any_class_is_copied():
    batch = Grid()
    copied(batch).points += 1
    assert not batch.points.any()


@pytest.mark.parametrize("is_in_other_object", [False, True])
def test_descriptors_still_depend_on_their_positions(is_in_other_object):
    positions, grid = torch.tensor([1.0, 2.0], requires_grad=True), Grid()
    grid.points = positions.square()
    batch = {"positions": positions, "forces": torch.ones(2), "grid": grid if is_in_other_object else grid.points}

    other = copied(batch)
    other["forces"] += 1
    descriptors = other["grid"].points if is_in_other_object else other["grid"]

    assert torch.autograd.grad(descriptors.sum(), other["positions"])[0].tolist() == [2, 4]
    assert batch["forces"].tolist() == [1, 1]


def test_features_of_an_encoder_allow_several_backward_passes():
    batch = {"features": torch.nn.Linear(2, 2)(torch.ones(2)).tanh()}
    for _ in range(2):
        features = copied(batch)["features"]
        features.sum().backward()
        assert features.grad.tolist() == [1, 1]


def test_a_result_of_the_graph_may_be_changed_in_place():
    x = torch.ones(2, requires_grad=True)
    batch = {"x": x, "source": 2 * x}
    with torch.no_grad():
        other = copied(batch)
    other["source"] *= 3
    assert torch.autograd.grad(other["source"].sum(), other["x"])[0].tolist() == [6, 6]
    assert batch["source"].tolist() == [2, 2]


def test_copies_without_the_graph_leave_the_gradients_of_its_leaves_alone():
    codes = torch.ones(2, requires_grad=True)
    batch = {"codes": codes.sin()}
    for _ in range(2):
        copied(batch, keeps_graph=False)["codes"].sum().backward()
    assert codes.grad is None
