"""What a loop does between backward and step gives the result of one process, where no rank has the whole gradient."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np
import pytest
import torch
from support.several_nodes import NodesOfOne
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, get_total_norm

import hpctrain
from hpctrain import Group

pytestmark = pytest.mark.mpi(min_size=2)

PLACED = {"first": hpctrain.column(), "second": hpctrain.row()}
# None: all ranks; 0: two of an even number of them, otherwise all
MESHES: dict[str, dict[str, Any]] = {
    "replicas": {},
    "not read": {"read_gradients": False},
    "not read, nodes": {"read_gradients": False, "gradient_sync": "replicated", "apart": True, "bucket_bytes": 500},
    "accumulating": {"read_gradients": False, "accumulate_batches": 2, "apart": True},
    "central": {"read_gradients": False, "strategy": "central"},
    "shard=optimizer": {"read_gradients": False, "shard": "optimizer", "apart": True},
    "shard=gradients": {"shard": "gradients", "bucket_bytes": 500},
    "shard=parameters": {"shard": "parameters", "apart": True},
    "tensor": {"tensor": 0, "placements": PLACED},
    "tensor, shards": {"tensor": 0, "placements": PLACED, "shard": "gradients"},
    "stages": {"pipeline": 0},
    "stages, shards": {"pipeline": 0, "shard": "gradients", "schedule": "zero_bubble", "apart": True},
}
each_mesh = pytest.mark.parametrize("mesh", MESHES)


class Model(torch.nn.Module):
    """Its first and last layer share their weights, and it never uses `spare`."""

    def __init__(self) -> None:
        super().__init__()
        self.entry, self.exit = torch.nn.Linear(6, 6), torch.nn.Linear(6, 6)
        self.first, self.second = torch.nn.Linear(6, 12), torch.nn.Linear(12, 6)
        self.middle = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Tanh())
        self.middle[0].spare = torch.nn.Parameter(torch.ones(3))
        self.exit.weight = self.entry.weight

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [self.entry, self.first, self.second, self.middle, self.exit]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.exit(self.middle(self.second(self.first(self.entry(x)))))


def summed(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs.to(targets.dtype) - targets).square().sum()


class Loop:
    """A model and its optimizer, in plain torch if there is no group."""

    def __init__(
        self, group: Group | None = None, dtype: torch.dtype = torch.double, fused: bool = False, **settings: Any
    ) -> None:
        torch.manual_seed(0)
        self.model, self.group, self.dtype = Model().to(dtype), group, dtype
        self.parameters = [*self.model.parameters()]
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.1, momentum=0.9, weight_decay=0.01, fused=fused or None)
        self.in_stages = "pipeline" in settings
        self.noted: list[torch.Tensor] = []
        if group:
            for axis in {"tensor", "pipeline"} & {*settings}:
                settings[axis] = group.size if group.size % 2 else 2
            if "tensor" in settings:
                settings["example_inputs"] = (torch.ones(2, 6, dtype=dtype),)
            hpctrain.distribute(self.model, self.optimizer, group=group, **settings)

    @property
    def gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self.parameters if parameter.grad is not None]

    def backward(self, number: int, change: Callable[[torch.Tensor], torch.Tensor] = lambda loss: loss) -> None:
        """Odd batches without `forward_backward`, if the mesh can."""
        x, y = torch.randn(2, 12, 6, dtype=self.dtype, generator=torch.Generator().manual_seed(number))
        replica, count = hpctrain.replica(self.model) if self.group else (0, 1)
        x, y = x[replica::count].to(self.parameters[0].dtype), y[replica::count]
        if self.group and (self.in_stages or number % 2 == 0):
            hpctrain.forward_backward(self.model, lambda *given: change(summed(*given)), x, y)
        else:
            change(summed(self.model(x), y) / len(x)).backward()

    def note(self, *values: Any) -> None:
        self.noted += [
            torch.tensor(torch.as_tensor(value, dtype=torch.double).tolist(), dtype=torch.double) for value in values
        ]

    def norm(self) -> float:
        return hpctrain.gradient_norm(self.model) if self.group else float(get_total_norm(self.gradients))

    def results(self) -> list[torch.Tensor]:
        with hpctrain.consensus(self.model) if self.group else nullcontext():
            self.note(*(parameter.detach() for parameter in self.parameters))
        return self.noted


@contextmanager
def loop_on(group: Group, mesh: str, **settings: Any) -> Iterator[Loop]:
    settings = {**MESHES[mesh], **settings}
    ranks = Group(NodesOfOne(group.comm)) if settings.pop("apart", False) else group
    loop = Loop(ranks, **settings)
    yield loop
    hpctrain.close(loop.model)
    if ranks is not group:
        ranks.close()


def clipping(loop: Loop, step: int) -> None:
    loop.backward(step)
    loop.note(loop.norm(), get_total_norm(loop.gradients, 1), clip_grad_norm_(loop.parameters, 0.5))
    clip_grad_value_(loop.parameters, 0.05)
    loop.note(clip_grad_norm_(loop.parameters, 0.04, math.inf, foreach=False), len(loop.gradients))
    norm = loop.norm()
    loop.optimizer.step()
    loop.note(norm, loop.norm(), get_total_norm(loop.gradients))


def by_hand(loop: Loop, step: int) -> None:
    loop.backward(step)
    norm = sum(gradient.data.square().sum() for gradient in loop.gradients).sqrt()
    for gradient in loop.gradients:
        gradient.detach().view(-1).mul_(0.5 / norm)
        loop.note(
            gradient.abs().max(), gradient.min(), gradient.mean(), gradient.isfinite().all(), (gradient > 0).sum()
        )
    torch._foreach_div_(loop.gradients, torch._foreach_norm(loop.gradients))
    weight, bias = loop.model.first.weight, loop.model.second.bias
    weight.grad = weight.grad * torch.arange(6.0) + 0.1
    bias.grad.data = bias.grad.data / 3
    loop.model.exit.bias.grad = None
    loop.optimizer.step()


def as_wholes(loop: Loop, step: int) -> None:
    loop.backward(step)
    loop.note(loop.norm())  # now replicas know that none has a gradient of `spare`
    loop.note(torch.cat([gradient.flatten() for gradient in loop.gradients]))
    gradient, other = loop.model.first.weight.grad, loop.model.entry.weight.grad
    loop.note(gradient.shape, gradient.norm(dim=1), gradient.std(), copy.deepcopy(gradient), gradient @ other)
    gradient[2] = 0
    gradient -= gradient.mean(1, keepdim=True)
    other.T[1].mul_(2)
    np.clip(array := other.numpy(), -0.1, 0.1, out=array)
    loop.note(clip_grad_norm_(loop.parameters, 0.5), loop.norm())
    loop.optimizer.step()


def skipping(loop: Loop, step: int) -> None:
    for set_to_none in (True, False):
        loop.backward(step + set_to_none, lambda loss: loss * math.nan)
        if set_to_none:
            loop.note(math.isnan(loop.norm()), any(gradient.isnan().any() for gradient in loop.gradients))
        loop.optimizer.zero_grad(set_to_none)
    loop.backward(step)
    loop.optimizer.step()


def accumulating(loop: Loop, step: int) -> None:
    """Also from one step to the next."""
    for number in (1, 3, 4, 6, 7):
        loop.backward(step + number)
        if number == 4:
            loop.note(clip_grad_norm_(loop.parameters, 1.0))
    loop.optimizer.step()
    loop.backward(step)
    loop.optimizer.step()


def keeping(loop: Loop, step: int) -> None:
    loop.backward(step)
    kept = [parameter.grad for parameter in loop.model.first.parameters()]
    loop.optimizer.zero_grad()
    loop.backward(step + 9)
    for parameter, gradient in zip(loop.model.first.parameters(), kept, strict=True):
        parameter.grad -= 0.5 * gradient
    loop.optimizer.step()


def penalties(loop: Loop, step: int) -> None:
    """On tied weights, and on those of a single stage."""
    (0.1 * loop.model.entry.weight.square().sum()).backward()
    loop.backward(step)
    for _ in range(9):
        (0.01 * loop.model.exit.bias.square().sum()).backward()
    if step:
        loop.note(clip_grad_norm_(loop.parameters, 1.0))
    loop.optimizer.step()


HABITS = [clipping, by_hand, as_wholes, skipping, accumulating, keeping, penalties]


def trained(loop: Loop, habit: Callable[[Loop, int], None]) -> list[torch.Tensor]:
    for step in range(3):
        loop.optimizer.zero_grad()
        habit(loop, step)
    return loop.results()


@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:no gradient of")
@each_mesh
@pytest.mark.parametrize("habit", HABITS)
def test_a_loop_gives_the_results_of_one_process(group: Group, mesh: str, habit: Callable[[Loop, int], None]) -> None:
    expected = trained(Loop(), habit)
    with loop_on(group, mesh) as loop:
        torch.testing.assert_close(trained(loop, habit), expected, rtol=1e-9, atol=1e-11)


def scaled(loop: Loop, clip_norm: float, *, unscales: bool) -> list[torch.Tensor]:
    """In the second step the gradient of one layer overflows, on one rank that has it."""
    scaler, overflows = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=2), []
    if loop.group is None or loop.group.rank == 0:
        loop.model.entry.bias.register_hook(lambda gradient: gradient * math.inf if overflows else gradient)
    for step in range(5):
        overflows[:] = [True] * (step == 1)
        loop.optimizer.zero_grad()
        loop.backward(step, scaler.scale)
        if unscales:
            scaler.unscale_(loop.optimizer)
            clip_grad_norm_(loop.parameters, clip_norm)
        scaler.step(loop.optimizer)
        scaler.update()
        loop.note(scaler.get_scale())
    return loop.results()


@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:no gradient of")
@each_mesh
@pytest.mark.parametrize("way", ["by hand", "clip_norm", "fused", "fp16_mixed"])
def test_a_grad_scaler_skips_the_same_steps_on_all_ranks(group: Group, mesh: str, way: str) -> None:
    expected = scaled(Loop(dtype=torch.float32), 0.5, unscales=True)
    assert [float(scale) for scale in expected[:5]] == [64, 32, 32, 64, 64]
    settings = {
        "by hand": {},
        "clip_norm": {"clip_norm": 0.5},
        "fused": {"clip_norm": 0.5, "fused": True},
        "fp16_mixed": {"precision": "fp16_mixed"},
    }[way]
    with loop_on(group, mesh, dtype=torch.float32, **settings) as loop:
        found = scaled(loop, 0.5, unscales="clip_norm" not in settings)
        torch.testing.assert_close(found, expected, rtol=0, atol=2e-3 if way == "fp16_mixed" else 1e-5)


@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:no gradient of")
@each_mesh
@pytest.mark.parametrize("settings", [{}, {"clip_norm": 0.1}, {"precision": "bf16_mixed"}], ids=str)
def test_the_norm_is_that_before_clipping_and_changes_nothing(
    group: Group, mesh: str, settings: dict[str, Any]
) -> None:
    serial, results = Loop(dtype=torch.float32), []
    serial.backward(1)
    for asks in (True, False):
        with loop_on(group, mesh, dtype=torch.float32, **settings) as loop:
            for step in (1, 2):
                loop.backward(step)
                norm = loop.norm() if asks else None
                loop.optimizer.step()
                loop.optimizer.zero_grad()
                if asks and (group.rank == 0 or "clip_norm" not in settings):
                    assert loop.norm() == pytest.approx(norm, rel=1e-6)
                    assert step > 1 or norm == pytest.approx(
                        serial.norm(), rel=0.02 if "precision" in settings else 1e-5
                    )
            results.append(loop.results())
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:no gradient of")
@pytest.mark.parametrize("mesh", ["shard=gradients", pytest.param("tensor", marks=pytest.mark.most_ranks(3)), "stages"])
def test_a_norm_on_one_rank_alone_is_refused_on_all(group: Group, mesh: str) -> None:
    """With replicas of split layers it ends the job instead: see habits/refused_on_some_ranks.txt."""

    def log_and_step(loop: Loop) -> None:
        if group.rank == 0:
            get_total_norm(loop.gradients)
        loop.optimizer.step()

    with loop_on(group, mesh) as loop:
        loop.backward(1)
        with pytest.raises(hpctrain.ModelError, match=r"does something else.*gradient_norm|in optimizer.step.* is not"):
            log_and_step(loop)
        with pytest.raises(hpctrain.ModelError, match=r'gradient of "first.weight", .* use p.grad.clone\(\)'):
            loop.model.first.weight.grad.data_ptr()


def masked(gradient: torch.Tensor) -> torch.Tensor:
    assert gradient.isfinite().all()
    gradient = gradient.nan_to_num() * (torch.arange(6) % 2)
    gradient[0] = 0
    return gradient - gradient.mean()


def mask_in_place(parameter: torch.Tensor) -> None:
    parameter.grad.mul_(torch.arange(6) % 2)


def normalise(parameter: torch.Tensor) -> None:
    parameter.grad /= parameter.grad.norm().item()


@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:no gradient of")
@pytest.mark.parametrize("mesh", ["replicas", "accumulating", "shard=parameters", "tensor", "stages", "stages, shards"])
def test_hooks_of_parameters_may_be_linear(group: Group, mesh: str) -> None:
    def with_hooks(loop: Loop) -> list[torch.Tensor]:
        loop.model.entry.bias.register_hook(masked)
        loop.model.exit.bias.register_post_accumulate_grad_hook(mask_in_place)
        return trained(loop, accumulating)

    with loop_on(group, mesh) as loop:
        torch.testing.assert_close(with_hooks(loop), with_hooks(Loop()), rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("name", ["first.weight", "exit.bias"])  # the second gets the first gradient of a pass
@pytest.mark.parametrize("hook", [lambda gradient: gradient.clamp(-1e3, 1e3), normalise], ids=["clamp", "normalise"])
def test_other_hooks_are_refused(group: Group, name: str, hook: Callable[[torch.Tensor], Any]) -> None:
    with loop_on(group, "shard=gradients") as loop:
        weight = loop.model.get_parameter(name)
        (weight.register_post_accumulate_grad_hook if hook is normalise else weight.register_hook)(hook)
        with pytest.raises(hpctrain.ModelError, match=rf'hook of "{name}" gets the gradient of one replica'):
            loop.model(torch.ones(2, 6).double()).sum().backward()


@pytest.mark.parametrize("mesh", ["replicas", "accumulating"])
def test_plain_replicas_clamp_their_own_gradients_with_one_warning(group: Group, mesh: str) -> None:
    """As with torch's DistributedDataParallel."""
    with loop_on(group, mesh) as loop, warnings.catch_warnings(record=True, action="always") as caught:
        bias = loop.model.exit.bias
        bias.register_hook(lambda gradient: gradient.clamp(-1, 1))
        for _ in range(2):
            loop.optimizer.zero_grad()
            (loop.model(torch.ones(1, 6).double()).sum() * (-4 if group.rank else 0.5)).backward()
            assert bias.grad.tolist() == pytest.approx([(1.5 - group.size) / group.size] * len(bias))
    messages = [str(warning.message) for warning in caught if "hook" in str(warning.message)]
    assert len(messages) == (group.rank == 0)
    assert all('"exit.bias" gets the gradient of one replica' in message for message in messages)


