"""Blocks with state have the same gradients with and without recomputation."""

from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from hpctrain.parallel.torch_activation_checkpointing import recompute_activations


class Mode:
    def __init__(self):
        self.name = "double"


MODE = Mode()


def identity(block, context):
    return 2 if context.mode is MODE else 1


def key_in_a_changed_argument(block, context):
    context.factors.append(context.factors[-1] + 0.5)
    return {MODE: context.factors[-1]}[context.mode]


def generator_as_argument(block, context):
    return torch.rand((), generator=context.generator)


def generator_of_numpy(block, context):
    return block.generator.random()


def tensor_that_is_no_buffer(block, context):
    block.factor += 0.1
    return block.factor.clone()


def weights_scaled_once(block, context):
    if not block.is_ready:
        block.linear.weight.data.mul_(0.5)
        block.is_ready = True
    return 1


def hook_added_in_the_second_call(block, context):
    if block.num_calls == 1:
        block.linear.weight.register_hook(lambda gradient: gradient / 10)
    block.num_calls += 1
    return 1


class Block(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.linear, self.habit = nn.Linear(4, 4), habit
        self.is_ready, self.num_calls, self.factor, self.generator = False, 0, torch.ones(()), np.random.default_rng(1)

    def forward(self, x, context):
        return x + (self.habit(self, context) * self.linear(x)).tanh()


@pytest.mark.parametrize(
    "habit",
    [
        identity,
        key_in_a_changed_argument,
        generator_as_argument,
        generator_of_numpy,
        tensor_that_is_no_buffer,
        weights_scaled_once,
        hook_added_in_the_second_call,
    ],
)
def test_recomputation_changes_no_gradient(habit):
    def gradients(recomputes):
        torch.manual_seed(0)
        blocks = nn.ModuleList(Block(habit) for _ in range(3))
        if recomputes:
            recompute_activations(blocks)
        context = SimpleNamespace(mode=MODE, factors=deque([1.0]), generator=torch.Generator().manual_seed(2))
        for _ in range(3):
            x = torch.randn(2, 4)
            for block in blocks:
                x = block(x, context)
            x.sum().backward()
        return [weight.grad.tolist() for weight in blocks.parameters()]

    assert gradients(recomputes=True) == gradients(recomputes=False)


def shrink_if_pending(block, _):
    if not block.is_ready:
        with torch.no_grad():
            block.linear.weight.mul_(0.9)
        block.is_ready = True
    return 1


def shrink_through_data(block, _):
    if block.factor:
        block.linear.weight.data.mul_(0.9)
        block.factor.data.zero_()
    return 1


@pytest.mark.parametrize(("habit", "trains"), [(shrink_if_pending, True), (shrink_through_data, False)])
def test_weights_change_once_each_time_that_a_loop_raises_a_flag(habit, trains):
    def weights(recomputes):
        torch.manual_seed(0)
        blocks = nn.ModuleList(Block(habit) for _ in range(2)).train(trains)
        if recomputes:
            recompute_activations(blocks)
        for _ in range(3):
            for block in blocks:
                block.is_ready, block.factor = False, torch.ones(())
            blocks[1](blocks[0](torch.randn(2, 4), None), None).sum().backward()
        return [weight.tolist() for weight in blocks.parameters()]

    assert weights(recomputes=True) == weights(recomputes=False)


def shrink_by_pending_buffer(block, _):
    block.rate = len(block.pending) ** -0.5
    if block.pending.any():
        block.linear.weight.data.mul_(0.9)
        block.pending.data.zero_()
    return 1


def test_a_flag_of_several_elements_may_be_cleared_through_data():
    def weights(recomputes):
        torch.manual_seed(0)
        blocks = nn.ModuleList(Block(shrink_by_pending_buffer) for _ in range(2))
        for block in blocks:
            block.rate = 0.0
            block.register_buffer("pending", torch.zeros(4))
        if recomputes:
            recompute_activations(blocks)
        for step in range(4):
            for block in blocks:
                block.pending.fill_(step == 2)
            blocks[1](blocks[0](torch.randn(2, 4), None), None).sum().backward()
        return [weight.tolist() for weight in blocks.parameters()]

    assert weights(recomputes=True) == weights(recomputes=False)


def move_through_data(codebook, step):
    codebook.weight.data.add_(step)


def move_without_gradients(codebook, step):
    with torch.no_grad():
        codebook.weight.add_(step)


def move_by_assignment(codebook, step):
    codebook.weight = nn.Parameter(codebook.weight + step, requires_grad=False)


class Quantizer(nn.Module):
    def __init__(self, move, num_codes, first_move):
        super().__init__()
        self.linear, self.codebook = nn.Linear(4, 4), nn.Embedding(num_codes, 4).requires_grad_(False)
        self.move, self.first_move, self.num_calls = move, first_move, 0

    def forward(self, x):
        codes = self.codebook(torch.arange(2))
        if self.num_calls >= self.first_move:
            self.move(self.codebook, x.detach().mean(0))
        self.num_calls += 1
        return (self.linear(x) * codes).tanh()


@pytest.mark.parametrize(("num_codes", "first_move"), [(2, 0), (2, 2), (2**17, 0)])
@pytest.mark.parametrize("move", [move_through_data, move_without_gradients, move_by_assignment])
def test_a_frozen_codebook_moves_once_in_each_call(move, num_codes, first_move):
    def results(recomputes):
        torch.manual_seed(0)
        blocks = nn.ModuleList(Quantizer(move, num_codes, first_move) for _ in range(2))
        if recomputes:
            recompute_activations(blocks)
        for _ in range(4):
            blocks[1](blocks[0](torch.randn(2, 4))).sum().backward()
        return [(block.codebook.weight[:2].tolist(), block.linear.weight.grad.tolist()) for block in blocks]

    assert results(recomputes=True) == results(recomputes=False)


@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize("num_codes", [2, 2**17])
def test_frozen_weights_that_stay_are_recomputed_without_a_copy(num_codes, trains):
    seen = set()
    block = Quantizer(lambda codebook, _: seen.add(codebook.weight), num_codes, 0).train(trains)
    recompute_activations(nn.ModuleList([block]))
    for _ in range(2):
        block(torch.randn(2, 4)).sum().backward()
    assert seen == {block.codebook.weight}


CALIBRATED = set()
GUARDS = {
    "None": (lambda block: block.std is None, lambda block: setattr(block, "std", torch.ones(4))),
    "missing": (lambda block: not hasattr(block, "mean"), lambda block: setattr(block, "mean", 0.0)),
    "empty buffer": (lambda block: block.peak is None, lambda block: setattr(block, "peak", torch.ones(4))),
    "string": (lambda block: block.phase == "new", lambda block: setattr(block, "phase", "ready")),
    "list": (lambda block: not block.seen, lambda block: block.seen.append(1)),
    "object": (lambda block: not block.state.is_ready, lambda block: setattr(block.state, "is_ready", True)),
    "global": (lambda block: True, CALIBRATED.add),
    "flag": (lambda block: not block.is_ready, lambda block: setattr(block, "is_ready", True)),
    "flag and None": (lambda block: not block.is_ready, lambda block: vars(block).update(is_ready=True, std=1.0)),
}


class Calibrated(nn.Module):
    def __init__(self, guard, through_data):
        super().__init__()
        self.linear, self.scale = nn.Linear(4, 4), nn.Parameter(torch.ones(4), requires_grad=False)
        self.std, self.phase, self.seen, self.is_ready = None, "new", [], False
        self.state, self.guard, self.through_data = SimpleNamespace(is_ready=False), guard, through_data
        self.register_buffer("peak", None)

    def forward(self, x):
        is_new, note = GUARDS[self.guard]
        h = self.linear(x)
        if is_new(self) and self not in CALIBRATED:
            (self.scale.data if self.through_data else self.scale).div_(h.detach().std(0))
            note(self)
        return (h * self.scale).tanh()


@pytest.mark.parametrize("through_data", [False, True])
@pytest.mark.parametrize("guard", GUARDS)
def test_a_frozen_parameter_is_calibrated_once(guard, through_data):
    def results(recomputes):
        torch.manual_seed(0)
        blocks = nn.ModuleList(Calibrated(guard, through_data) for _ in range(2))
        if recomputes:
            recompute_activations(blocks)
        for _ in range(3):
            blocks[1](blocks[0](torch.randn(8, 4))).sum().backward()
            blocks[0].std = None  # to calibrate again
        return [(block.scale.tolist(), block.linear.weight.grad.tolist()) for block in blocks]

    assert results(recomputes=True) == results(recomputes=False)


FIRST_CALL_GUARDS = {
    "tensor": (lambda block: not block.tensor.any(), lambda block: setattr(block, "tensor", torch.ones(4))),
    "tensor in place": (lambda block: not block.tensor.any(), lambda block: block.tensor.fill_(1)),
    "array": (lambda block: np.isnan(block.array).all(), lambda block: block.array.fill(1)),
    "item": (lambda block: not block.done[0], lambda block: block.done.__setitem__(0, True)),
    "shorter list": (lambda block: "scale" in block.to_do, lambda block: block.to_do.remove("scale")),
    "nested": (lambda block: not block.config["scale"]["done"], lambda block: block.config["scale"].update(done=1)),
    "hook": (lambda block: False, None),
}


class CalibratedAtFirst(nn.Module):
    def __init__(self, guard):
        super().__init__()
        self.linear, self.scale = nn.Linear(4, 4), nn.Parameter(torch.ones(4), requires_grad=False)
        self.tensor, self.array, self.guard = torch.zeros(4), np.full(4, np.nan), guard
        self.done, self.to_do, self.config = [False], ["scale", "shift"], {"scale": {"done": 0}}
        if guard == "hook":

            def calibrate(_, inputs):
                self.scale.div_(inputs[0].detach().std(0))
                hook.remove()

            hook = self.linear.register_forward_pre_hook(calibrate)

    def forward(self, x):
        is_new, note = FIRST_CALL_GUARDS[self.guard]
        h = self.linear(x)
        if is_new(self):
            self.scale.div_(h.detach().std(0))
            note(self)
        return (h * self.scale).tanh()


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("guard", FIRST_CALL_GUARDS)
def test_any_change_of_a_block_shows_a_calibration_in_its_first_call(guard):
    def results(recomputes):
        torch.manual_seed(0)
        block = CalibratedAtFirst(guard)
        if recomputes:
            recompute_activations(nn.ModuleList([block]))
        for _ in range(2):
            block(torch.randn(8, 4)).sum().backward()
        return block.scale.tolist(), block.linear.weight.grad.tolist()

    assert results(recomputes=True) == results(recomputes=False)


def test_an_update_in_each_call_that_was_taken_for_a_calibration_warns():
    class Averaging(CalibratedAtFirst):
        def forward(self, x):
            h = self.linear(x) * self.scale.clone()
            self.scale.mul_(0.9)
            self.tensor = h.detach().mean(0)
            return h.tanh()

    block = Averaging("tensor")
    recompute_activations(nn.ModuleList([block]))
    block(torch.randn(8, 4)).sum().backward()
    with pytest.warns(UserWarning, match="gradients of that one step are wrong"):
        block(torch.randn(8, 4)).sum().backward()
    assert block.scale.tolist() == pytest.approx([0.81] * 4)
