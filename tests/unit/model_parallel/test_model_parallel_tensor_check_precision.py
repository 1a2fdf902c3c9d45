"""The check of placements in the precision of training."""

from __future__ import annotations

import threading

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import is_in_torch_dispatch_mode

from hpctrain import column, replicated, row
from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_stage_checks import are_alike
from hpctrain.model_parallel.tensor.torch_placement_check import check
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_init, in_dtypes, is_stand_in, standing_in

PLAN = {"*.up": column(2), "*.down": row(), "*.shared": replicated()}


class Block(nn.Module):
    """It adds little to its input, and has a kernel for one dtype."""

    def __init__(self, dtype):
        super().__init__()
        self.norm, self.up, self.down = nn.LayerNorm(16), nn.Linear(16, 64), nn.Linear(32, 16)
        self.shared, self.scale, self.dtype = nn.Linear(16, 8), nn.Parameter(torch.ones(8)), dtype

    def forward(self, x):
        normed = self.norm(x)
        gate, value = self.up(normed).chunk(2, -1)
        if value.dtype != self.dtype:
            raise RuntimeError(f"no kernel for {value.dtype}")
        heads = (gate.sigmoid() * value).unflatten(-1, (-1, 8)) * self.scale * self.shared(normed)[:, None]
        return x + 0.02 * self.down(heads.flatten(1))


@pytest.fixture(
    params=["autocast bfloat16", "autocast float16", "weights bfloat16", "weights float32", "weights float64"]
)
def checked(request):
    how, name = request.param.split()
    dtype = getattr(torch, name)

    def run(plan, **options):
        torch.manual_seed(0)
        model, x = nn.Sequential(Block(dtype), Block(dtype)), torch.randn(6, 16)
        if how == "weights":
            return check(model.to(dtype), plan, (x.to(dtype),), 2, **options)
        with torch.autocast("cpu", dtype):
            return check(model, plan, (x,), 2, **options)

    return run


@pytest.mark.parametrize("compare", [True, False])
def test_a_right_plan_passes_and_partial_gradients_are_found(checked, compare):
    threads = {*threading.enumerate()}
    findings = checked(PLAN, compare=compare)
    assert findings.partial == ["0.scale", "1.scale"]
    assert [layout.side_by_side for layout in findings.layouts["1.up"]["out",]] == [2]
    assert {*threading.enumerate()} <= threads
    assert not is_in_torch_dispatch_mode()


@pytest.mark.parametrize(
    "plan",
    [PLAN | {"*.up": column()}, PLAN | {"*.norm": replicated()}, {"*.up": column(2), "*.down": row()}],
    ids=["mixed matrices", "a sum too many", "a missing sum"],
)
def test_wrong_plans_are_refused_unless_values_are_not_compared(checked, plan):
    with pytest.raises(ModelError, match="placements: "):
        checked(plan)
    assert checked(plan, compare=False).layouts


class Noisy(nn.Module):
    """A kernel for bfloat16 alone, whose result is off by some percent for the features of one rank."""

    def __init__(self, error):
        super().__init__()
        self.error = error

    def forward(self, x):
        assert x.dtype == torch.bfloat16
        return x if x.shape[-1] == 32 else x * (1 + self.error)


def test_more_bits_cannot_make_one_tolerance_of_the_two_for_bfloat16():
    def check_with(error):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 32), Noisy(error), nn.Linear(32, 16, bias=False)).bfloat16()
        check(model, {"0": column(), "2": row()}, (torch.randn(6, 16).bfloat16(),), 2)

    with pytest.warns(UserWarning, match="cannot use more bits"):
        check_with(0.07)
    with pytest.raises(ModelError, match="If this is only rounding"):
        check_with(0.13)
    expected = torch.tensor([1.0, 0.0], dtype=torch.bfloat16)
    assert are_alike(expected + 0.04, expected)
    assert not are_alike(expected + 0.07, expected)


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(8, 256, 256))


def test_stand_ins_that_share_memory_also_do_in_another_dtype():
    model = deferred_init(lambda: nn.Sequential(Experts(), Experts()))
    first, second = model.parameters()
    with standing_in(model):
        expected = first.double()
        with in_dtypes({first: torch.float64, second: torch.float64}):
            assert is_stand_in(first)
            assert first.data_ptr() == second.data_ptr()
            assert torch.equal(second, expected)
        assert first.dtype == second.dtype == torch.float32
