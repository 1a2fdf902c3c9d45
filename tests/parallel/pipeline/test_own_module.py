"""The user's module in a pipeline: what it does with the weights of other stages."""

from __future__ import annotations

import io
from contextlib import nullcontext
from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group, ModelError
from hpctrain.errors import CommunicationError
from hpctrain.model_parallel.pipeline import torch_stage

pytestmark = pytest.mark.mpi(min_size=2)

X, Y = torch.randn(2, 8, 4, dtype=torch.double, generator=torch.Generator().manual_seed(0))


class Saving(nn.Sequential):
    def save(self) -> dict[str, torch.Tensor]:
        return deepcopy(self.state_dict())


class Listless(nn.Module):
    def __init__(self, num_layers: int) -> None:
        super().__init__()
        self.stem = nn.Linear(4, 4)
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(num_layers))
        self.double()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.stem(x)
        for layer in self.layers:
            x = layer(x)
        return x


def squares(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs - targets).square().sum()


def make(group: Group) -> tuple[Any, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = Saving(*(nn.Linear(4, 4) for _ in range(group.size))).double()
    return model, torch.optim.SGD(model.parameters(), 0.01)


def after_a_step(group: Group) -> tuple[Any, Any]:
    """With a layer on each stage, and in one process."""
    (model, optimizer), (serial, serial_optimizer) = make(group), make(group)
    assert hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)[0] is model
    hpctrain.forward_backward(model, squares, X, Y)
    (squares(serial(X), Y) / len(X)).backward()
    optimizer.step()
    serial_optimizer.step()
    return model, serial


def test_weights_of_other_stages_have_a_shape_and_no_values(group: Group) -> None:
    model, serial = after_a_step(group)
    assert [p.shape for p in model.parameters()] == [p.shape for p in serial.parameters()]
    other = model[group.rank - 1].weight
    assert other.untyped_storage().nbytes() == other.itemsize
    assert model.double().cpu()[group.rank - 1].weight is other
    copy = serial[group.rank - 1].weight
    for use in (
        lambda: float(sum(p.norm() for p in model.parameters())),
        lambda: sum(p.square().sum() for p in model.parameters()).sqrt(),
        lambda: torch.stack([p.norm() for p in model.parameters()]).norm(),
        lambda: (model[group.rank].weight * other).sum(),
        lambda: copy.data.lerp_(other, 0.1),
        lambda: setattr(copy, "data", 0.9 * copy.data + 0.1 * other.data),
        lambda: setattr(copy, "data", 0.9 * copy + 0.1 * other),
        lambda: other.detach().cpu().numpy(),
        lambda: f"{other.max():.2f}",
        lambda: model.state_dict()[f"{(group.rank - 1) % group.size}.weight"],
        lambda: torch.save(model, io.BytesIO()),
        lambda: deepcopy(model)(X),
        model.save,
    ):
        with pytest.raises(ModelError, match=r"hpctrain\.consensus"):
            use()
    hpctrain.close(model)


@pytest.mark.parametrize("call", ["forward_backward", "predict", "step", "consensus", "state_dict", "close"])
def test_all_ranks_learn_of_a_refusal_that_some_have_caught(group: Group, call: str) -> None:
    model, optimizer = make(group)
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)
    with pytest.raises(ModelError) if group.rank else nullcontext():
        model[0].weight.norm().item()
    calls = {
        "forward_backward": lambda: hpctrain.forward_backward(model, squares, X, Y),
        "predict": lambda: hpctrain.predict(model, X),
        "step": optimizer.step,
        "consensus": lambda: hpctrain.consensus(model).__enter__(),
        "state_dict": lambda: hpctrain.state_dict(model),
    }
    for _ in range(2 * (call != "close")):
        with pytest.raises(ModelError, match=r'rank 1 has raised ModelError: item needs the values of "0\.weight"'):
            calls[call]()
    hpctrain.close(model)
    torch.testing.assert_close(model(X), make(group)[0](X))


def test_a_loop_goes_on_after_a_refusal_on_all_ranks(group: Group) -> None:
    model, serial = after_a_step(group)
    with pytest.raises(ModelError, match="needs the values"):
        [p.norm().item() for p in model.parameters()]
    torch.testing.assert_close(hpctrain.predict(model, X), serial(X))
    hpctrain.close(model)


