"""parallel.shard with a transport: the numbers of one process on the CPU, without the host."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
import torch
from support.saved_state import SavedState
from torch import nn
from torch.nn.utils import clip_grad_norm_
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode

import hpctrain
from hpctrain import Group
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.optim.torch_muon import Muon
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.sharding import torch_gradient_part

SHARDS = ("optimizer", "gradients", "parameters")
CPU = torch.device("cpu")
MIXED = {"dtype": torch.float32, "precision": "bf16_mixed"}

each_shard = pytest.mark.parametrize("shard", SHARDS)
each_reading = pytest.mark.parametrize(("shard", "reads"), [("optimizer", True), *((name, False) for name in SHARDS)])


def convolutions(norm: Callable[[int], nn.Module] = nn.Identity, width: int = 7) -> nn.Module:
    """No size is a multiple of the alignment."""
    features = nn.Conv2d(3, 5, 3, padding=1), norm(5), nn.Tanh(), nn.Conv2d(5, 3, (2, 3)), nn.Flatten()
    head = nn.Linear(18, width), nn.Tanh(), nn.Linear(width, 3)
    return nn.Sequential(*features, *head).to(memory_format=torch.channels_last)


def chain(bias: bool = False) -> nn.Module:
    return nn.Sequential(nn.Flatten(), *(nn.Linear(48, 48, bias=bias) for _ in range(8)))


def momentum(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def fused(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.01, eps=0.01, fused=True)


def muon(model: nn.Module) -> torch.optim.Optimizer:
    matrices, others = ([p for p in model.parameters() if (p.dim() == 2) == wanted] for wanted in (True, False))
    return Muon(matrices, others, lr=0.01, momentum=0.9, betas=(0.9, 0.99), eps=0.01, weight_decay=0.1)


class Training:
    """By default that of one process."""

    def __init__(
        self,
        group: Group | None = None,
        device: torch.device = CPU,
        make: Callable[[], nn.Module] = convolutions,
        optimizer: Callable[[nn.Module], torch.optim.Optimizer] = momentum,
        dtype: torch.dtype = torch.float64,
        **settings: Any,
    ) -> None:
        torch.manual_seed(0)
        self.model: Any = make().to(device, dtype)
        self.optimizer = optimizer(self.model)
        self.inputs = torch.randn(24, 3, 4, 4, dtype=torch.float64).to(device, dtype)
        if group:
            defaults = {"read_gradients": False, "bucket_bytes": 400, "example_inputs": self.inputs[:2]}
            hpctrain.distribute(self.model, self.optimizer, group=group, **defaults | settings)
            self.synchronizer = synchronizer_of(self.model, "")
            assert self.synchronizer.plan.transport or group.size == 1
            replicas = self.synchronizer.plan.axes["data"]
            self.inputs = self.inputs.chunk(replicas.size)[replicas.rank]

    def loss(self, inputs: torch.Tensor) -> torch.Tensor:
        return (self.model(inputs) - 1).square().mean()

    def backward(self, passes: int = 1) -> None:
        self.optimizer.zero_grad()
        for inputs in self.inputs.chunk(passes):
            (self.loss(inputs) / passes).backward()

    def steps(self, number: int = 3, passes: int = 1) -> list[torch.Tensor]:
        """Returns the norms of the gradients."""
        norms = []
        for _ in range(number):
            self.backward(passes)
            norms.append(clip_grad_norm_(self.model.parameters(), 0.5))
            self.optimizer.step()
        return norms

    def state(self) -> Any:
        state = hpctrain.state_dict(self.model, self.optimizer)
        return state["model"], state["optimizer"]["state"]


@each_reading
@pytest.mark.parametrize("passes", [pytest.param(1, marks=pytest.mark.many_cases), 2])
def test_steps_are_those_of_one_process(
    group: Group, device: torch.device, shard: str, reads: bool, passes: int
) -> None:
    ours, alone = Training(group, device, shard=shard, read_gradients=reads, accumulate_batches=passes), Training()
    assert_close(ours.steps(passes=passes), alone.steps(), check_device=False)
    assert_close(ours.state(), alone.state())
    for training in (ours, alone):
        training.backward(passes)
        training.model[0].weight.grad[1, 2] = 7
        training.model[3].weight.grad = torch.arange(90.0).view(3, 5, 2, 3).to(training.inputs)
    assert_close([p.grad.clone().cpu() for p in ours.model.parameters()], [p.grad for p in alone.model.parameters()])
    for training in (ours, alone):
        training.optimizer.step()
    assert_close(ours.state(), alone.state())


@pytest.mark.many_cases
@each_shard
def test_muon_with_a_large_matrix(group: Group, device: torch.device, shard: str) -> None:
    options: Any = {"make": lambda: convolutions(width=7501), "optimizer": muon}
    ours, alone = Training(group, device, shard=shard, **options), Training(**options)
    assert_close(ours.steps(2), alone.steps(2), check_device=False)
    assert_close(ours.state(), alone.state())


@each_reading
@pytest.mark.many_cases
def test_sixteen_bits_are_summed_in_float32(group: Group, device: torch.device, shard: str, reads: bool) -> None:
    """In bfloat16, 256 + 1 is 256."""
    ours = Training(group, device, shard=shard, read_gradients=reads, accumulate_batches=3, **MIXED)
    for factor in (256, 1, 1):
        sum(p.sum() * factor * group.size * (group.rank == 0) for p in ours.model.parameters()).backward()
    ours.optimizer.step()
    expected = torch.tensor(258.0)
    if shard == "optimizer" and not reads:  # the sum of a rank is rounded once, and so is the mean
        expected = ((expected * group.size).bfloat16().float() / group.size).bfloat16().float()
    assert all((state["momentum_buffer"] == expected).all() for state in ours.state()[1].values())


@pytest.mark.many_cases
@each_reading
def test_a_scaler_skips_an_overflow_of_one_rank(group: Group, device: torch.device, shard: str, reads: bool) -> None:
    options: Any = {"optimizer": fused, "dtype": torch.float32}
    ours = Training(group, device, shard=shard, read_gradients=reads, clip_norm=0.5, **options)
    alone, scaler = Training(**options), torch.amp.GradScaler(device.type, init_scale=256)
    for factor in (1, torch.nan if group.rank == 0 else 1, 1):
        ours.optimizer.zero_grad()
        scaler.scale(ours.loss(ours.inputs) * factor).backward()
        scaler.step(ours.optimizer)
        scaler.update()
    alone.steps(2)
    assert scaler.get_scale() == 128
    assert_close(ours.state(), alone.state())


@each_shard
def test_weights_are_aligned_and_keep_their_format(group: Group, device: torch.device, shard: str) -> None:
    ours, alone = Training(group, device, shard=shard, bucket_bytes=10**6, **MIXED), Training(dtype=torch.float32)
    assert_close(ours.state(), alone.state(), rtol=0, atol=0)
    expected = [(0, p.stride()) for p in alone.model.parameters()]
    assert [(p.data_ptr() % 16, p.stride()) for p in ours.model.parameters()] == expected
    with hpctrain.consensus(ours.model):
        assert [(p.data_ptr() % 16, p.stride()) for p in ours.model.parameters()] == expected
        assert_close(ours.model[0].weight.cpu(), alone.model[0].weight.bfloat16())
        ours.model[0].weight.data[1, 2] = alone.model[0].weight.data[1, 2] = 2
    ours.model[3].weight.data[2, 1] = alone.model[3].weight.data[2, 1] = 3
    hpctrain.close(ours.model)
    assert [(p.data_ptr() % 16, p.stride()) for p in ours.model.parameters()] == expected
    assert_close(ours.state(), alone.state(), rtol=0, atol=0)


@pytest.mark.parametrize("shard", ["none", *SHARDS])
def test_state_moves_between_devices_and_world_sizes(group: Group, device: torch.device, shard: str) -> None:
    def contiguous() -> nn.Module:
        return convolutions().to(memory_format=torch.contiguous_format)

    alone, single = Training(optimizer=fused), group.alone()
    ours, other = Training(group, device, optimizer=fused, shard=shard), Training(single, CPU, contiguous, fused)
    alone.steps(1)
    hpctrain.load_state_dict(ours.model, ours.optimizer, hpctrain.state_dict(alone.model, alone.optimizer))
    ours.steps(1)
    other.synchronizer.state.load_full_state(SavedState.of(group, ours.synchronizer))
    assert ours.synchronizer.state.weights_sha256() == other.synchronizer.state.weights_sha256()
    other.steps(1)
    ours.synchronizer.state.load_full_state(SavedState.of(single, other.synchronizer))
    ours.steps(1)
    alone.steps(3)
    assert_close(ours.state(), alone.state())
    assert_close(ours.optimizer.state_dict()["state"], alone.state()[1], check_device=False)


@each_shard
def test_a_gradient_may_be_missing_on_one_rank(group: Group, device: torch.device, shard: str) -> None:
    """That rank fills the first bucket last, while all go on to gather weights."""

    def make() -> nn.Module:
        model = chain()
        model[-1].extra = nn.Parameter(torch.ones(3))
        return model

    ours, alone = Training(group, device, make, shard=shard), Training(make=make)
    for training, share in 2 * [(ours, group.size * (group.rank == 0)), (alone, 1)]:
        training.optimizer.zero_grad()
        loss = training.loss(training.inputs)
        (loss + share * training.model[-1].extra.sum() if share else loss).backward()
        training.optimizer.step()
    assert_close(ours.state(), alone.state())


@each_shard
@pytest.mark.many_cases
def test_a_pass_that_raises_is_discarded(group: Group, device: torch.device, shard: str) -> None:
    ours, alone = Training(group, device, chain, shard=shard), Training(make=chain)
    ours.steps(2)
    ours.optimizer.zero_grad()
    hidden = ours.model[:4](ours.inputs)
    hidden.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        ours.model[4:](hidden).sum().backward()
    ours.steps(1)
    alone.steps(3)
    assert_close(ours.state(), alone.state())


@pytest.mark.parametrize("shard", SHARDS[:2])
@pytest.mark.many_cases
def test_a_rank_without_samples_makes_no_pass(group: Group, device: torch.device, shard: str) -> None:
    ours, alone = Training(group, device, shard=shard), Training()
    for _ in range(2):
        ours.optimizer.zero_grad()
        if group.rank == 0:
            (ours.loss(alone.inputs.to(device)) * group.size).backward()
        ours.optimizer.step()
        alone.backward()
        alone.optimizer.step()
    assert_close(ours.state(), alone.state())


@pytest.mark.mpi(min_size=2)
def test_ranks_that_gather_other_weights_are_told_and_can_go_on(group: Group, device: torch.device) -> None:
    ours, alone = Training(group, device, shard="parameters"), Training()
    ours.steps(2)
    with pytest.raises(hpctrain.ModelError, match="while another rank uses"):
        ours.model[5 if group.rank else 0].weight.norm()
    with pytest.raises(hpctrain.HpctrainError, match="different" if group.rank else "other ranks do not"):
        group.all_reduce(torch.ones(3, device=device)) if group.rank else ours.model[0].weight.norm()
    with pytest.raises(hpctrain.ModelError, match="different changes"):
        ours.model[0].weight.data.add_(group.rank)
    ours.steps(2)
    alone.steps(4)
    assert_close(ours.state(), alone.state())


@pytest.mark.mpi(min_size=2)
@each_shard
def test_buckets_start_early_and_few_have_memory(
    group: Group, device: torch.device, shard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = Training(group, device, chain, shard=shard)
    ours.steps(2)
    queued: dict[str, list[Any]] = {"all_gather": [], "reduce_scatter": []}
    most, seen = dict.fromkeys(queued, 0), []

    def watch(name: str, position: int) -> None:
        original = getattr(DeviceTransport, name)

        def watched(transport: DeviceTransport, *arguments: Any) -> Any:
            queued[name].append(weakref.ref(arguments[position].untyped_storage()))
            most[name] = max(most[name], sum(storage() is not None for storage in queued[name]))
            return original(transport, *arguments)

        monkeypatch.setattr(DeviceTransport, name, watched)

    watch("all_gather", 0)
    watch("reduce_scatter", 1)
    hidden = ours.model[:2](ours.inputs)
    assert len(queued["all_gather"]) == 2 * (shard == "parameters")
    hidden.register_hook(lambda _: seen.append(len(queued["reduce_scatter"])))
    ours.model[2:](hidden).sum().backward()
    peaks = {**most}
    ours.optimizer.step()
    assert seen == [6 if shard == "parameters" else 7]  # between gathers, a full bucket waits for the next one
    if shard != "optimizer" and device.type == "cuda":  # the threads of Gloo let go at any time
        assert [*peaks.values()] == ([3, 2] if shard == "parameters" else [0, 3])


def test_no_prefetch_is_wasted(group: Group, device: torch.device, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each layer has two buckets, which backward needs in the same order as forward."""
    ours = Training(group, device, lambda: chain(bias=True), shard="parameters")
    gather, calls = DeviceTransport.all_gather, []
    monkeypatch.setattr(DeviceTransport, "all_gather", lambda *arguments: calls.append(1) or gather(*arguments))
    ours.backward()
    without_prefetch = len(calls)
    ours.optimizer.step()
    ours.backward()
    assert len(calls) == 2 * without_prefetch > 0


