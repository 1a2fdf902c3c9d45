"""Ranks whose backward passes differ launch in one order, and get the gradients of one process.

On the emulator, launches block and their order is enforced. Over Gloo, ranks compare the order themselves.
"""

from __future__ import annotations

import random
import sys
from contextlib import ExitStack, closing, nullcontext
from functools import partial

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import hpctrain
import hpctrain.compat.horovod as hvd
from hpctrain.collectives.device.torch_backend import TorchGloo, TorchNccl
from hpctrain.compat.torch_distributed import torch_rendezvous
from hpctrain.parallel.data.gradient_sync import device_bucket_queue
from hpctrain.parallel.registry import synchronizer_of

pytestmark = [pytest.mark.filterwarnings("ignore:no gradient of"), pytest.mark.mpi(min_size=2)]
NUM_LAYERS = 4


@pytest.fixture(autouse=True)
def launches(group, device, monkeypatch):
    """The communicator of each collective of this rank."""
    names = []
    backend = TorchGloo if device.type == "cpu" else TorchNccl
    start = backend._start
    monkeypatch.setattr(backend, "_start", lambda self, *given: names.append(self._name) or start(self, *given))
    emulator = sys.modules.get("cuda_emulator")
    with emulator.nccl.blocking_launches() if emulator else nullcontext():
        yield names
    for other in group.comm.gather_objects(names):
        common = {*names} & {*other}
        assert [name for name in names if name in common] == [name for name in other if name in common]


def layers(device):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(5, 5, bias=False) for _ in range(NUM_LAYERS))).to(device, torch.float64)


def distribute(model, group, **settings):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return hpctrain.distribute(model, optimizer, group=group, **{"bucket_bytes": 200, **settings})[1]


def loss_of(path, device, rank):
    """`path` has layers, and functions that backward calls at their place."""
    x = torch.linspace(-1, 1 + rank, 5, dtype=torch.float64).to(device).requires_grad_()
    for part in path:
        if isinstance(part, nn.Module):
            x = part(x).tanh()
        else:
            x = x.clone()
            x.register_hook(lambda _, call=part: (call(), None)[1])
    return x.square().sum()


def random_path(model, call, rank, number):
    """Ranks make equally many calls, between other layers. The first passes have none."""
    generator = random.Random(100 * number + rank)
    path = [layer for layer in model if generator.random() < 0.85] or [model[0]]
    if generator.random() < 0.3:
        generator.shuffle(path)
    for _ in range(0 if number < 2 else number % 4):
        path.insert(generator.randint(0, len(path)), call)
    return path


def assert_same_weights(model, alone):
    torch.testing.assert_close(*([weights.detach().cpu() for weights in one.parameters()] for one in (model, alone)))


def compare_with_one_process(group, device, call, path=random_path, num_models=1, clears=True, **settings):
    model, alone = layers(device), layers(device)
    models = [model[start::num_models] for start in range(num_models)]
    optimizers = [*(distribute(one, group, **settings) for one in models), torch.optim.SGD(alone.parameters(), 0.1)]
    num_passes = settings.get("accumulate_batches", 1)
    for step in range(8):
        for number in range(step * num_passes, (step + 1) * num_passes):
            loss_of(path(model, call, group.rank, number), device, group.rank).backward()
            for rank in range(group.size):
                (loss_of(path(alone, bool, rank, number), device, rank) / group.size).backward()
        for optimizer in optimizers:
            optimizer.step()
            if clears:
                optimizer.zero_grad(set_to_none=step % 2 == 0)
    for one in models:
        hpctrain.close(one)
    assert_same_weights(model, alone)


def device_sum(group, device):
    return lambda: group.all_reduce(torch.ones(1, device=device))


SETTINGS = [
    {},
    {"read_gradients": False, "accumulate_batches": 2},
    {"shard": "optimizer"},
    {"shard": "optimizer", "read_gradients": False},
    {"shard": "gradients"},
    {"shard": "gradients", "accumulate_batches": 2},
]


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
def test_collectives_at_changing_places_of_backward(group, device, settings):
    compare_with_one_process(group, device, device_sum(group, device), **settings)


@pytest.mark.parametrize("shard", ["none", "gradients"])
def test_late_buckets_leave_the_gradients_of_earlier_steps(group, device, shard):
    compare_with_one_process(group, device, device_sum(group, device), clears=False, shard=shard)


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("shard", ["optimizer", "gradients"])
def test_hybrid_groups(group, device, shard):
    settings = {"shard": shard, "shard_group": 2, "read_gradients": False}
    compare_with_one_process(group, device, device_sum(group, device), **settings)


