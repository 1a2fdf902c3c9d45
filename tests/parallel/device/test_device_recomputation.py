"""Recomputed blocks give the same bits and save memory, however they are called or nested."""

import random
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from architectures.models import ARCHITECTURES
from torch import nn

from hpctrain.errors import ModelError
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.torch_support.torch_model_blocks import have_blocks_run
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.train.tasks.torch_task_model import seeded

pytestmark = [pytest.mark.on_gpu, pytest.mark.most_ranks(1)]


def check_same_bits(build, inputs, device):
    def two_passes(recomputes):
        model = build().to(device).train()
        if recomputes:
            recompute_activations(model)
        torch.cuda.manual_seed(0)
        for _ in range(2):
            outputs = call_with(model, each_tensor(inputs, lambda x: x.to(device)))
            next(tensors_in(outputs)).square().sum().backward()
        assert have_blocks_run("checkpoint_activations", model) == recomputes
        draws = torch.rand(1, device=device), torch.tensor([random.random(), np.random.rand()])
        return each_tensor([[p.grad for p in model.parameters()], [*model.buffers()], draws], torch.Tensor.cpu)

    build()  # the import of a library may draw numbers
    expected = seeded(0, lambda: two_passes(recomputes=False))
    torch.testing.assert_close(seeded(0, lambda: two_passes(recomputes=True)), expected, rtol=0, atol=0)


def mlp(width=16):
    return nn.Sequential(nn.Linear(8, width), nn.GELU(), nn.Dropout(0.3), nn.Linear(width, 8))


class Block(nn.Module):
    """It draws from four generators, and changes a number, small buffers and a large one."""

    def __init__(self):
        super().__init__()
        self.mlp, self.normed = mlp(), nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))
        self.generator, self.num_calls = torch.Generator().manual_seed(1), 0
        self.codes, self.table = nn.Buffer(torch.zeros(2**19)), nn.Buffer(torch.ones(2**19))

    def forward(self, x, read=lambda x: x, debug=1):
        self.num_calls += 1
        self.codes.data.add_(0.1)
        shift = random.random() + np.random.rand() + torch.rand(1, generator=self.generator).item() + self.num_calls
        return (self.normed(self.mlp(read(x))) + self.codes[0] + self.table[0] + shift * debug).sin()


class Stack(nn.Module):
    def __init__(self, blocks, call=lambda block, x: block(x)):
        super().__init__()
        self.blocks, self.call = blocks, call

    def forward(self, x):
        for block in self.blocks.children():
            x = self.call(block, x)
        return x


def in_evaluation_mode(block, x):
    x = block.eval()(x)
    block.train()
    return x


def in_autocast(block, x):
    with torch.autocast("cuda", torch.bfloat16):
        return block(SimpleNamespace(x=x), lambda state: state.x)


CALLS = {
    "by_name": lambda block, x: block(x=x, debug=2),
    "forward": lambda block, x: block.forward(x),
    "dict": lambda block, x: block(x={"x": x}, read=lambda state: state.pop("x")),
    "object": lambda block, x: block(SimpleNamespace(skips=[x * 2, x]), lambda state: state.skips.pop()),
    "twice": lambda block, x: block(block(x)),
    "other_mode": in_evaluation_mode,
    "autocast": in_autocast,
}


@pytest.mark.parametrize("call", CALLS)
def test_a_block_repeats_its_first_call(device, call):
    check_same_bits(lambda: Stack(nn.ModuleList([Block(), Block()]), CALLS[call]), torch.randn(4, 8), device)


def test_an_input_that_was_changed_in_place_is_refused(device):
    model = Stack(nn.ModuleList([Block()]), lambda block, x: block([x], lambda inputs: inputs[0].add_(1))).to(device)
    recompute_activations(model)
    with pytest.raises(ModelError, match="changed in place"):
        model(torch.ones(2, 8, device=device)).sum().backward()


class WithState(nn.Module):
    """It has buffers of all sizes and appends to a cache. `change` gets it in each call."""

    def __init__(self, change):
        super().__init__()
        self.mlp, self.change, self.num_calls = mlp(), change, 0
        self.mean, self.table, self.count = (nn.Buffer(torch.ones(size)) for size in (8, 2**20, 1))

    def forward(self, x, cache):
        self.change(self)
        cache.append(x.detach())
        return self.mlp(x - self.mean) * self.table[:8]


