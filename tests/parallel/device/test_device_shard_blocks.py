"""Shards on a transport travel by block, in an order on which the hosts agree once."""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.sharding import torch_sharded_buckets

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.filterwarnings("ignore:no gradient of")]

WIDTH = 24
BLOCK_WEIGHTS = 2 * WIDTH * (WIDTH + 1)
CPU = torch.device("cpu")
STRATEGY = "hpctrain.parallel.data", "hpctrain.parallel.adapters"
LEARNED = 3  # steps after which the ranks have agreed on their order


class Block(nn.Module):
    def __init__(self, width: int, has_adapter: bool, recomputes: bool) -> None:
        super().__init__()
        self.up = nn.Linear(width, width).requires_grad_(not has_adapter)
        self.down = nn.Linear(width, width).requires_grad_(not has_adapter)
        self.adapter = nn.Linear(width, 1) if has_adapter else None
        self.recomputes = recomputes
        self.has_bias = True

    def branch(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.up(x) + self.adapter(x) if self.adapter else self.up(x)
        return nn.functional.linear(hidden.tanh(), self.down.weight, self.down.bias if self.has_bias else None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + (checkpoint(self.branch, x, use_reentrant=False) if self.recomputes else self.branch(x))


class Training:
    """Without a group, that of one process."""

    def __init__(
        self,
        group: Group | None = None,
        device: torch.device = CPU,
        depth: int = 6,
        width: int = WIDTH,
        has_adapter: bool = False,
        recomputes: bool = False,
        **settings: Any,
    ) -> None:
        torch.manual_seed(0)
        dtype = torch.float32 if "precision" in settings else torch.float64
        blocks = (Block(width, has_adapter, recomputes) for _ in range(depth))
        self.model: Any = nn.Sequential(*blocks).to(device, dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.inputs = torch.randn(12, width).to(device, dtype)
        if group:
            defaults = {"shard": "parameters", "read_gradients": False, "bucket_bytes": 2000}
            hpctrain.distribute(self.model, self.optimizer, group=group, **defaults | settings)
            self.groups = {group, synchronizer_of(self.model, "").plan.axes["data"]}
            self.inputs = self.inputs.chunk(group.size)[group.rank]

    def loss(self, order: Sequence[int] = (), inputs: torch.Tensor | None = None) -> torch.Tensor:
        x = self.inputs if inputs is None else inputs
        for number in order or range(len(self.model)):
            x = self.model[number](x)
        return x.square().mean()

    def steps(self, number: int = 1, order: Sequence[int] = (), passes: int = 1) -> None:
        for _ in range(number):
            self.optimizer.zero_grad()
            for _ in range(passes):
                self.loss(order).backward()
            self.optimizer.step()

    def weights(self) -> Any:
        return hpctrain.state_dict(self.model, self.optimizer)["model"]

    @contextmanager
    def counted(self) -> Iterator[Counter[str]]:
        """Counts meetings, collectives and their bytes, and the calls of the strategy's functions in this thread."""
        counts: Counter[str] = Counter()

        def on_call(frame: Any, event: str, _: Any) -> None:
            if event == "call":
                counts["calls"] += frame.f_globals.get("__name__", "").startswith(STRATEGY)

        def watched(name: str) -> Callable[..., Any]:
            original = getattr(DeviceTransport, name)

            def launch(transport: DeviceTransport, first: Any, second: Any, *others: Any) -> Any:
                counts.update({name: 1, "bytes": max(first.nbytes, second.nbytes)})
                return original(transport, first, second, *others)

            return launch

        before = sum(group.calls.number for group in self.groups)
        with pytest.MonkeyPatch.context() as patch:
            for name in ("all_gather", "reduce_scatter"):
                patch.setattr(DeviceTransport, name, watched(name))
            sys.setprofile(on_call)
            try:
                yield counts
            finally:
                sys.setprofile(None)
        counts["meetings"] = sum(group.calls.number for group in self.groups) - before

    def steady_step(self, passes: int = 1) -> Counter[str]:
        self.steps(LEARNED + 1, passes=passes)
        with self.counted() as counts:
            self.steps(passes=passes)
        return counts


@pytest.fixture(autouse=True)
def frozen_matrices_are_sharded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch_sharded_buckets, "_WHOLE_BYTES", 0)
    monkeypatch.setattr(torch_sharded_buckets, "SMALL_BYTES", 1000)


@pytest.mark.parametrize("shard", ["optimizer", "gradients", "parameters"])
def test_a_steady_step_is_linear_in_the_depth(group: Group, device: torch.device, shard: str) -> None:
    trainings = {depth: Training(group, device, depth, shard=shard) for depth in (4, 8, 12)}
    gc.collect()  # each model that is alive adds calls
    steps = {depth: training.steady_step() for depth, training in trainings.items()}
    for depth, counts in steps.items():
        num_gathers = 2 * depth - 2 if shard == "parameters" else depth  # two blocks stay for backward
        assert (counts["all_gather"], counts["reduce_scatter"]) == (num_gathers, depth)
        assert counts["bytes"] == (num_gathers + depth) * BLOCK_WEIGHTS * 8
        assert counts["meetings"] == steps[4]["meetings"] <= 6
    first, second = (deeper["calls"] - counts["calls"] for counts, deeper in pairwise(steps.values()))
    assert second <= first <= 4 * 300


@pytest.mark.many_cases
@pytest.mark.parametrize("options", [{"has_adapter": True}, {"recomputes": True}, {"precision": "bf16_mixed"}], ids=str)
def test_meetings_do_not_grow_with_other_features(group: Group, device: torch.device, options: Any) -> None:
    options = {**options, "accumulate_batches": 2}
    shallow, deep = (Training(group, device, depth, **options).steady_step(passes=2) for depth in (4, 8))
    assert deep["meetings"] == shallow["meetings"] <= 10
    assert deep["all_gather"] - shallow["all_gather"] == 4 * 2 * 2  # blocks, passes, and forward and backward


@pytest.mark.on_gpu
@pytest.mark.parametrize("has_adapter", [False, True])
def test_the_memory_of_a_step_does_not_grow_with_the_depth(
    group: Group, device: torch.device, has_adapter: bool
) -> None:
    width = 192
    for depth in (6, 12):
        ours = Training(group, device, depth, width, has_adapter)
        ours.inputs = ours.inputs[:1]
        ours.steps(LEARNED)
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        ours.steps()
        num_blocks = (torch.cuda.max_memory_allocated() - before) / (2 * width**2 * 8)
        assert num_blocks < (3.5 if has_adapter else 6.5)


@pytest.mark.many_cases
@pytest.mark.parametrize("order", [[0, 1, 3, 4, 5], [0, 1, 2], [0, 2, 1, 3, 4, 5], [*range(6), 0, 1]], ids=str)
def test_the_order_may_change_on_all_ranks(group: Group, device: torch.device, order: list[int]) -> None:
    ours, alone = Training(group, device), Training()
    for training in (ours, alone):
        training.steps(LEARNED)
        training.steps(1, order)
        training.steps(1)
    assert_close(ours.weights(), alone.weights())


@pytest.mark.many_cases
def test_an_evaluation_meets_once_for_each_batch(group: Group, device: torch.device) -> None:
    ours, alone = Training(group, device), Training()
    before = ours.steady_step()
    alone.steps(LEARNED + 2)
    with torch.no_grad():
        for _ in range(LEARNED + 1):
            with ours.counted() as counts:
                assert_close(ours.loss(inputs=alone.inputs.to(device)).cpu(), alone.loss())
    assert (counts["meetings"], counts["all_gather"]) == (1, 6)
    after = ours.steady_step()
    assert (after["meetings"], after["bytes"]) == (before["meetings"], before["bytes"])


@pytest.mark.parametrize("passes", [1, pytest.param(2, marks=pytest.mark.many_cases)])
def test_one_rank_may_lack_a_gradient_that_it_has_promised(group: Group, device: torch.device, passes: int) -> None:
    ours, replicas = (Training(group, device, shard=its, accumulate_batches=passes) for its in ("parameters", "none"))
    for training in (ours, replicas):
        for has_bias in [True] * LEARNED + [group.rank > 0] * (LEARNED + 1) + [True] * 2:
            training.model[3].has_bias = has_bias
            training.steps(passes=passes)
    assert_close(ours.weights(), replicas.weights())


@pytest.mark.many_cases
def test_one_rank_may_end_its_backward_pass_early(group: Group, device: torch.device) -> None:
    ours, replicas = Training(group, device), Training(group, device, shard="none")
    for training in (ours, replicas):
        training.steps(LEARNED)
        training.optimizer.zero_grad()
        hidden = training.model[:2](training.inputs)
        training.loss([2, 3, 4, 5], hidden if group.rank else hidden.detach()).backward()
        training.optimizer.step()
        training.steps(2)
    assert_close(ours.weights(), replicas.weights())


def test_one_rank_may_leave_a_pass_for_a_collective(group: Group, device: torch.device) -> None:
    ours, alone = Training(group, device), Training()
    ours.steps(LEARNED)
    alone.steps(LEARNED)
    loss = ours.loss(() if group.rank else [0, 1], alone.inputs.to(device)).item()
    total = group.all_reduce(torch.tensor(loss, dtype=torch.float64, device=device))
    assert_close(total.cpu(), alone.loss([0, 1]) + (group.size - 1) * alone.loss())


@pytest.mark.parametrize("order", [[0, 1, 3, 2, 4, 5], [0, 1, 2, 3], [0, 4, 5]], ids=str)
def test_a_rank_that_departs_alone_ends_in_an_error_on_all(group: Group, device: torch.device, order: Any) -> None:
    ours = Training(group, device)
    ours.steps(LEARNED)
    with pytest.raises(hpctrain.ModelError, match=r"same modules in the same order|but other ranks do not"):
        ours.steps(1, () if group.rank else order)


@pytest.mark.many_cases
def test_other_passes_leave_the_gradients_alone(group: Group, device: torch.device) -> None:
    """They gather in the order of a pass that reduces."""
    ours, alone = Training(group, device), Training()
    for training in (ours, alone):
        training.steps(LEARNED)
        training.optimizer.zero_grad()
        hidden = training.model[:2](training.inputs)
        hidden.register_hook(lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            training.loss([2, 3, 4, 5], hidden).backward()
        for _ in range(2 * LEARNED):
            training.optimizer.zero_grad()
            training.loss().backward()
            nn.utils.clip_grad_norm_(training.model.parameters(), 0.5)
            inputs = training.inputs.clone().requires_grad_()
            torch.autograd.grad(training.loss(inputs=inputs), inputs)
            training.optimizer.step()
    assert_close(ours.weights(), alone.weights())


@pytest.mark.many_cases
def test_gradients_do_not_pile_up_if_backward_gathers_nothing(group: Group, device: torch.device) -> None:
    ours, alone = Training(group, device, 12), Training(depth=12)
    seen = []
    for training in (alone, ours):
        sums = [parameter.sum() for parameter in training.model.parameters()]
        with ours.counted() as counts:
            sums[0].register_hook(lambda _, counts=counts: seen.append(counts["reduce_scatter"]))
            torch.stack(sums).sum().backward()
        training.optimizer.step()
    assert seen == [0, 8]
    assert_close(ours.weights(), alone.weights())


@pytest.mark.slow
@pytest.mark.parametrize("by_user", [False, True])
@pytest.mark.parametrize("options", [{}, {"has_adapter": True, "recomputes": True, "precision": "bf16_mixed"}], ids=str)
def test_compiled_blocks_share_a_graph_and_keep_no_weights(
    group: Group, device: torch.device, options: Any, by_user: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    from hpctrain.train.engines import torch_compile

    graphs, sizes = [], []

    def backend(*given: Any) -> Any:
        graphs.append(given)
        return torch._dynamo.lookup_backend("aot_eager")(*given[-2:])

    torch.compiler.reset()
    ours, uncompiled = Training(group, device, **options), Training(group, device, **options)
    if by_user:
        for block in ours.model:
            block.compile(backend=backend, fullgraph=True)
    else:
        monkeypatch.setattr(torch_compile, "_compile_once", backend)
        torch_compile.compile_in_place([ours.model], is_sharded=True)
    with torch.autograd.graph.saved_tensors_hooks(lambda x: sizes.append(x.numel()) or x, lambda x: x):
        counts = ours.steady_step()
    expected = uncompiled.steady_step()
    assert len(graphs) == 2  # the input of the first block needs no gradient
    assert max(sizes) < WIDTH**2
    assert (counts["meetings"], counts["bytes"]) == (expected["meetings"], expected["bytes"])
    assert_close(ours.weights(), uncompiled.weights())
