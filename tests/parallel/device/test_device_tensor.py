"""What tensor parallelism costs on a transport: bytes, meetings of the hosts, and compiled graphs."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import column, row
from hpctrain.errors import ModelError

pytestmark = pytest.mark.mpi(min_size=2)
WIDTH, TOKENS = 12, 512
PLACEMENTS = {"blocks.*.0": column(), "blocks.*.2": row(), "head": column(gather=True)}


class Net(nn.Module):
    def __init__(self, depth, classes=24):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, classes)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, 24), nn.Tanh(), nn.Linear(24, WIDTH)) for _ in range(depth)
        )
        self.recomputes = False

    def forward(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = x + (checkpoint(block, x, use_reentrant=False) if self.recomputes else block(x))
        return self.head(x)


def distribute(model, group, device):
    x = torch.randn(TOKENS, WIDTH).to(device)
    optimizer = torch.optim.SGD([p for p in model.to(device).parameters() if p.requires_grad], 0.1)
    hpctrain.distribute(
        model, optimizer, group=group, tensor=group.size, placements=PLACEMENTS, example_inputs=(x[:4],)
    )
    return x, optimizer


def tensor_group(model):
    return model.head.weight._cut.group


def test_a_steady_step_sends_16_bits_and_hosts_meet_as_often_at_any_depth(group, device):
    meetings = []
    for depth in (1, 4):
        model = Net(depth)
        x, optimizer = distribute(model, group, device)
        calls = tensor_group(model).calls
        for _ in range(4):
            first_call, first_byte = calls.number, calls.traffic.bytes_sent
            with torch.autocast(device.type, torch.bfloat16):
                loss = model(x).float().mean()
            loss.backward()
            optimizer.step()
        meetings.append(calls.number - first_call)
        sent = calls.traffic.bytes_sent - first_byte
        hpctrain.close(model)
        numbers = TOKENS * (2 * (2 * depth + 1) * WIDTH + 24) * (group.size - 1) / group.size
        assert sent == pytest.approx(2 * numbers, rel=0.1)
    assert meetings[0] == meetings[1] <= 12


def test_frozen_blocks_are_recomputed_and_unequal_parts_gathered(group, device):
    model = Net(2, classes=11).to(device)
    model.blocks.requires_grad_(False)
    model.recomputes = True
    whole = deepcopy(model)
    x, _ = distribute(model, group, device)
    for each in (model, whole):
        each(x).square().mean().backward()
    torch.testing.assert_close(model.first.weight.grad.clone(), whole.first.weight.grad)
    torch.testing.assert_close(model(x), whole(x))
    hpctrain.close(model)


def test_ranks_that_have_made_different_numbers_of_sums_begin_no_pass(group, device, monkeypatch):
    model = Net(1)
    x, _ = distribute(model, group, device)
    for _ in range(3):
        model(x)
    with monkeypatch.context() as patch:
        patch.setattr(type(tensor_group(model).transport(x)), "num_collectives", group.rank)
        with pytest.raises(ModelError, match=r"different points.*collective 0.*collective 1"):
            model(x)
    hpctrain.close(model)


@pytest.mark.slow
def test_compiled_blocks_train_as_one_process_also_with_shards(group):
    from hpctrain.train.engines.torch_compile import compile_in_place

    model, whole, x = Net(2), Net(2), torch.randn(8, WIDTH)
    optimizers = [torch.optim.SGD(each.parameters(), 0.1) for each in (model, whole)]
    mesh = {"tensor": 2, "shard": "parameters", "bucket_bytes": 1024} if group.size == 4 else {"tensor": group.size}
    hpctrain.distribute(model, optimizers[0], group=group, placements=PLACEMENTS, example_inputs=(x,), **mesh)
    torch.compiler.reset()
    compile_in_place([model])
    for each, optimizer in zip((model, whole), optimizers, strict=True):
        for _ in range(3):
            optimizer.zero_grad()
            each(x).square().mean().backward()
            optimizer.step()
    torch.testing.assert_close(model(x), whole(x))
    hpctrain.close(model)
