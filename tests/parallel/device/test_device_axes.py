"""A user's module in stages, with split layers or with split images, on a transport."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.parallel.registry import synchronizer_of

pytestmark = pytest.mark.mpi(min_size=2)
TOKENS, CLIP = 13, 0.05
cross_entropy = partial(hpctrain.cross_entropy, reduction="sum")


class Block(nn.Module):
    def __init__(self, hidden: int) -> None:
        super().__init__()
        self.up, self.down, self.dropout = nn.Linear(12, hidden), nn.Linear(hidden, 12), nn.Dropout(0.0)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.dropout(self.down(self.up(x).tanh()))


class Text(nn.Module):
    """Stages run its `forward`. The layers of the first block have more than 65,536 weights."""

    skips = False

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(TOKENS, 12)
        self.blocks = nn.ModuleList(map(Block, [5472, *[24] * 7]))
        self.head = nn.Linear(12, TOKENS, bias=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = first = self.embedding(tokens)
        for block in self.blocks:
            x = block(x)
        return self.head(x + first if self.skips else x)


class Loop:
    """A model, its batches and its steps; in one process until `distribute`."""

    def __init__(self, kind: str, device: torch.device) -> None:
        torch.manual_seed(0)
        self.kind, self.device, self.is_distributed = kind, device, False
        self.model: Any = Text()
        self.placements = {"blocks.*.up": hpctrain.column(), "blocks.*.down": hpctrain.row()}
        self.loss_fn: Callable[..., torch.Tensor] = cross_entropy
        if kind.endswith("norm"):
            first, *others = (nn.Conv2d(12, 12, 3, padding=1) for _ in range(4))
            self.model = nn.Sequential(first, nn.BatchNorm2d(12), others[0], nn.Tanh(), *others[1:])
            self.model[1].train(kind == "norm")
            self.placements = {"2": hpctrain.column(), "4": hpctrain.row()}
            self.loss_fn = partial(nn.functional.mse_loss, reduction="sum")
        elif kind == "tied":
            self.model.head.weight = self.model.embedding.weight
        elif kind == "borrowed":
            self.loss_fn = lambda x, y: cross_entropy(x * self.model.embedding.weight.mean(1), y)
        elif kind == "vocabulary":
            self.placements |= {"embedding": hpctrain.row(), "head": hpctrain.classes()}
        elif kind == "mean":  # which is tested again for new padding
            self.loss_fn = lambda x, y: hpctrain.cross_entropy(x, y.clamp(min=0)) * len(x)
        elif kind == "dropout":
            self.model.blocks[1].dropout.p = self.model.blocks[7].dropout.p = 0.3
        elif kind == "detached":
            self.model.head.register_forward_pre_hook(lambda _, given: given[0].detach())
        self.model.to(device, torch.float64)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)

    def batch(self, seed: int, size: int = 9) -> tuple[torch.Tensor, torch.Tensor]:
        random = torch.Generator().manual_seed(seed)
        if self.kind.endswith("norm"):
            x, y = torch.randn(2, size, 12, 9, 4, generator=random, dtype=torch.float64)
        else:
            x, y = torch.randint(TOKENS, (2, size, 5), generator=random)
            y[:, 0], y[:, 1] = -100, TOKENS - 1
        number, count = hpctrain.replica(self.model) if self.is_distributed else (0, 1)
        return x[number::count].to(self.device), y[number::count].to(self.device)

    def distribute(self, group: Group, **settings: Any) -> Loop:
        if "tensor" in settings:
            settings["placements"] = self.placements
        example = self.batch(0, 2)[:1]
        hpctrain.distribute(self.model, self.optimizer, group=group, clip_norm=CLIP, example_inputs=example, **settings)
        self.is_distributed = True
        return self

    def step(self, x: torch.Tensor, y: torch.Tensor) -> float:
        self.optimizer.zero_grad()
        if self.is_distributed:
            loss = hpctrain.forward_backward(self.model, self.loss_fn, x, y)
        else:
            (mean := self.loss_fn(self.model(x), y) / len(x)).backward()
            self.norm, loss = nn.utils.clip_grad_norm_(self.model.parameters(), CLIP), mean.item()
        self.optimizer.step()
        return loss


def assert_equals_one_process(group: Group, device: torch.device, kind: str, **settings: Any) -> None:
    alone, loop = Loop(kind, torch.device("cpu")), Loop(kind, device).distribute(group, **settings)
    for seed, size in enumerate((9, 9, 1)):  # in the end, micro-batches and replicas without samples
        assert loop.step(*loop.batch(seed, size)) == pytest.approx(alone.step(*alone.batch(seed, size)), rel=1e-10)
        assert float(hpctrain.gradient_norm(loop.model)) == pytest.approx(float(alone.norm), rel=1e-10)
    x, _ = loop.batch(3)
    torch.testing.assert_close(hpctrain.predict(loop.model.eval(), x).cpu(), alone.model.eval()(x.cpu()))
    messages = synchronizer_of(loop.model, "").plan.messages
    assert bool(messages and messages.on_device) == ("pipeline" in settings and group.may_transport(x))
    hpctrain.close(loop.model)
    torch.testing.assert_close(loop.model.state_dict(), alone.model.state_dict(), check_device=False)


def rarely(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.many_cases)


@pytest.mark.parametrize(
    ("kind", "schedule"),
    [
        (kind, name) if (kind, name) in (("tied", "interleaved_1f1b"), ("borrowed", "1f1b")) else rarely(kind, name)
        for kind in ("tied", "borrowed", "detached")
        for name in SCHEDULES
    ],
)
def test_stages_equal_one_process(group: Group, device: torch.device, kind: str, schedule: str) -> None:
    assert_equals_one_process(group, device, kind, pipeline=group.size, schedule=schedule)


@pytest.mark.parametrize(("kind", "axis"), [("vocabulary", "tensor"), rarely("norm", "tensor"), ("norm", "domain")])
def test_split_layers_and_images_equal_one_process(group: Group, device: torch.device, kind: str, axis: str) -> None:
    assert_equals_one_process(group, device, kind, **{axis: group.size})


@pytest.mark.many_cases
@pytest.mark.parametrize(
    ("kind", "axis"), [("detached", "pipeline"), ("borrowed", "pipeline"), ("tied", "pipeline"), ("norm", "domain")]
)
def test_axes_also_work_through_the_host(group: Group, device: torch.device, kind: str, axis: str) -> None:
    staged = Group(group.comm.split(0, group.rank), device_path="staged")
    assert_equals_one_process(staged, device, kind, **{axis: group.size})
    staged.close()


@pytest.mark.emulated
def test_an_ordinary_loop_with_split_layers_never_waits(
    group: Group, device: torch.device, emulator: ModuleType
) -> None:
    loop = Loop("norm", device).distribute(group, tensor=group.size)
    x, y = loop.batch(0)
    for _ in range(3):
        with emulator.counted() as used:
            loop.optimizer.zero_grad()
            (loop.loss_fn(loop.model(x), y) + loop.model[2].weight.norm()).backward()
            nn.utils.clip_grad_norm_(loop.model.parameters(), CLIP)
            loop.optimizer.step()
    hpctrain.close(loop.model)
    assert used.waits == []


@pytest.mark.slow
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("borrowed", {"pipeline": 2, "tensor": 2}),
        ("frozen norm", {"pipeline": 2, "domain": 2}),
        ("norm", {"tensor": 2, "domain": 2}),
        ("tied", {"pipeline": 2}),
        ("tied", {"pipeline": 2, "shard": "optimizer"}),
        ("tied", {"pipeline": 2, "shard": "parameters"}),
        ("borrowed", {"pipeline": 2, "shard": "parameters"}),
        ("vocabulary", {"tensor": 2}),
        ("frozen norm", {"domain": 2}),
    ],
    ids=str,
)
def test_two_axes_equal_one_process(group: Group, device: torch.device, kind: str, settings: dict[str, Any]) -> None:
    assert_equals_one_process(group, device, kind, **settings)


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("kind", "axis", "schedule"),
    [
        ("norm", "tensor", "1f1b"),
        ("vocabulary", "tensor", "1f1b"),
        ("norm", "domain", "1f1b"),
        ("frozen norm", "pipeline", "1f1b"),
        *(rarely("tied", "pipeline", name) for name in SCHEDULES),
        *(rarely(kind, "pipeline", "1f1b") for kind in ("borrowed", "dropout", "mean")),
    ],
)
def test_a_steady_step_only_waits_for_its_loss(
    group: Group, device: torch.device, emulator: ModuleType, kind: str, axis: str, schedule: str
) -> None:
    loop = Loop(kind, device).distribute(group, **{axis: group.size}, schedule=schedule)
    for seed in range(3):
        batch = loop.batch(seed)
        with emulator.counted() as used:
            loop.step(*batch)
    hpctrain.close(loop.model)
    assert used.host_waits <= 1, used.waits
    assert used.bytes_to_host + used.bytes_to_device < 5 * 12 * 8  # the smallest activation of one sample


@pytest.mark.on_gpu
@pytest.mark.parametrize("other_draws", [False, rarely(True)])
def test_random_numbers_do_not_depend_on_the_schedule(group: Group, device: torch.device, other_draws: bool) -> None:
    """Those of Dropout not on the device either."""
    losses = []
    for place, schedule, number in ((device, "1f1b", 4), (device if other_draws else torch.device("cpu"), "zb_v", 5)):
        loop = Loop("dropout", place)
        if other_draws:
            loop.model.blocks[3].dropout = nn.Dropout1d(0.3)
        loop.distribute(group, pipeline=group.size, schedule=schedule, micro_batches=number)
        torch.manual_seed(1)
        losses.append([loop.step(*loop.batch(seed)) for seed in range(2)])
        hpctrain.close(loop.model)
    assert losses[0] == pytest.approx(losses[1], rel=1e-10)


def test_ranks_agree_on_both_generators(group: Group, device: torch.device) -> None:
    loop = Loop("plain", device).distribute(group, tensor=group.size)
    for seed in (torch.default_generator.manual_seed, torch.manual_seed):
        seed(group.rank)
        loop.step(*loop.batch(0))
        assert len({*group.comm.gather_objects((torch.rand(()).item(), torch.rand((), device=device).item()))}) == 1
    hpctrain.close(loop.model)


@pytest.mark.parametrize("axis", ["tensor", rarely("pipeline")])
def test_samples_that_differ_in_a_later_step_are_refused(group: Group, device: torch.device, axis: str) -> None:
    loop = Loop("plain", device).distribute(group, **{axis: group.size})
    x, y = loop.batch(0)
    other = x.roll(group.rank, 0)

    def train(*batches: torch.Tensor) -> None:
        for inputs in batches:
            loop.step(inputs, y)

    train(x, x)
    with pytest.raises(ModelError, match="got different samples"):
        train(other, x, x)
    with pytest.raises(ModelError, match="got different samples"):
        hpctrain.predict(loop.model, other)
    hpctrain.close(loop.model)


@pytest.mark.many_cases
def test_a_mean_over_real_tokens_is_refused_when_padding_begins(group: Group, device: torch.device) -> None:
    loop = Loop("plain", device).distribute(group)
    loop.loss_fn = lambda x, y: hpctrain.cross_entropy(x, y) * len(x)
    x, y = loop.batch(0, 4 * group.size)
    for _ in range(3):
        loop.step(x, y.clamp(min=0))
    y[0, 2:] = -100
    with pytest.raises(ModelError, match="not the mean"):
        [loop.step(x, y) for _ in range(2)]
    hpctrain.close(loop.model)


@pytest.mark.many_cases
def test_a_skip_connection_between_stages_is_refused_in_a_later_step(group: Group, device: torch.device) -> None:
    loop = Loop("plain", device).distribute(group, pipeline=group.size)
    loop.step(*loop.batch(0))
    loop.model.skips = True
    with pytest.raises((ModelError, CommunicationError), match="need more than one tensor"):
        loop.step(*loop.batch(1))
    hpctrain.close(loop.model)


@pytest.mark.parametrize(("block", "schedule"), [(7, "1f1b"), rarely(0, "interleaved_1f1b"), rarely(4, "zb_v")])
def test_all_stages_learn_of_an_exception(group: Group, device: torch.device, block: int, schedule: str) -> None:
    loop = Loop("tied", device).distribute(group, pipeline=group.size, schedule=schedule)
    loop.step(*loop.batch(0))
    calls = [0, 0]
    loop.model.blocks[block].up.register_forward_hook(lambda *_: calls.remove(0))
    with pytest.raises((ValueError, CommunicationError), match="not in list"):
        loop.step(*loop.batch(1))
    assert group.all_reduce(torch.ones(1, device=device)).item() == group.size  # no transfer is left over
    hpctrain.close(loop.model)


@pytest.mark.parametrize("axis", ["tensor", "domain"])
def test_a_rank_that_skips_a_backward_pass_blocks_no_device(group: Group, device: torch.device, axis: str) -> None:
    loop = Loop("norm", device).distribute(group, **{axis: group.size})
    batch = loop.batch(0)
    loop.step(*batch)
    if group.rank == 1:
        with pytest.raises(ZeroDivisionError):
            hpctrain.forward_backward(loop.model, lambda *_: 1 / 0, *batch)
    with pytest.raises((CommunicationError, ModelError), match=r"different collectives|something else|1.* is not"):
        loop.step(*batch)
    assert group.all_reduce(torch.ones(1, device=device)).item() == group.size
