"""The loss scale of mixed precision."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain.comm.solo import Solo
from hpctrain.errors import CheckpointError
from hpctrain.job.load import load_parallel
from hpctrain.parallel.adapters.torch_parameters import ParameterPlace
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.precision import Precision
from hpctrain.parallel.state import WholeState
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.sharding.torch_temporary_gradients import GradientsOfStep


@pytest.mark.parametrize(("name", "dtype"), [("full", ""), ("bf16_mixed", "bfloat16")])
def test_only_float16_is_scaled(name: str, dtype: str) -> None:
    precision = Precision(name)
    assert (precision.sixteen_bits, precision.scales, precision.loss_scale) == (dtype, False, 1.0)
    assert precision.state() == precision.report() == {}


def test_the_scale_is_halved_by_an_overflow_and_doubled_after_2000_good_steps() -> None:
    precision = Precision("fp16_mixed")
    assert precision.loss_scale == 2**16
    for _ in range(1999):
        precision.update(is_finite=True)
    precision.update(is_finite=False)
    assert precision.loss_scale == 2**15
    for _ in range(1999):
        precision.update(is_finite=True)
    assert precision.loss_scale == 2**15
    precision.update(is_finite=True)
    assert precision.loss_scale == 2**16
    assert precision.report() == {"loss_scale": 2**16, "steps_skipped_by_overflow": 1}


def test_the_scale_keeps_within_bounds() -> None:
    precision = Precision("fp16_mixed")
    for _ in range(100):
        precision.update(is_finite=False)
    assert precision.loss_scale == 1
    for _ in range(30 * 2000):
        precision.update(is_finite=True)
    assert precision.loss_scale == 2**24


def test_a_run_goes_on_with_the_scale_and_the_count() -> None:
    first, second = Precision("fp16_mixed"), Precision("fp16_mixed")
    first.update(is_finite=False)
    for _ in range(1500):
        first.update(is_finite=True)
    second.load_state(first.state())
    for precision in (first, second):
        for _ in range(500):
            precision.update(is_finite=True)
    assert first.report() == second.report() == {"loss_scale": 2**16, "steps_skipped_by_overflow": 1}


def test_the_state_of_something_else_is_refused() -> None:
    state = {"other": Precision("fp16_mixed").state()["loss_scale"]}
    with pytest.raises(CheckpointError, match="other"):
        Precision("fp16_mixed").load_state(state)


class Rotation(torch.nn.Module):
    """Of positions, by frequencies that are no parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("frequencies", 0.7 ** torch.arange(4), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + torch.cos(torch.arange(x.shape[1])[:, None] * self.frequencies)


def test_frequencies_keep_their_digits_in_mixed_precision() -> None:
    model = torch.nn.Sequential(Rotation(), torch.nn.Linear(4, 4))
    before = model[0].frequencies.clone()
    expected = Rotation()(torch.zeros(1, 4000, 4))
    seen: list[torch.Tensor] = []
    model[1].register_forward_pre_hook(lambda _, given: seen.append(given[0]))
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=hpctrain.Group(Solo()), precision="bf16_mixed")
    model(torch.zeros(1, 4000, 4, dtype=torch.bfloat16)).sum().backward()
    assert seen[0].dtype == torch.bfloat16
    torch.testing.assert_close(seen[0].float(), expected, rtol=0, atol=0.01)
    hpctrain.close(model)
    torch.testing.assert_close(model[0].frequencies, before, rtol=0, atol=0)
    assert model[0](torch.zeros(1, 9, 4)).dtype == torch.float32


class Rotated(torch.nn.Module):
    """Its rotations stand in a list, which is never called itself."""

    def __init__(self) -> None:
        super().__init__()
        self.rotations = torch.nn.ModuleList([Rotation(), Rotation()])
        self.last = torch.nn.Linear(4, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for rotation in self.rotations:
            x = rotation(x)
        return self.last(x)


def test_constants_in_a_list_of_layers_are_used_in_mixed_precision() -> None:
    model = Rotated()
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=hpctrain.Group(Solo()), precision="bf16_mixed")
    assert model(torch.zeros(1, 9, 4, dtype=torch.bfloat16)).dtype == torch.bfloat16