@pytest.mark.parametrize("reason", ["deferred_init", "ulimit"])
def test_only_rank_0_gets_a_model_that_may_not_fit(group: Group, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    layers = lambda: nn.Sequential(*(nn.Linear(160, 160) for _ in range(group.size)))  # noqa: E731
    model = hpctrain.deferred_init(layers) if reason == "deferred_init" else layers()
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, pipeline=group.size)
    if reason == "ulimit" and group.rank == 1:
        monkeypatch.setattr(torch_stage, "left_by_ulimit", lambda: 100_000)
    with hpctrain.consensus(model):
        assert len(model.state_dict()) == (2 if group.rank else 2 * group.size)
    with hpctrain.consensus(model, rank0_only=False):
        assert len(model.state_dict()) == 2 * group.size
    hpctrain.close(model)
    assert [*model.state_dict()] == [f"{group.rank}.weight", f"{group.rank}.bias"]


def test_each_stage_saves_and_loads_its_own(group: Group) -> None:
    model, serial = after_a_step(group)
    file = io.BytesIO()
    torch.save(model.state_dict(), file)
    saved = [torch.load(io.BytesIO(data)) for data in group.comm.gather_objects(file.getvalue())]
    torch.testing.assert_close({name: x for stage in saved for name, x in stage.items()}, serial.state_dict())
    assert sum(map(len, saved)) == len(serial.state_dict())
    model.load_state_dict(saved[group.rank])
    with pytest.raises(ModelError, match="like that of another stage"):
        model.load_state_dict(saved[group.rank - 1])
    hpctrain.close(model)


@pytest.mark.parametrize("rank0_only", [False, True])
def test_consensus_gives_the_whole_model_for_a_while(group: Group, rank0_only: bool) -> None:
    model, serial = after_a_step(group)
    with hpctrain.consensus(model, rank0_only=rank0_only):
        if rank0_only and group.rank:
            assert len(model.state_dict()) == 2
        else:
            torch.testing.assert_close(model.save(), serial.state_dict())
            torch.testing.assert_close(model(X), serial(X))
    assert len(model.state_dict()) == 2
    hpctrain.close(model)


def test_a_loss_cannot_use_what_was_computed_before_from_other_stages(group: Group) -> None:
    model, _ = after_a_step(group)
    transposed = model[0].weight.T
    with pytest.raises((ModelError, CommunicationError), match=r'computed from "0\.weight" before forward_backward'):
        hpctrain.forward_backward(model, lambda outputs, targets: squares(outputs @ transposed, targets), X, Y)
    hpctrain.close(model)


def test_a_stage_that_has_failed_lends_no_weights(group: Group) -> None:
    """Its second pass fails, and the last stage would wait for its weights in the first loss."""
    model, _ = after_a_step(group)
    passes = iter([None])
    model[0].register_forward_hook(lambda *_: next(passes, "no tensor"))
    with pytest.raises((ModelError, CommunicationError), match="returns a str"):
        hpctrain.forward_backward(model, lambda outputs, targets: squares(model[0](outputs), targets), X, Y)
    hpctrain.close(model)


@pytest.mark.parametrize("schedule", ["1f1b", "zb_v"])
def test_hooks_see_each_sample_once(group: Group, schedule: str) -> None:
    """Every chunk runs `forward`, and with zb_v the last one is on the stage of the first."""
    model, seen = Listless(2 * group.size), list[float]()
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size, schedule=schedule, example_inputs=(X[:2],))
    model.stem.register_forward_hook(lambda _, __, outputs: seen.extend(outputs[:, 0].tolist()))
    hpctrain.forward_backward(model, squares, X, Y)
    assert len(seen) == (0 if group.rank else len(X))
    hpctrain.close(model)


def test_a_loss_may_use_the_last_of_the_activations_that_hooks_keep(group: Group) -> None:
    """The hook that only counts is not called with placeholders."""
    (model, optimizer), (serial, _) = make(group), make(group)
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)
    kept, counts = list[torch.Tensor](), list[int]()
    for layer in model:
        layer.register_forward_hook(lambda _, __, outputs: kept.append(outputs.tanh()))
        layer.register_forward_hook(lambda _, __, outputs: counts.append(len(outputs)))
    loss = hpctrain.forward_backward(model, lambda _, targets: squares(kept[-1], targets), X, Y)
    assert loss == pytest.approx(squares(serial(X).tanh(), Y).item() / len(X))
    assert sum(counts) == len(X)
    hpctrain.close(model)