@each_shard
@pytest.mark.many_cases
def test_a_deleted_model_is_freed(group: Group, device: torch.device, shard: str) -> None:
    ours = Training(group, device, shard=shard)
    ours.steps(2)
    kept = [*map(weakref.ref, (*ours.model.parameters(), *ours.synchronizer.trainable.owned_weights()))]
    del ours
    gc.collect()
    assert sum(tensor() is not None for tensor in kept) == 0


@pytest.mark.many_cases
@each_shard
@pytest.mark.parametrize("axis", ["pipeline", "tensor"])
def test_beside_another_axis(group: Group, device: torch.device, shard: str, axis: str) -> None:
    settings: dict[str, Any] = {} if group.size % 2 else {axis: 2}
    if "tensor" in settings:
        settings["placements"] = {"5": hpctrain.column(), "7": hpctrain.row()}
    ours, alone = Training(group, device, shard=shard, **settings), Training()
    for norm in alone.steps(2):
        ours.optimizer.zero_grad()
        targets = ours.inputs.new_ones(len(ours.inputs), 3)
        hpctrain.forward_backward(ours.model, lambda x, y: (x - y).square().mean(1), ours.inputs, targets)
        assert_close(clip_grad_norm_(ours.model.parameters(), 0.5).cpu(), norm)
        ours.optimizer.step()
    assert_close(ours.state(), alone.state())


