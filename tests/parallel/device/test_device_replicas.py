"""Replicas on a transport compute what one process does, and keep the safeguards of the host."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import read
from hpctrain.collectives.device.torch_backend import TorchNccl
from hpctrain.errors import ModelError
from hpctrain.job.settings import Checkpoint
from hpctrain.parallel.adapters import torch_backward
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver
from hpctrain.run.saving.model_state import ModelState
from hpctrain.torch_support.tracing.torch_snapshot import BufferSnapshot

pytestmark = pytest.mark.filterwarnings("ignore:no gradient of")


def perceptron(device: torch.device, dtype: torch.dtype = torch.float64, width: int = 7) -> nn.Sequential:
    """No size is a multiple of 16 bytes."""
    torch.manual_seed(0)
    layers = nn.Linear(5, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 3)
    return nn.Sequential(*layers).to(device, dtype)


def convolutions(device: torch.device, norm=nn.BatchNorm2d) -> nn.Sequential:
    torch.manual_seed(0)
    layers = nn.Conv2d(5, 7, 3, padding=1), norm(7), nn.Tanh(), nn.Conv2d(7, 3, 1), norm(3), nn.Conv2d(3, 3, 2)
    return nn.Sequential(*layers).to(device)


def batch(model: nn.Module, rank: int, step: int = 0, image: tuple[int, ...] = ()) -> torch.Tensor:
    generator = torch.Generator().manual_seed(100 * step + rank)
    return torch.randn(2 + rank, 5, *image, generator=generator).to(next(model.parameters()))


def sgd(model: nn.Module, **options) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, **options)


@contextmanager
def distributed(model: nn.Module, group: Group, optimizer=None, **settings) -> Iterator[torch.optim.Optimizer]:
    yield hpctrain.distribute(model, optimizer or sgd(model), group=group, **{"bucket_bytes": 200, **settings})[1]
    hpctrain.close(model)


def make_step(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()


def assert_close(found, expected, **tolerances) -> None:
    on_host = [[None if x is None else x.detach().cpu() for x in tensors] for tensors in (found, expected)]
    torch.testing.assert_close(*on_host, **tolerances)


def gradients(model: nn.Module) -> list[torch.Tensor | None]:
    return [parameter.grad for parameter in model.parameters()]


def plain_loss(model: nn.Sequential, rank: int, step: int) -> torch.Tensor:
    return model(batch(model, rank, step)).square().mean()


def loss_with_unused_layers(model: nn.Sequential, rank: int, step: int) -> torch.Tensor:
    return plain_loss(model[: (5, 3, 1)[(rank + step) % 3]], rank, step)


def loss_with_reentrant_checkpoints(model: nn.Sequential, rank: int, step: int) -> torch.Tensor:
    hidden = model[0](batch(model, rank, step))
    for _ in range(2):
        hidden = checkpoint(model[1:3], hidden, use_reentrant=True)
    return model[3:](hidden).square().mean()


@pytest.mark.many_cases
@pytest.mark.parametrize("loss", [plain_loss, loss_with_unused_layers, loss_with_reentrant_checkpoints])
@pytest.mark.parametrize(
    ("passes", "settings"),
    [
        (1, {}),
        (2, {}),
        (2, {"read_gradients": False, "accumulate_batches": 2}),
        (1, {"shard": "optimizer"}),
        (1, {"strategy": "central"}),
    ],
    ids=str,
)
def test_clipped_steps_and_norms_are_those_of_one_process(group, device, loss, passes, settings) -> None:
    model = perceptron(device, width=259)
    alone = copy.deepcopy(model)
    own_optimizer = sgd(alone)
    with distributed(model, group, clip_norm=0.05, **settings) as optimizer:
        for step in range(3):
            optimizer.zero_grad()
            own_optimizer.zero_grad()
            for number in range(passes * step, passes * (step + 1)):
                loss(model, group.rank, number).backward()
                for rank in range(group.size):
                    (loss(alone, rank, number) / group.size).backward()
            if settings.get("read_gradients", True):
                assert_close(gradients(model), gradients(alone))
            norm = float(nn.utils.clip_grad_norm_(alone.parameters(), 0.05))
            optimizer.step()
            own_optimizer.step()
            assert 0.05 < hpctrain.gradient_norm(model) == pytest.approx(norm, rel=1e-10)
    assert_close(model.parameters(), alone.parameters())


def test_ranks_start_all_buckets_before_the_loop_goes_on(group, device) -> None:
    """Also with unused parameters or no samples: otherwise a host that waits for its whole GPU would hang."""
    model, alone = perceptron(device), perceptron(device)
    with distributed(model, group, read_gradients=False) as optimizer:
        for step in range(3):
            optimizer.zero_grad()
            loss_with_unused_layers(model, group.rank, step).backward()
            synchronizer_of(model, "").plan.gradient_sync.wait_for_started()
            group.barrier()
            hpctrain.gradient_norm(model)
        optimizer.zero_grad()
        inputs = batch(model, 0)[: 0 if group.rank else 2]
        hpctrain.forward_backward(model, lambda outputs, _: outputs.square().mean(1), inputs, inputs)
        plain_loss(alone, 0, 0).backward()
        assert_close([gradient.clone() for gradient in gradients(model)], gradients(alone))


def test_two_models_with_hooks_in_one_pass_do_not_mix_their_buckets(group, device) -> None:
    models = nn.ModuleList([perceptron(device), perceptron(device)])
    alone = copy.deepcopy(models)

    def loss(pair: nn.ModuleList, rank: int, step: int) -> torch.Tensor:
        return plain_loss(pair[0], rank, step + 9) * loss_with_unused_layers(pair[1], rank, step)

    with distributed(models[0], group), distributed(models[1], group):
        for pair in (models, alone):
            pair[0][2].weight.register_hook(lambda gradient: 3 * gradient)
        for step in range(3):
            loss(models, group.rank, step).backward()
            (sum(loss(alone, rank, step) for rank in range(group.size)) / group.size).backward()
            assert_close(gradients(models), gradients(alone))
        transports = [synchronizer_of(model, "").plan.transport for model in models]
    with distributed(models[1], group):
        assert synchronizer_of(models[1], "").plan.transport is transports[0] is not transports[1]


@pytest.mark.filterwarnings("ignore:Using backward")
def test_second_derivatives_are_those_of_the_global_batch(group, device) -> None:
    model, alone = perceptron(device), perceptron(device)

    def products(module: nn.Sequential, ranks: range) -> tuple[torch.Tensor, ...]:
        module.zero_grad()
        (sum(plain_loss(module, rank, 0) for rank in ranks) / len(ranks)).backward(create_graph=True)
        return torch.autograd.grad(sum(x.square().sum() for x in gradients(module)), [*module.parameters()])

    with distributed(model, group):
        for _ in range(2):
            assert_close(products(model, range(group.rank, group.rank + 1)), products(alone, range(group.size)))


def test_16_bit_passes_are_summed_before_their_bucket_starts(group, device) -> None:
    model = nn.Linear(1, 1, bias=False).to(device)
    nn.init.zeros_(model.weight)
    terms = [256.0, 1.0, 1.0]  # in bfloat16, 256 + 1 is 256
    settings = {"precision": "bf16_mixed", "read_gradients": False, "accumulate_batches": 3}
    with distributed(model, group, torch.optim.SGD(model.parameters(), 1.0), **settings) as optimizer:
        for _ in range(2):
            optimizer.zero_grad()
            for term in terms:
                model(torch.full((1, 1), term, device=device)).sum().backward()
            optimizer.step()
    assert model.weight.item() == -2 * sum(terms)


class Buffered(nn.Linear):
    """Changes buffers in ways that torch does not count, and in others."""

    def __init__(self) -> None:
        super().__init__(3, 3)
        self.num_passes = 0
        for name, size in (("small", 3), ("replaced", 3), ("large", 70_000), ("counted", 70_000), ("mask", 900_000)):
            self.register_buffer(name, torch.zeros(size))
        self.register_buffer("constant", torch.rand(99, dtype=torch.float64))
        self.register_buffer("flags", torch.zeros(3, dtype=torch.bool))
        self.register_buffer("num_samples", torch.tensor(0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.num_passes += 1
        self.large.data.square_().add_(len(x) / 10)
        self.num_samples.data += len(x)
        self.flags.data.fill_(len(x) == 2)
        self.replaced = self.replaced + len(x)
        if self.num_passes == 2:
            self.small.data.add_(len(x))
            self.counted[1:2].add_(len(x))
        return super().forward(x)


@pytest.mark.parametrize("read_gradients", [True, False])
def test_buffers_are_those_of_the_host_also_with_uneven_batches(world, group, device, read_gradients) -> None:
    found = []
    for ranks, where in ((group, device), (world.group, torch.device("cpu"))):
        model = convolutions(where).append(Buffered().to(where))
        constant, seen = model[-1].constant.clone(), []
        with distributed(model, ranks, read_gradients=read_gradients) as optimizer, hpctrain.uneven(model):
            for step in range(3 + group.rank):
                make_step(model, optimizer, batch(model, group.rank, step, (4, 4)))
                seen += [buffer.clone() for buffer in model.buffers()]
        assert torch.equal(model[-1].constant, constant)
        found.append([*seen, *model.state_dict().values()])
    assert_close(*found)


def test_a_large_buffer_is_only_sent_once_it_changes(group, device) -> None:
    model = perceptron(device, torch.float32).append(Buffered().to(device))
    mask, inputs = model[-1].mask, batch(model, group.rank)
    with distributed(model, group) as optimizer:
        before = group.traffic.bytes_sent
        make_step(model, optimizer, inputs)
        assert group.traffic.bytes_sent - before < mask.nbytes
        mask.data.add_(group.rank)
        for _ in range(2):
            make_step(model, optimizer, inputs)
            mean = mask.mean().item()
        assert mean == (group.size - 1) / 2


@pytest.mark.parametrize("momentum", [0.1, None])
def test_sync_batch_norm_normalises_with_all_samples(group, device, momentum) -> None:
    model = convolutions(device, lambda n: nn.SyncBatchNorm(n, momentum=momentum)).double()
    alone = convolutions(device, lambda n: nn.BatchNorm2d(n, momentum=momentum)).double()
    with distributed(model, group):
        for step in range(2):
            inputs = [batch(model, rank, step, (4, 4)) for rank in range(group.size)]
            model(inputs[group.rank]).square().sum().backward()
            (alone(torch.cat(inputs)).square().sum() / group.size).backward()
            assert_close([*gradients(model), *model.buffers()], [*gradients(alone), *alone.buffers()])


@pytest.mark.mpi(min_size=2)
def test_weights_that_one_rank_changes_are_reported(group, device) -> None:
    model = perceptron(device)
    _, optimizer = hpctrain.distribute(model, sgd(model), group=group)
    model[2].weight.data.mul_(1 if group.rank else 2)

    def train() -> None:
        for step in range(7):
            make_step(model, optimizer, batch(model, group.rank, step))

    with pytest.raises(ModelError, match=r'different weights "2\.weight"'):
        train()


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("read_gradients", [True, False])
def test_a_pass_that_raises_leaves_nothing(group, device, monkeypatch, is_late, read_gradients) -> None:
    model, alone = perceptron(device), perceptron(device)
    own_optimizer = sgd(alone)
    if is_late:  # autograd's thread has not got to it when the loop goes on
        monkeypatch.setattr(torch_backward, "_on_dropped", lambda *_: None)
    with distributed(model, group, read_gradients=read_gradients) as optimizer:
        for step in range(2):
            make_step(model, optimizer, batch(model, group.rank, step))
            optimizer.zero_grad()
            hidden = model[0](batch(model, group.rank))
            hidden.register_hook(lambda _: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                model[1:](hidden).sum().backward()
            if is_late:
                optimizer.step()
            own_optimizer.zero_grad()
            (sum(plain_loss(alone, rank, step) for rank in range(group.size)) / group.size).backward()
            own_optimizer.step()
    assert_close(model.parameters(), alone.parameters())


@pytest.mark.parametrize(
    "settings", [{}, {"precision": "bf16_mixed"}, {"shard": "optimizer"}, {"strategy": "local_sgd"}], ids=str
)
def test_parameters_and_gradients_are_aligned_without_a_warning(group, device, settings) -> None:
    model = perceptron(device, torch.float32)
    with warnings.catch_warnings(action="error"), distributed(model, group, **settings) as optimizer:
        make_step(model, optimizer, batch(model, group.rank))
        assert {tensor.data_ptr() % 16 for tensor in (*model.parameters(), *gradients(model))} == {0}


@pytest.mark.parametrize(
    ("settings", "mebibytes"), [({}, 25), ({"bucket_bytes": 4 * 2**20}, 4), ({"strategy": "gossip"}, 4)], ids=str
)
def test_the_default_size_of_buckets(group, device, settings, mebibytes) -> None:
    model = perceptron(device)
    hpctrain.distribute(model, sgd(model), group=group, **settings)
    assert synchronizer_of(model, "").plan.bucket_bytes >> 20 == mebibytes
    hpctrain.close(model)


@pytest.mark.many_cases
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"read_gradients": False},
        {"shard": "optimizer"},
        {"shard": "parameters"},
        {"strategy": "central"},
        {"strategy": "parameter_server"},
    ],
    ids=str,
)
def test_channels_last_is_kept_and_its_state_loads_in_any_format(group, device, settings) -> None:
    alone, state = convolutions(device, nn.Identity).double(), None
    own_optimizer = sgd(alone)
    for step, memory_format in enumerate((torch.channels_last, torch.contiguous_format, torch.channels_last)):
        model = convolutions(device, nn.Identity).double().to(memory_format=memory_format)
        strides = [parameter.stride() for parameter in model.parameters()]
        inputs = [batch(model, rank, step, (4, 4))[:2] for rank in range(group.size)]
        with distributed(model, group, **settings) as optimizer:
            if state:
                hpctrain.load_state_dict(model, optimizer, state)
            make_step(model, optimizer, inputs[group.rank])
            assert [parameter.stride() for parameter in model.parameters()] == strides
            if not settings:
                assert [gradient.stride() for gradient in gradients(model)] == strides
            state = group.comm.gather_objects(hpctrain.state_dict(model, optimizer))[0]
        make_step(alone, own_optimizer, torch.cat(inputs))
        momenta = [optimizer.state[parameter]["momentum_buffer"] for parameter in model.parameters()]
        assert [tensor.stride() for tensor in (*model.parameters(), *momenta)] == 2 * strides
        assert_close(model.parameters(), alone.parameters())


@pytest.mark.filterwarnings("ignore:ranks diverged")
@pytest.mark.mpi(min_size=2)
def test_resync_repairs_state_in_channels_last(group, device) -> None:
    model = convolutions(device).to(memory_format=torch.channels_last)
    with distributed(model, group, verify_every=2, verify_action="resync") as optimizer:
        make_step(model, optimizer, inputs := batch(model, group.rank, 0, (4, 4)))
        momentum = optimizer.state[model[0].weight]["momentum_buffer"].add_(group.rank == 1)
        make_step(model, optimizer, inputs)
        assert torch.equal(momentum, group.broadcast(momentum.clone()))


@pytest.mark.parametrize("fused", [False, True])
def test_all_ranks_skip_the_step_that_overflows_on_one(group, device, fused) -> None:
    model, alone = perceptron(device, torch.float32), perceptron(device, torch.float32)
    scaler, own_optimizer = torch.amp.GradScaler(device.type, 256.0), sgd(alone)
    with distributed(model, group, sgd(model, fused=fused), clip_norm=0.05) as optimizer:
        for step in range(3):
            optimizer.zero_grad()
            factor = torch.inf if (step, group.rank) == (1, 0) else 1.0
            scaler.scale(plain_loss(model, group.rank, step) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    for step in (0, 2):
        own_optimizer.zero_grad()
        (sum(plain_loss(alone, rank, step) for rank in range(group.size)) / group.size).backward()
        nn.utils.clip_grad_norm_(alone.parameters(), 0.05)
        own_optimizer.step()
    assert scaler.get_scale() == 128
    assert_close(model.parameters(), alone.parameters())


@pytest.mark.parametrize("settings", [{}, {"read_gradients": False}, {"precision": "bf16_mixed"}], ids=str)
@pytest.mark.mpi(min_size=2)
def test_every_bucket_but_the_last_starts_before_backward_ends(group, device, monkeypatch, settings) -> None:
    model, started, early = perceptron(device, torch.float32), [], []
    with distributed(model, group, bucket_bytes=1, **settings) as optimizer:
        make_step(model, optimizer, inputs := batch(model, group.rank))
        synchronizer = synchronizer_of(model, "")
        transport, lengths = synchronizer.plan.transport, [len(x.weights) for x in synchronizer.trainable.buckets]
        all_reduce = transport.all_reduce
        monkeypatch.setattr(transport, "all_reduce", lambda x, op: started.append(len(x)) or all_reduce(x, op))
        model[0].weight.register_hook(lambda _: early.extend(started))
        make_step(model, optimizer, inputs)
    assert (early, started) == (lengths[:-1], lengths)


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("habit", "settings"),
    [
        ("", {"clip_norm": 0.1}),
        ("", {"clip_norm": 0.1, "precision": "bf16_mixed"}),
        ("", {"clip_norm": 0.1, "precision": "bf16_mixed", "read_gradients": False, "accumulate_batches": 2}),
        ("", {"clip_norm": 0.1, "shard": "optimizer"}),
        ("", {"clip_norm": 0.1, "shard": "parameters"}),
        ("clips", {}),
        ("clips", {"read_gradients": False}),
        ("clips sync_batch_norm", {}),
        ("scales autocast", {"clip_norm": 0.1}),
        ("scales autocast clips", {}),
        ("scales clips", {"precision": "fp16_mixed"}),
    ],
    ids=str,
)
def test_the_host_does_not_wait_in_a_steady_step(group, device, emulator, habit, settings) -> None:
    norm = nn.SyncBatchNorm if "sync_batch_norm" in habit else nn.BatchNorm2d
    model = convolutions(device, norm).append(Buffered().to(device))
    inputs, scaler = batch(model, group.rank, 0, (4, 4)), torch.amp.GradScaler("cuda", 4.0, enabled="scales" in habit)
    with distributed(model, group, torch.optim.AdamW(model.parameters(), fused=True), **settings) as optimizer:
        for _ in range(3):
            with emulator.counted() as counts:
                optimizer.zero_grad()
                for _ in range(2):
                    with torch.autocast("cuda", enabled="autocast" in habit):
                        loss = model(inputs).float().square().mean()
                    scaler.scale(loss).backward()
                if "clips" in habit:
                    scaler.unscale_(optimizer)
                    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                scaler.step(optimizer)
                scaler.update()
    assert (counts.waits, counts.bytes_to_device) == ([], 0)
    assert counts.bytes_to_host <= 4 + 2 * 2  # a sum of weights; in each pass a flag for two large buffers
    assert [*emulator.contexts()] == [device.index]


@pytest.mark.emulated
def test_a_snapshot_restores_changes_through_data_without_a_wait(device, emulator) -> None:
    model, inputs = Buffered().to(device), torch.ones(2, 3, device=device)
    snapshot = BufferSnapshot(model)
    with emulator.counted() as counts:
        for _ in range(2):
            before = [buffer.clone() for buffer in model.buffers()]
            snapshot.take()
            model(inputs)
        snapshot.put_back()
    assert counts.host_waits == 0
    assert_close(model.buffers(), before)


@pytest.mark.on_gpu
@pytest.mark.mpi(min_size=2)
def test_the_fallback_to_host_memory_warns_and_averages(world, device, monkeypatch) -> None:
    monkeypatch.setattr(TorchNccl, "place", lambda _: "the same")
    ranks = Group(world.comm.split(0, world.group.rank))
    model = convolutions(device).append(Buffered().to(device))
    with (
        warnings.catch_warnings(record=True, action="always") as caught,
        distributed(model, ranks, clip_norm=0.1) as optimizer,
    ):
        make_step(model, optimizer, batch(model, ranks.rank, 0, (4, 4)))
        tensors = model.state_dict().values()
        assert all(torch.equal(tensor, ranks.broadcast(tensor.clone())) for tensor in tensors)
    assert ["go through host memory" in str(warning.message) for warning in caught] == [True] * (ranks.rank == 0)
    ranks.close()


@pytest.mark.parametrize(("compression", "is_kept"), [("none", True), ("int8", False)])
def test_state_by_buckets_is_not_resumed_in_another_format(world, group, device, folder, compression, is_kept) -> None:
    host, model = convolutions(torch.device("cpu")), convolutions(device).to(memory_format=torch.channels_last)
    with distributed(host, world.group, compression=compression) as optimizer:
        make_step(host, optimizer, batch(host, group.rank, 0, (4, 4)))
        state = ModelState(synchronizer_of(host, ""))
        path = CheckpointSaver(Checkpoint(), Folder(folder), world.comm).save(
            1, layout := state.layout(), state.snapshots()
        )
    with distributed(model, group, compression=compression):
        messages = ModelState(synchronizer_of(model, "")).load(read(path, world.comm), layout)
    assert ["another memory format" in message for message in messages] == [True] * (not is_kept)
    assert_close(model.parameters(), host.parameters(), rtol=0, atol=0)
