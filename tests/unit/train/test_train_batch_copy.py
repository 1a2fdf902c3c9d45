from types import SimpleNamespace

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