@pytest.mark.parametrize("kind", ["host", "objects", "subgroup", "horovod", "torch.distributed"])
@pytest.mark.slow
def test_other_kinds_of_calls(group, device, monkeypatch, kind):
    values = torch.zeros(1, device=device)
    with ExitStack() as stack:
        if kind == "host":
            call = partial(group.all_reduce, np.zeros(1))
        elif kind == "objects":
            call = partial(group.comm.gather_objects, None)
        elif kind == "subgroup":
            call = device_sum(stack.enter_context(closing(group.split(group.rank // 2))), device)
        elif kind == "horovod":
            hvd.init(comm=group)
            stack.callback(hvd.shutdown)
            call = partial(hvd.allreduce, values)
        else:
            monkeypatch.setattr(torch_rendezvous, "joined", lambda: group)
            dist.init_process_group("hpctrain", store=dist.HashStore(), rank=group.rank, world_size=group.size)
            stack.callback(dist.destroy_process_group)
            call = partial(dist.all_reduce, values)
        compare_with_one_process(group, device, call)


@pytest.mark.parametrize("last", [(2, 3), (3, 2)], ids=str)
@pytest.mark.parametrize("settings", [{}, {"read_gradients": False}, {"shard": "gradients"}], ids=str)
@pytest.mark.slow
def test_two_models_in_one_pass(group, device, settings, last):
    def path(model, call, rank, number):
        return [*random_path(model[:2], call, rank, number), *(model[index] for index in last)]

    compare_with_one_process(group, device, device_sum(group, device), path, num_models=2, **settings)


class TwoHeads(nn.Module):
    def __init__(self, norm):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4), norm(4))
        self.head = nn.Linear(4, 4)
        self.extra = nn.Linear(4, 4)

    def forward(self, x, has_extra=True):
        return self.heads(self.body(x), has_extra)

    def heads(self, x, has_extra):
        return self.head(x) + self.extra(x) if has_extra else self.head(x)


@pytest.mark.parametrize("shard", ["none", "gradients"])
@pytest.mark.parametrize("precision", ["full", "bf16_mixed"])
def test_sync_batch_norm_and_a_head_that_a_rank_stops_using(group, device, shard, precision):
    model, alone = TwoHeads(nn.SyncBatchNorm).to(device), TwoHeads(nn.BatchNorm1d).to(device)
    inputs = torch.randn(group.size, 6, 4).to(device)
    optimizer = distribute(model, group, shard=shard, precision=precision, bucket_bytes=40)
    optimizer.param_groups[0]["lr"] = 0.0
    for step in range(5):
        have_extra = [step < 3 or rank == 0 for rank in range(group.size)]
        optimizer.zero_grad()
        alone.zero_grad()
        model(inputs[group.rank], have_extra[group.rank]).float().square().mean().backward()
        hidden = alone.body(inputs.flatten(0, 1)).chunk(group.size)
        torch.stack([*map(alone.heads, hidden, have_extra)]).square().mean().backward()
        gradients = [torch.cat([p.grad.clone().float().flatten() for p in one.parameters()]) for one in (model, alone)]
        assert (gradients[0] - gradients[1]).norm() < gradients[1].norm() * (1e-5 if precision == "full" else 0.05)
        optimizer.step()
    hpctrain.close(model)


def buckets_before_each_call(model, optimizer, device, call):
    """Make a step with a call before each layer. Returns how many buckets had started at each, and in the end."""
    transport = synchronizer_of(model, "").plan.transport
    before, numbers = transport.num_collectives, []

    def count():
        call()
        numbers.append(transport.num_collectives - before)

    optimizer.zero_grad()
    loss_of([part for layer in model for part in (count, layer)], device, 0).backward()
    optimizer.step()
    return [*numbers, transport.num_collectives - before]


@pytest.mark.parametrize("shard", ["none", "gradients"])
def test_buckets_overlap_backward_beside_collectives_and_after_them(group, device, monkeypatch, shard):
    monkeypatch.setattr(device_bucket_queue, "_PASSES_REMEMBERED", 3)
    model = layers(device)
    optimizer = distribute(model, group, shard=shard)
    for call, num_steps in ((device_sum(group, device), 3), (bool, 4)):
        numbers = [buckets_before_each_call(model, optimizer, device, call) for _ in range(num_steps)]
        assert numbers[-1] == [1, 2, 3, 4, 4]
    hpctrain.close(model)


def test_passes_without_gradients_of_the_model_send_nothing(group, device):
    model, other = layers(device), layers(device)
    buckets_before_each_call(model, distribute(model, group), device, bool)
    transport, call = synchronizer_of(model, "").plan.transport, device_sum(group, device)
    before = transport.num_collectives
    torch.autograd.grad(loss_of([*model, call], device, 0), [*model.parameters()])
    loss_of([*other, call], device, 0).backward()
    assert transport.num_collectives == before
    hpctrain.close(model)


class Images(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.Tanh(), nn.Conv2d(4, 4, 3, padding=1))
        self.extra = nn.Sequential(nn.Conv2d(4, 4, 3, padding=1), nn.Tanh(), nn.Conv2d(4, 4, 3, padding=1))
        self.has_extra = True
        self.call = bool

    def forward(self, x):
        x = self.body(x)
        if x.requires_grad:
            x.grad_fn.register_hook(lambda *_: (self.call(), None)[1])
        return self.extra(x) if self.has_extra else x


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("has_calls", [False, True])
@pytest.mark.parametrize("axis", ["tensor", "domain"])
def test_replicas_that_use_different_split_layers(group, device, axis, has_calls):
    def losses(outputs, _):
        return outputs.square().mean((1, 2, 3))

    model, alone = Images().to(device, torch.float64), Images().double()
    inputs, single_optimizer = torch.randn(2, 2, 2, 6, 6).double(), torch.optim.SGD(alone.parameters(), 0.1)
    replica = group.rank // 2
    batch = inputs[replica].to(device)
    settings = {axis: 2}
    if axis == "tensor":
        settings["placements"] = {"*.0": hpctrain.column(), "*.2": hpctrain.row()}
    optimizer = distribute(model, group, example_inputs=(batch,), **settings)
    if has_calls:
        model.call = device_sum(group, device)
    for step in range(5):
        model.has_extra = step < 3 or replica == 0
        hpctrain.forward_backward(model, losses, batch, batch)
        for number in range(2):
            alone.has_extra = step < 3 or number == 0
            (losses(alone(inputs[number]), None).mean() / 2).backward()
        for one in (optimizer, single_optimizer):
            one.step()
            one.zero_grad()
    hpctrain.close(model)
    assert_same_weights(model, alone)
