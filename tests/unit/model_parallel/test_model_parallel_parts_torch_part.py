"""The base class of tensors that hold a part."""

import copy
import io

import pytest
import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support.torch_part import TensorPart, name_of, plain, typed


class Half(TensorPart):
    """One of two equal halves."""

    def refusal(self, operation):
        return f"{operation} of half of {self.label}"

    def compute(self, func, args, kwargs):
        if name_of(func) != "sum":
            self.refuse(name_of(func))
        with plain():
            return 2 * func(*args, **kwargs)


class Nothing(TensorPart):
    precedence = 1

    def refusal(self, operation):
        return f"{operation} of nothing"


@pytest.fixture
def half():
    parameter = torch.nn.Parameter(torch.ones(2, 3))
    Half.mark(parameter, label="w")
    return parameter


def test_a_part_keeps_its_metadata_and_computes_what_its_class_knows(half):
    assert isinstance(half, torch.nn.Parameter)
    assert (half.shape, half.numel(), half.requires_grad, half.grad) == ((2, 3), 6, True, None)
    assert repr(half) == "Half(shape=(2, 3), dtype=torch.float32)"
    half.sum().backward()
    assert half.grad.tolist() == [[2, 2, 2]] * 2


@pytest.mark.parametrize(
    ("operation", "use"),
    [
        ("norm", lambda p: p.norm()),
        ("T", lambda p: p.T),
        ("data", lambda p: p.data),
        ("data=", lambda p: setattr(p, "data", torch.ones(2, 3))),
        ("cat", lambda p: torch.cat(tensors=[torch.ones(1, 3), p])),
        ("tolist", lambda p: p.tolist()),
        ("__deepcopy__", copy.deepcopy),
        ("__reduce_ex__", lambda p: torch.save(p, io.BytesIO())),
    ],
)
def test_anything_else_is_refused_by_name(half, operation, use):
    with pytest.raises(ModelError, match=f"^{operation} of half of w$"):
        use(half)


def test_plain_shows_the_local_values_until_typed(half):
    with plain():
        assert half.sum() == 6
        with typed():
            assert half.sum() == 12


def test_marks_are_removed_in_any_order(half):
    Nothing.mark(half)
    with pytest.raises(ModelError, match="sum of nothing"):
        half.sum()
    Half.unmark(half, "label")
    assert (isinstance(half, Nothing), isinstance(half, Half)) == (True, False)
    Nothing.unmark(half)
    assert (type(half), vars(half)) == (torch.nn.Parameter, {})


def test_the_kind_with_the_highest_precedence_is_asked(half):
    other = torch.ones(2, 3)
    Nothing.mark(other)
    with pytest.raises(ModelError, match="add of nothing"):
        half + other