@pytest.mark.parametrize(
    "settings", [{"accumulate_batches": 65, "read_gradients": False}, {"accumulate_batches": 65}, {}], ids=str
)
def test_gradients_of_many_passes_are_added_up_in_float32(settings: dict[str, Any]) -> None:
    """256 and 64 times 1. In bfloat16, 256 and 1 are 256."""
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    group = hpctrain.Group(Solo())
    hpctrain.distribute(model, optimizer, group=group, precision="bf16_mixed", **settings)
    for _ in range(2):
        optimizer.zero_grad()
        for size in (256, *[1] * 64):
            model(torch.full((1, 4), size, dtype=torch.bfloat16)).sum().backward()
        optimizer.step()
    hpctrain.close(model)
    assert model.weight.tolist() == [[-640.0] * 4]


def test_a_loop_may_replace_gradients_that_are_not_finite_between_passes() -> None:
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    hpctrain.distribute(model, optimizer, group=hpctrain.Group(Solo()), precision="bf16_mixed")
    for size in (1, float("nan"), 1):
        model(torch.full((1, 4), size, dtype=torch.bfloat16)).sum().backward()
        model.weight.grad.nan_to_num_(0.5)
    optimizer.step()
    hpctrain.close(model)
    assert model.weight.tolist() == [[-1.5] * 4]


def test_so_are_those_of_a_stage_whose_ranks_share_gradients_out() -> None:
    buffers: dict[int, torch.Tensor] = {}

    class Opened:
        last_for_step = True

        def open(self, number: int, like: torch.Tensor) -> torch.Tensor:
            return buffers.setdefault(number, like.new_zeros(4))

    parameter = torch.nn.Parameter(torch.zeros(4, dtype=torch.bfloat16))
    place = ParameterPlace(parameter, 0, 0, 4)
    gradients = GradientsOfStep([place], Opened())
    for size in (256, *[1] * 64):
        (parameter * size).sum().backward()
        gradients.move([place])
    assert gradients.collect() == [True]
    assert buffers[0].tolist() == [320.0] * 4


def compressed(precision: str, num_good: int = 0) -> tuple[torch.nn.Module, Synchronizer]:
    """A layer of which a tenth of the gradients is sent in each step."""
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    settings = load_parallel({"compression": "random_k", "compression_ratio": 0.1})
    plan = Plan.build(hpctrain.Group(Solo()), model, optimizer, settings, precision=precision)
    plan.precision.load_state({"loss_scale": np.array([2.0**10, num_good, 0])})
    return model, Synchronizer(plan, model, optimizer, read_gradients=False, clip_norm=0.0, warn=pytest.fail)


def train(model: torch.nn.Module, synchronizer: Synchronizer, steps: range) -> torch.Tensor:
    """The weights after them."""
    (optimizer,), kind = synchronizer.optimizers, next(model.parameters()).dtype
    for step in steps:
        optimizer.zero_grad()
        loss = model(torch.full((4, 8), 0.5 + step / 8, dtype=kind)).float().square().mean()
        (loss * synchronizer.plan.precision.loss_scale).backward()
        optimizer.step()
    return next(model.parameters()).detach().float().clone()


def test_what_compression_owes_is_scaled_with_the_loss() -> None:
    """So weights do not depend on when the scale is doubled, and a run may go on without one."""
    model, synchronizer = compressed("fp16_mixed")
    expected = train(model, synchronizer, range(6))
    torch.testing.assert_close(train(*compressed("fp16_mixed", 1997), range(6)), expected, rtol=1e-3, atol=1e-4)
    model, before = compressed("fp16_mixed")
    train(model, before, range(3))
    model, synchronizer = compressed("full")
    with before.state.full_state() as segments:
        synchronizer.state.load_full_state(WholeState(before.plan.world, segments))
    synchronizer.plan.load_state(before.plan.state())
    torch.testing.assert_close(train(model, synchronizer, range(3, 6)), expected, rtol=1e-2, atol=1e-3)