CHANGES = {
    "nothing": lambda block: None,
    "same_float": lambda block: setattr(block, "scale", len(block.mean) ** -0.5),
    "counter": lambda block: setattr(block, "num_calls", block.num_calls + 1),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_the_host_does_not_wait_after_the_first_step(device, emulator, change, trains, dtype):
    model = Stack(nn.ModuleList([WithState(CHANGES[change])]), lambda block, x: block(x, cache=[]))
    recompute_activations(model.to(device, dtype).train(trains).requires_grad_(trains))
    x = torch.ones(2, 8, device=device, dtype=dtype, requires_grad=True)
    model(x).sum().backward()
    with emulator.counted() as steps:
        for _ in range(3):
            model(x).sum().backward()
    assert steps.host_waits == 0, steps.waits
    if change != "counter":  # the emulator never lags, so it counts no wait for a copy that is read later
        assert steps.bytes_to_host == 0


def scale_by_number(block):
    block.num_calls += 1
    if block.num_calls == 2:
        block.mlp[0].weight.data.mul_(0.5)


def scale_by_buffer(block):
    if block.count.add_(1) == 3:
        block.mlp[0].weight.data.mul_(0.5)


@pytest.mark.parametrize(("change", "trains"), [(scale_by_number, True), (scale_by_buffer, False)])
def test_a_later_call_changes_weights_only_once(device, change, trains):
    def build():
        return Stack(nn.ModuleList([WithState(change)]), lambda block, x: block.train(trains)(x, cache=[]))

    check_same_bits(build, torch.randn(4, 8), device)


def test_plain_chains_keep_their_own_forward_and_repeated_layers(device):
    class Residual(nn.Sequential):
        def forward(self, x):
            return x + super().forward(x)

    def build():
        relu = nn.LeakyReLU(inplace=True)
        chain = nn.Sequential(*(layer for _ in range(5) for layer in (nn.Linear(8, 8), relu)))
        return Stack(nn.ModuleDict({"chain": chain, "residual": Residual(*mlp())}))

    check_same_bits(build, torch.randn(4, 8), device)


NESTINGS = {
    "pairs": lambda blocks: Stack(
        nn.ModuleList(map(nn.ModuleList, zip(blocks[::2], blocks[1::2], strict=True))),
        lambda pair, x: pair[1](pair[0](x)),
    ),
    "dict": lambda blocks: Stack(nn.ModuleDict({str(number): block for number, block in enumerate(blocks)})),
    "trunk": lambda blocks: nn.Sequential(nn.Linear(8, 8), nn.Sequential(*blocks)),
    "halves": lambda blocks: nn.Sequential(Stack(nn.ModuleList(blocks[:6])), Stack(nn.ModuleList(blocks[6:]))),
}


@pytest.mark.parametrize("nesting", NESTINGS)
def test_nested_blocks_save_memory(device, nesting):
    def peak(model):
        before = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        model(torch.ones(512, 8, device=device)).sum().backward()
        return torch.cuda.max_memory_allocated() - before

    stored = NESTINGS[nesting]([mlp(128) for _ in range(12)]).to(device)
    recomputed = deepcopy(stored)
    recompute_activations(recomputed)
    assert peak(recomputed) < peak(stored) / 4


QUICK = {"Llama", "BERT"}
NAMES = [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in ARCHITECTURES]


@pytest.mark.parametrize("name", NAMES)
def test_an_architecture_has_the_same_gradients_with_dropout_and_its_cache(device, name):
    def build():
        model = ARCHITECTURES[name].build()
        for layer in model.modules():
            for key, value in vars(layer).items():
                if isinstance(value, float) and ("dropout" in key or key in ("p", "drop_prob")):
                    setattr(layer, key, 0.2)
            if isinstance(layer, nn.Linear | nn.Conv1d | nn.Conv3d):  # some architectures have no dropout
                layer.register_forward_hook(lambda _, __, outputs: nn.functional.dropout(outputs, 0.1))
        if ARCHITECTURES[name].library == "transformers":
            model.config.use_cache = True
        return model

    check_same_bits(build, ARCHITECTURES[name].inputs(2, 1), device)
