"""Optimizers that are not torch's own go on after a stop as they do without one in plain torch."""

from __future__ import annotations

import io
from copy import deepcopy

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, Optimizer
from torch.utils.data import TensorDataset

import hpctrain
from hpctrain.parallel.optimizers.torch_custom_optimizer import with_inner
from hpctrain.run.saving.tracked_model import tracked_model

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]

X, Y = torch.randn(2, 12, 4, dtype=torch.double, generator=torch.Generator().manual_seed(0))


class Attributes(Optimizer):
    """It has no rate, and keeps its state in attributes, by parameter."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.count, self.sums = 0, {p: torch.zeros_like(p) for p in self.param_groups[0]["params"]}

    @torch.no_grad()
    def step(self):
        self.count += 1
        for parameter, total in self.sums.items():
            parameter.sub_(total.add_(parameter.grad), alpha=0.1 / self.count)

    def state_dict(self):
        return {**super().state_dict(), "count": self.count, "sums": [*self.sums.values()]}

    def load_state_dict(self, state):
        self.count = state.pop("count")
        super().load_state_dict(state)
        self.sums = dict(zip(self.param_groups[0]["params"], state["sums"], strict=True))


class CountsInGroup(Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": None, "count": 0})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        assert group["lr"] is None
        group["count"] += 1
        for parameter in group["params"]:
            parameter.sub_(parameter.grad, alpha=0.1 / group["count"])


class Wrapper(Optimizer):
    """It shares its groups, and has state with the same name as the optimizer inside."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = SGD(self.param_groups, lr=0.1, momentum=0.9)

    @torch.no_grad()
    def step(self):
        self.inner.step()
        for parameter in self.param_groups[0]["params"]:
            slow = self.state[parameter].setdefault("momentum_buffer", parameter.clone())
            parameter.copy_(slow.lerp_(parameter, 0.5))


class Relinking(Wrapper):
    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.inner.param_groups = self.param_groups


class Delegating(Optimizer):
    def __init__(self, parameters):
        self.inner = Adam(parameters, 0.1)
        super().__init__(self.inner.param_groups, {})
        self.state, self.param_groups = self.inner.state, self.inner.param_groups

    def step(self):
        self.inner.step()

    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])


def with_hooks(parameters):
    def count(optimizer, *_):
        optimizer.count += 1
        optimizer.param_groups[0]["lr"] = 0.1 / optimizer.count

    optimizer = Adam(parameters, 0.1)
    optimizer.count = 0
    optimizer.register_step_post_hook(count)
    optimizer.register_state_dict_post_hook(lambda optimizer, state: {**state, "count": optimizer.count})
    optimizer.register_load_state_dict_pre_hook(lambda optimizer, state: setattr(optimizer, "count", state["count"]))
    return optimizer


def with_tensor_rate(parameters):
    return Adam(parameters, torch.tensor(0.1, dtype=torch.double))


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)).double()


def step(model, optimizer, *, decay=0.9):
    optimizer.zero_grad()
    (model(X) - Y).square().mean().backward()
    optimizer.step()
    if optimizer.param_groups[0].get("lr"):
        optimizer.param_groups[0]["lr"] *= decay


def undisturbed(create, **options):
    model = network()
    optimizer = create(model.parameters())
    for _ in range(4):
        step(model, optimizer, **options)
    return model.state_dict()


def distributed(group, create, **options):
    model = network()
    optimizer = create(model.parameters())
    hpctrain.distribute(model, with_inner([optimizer]), group=group, **options)
    return model, optimizer


KINDS = [Attributes, CountsInGroup, Wrapper, Relinking, Delegating, with_hooks, with_tensor_rate]
CASES = [*((create, "none") for create in KINDS), (with_hooks, "optimizer")]


@pytest.fixture
def folder(group, tmp_path):
    return group.comm.gather_objects(str(tmp_path / "run"))[0]


@pytest.mark.many_cases
@pytest.mark.parametrize(("create", "shard"), CASES)
def test_a_run_resumes(group, create, shard, folder):
    for steps in (2, 4):
        with hpctrain.Run("custom", dir=folder) as run:
            model, optimizer = distributed(group, create, shard=shard)
            run.track(model=model, optimizer=optimizer)
            numbers = []
            for number in run.steps(steps):
                step(model, optimizer)
                run.step()
                numbers.append(number)
            weights = hpctrain.state_dict(model)["model"]
    assert len(numbers) == 2
    torch.testing.assert_close(weights, undisturbed(create))


@pytest.mark.parametrize(("create", "shard"), CASES)
def test_one_state_is_loaded_again_and_again(group, create, shard):
    model, optimizer = distributed(group, create, shard=shard)
    saved = optimizer if create is Delegating else with_inner([optimizer])
    step(model, optimizer)
    state = hpctrain.state_dict(model, saved)
    for _ in range(3):
        for _ in range(3):
            step(model, optimizer)
        torch.testing.assert_close(hpctrain.state_dict(model)["model"], undisturbed(create))
        hpctrain.load_state_dict(model, saved, state)


def test_a_refused_state_changes_no_attribute(group):
    model, optimizer = distributed(group, Attributes)
    state = hpctrain.state_dict(model, optimizer)
    del state["optimizer"]["sums"]
    step(model, optimizer)
    with pytest.raises(hpctrain.ModelError, match="it has no 'sums'"):
        hpctrain.load_state_dict(model, optimizer, state)
    assert optimizer.count == 1


@pytest.mark.parametrize("options", [{}, {"shard": "optimizer"}, {"precision": "bf16_mixed"}])
def test_the_hooks_of_hpctrain_leave_the_save_parallel(group, options):
    model = nn.Linear(4, 4)
    hpctrain.distribute(model, Adam(model.parameters()), group=group, **options)
    assert tracked_model(model).has_only_arrays()


@pytest.mark.parametrize("is_trained", [True, False])
def test_a_module_that_is_saved_whole_needs_only_its_classes(group, is_trained):
    model = network()
    model[0].requires_grad_(is_trained)
    hpctrain.distribute(model, Adam(model.parameters()), group=group)
    with hpctrain.consensus(model):
        torch.save([model, deepcopy(model)], file := io.BytesIO())
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear]):
        for loaded in torch.load(io.BytesIO(file.getvalue())):
            torch.testing.assert_close(loaded(X), network()(X))


@pytest.mark.slow
@pytest.mark.parametrize("create", [Attributes, CountsInGroup])
def test_a_task_resumes(create, folder):
    class Regression(hpctrain.Task):
        def model(self):
            return network()

        def datasets(self):
            return TensorDataset(X, Y), None

        def loss(self, outputs, batch):
            return (outputs - batch[1]).square().mean(1)

        def optimizer(self, model):
            return create(model.parameters())

    settings = f"run.dir={folder}", "run.resume=auto", "run.curves=false", "training.dtype=float64"
    for epochs in (2, 4):
        result = hpctrain.fit(Regression(), *settings, "training.batch_size=12", f"training.epochs={epochs}")
    torch.testing.assert_close(result.model.state_dict(), undisturbed(create, decay=1))