class Penalty:
    """Adds up in an attribute, as callbacks do."""

    total: Any = 0.0

    def hook(self, _: nn.Module, __: Any, outputs: torch.Tensor) -> None:
        self.total = self.total + outputs.abs().sum()

    def __call__(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        total, self.total = self.total, 0.0
        return squares(outputs, targets) + total


@pytest.mark.parametrize("place", ["attribute", "variable", "tensor", "dict", "layer"])
def test_a_loss_cannot_use_what_hooks_of_earlier_stages_keep(group: Group, place: str) -> None:
    model, optimizer = make(group)
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)
    penalty, total, in_place, by_layer = Penalty(), 0.0, torch.zeros(()), dict[nn.Module, torch.Tensor]()

    def assign(_: nn.Module, __: Any, outputs: torch.Tensor) -> None:
        nonlocal total
        total = outputs.sum()

    def add(_: nn.Module, __: Any, outputs: torch.Tensor) -> None:
        in_place.add_(outputs.detach().sum())

    def by_key(layer: nn.Module, _: Any, outputs: torch.Tensor) -> None:
        by_layer[layer] = outputs.reshape(len(outputs), -1)

    def in_layer(layer: Any, _: Any, outputs: torch.Tensor) -> None:
        layer.seen = outputs

    hook, loss_fn = {
        "attribute": (penalty.hook, penalty),
        "variable": (assign, lambda x, y: squares(x, y) + total),
        "tensor": (add, lambda x, y: squares(x, y) + in_place),
        "dict": (by_key, lambda x, y: squares(x, y) + sum(kept.sum() for kept in by_layer.values())),
        "layer": (in_layer, lambda x, y: squares(x, y) + sum(m.seen.sum() for m in model if hasattr(m, "seen"))),
    }[place]
    model[0].register_forward_hook(hook)
    with pytest.raises((ModelError, CommunicationError), match='"0" or its hook keeps activations'):
        hpctrain.forward_backward(model, loss_fn, X, Y)
    hpctrain.close(model)


PENALTIES: list[torch.Tensor] = []


class Appending(nn.Linear):
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        outputs = super().forward(input)
        PENALTIES.append(outputs.abs().sum())
        return outputs


def test_a_loss_cannot_use_what_layers_of_earlier_stages_append(group: Group) -> None:
    model, optimizer = make(group)
    model[0].__class__ = Appending
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)
    PENALTIES.clear()
    with pytest.raises((ModelError, CommunicationError), match='"0" or its hook keeps activations'):
        hpctrain.forward_backward(model, lambda x, y: squares(x, y) + sum(PENALTIES), X, Y)
    hpctrain.close(model)


class NoisyWeights(nn.Linear):
    noise: Any

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return nn.functional.linear(input, self.noise(self.weight), self.bias)


@pytest.mark.parametrize("noise", [lambda w: w + torch.randn(w.shape), nn.Dropout()], ids=["randn", "Dropout"])
def test_noise_on_weights_is_refused_if_a_micro_batch_is_as_long(group: Group, noise: Any) -> None:
    model, optimizer = make(group)
    model[0].__class__, model[0].noise = NoisyWeights, noise
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size, micro_batches=group.size)
    inputs = X[:4].repeat(group.size, 1)
    with pytest.raises((ModelError, CommunicationError), match=r"draws random numbers of shape \(4, 4\)"):
        hpctrain.forward_backward(model, squares, inputs, inputs)
    hpctrain.close(model)


@pytest.mark.slow
def test_blocks_are_compiled_if_the_model_is(group: Group) -> None:
    model, graphs = Listless(group.size), []
    torch.compiler.reset()
    model.compile(backend=lambda graph, _: graphs.append(graph) or graph.forward)
    optimizer = torch.optim.SGD(model.parameters())
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size, example_inputs=(X[:2],))
    assert not graphs
    hpctrain.forward_backward(model, squares, X, Y)
    assert graphs
    hpctrain.close(model)