@pytest.mark.slow
@each_shard
def test_compiled(group: Group, device: torch.device, shard: str) -> None:
    torch.compiler.reset()
    ours, alone = (
        Training(group, device, lambda: convolutions()[:4], shard=shard),
        Training(make=lambda: convolutions()[:4]),
    )
    ours.loss = torch.compile(ours.loss, backend="aot_eager", fullgraph=True)  # type: ignore[method-assign]
    assert_close(ours.steps(), alone.steps(), check_device=False)
    assert_close(ours.state(), alone.state())


@pytest.mark.on_gpu
def test_a_branch_on_another_stream_gets_gathered_weights(group: Group, device: torch.device) -> None:
    ours, alone = Training(group, device, shard="parameters", bucket_bytes=10**6), Training()
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        ours.model[0].weight.sum()
    assert_close(ours.model[3].weight.sum().cpu(), alone.model[3].weight.sum())


@pytest.mark.on_gpu
def test_clipping_and_the_step_take_no_kernel_for_each_parameter(group: Group, device: torch.device) -> None:
    operators = []

    class Recorded(TorchDispatchMode):
        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if not func.is_view and func is not torch.ops.aten.is_set_to.default and "empty" not in func.__name__:
                operators.append(func.__name__)
            return func(*args, **kwargs or {})

    def of_step(num_layers: int) -> list[str]:
        layers = (nn.Linear(4, 4) for _ in range(num_layers))
        ours = Training(
            group, device, lambda: nn.Sequential(*layers), fused, shard="gradients", bucket_bytes=10**6, **MIXED
        )
        ours.steps(2)
        ours.backward()
        operators.clear()
        with Recorded():
            clip_grad_norm_(ours.model.parameters(), 0.5)
            ours.optimizer.step()
        return [*operators]

    few, many = of_step(4), of_step(24)
    assert many == few
    assert many.count("_fused_adamw_.default") == 1


