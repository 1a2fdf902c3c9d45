"""Strategies and compressors make the same steps on a device as on the host, and keep the model on the device."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext
from typing import Any

import numpy as np
import pytest
import torch

import hpctrain
from hpctrain import Group
from hpctrain.comm.communicator import run
from hpctrain.job.settings import Parallel
from hpctrain.launch.world import World
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.strategies.averaging import CompressedMean, GroupCollectives

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.filterwarnings("ignore:kernels on a GPU", "ignore:ranks do not share", "ignore:each step copies"),
]

Settings = dict[str, Any]
CPU = torch.device("cpu")
SERVERS = {"strategy": "parameter_server"}
ASYNCHRONOUS = {**SERVERS, "consistency": "asynchronous", "dedicated_servers": True}
LOCAL = {"strategy": "local_sgd", "sync_every": 2}
OVERLAPPED = {"strategy": "diloco", "sync_every": 2, "overlap": True, "fragments": 2}
SETTINGS: list[Settings] = [
    *({"compression": name} for name in ("bf16", "int8", "sign", "top_k", "random_k", "powersgd")),
    {"compression": "powersgd", "compression_precision": "bf16"},
    {"compression": "int8", "shard": "optimizer"},
    {"strategy": "reproducible"},
    {"strategy": "central", "clip_norm": 0.1},
    {"strategy": "central", "compression": "random_k"},
    {**SERVERS, "clip_norm": 0.1, "read_gradients": False},
    {**SERVERS, "num_servers": 2, "compression": "powersgd"},
    {**SERVERS, "num_servers": 2, "keys": "hash", "compression": "top_k"},
    {**SERVERS, "dedicated_servers": True, "compression": "random_k"},
    {"strategy": "gossip", "topology": "one_peer_exponential"},
    {"strategy": "gossip", "gossip": "gradient_tracking"},
    {"strategy": "gossip", "gossip": "push_sum"},
    {"strategy": "gossip", "overlap": True},
    {"strategy": "gossip", "topology": "ring", "compression": "powersgd"},
    {"strategy": "gossip", "topology": "star", "compression": "random_k"},
    LOCAL,
    {**LOCAL, "elasticity": 0.5},
    {**LOCAL, "compression": "sign"},
    {"strategy": "diloco", "sync_every": 2},
    OVERLAPPED,
    {**OVERLAPPED, "compression": "powersgd"},
]


def name_of(settings: Settings) -> str:
    return "-".join(key if value is True else str(value) for key, value in settings.items())


class Loop:
    """A model whose buckets need padding on a device, with a layer of more than 65,536 weights."""

    def __init__(self, group: Group, device: torch.device, settings: Settings, dtype: Any = torch.float64) -> None:
        torch.manual_seed(0)
        layers = torch.nn.Linear(7, 263), torch.nn.Tanh(), torch.nn.Linear(263, 251), torch.nn.Linear(251, 3)
        self.model = torch.nn.Sequential(*layers).to(device, dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02)
        self.batches = torch.randn(group.size, 8, 4, 7, dtype=torch.float64)[group.rank].to(device, dtype)
        if settings.get("strategy") == "reproducible":
            plan = Plan.build(group, self.model, self.optimizer, micro_batches=group.size + 1)
            hpctrain.distribute(self.model, self.optimizer, plan, read_gradients=False)
        else:
            hpctrain.distribute(self.model, self.optimizer, group=group, bucket_bytes=100_000, **settings)
        self.plan = synchronizer_of(self.model, "a test").plan

    def train(self, steps: Iterable[int]) -> None:
        for step in steps:
            self.optimizer.zero_grad()
            for inputs in self.batches[step].chunk(self.plan.accumulation.num_micro_batches):
                self.model(inputs).square().mean().backward()
            self.optimizer.step()

    def weights(self) -> list[torch.Tensor]:
        return [parameter.detach().to("cpu", copy=True) for parameter in self.model.parameters()]

    def common_weights(self) -> list[torch.Tensor]:
        with hpctrain.consensus(self.model):
            return self.weights()

    def continue_from(self, other: Loop) -> None:
        with torch.no_grad():
            for parameter, values in zip(self.model.parameters(), other.weights(), strict=True):
                parameter.copy_(values)
        self.plan.load_state({name: array.copy() for name, array in other.plan.state().items()})


@contextmanager
def loop_on(*arguments: Any) -> Iterator[Loop]:
    loop = Loop(*arguments)
    yield loop
    hpctrain.close(loop.model)


def trained(*arguments: Any) -> list[torch.Tensor]:
    with loop_on(*arguments) as loop:
        loop.train(range(4))
        return loop.common_weights()


def assert_same(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", SETTINGS, ids=name_of)
def test_steps_and_state_are_those_of_the_host(world: World, group: Group, device: Any, settings: Settings) -> None:
    with (
        loop_on(world.group, CPU, settings) as host,
        loop_on(group, device, settings) as first,
        loop_on(group, device, settings) as continued,
    ):
        assert (host.plan.transport is None, first.plan.transport is None) == (True, False)
        host.train(range(3))
        first.train(range(3))
        assert_same(first.weights(), host.weights())
        assert_same(first.plan.state(), host.plan.state())
        continued.continue_from(host)
        host.train(range(3, 6))
        continued.train(range(3, 6))
        assert_same(continued.common_weights(), host.common_weights())


@pytest.mark.parametrize("length", [1, 70_001])
def test_the_mean_in_fp16_has_the_bits_of_the_host(group: Group, device: Any, length: int) -> None:
    """Of float32: torch rounds float64 to fp16 in two steps, and NumPy in one."""
    host, on_device = (CompressedMean(GroupCollectives(group), Parallel(compression="fp16"), 0) for _ in range(2))
    for gradient in np.random.default_rng(group.rank).normal(size=(3, length)).astype("float32"):
        tensor = torch.tensor(gradient, device=device)
        run(on_device.mean(0, tensor, ()))
        run(host.mean(0, gradient, ()))
        np.testing.assert_array_equal(tensor.cpu().numpy(), gradient)


@pytest.mark.emulated
@pytest.mark.many_cases
@pytest.mark.parametrize("settings", [*SETTINGS, {"compression": "fp16"}], ids=name_of)
def test_steady_steps_stay_on_the_device(group: Group, device: Any, emulator: Any, settings: Settings) -> None:
    with loop_on(group, device, settings, torch.float32) as loop:
        loop.train(range(5))
        with emulator.counted() as counted:
            loop.train(range(5, 7))
    assert counted.waits == []
    assert counted.bytes_to_host < 1000
    positions = 2 * 8 * 700 if settings.get("compression") == "random_k" else 0  # which the host draws
    assert counted.bytes_to_device < 1000 + positions


@pytest.mark.many_cases
@pytest.mark.parametrize(
    "settings", [{"strategy": "gossip"}, {"strategy": "central"}, SERVERS, OVERLAPPED], ids=name_of
)
def test_a_model_in_16_bits_is_summed_in_float32(world: World, group: Group, device: Any, settings: Settings) -> None:
    found = trained(group, device, settings, torch.bfloat16)
    torch.testing.assert_close(found, trained(world.group, CPU, settings, torch.bfloat16))


@pytest.mark.on_gpu
@pytest.mark.slow
@pytest.mark.parametrize("settings", SETTINGS, ids=name_of)
def test_gpus_without_a_transport_make_the_same_steps(world: World, device: Any, settings: Settings) -> None:
    with closing(Group(world.comm.split(0, world.group.rank), device_path="staged")) as staged:
        assert_same(trained(staged, device, settings), trained(world.group, CPU, settings))


@pytest.mark.parametrize("strategy", ["all_reduce", "central"])
def test_an_overflow_on_one_rank_leaves_the_errors_of_all(group: Group, device: Any, strategy: str) -> None:
    with loop_on(group, device, {"strategy": strategy, "compression": "top_k"}) as loop:
        loop.train([0])
        before = {name: array.copy() for name, array in loop.plan.state().items()}
        loop.optimizer.zero_grad()
        (loop.model(loop.batches[1]).sum() * (np.inf if group.rank else 1)).backward()
        assert before
        np.testing.assert_equal(loop.plan.state(), before)


def test_servers_give_and_take_the_state_of_channels_last(world: World, group: Group, device: Any) -> None:
    def stepped(ranks: Group, where: torch.device, state: Any = None) -> Any:
        torch.manual_seed(0)
        model = torch.nn.Conv2d(3, 5, 3).to(where, torch.float64, memory_format=torch.channels_last)
        optimizer = torch.optim.Adam(model.parameters())
        hpctrain.distribute(model, optimizer, "parameter_server", group=ranks, num_servers=2)
        if state:
            hpctrain.load_state_dict(model, optimizer, state)
        model(torch.randn(2, 3, 6, 6).to(where, torch.float64)).square().sum().backward()
        optimizer.step()
        state = hpctrain.state_dict(model, optimizer)
        hpctrain.close(model)
        return state

    first = stepped(world.group, CPU)
    found, expected = stepped(group, device, first), stepped(world.group, CPU, first)
    assert_same([found["model"], found["optimizer"]["state"]], [expected["model"], expected["optimizer"]["state"]])


@pytest.mark.many_cases
@pytest.mark.parametrize("compression", ["none", "random_k"])
def test_asynchronous_servers_of_one_worker(world: World, group: Group, device: Any, compression: str) -> None:
    settings = {**ASYNCHRONOUS, "num_servers": group.size - 1, "compression": compression}
    assert_same(trained(group, device, settings), trained(world.group, CPU, settings))


@pytest.mark.parametrize(
    "settings",
    [
        ASYNCHRONOUS,
        {**ASYNCHRONOUS, "consistency": "bounded", "max_staleness": 1},
        {**ASYNCHRONOUS, "dedicated_servers": False},
    ],
    ids=name_of,
)
def test_each_asynchronous_gradient_is_applied_once(group: Group, device: Any, settings: Settings) -> None:
    """Gradients are constant, so their order does not matter. Servers also serve in the collectives of the loop."""
    with loop_on(group, device, {**settings, "num_servers": group.size // 2, "compression": "bf16"}) as loop:
        start = loop.weights()
        for step in range(12):
            loop.optimizer.zero_grad()
            sum((group.rank + 1) * parameter.sum() for parameter in loop.model.parameters()).backward()
            loop.optimizer.step()
            if step % 5 == 0:
                group.all_reduce(torch.ones(1, device=device))
        total = sum(range(loop.plan.num_readers + 1))
        assert_same(loop.common_weights(), [weights - 12 * 0.02 * total for weights in start])


@pytest.mark.emulated
def test_an_asynchronous_worker_only_waits_for_its_gradients(group: Group, device: Any, emulator: Any) -> None:
    with loop_on(group, device, ASYNCHRONOUS) as loop:
        loop.train(range(5))
        group.barrier()
        with emulator.counted() as counted:
            loop.train(range(5, 7))
            group.barrier()
        assert counted.host_waits == (2 if group.rank < group.size - 1 else 0), counted.waits
        assert counted.bytes_to_host + counted.bytes_to_device < 1000
        if group.rank == 0:
            loop.model[2].bias.data += 1
            with pytest.raises(hpctrain.ModelError, match=r'"2\.bias" were changed in place'):
                loop.plan.weight_sync.before_step()


@pytest.mark.on_gpu
@pytest.mark.parametrize("settings", [{"strategy": "hogwild"}, {**SERVERS, "consistency": "bounded"}], ids=name_of)
def test_the_user_hears_of_a_path_through_the_host(group: Group, device: Any, settings: Settings) -> None:
    with pytest.warns(UserWarning, match="through host memory") if group.rank == 0 else nullcontext():
        found = trained(group, device, settings)
    assert_same(found, group.comm.gather_objects(found)[0])