@pytest.mark.filterwarnings("ignore:no gradient of")
def test_hooks_of_plain_replicas_may_read_their_own_gradient(group: Group) -> None:
    """As with torch's DistributedDataParallel, for logs."""
    with loop_on(group, "replicas") as loop:
        seen: list[torch.Tensor] = []
        loop.model.first.bias.register_hook(lambda gradient: seen.extend([gradient.clone(), gradient.norm()]))
        loop.backward(1)
        assert np.linalg.norm(seen[0].numpy()) == pytest.approx(seen[1].item())
        torch.testing.assert_close(group.all_reduce(seen[0].clone(), "mean"), loop.model.first.bias.grad)


@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:no gradient of")
@pytest.mark.parametrize("mesh", ["shard=gradients", "shard=parameters", "tensor"])
def test_a_model_is_compiled_while_it_has_gradients(group: Group, mesh: str) -> None:
    """torch.compile looks at each `p.grad`."""
    with loop_on(group, mesh) as loop:
        loop.backward(1)
        torch.compiler.reset()
        x = torch.ones(2, 6).double()
        torch.testing.assert_close(torch.compile(loop.model, backend="eager")(x), Loop().model(x))


@pytest.mark.filterwarnings("ignore:no gradient of")
def test_plain_replicas_know_the_norm_after_a_step_until_gradients_are_overwritten(group: Group) -> None:
    with loop_on(group, "replicas") as loop:
        loop.backward(1)
        loop.optimizer.step()
        loop.optimizer.zero_grad(set_to_none=False)
        with pytest.raises(hpctrain.ModelError, match=r"has overwritten its gradients: call it before step"):
            loop.norm()
    with loop_on(group, "replicas", clip_norm=0.1) as loop:
        loop.backward(1)
        loop.optimizer.step()
        assert loop.norm() > 0.2
        assert float(get_total_norm(loop.gradients)) == pytest.approx(0.1, rel=1e-5)


@pytest.mark.many_cases
@pytest.mark.filterwarnings("ignore:no gradient of")
@pytest.mark.parametrize("mesh", ["replicas", "not read"])
def test_a_step_that_is_left_out_leaves_no_errors_of_compression(group: Group, mesh: str) -> None:
    results = []
    for skips in (True, False):
        with loop_on(group, mesh, compression="int8") as loop:
            for step in (1, 2, 3) if skips else (1, 3):
                loop.optimizer.zero_grad()
                loop.backward(step, lambda loss, step=step: loss * (math.inf if step == 2 else 1))
                if math.isfinite(loop.norm()):
                    loop.optimizer.step()
            results.append(loop.results())
    torch.testing.assert_close(*results, rtol=0, atol=0.01)