@pytest.mark.emulated
@each_reading
@pytest.mark.parametrize(
    ("precision", "optimizer"),
    [("full", fused), ("bf16_mixed", fused), pytest.param("full", muon, marks=pytest.mark.many_cases)],
)
def test_a_steady_step_does_not_need_the_host(
    group: Group, device: torch.device, emulator: ModuleType, shard: str, reads: bool, precision: str, optimizer: Any
) -> None:
    """With BatchNorm and accumulation, and with clipping by torch and by `distribute`."""
    settings = {"shard": shard, "read_gradients": reads, "precision": precision, "accumulate_batches": 2}
    ours = Training(
        group, device, lambda: convolutions(nn.BatchNorm2d), optimizer, torch.float32, clip_norm=0.1, **settings
    )
    ours.steps(2, passes=2)
    with emulator.counted() as step:
        ours.steps(1, passes=2)
    assert step.waits == []
    assert step.bytes_to_host + step.bytes_to_device <= 64  # checks that are read later
    assert emulator.contexts() == {device.index}


@pytest.mark.mpi(min_size=2)
def test_a_gradient_is_read_alike_whenever_the_transport_lets_go_of_it(group, device, monkeypatch):
    held = []
    gather, call = torch_gradient_part.GradientLayout.gather, torch_gradient_part._call_with_wholes

    def gather_and_hold(*args):
        whole = gather(*args)
        held.extend([whole.data] * group.rank)
        return whole

    monkeypatch.setattr(torch_gradient_part.GradientLayout, "gather", gather_and_hold)
    monkeypatch.setattr(torch_gradient_part, "_call_with_wholes", lambda *args: held.clear() or call(*args))
    model = torch.nn.Linear(3, 4).to(device)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group, shard="gradients")
    model(torch.ones(1, 3, device=device)).sum().backward()
    assert model.weight.grad.clone().tolist() == [[1.0] * 3] * 4
    assert torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0).item() == pytest.approx(4.0)
    hpctrain.close(model)
