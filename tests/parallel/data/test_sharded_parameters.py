"""shard="parameters" where ranks do not share memory: a weight gathers itself for any use, and for no longer."""

from __future__ import annotations

import copy
import ctypes
import gc
import io
import weakref
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from support.saved_state import SavedState
from torch import nn
from torch.func import functional_call, grad, jacfwd, jacrev, vmap
from torch.nn.utils import parametrize
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.sharding import torch_bucket_gather

pytestmark = pytest.mark.mpi(min_size=2)

WIDTH = 6
Loss = Callable[[Any, torch.Tensor], torch.Tensor]


def layers(wrap: Callable[[nn.Module], nn.Module] = lambda layer: layer, in_place: bool = False) -> nn.Sequential:
    activation = nn.ELU(inplace=in_place)
    return nn.Sequential(*(module for _ in range(4) for module in (wrap(nn.Linear(WIDTH, WIDTH)), activation)))


def encoder() -> nn.Sequential:
    return nn.Sequential(*(nn.TransformerEncoderLayer(WIDTH, 2, 9, dropout=0.0, batch_first=True) for _ in range(2)))


def squares(model: Any, inputs: torch.Tensor) -> torch.Tensor:
    return (model(inputs) - inputs).square().mean()


def made(
    group: Group | None, make: Callable[[], nn.Module] = layers, bucket_bytes: int = 100
) -> tuple[Any, torch.optim.Optimizer]:
    """With a group: distributed, by default with a bucket for each parameter."""
    torch.manual_seed(0)
    model = make().double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if group:
        settings = {"shard": "parameters", "read_gradients": False, "bucket_bytes": bucket_bytes}
        hpctrain.distribute(model, optimizer, group=group, **settings)
    return model, optimizer


def batch(group: Group | None = None) -> torch.Tensor:
    inputs = torch.randn(12, 3, WIDTH, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    return inputs[group.rank :: group.size] if group else inputs


def check(
    group: Group,
    make: Callable[[], nn.Module] = layers,
    loss: Loss = squares,
    before_step: Callable[[Any], object] = id,
    after_step: Callable[[Any], object] = id,
    prepare: Callable[[Any], Any] = lambda model: model,
    bucket_bytes: int = 100,
) -> None:
    """Three steps give the weights of one process."""
    models = []
    for ranks in (None, group):
        model, optimizer = made(ranks, make, bucket_bytes)
        called = prepare(model) if ranks else model
        for _ in range(3):
            optimizer.zero_grad()
            loss(called, batch(ranks)).backward()
            before_step(model)
            optimizer.step()
            after_step(model)
        models.append(model)
    with hpctrain.consensus(models[1]):
        torch.testing.assert_close([*models[1].parameters()], [*models[0].parameters()], rtol=1e-10, atol=1e-12)


MODELS: dict[str, Callable[[], nn.Module]] = {
    "in place": lambda: layers(in_place=True),
    "attention": encoder,
    "spectral_norm": lambda: layers(nn.utils.spectral_norm),
    "weight_norm": lambda: layers(nn.utils.parametrizations.weight_norm),
    "orthogonal": lambda: layers(nn.utils.parametrizations.orthogonal),
}


@pytest.mark.many_cases
@pytest.mark.parametrize("bucket_bytes", [100, 700, 10**6])
@pytest.mark.parametrize("name", MODELS)
def test_modules_that_use_weights_of_others(apart: Group, name: str, bucket_bytes: int) -> None:
    check(apart, MODELS[name], bucket_bytes=bucket_bytes)


def physics(model: Any, inputs: torch.Tensor) -> torch.Tensor:
    outputs = model(inputs.requires_grad_())
    (rates,) = torch.autograd.grad(outputs.sum(), inputs, create_graph=True)
    return (rates + outputs).square().mean()


def adapted(model: Any, inputs: torch.Tensor) -> torch.Tensor:
    """The loss of each sample after a step of its own."""

    def loss(weights: dict[str, torch.Tensor], sample: torch.Tensor) -> torch.Tensor:
        return squares(lambda x: functional_call(model, weights, x), sample)

    weights = dict(model.named_parameters())
    gradients = vmap(grad(loss), (None, 0))(weights, inputs)
    return vmap(loss)({name: weights[name] - gradients[name] for name in weights}, inputs).mean()


LOSSES: dict[str, Loss] = {
    "second derivatives": physics,
    "jacrev": lambda model, x: vmap(jacrev(model))(x).square().mean(),
    "jacfwd": lambda model, x: vmap(jacfwd(model))(x).square().mean(),
    "functional_call": adapted,
    "penalty": lambda model, x: squares(model, x) + sum(p.norm() for p in model.parameters()),
    "tied": lambda model, x: (model(x) @ model[0].weight.T[:, 1:]).square().mean(),
    "checkpoint": lambda model, x: squares(model[4:], checkpoint(model[:4], x, use_reentrant=False)),
    "reentrant": lambda model, x: squares(model[4:], checkpoint(model[2:4], model[:2](x), use_reentrant=True)),
}


@pytest.mark.many_cases
@pytest.mark.parametrize("name", LOSSES)
def test_losses(apart: Group, name: str) -> None:
    check(apart, loss=LOSSES[name])


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_what_is_gathered_before_a_step_is_not_used_after_it(apart: Group, mode: Any) -> None:
    def log(model: Any) -> None:
        with mode():
            model(batch())
            model[0].weight.reshape(-1).to("cpu").sum()

    check(apart, before_step=log, after_step=log, bucket_bytes=700)


def test_what_is_gathered_before_a_checkpoint_is_loaded_is_not_used_after_it(apart: Group) -> None:
    model, optimizer = made(apart, bucket_bytes=700)
    saved, first = SavedState.of(apart, synchronizer_of(model, "")), model(batch())
    first.sum().backward()
    optimizer.step()
    assert not torch.equal(model(batch()), first)
    synchronizer_of(model, "").state.load_full_state(saved)
    assert torch.equal(model(batch()), first)


@pytest.mark.parametrize("bucket_bytes", [100, 10**6])
def test_weights_are_changed_between_steps(apart: Group, bucket_bytes: int) -> None:
    def change(model: Any) -> None:
        for parameter in model.parameters():
            parameter.data.clamp_(-0.3, 0.3)
        model[0].weight.data[1] = 0
        model[2].weight.data = model[2].weight.data * 0.9
        torch.manual_seed(2)
        model[4].reset_parameters()
        with torch.no_grad():
            torch._foreach_mul_([*model.parameters()], 0.9)
            torch.add(model[0].bias, model[4].bias, out=model[6].bias)

    check(apart, after_step=change, bucket_bytes=bucket_bytes)


@pytest.mark.parametrize("in_consensus", [False, True])
def test_weights_that_are_put_aside_keep_their_values(apart: Group, in_consensus: bool) -> None:
    """The usual way to evaluate with a moving average."""
    model, _ = made(apart)
    before, backup = model(batch()), [parameter.data for parameter in model.parameters()]
    with hpctrain.consensus(model) if in_consensus else nullcontext():
        for parameter in model.parameters():
            parameter.data = torch.zeros_like(parameter)
    assert not model(batch()).any()
    for parameter, values in zip(model.parameters(), backup, strict=True):
        parameter.data = values
    assert torch.equal(model(batch()), before)


def test_a_parametrization_is_added_and_removed_between_steps(apart: Group) -> None:
    def toggle(model: Any) -> None:
        if parametrize.is_parametrized(model[0]):
            parametrize.remove_parametrizations(model[0], "weight")
        else:
            parametrize.register_parametrization(model[0], "weight", nn.Tanh())

    check(apart, after_step=toggle)


def test_collectives_read_and_write_weights(apart: Group) -> None:
    model, _ = made(apart)
    weight = model[0].weight
    before = weight.clone()
    apart.broadcast(apart.all_reduce(weight.data))
    torch.testing.assert_close(weight.clone(), before * apart.size, rtol=1e-14, atol=0)


def test_a_module_may_use_its_weights_more_often_on_one_rank(apart: Group) -> None:
    (model, _), (alone, _) = (made(ranks, lambda: nn.LSTM(WIDTH, WIDTH, 2)) for ranks in (apart, None))
    inputs = batch()[: 1 + 2 * apart.rank]
    outputs = model(inputs)[0]
    outputs.sum().backward()
    torch.testing.assert_close(outputs, alone(inputs)[0], rtol=1e-12, atol=1e-14)


def test_copies_are_ordinary_and_views_follow_the_steps(apart: Group) -> None:
    (model, optimizer), (alone, optimizer_alone) = made(apart), made(None)
    row = model[0].weight.detach()[2]
    for module, stepper in ((model, optimizer), (alone, optimizer_alone)):
        squares(module, batch()).backward()
        stepper.step()
    file = io.BytesIO()
    torch.save(model.to("cpu").double(), file)
    file.seek(0)
    for other in (copy.deepcopy(model), torch.load(file, weights_only=False)):
        assert {type(parameter) for parameter in other.parameters()} == {nn.Parameter}
        torch.testing.assert_close(other.state_dict(), alone.state_dict(), rtol=1e-12, atol=1e-14)
    expected = alone[0].weight.detach()[2]
    assert row.tolist() == row.numpy().tolist() == pytest.approx(expected.tolist(), rel=1e-12)
    assert torch.tensor([*row], dtype=row.dtype).tolist() == torch.from_dlpack(row).tolist() == row.tolist()
    assert f"{row[0]:.6f}" == f"{expected[0]:.6f}"
    hpctrain.close(model)
    torch.testing.assert_close(row.clone(), expected, rtol=1e-12, atol=1e-14)


def test_parameters_keep_their_identity_attributes_and_hooks(apart: Group) -> None:
    model, optimizer = made(None)
    weight, calls = model[0].weight, []
    weight.no_decay = True
    weight.register_hook(lambda _: calls.append("before"))
    hpctrain.distribute(model, optimizer, group=apart, shard="parameters", read_gradients=False)
    weight.register_hook(lambda _: calls.append("after"))
    with hpctrain.consensus(model):
        assert (type(weight), vars(weight)) == (nn.Parameter, {"no_decay": True})
    squares(model, batch()).backward()
    assert calls == ["before", "after"]
    assert model[0].weight is weight is optimizer.param_groups[0]["params"][0]
    assert isinstance(weight, nn.Parameter)
    assert weight.no_decay


def test_few_buckets_have_memory_at_a_time(apart: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if autograd has saved weights twice over, for second derivatives."""
    model, optimizer = made(apart, lambda: nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(8))))
    bits_of, storages, most = torch_bucket_gather.bits_of, [], 0

    def counted(whole: torch.Tensor) -> Any:
        nonlocal most
        storages.append(weakref.ref(whole.untyped_storage()))
        most = max(most, sum(storage() is not None for storage in storages))
        return bits_of(whole)

    monkeypatch.setattr(torch_bucket_gather, "bits_of", counted)
    for _ in range(2):
        optimizer.zero_grad()
        physics(model, batch(apart)).backward()
        optimizer.step()
    assert 3 <= most <= 4  # the one in use, the one before, the next; the worker may not have let go of another


def test_steps_reuse_the_memory_of_their_buckets(apart: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    model, optimizer = made(apart, lambda: nn.Sequential(*(nn.Linear(8, 8, bias=False) for _ in range(16))))
    from_buffer, addresses = torch.frombuffer, []

    def recorded(memory: Any, dtype: torch.dtype) -> torch.Tensor:
        addresses.append(memory.ctypes.data)
        return from_buffer(memory, dtype=dtype)

    monkeypatch.setattr(torch, "frombuffer", recorded)
    for _ in range(3):
        optimizer.zero_grad()
        squares(model, torch.ones(2, 8).double()).backward()
        optimizer.step()
    with hpctrain.consensus(model):
        assert len(addresses) >= 3 * (16 + 13 + 16)  # gathers in forward and in backward, and gradient buffers
        assert len(set(addresses)) <= 10  # four of each kind, and those that the worker has not let go of


def at_address(address: int) -> list[float]:
    return [*(ctypes.c_double * WIDTH).from_address(address)]


def test_addresses_and_exports_stay_valid_until_the_step(apart: Group) -> None:
    model, optimizer = made(apart)
    rows = [layer.weight.detach()[1] for layer in model[::2]]
    for _ in range(2):
        addresses = [row.data_ptr() for row in rows[:2]]
        loss = squares(model, batch(apart))
        loss.register_hook(lambda _, addresses=addresses: addresses.extend(row.data_ptr() for row in rows[2:]))
        exports = [(row.numpy(), torch.from_dlpack(row)) for row in rows]
        loss.backward()
        for row, address, (array, tensor) in zip(rows, addresses, exports, strict=True):
            assert at_address(address) == array.tolist() == tensor.tolist() == row.tolist()
            assert row.data_ptr() == address
            assert row.untyped_storage().nbytes() == row.untyped_storage().data_ptr() == 0
        rows[0].fill_(0.5)
        assert at_address(addresses[0]) == [0.5] * WIDTH
        optimizer.step()
        optimizer.zero_grad()


def test_only_one_rank_may_have_a_gradient_of_the_first_bucket(apart: Group) -> None:
    def make() -> nn.Module:
        model = layers()
        model[-2].extra = nn.Parameter(torch.ones(3))
        return model

    def loss(model: Any, inputs: torch.Tensor) -> torch.Tensor:
        common, num_ranks = squares(model, inputs), len(batch()) // len(inputs)
        return common if num_ranks > 1 and apart.rank else common + num_ranks * model[-2].extra.sum()

    check(apart, make, loss)


def test_one_collection_frees_a_deleted_model_and_a_kept_weight_stays_usable(apart: Group) -> None:
    model, optimizer = made(apart)
    squares(model, batch(apart)).backward()
    optimizer.step()
    trainable, weight, values = synchronizer_of(model, "").trainable, model[0].weight, model[0].weight.detach().clone()
    parts = [*map(weakref.ref, (*trainable.owned_weights(), *trainable.owned_buffers()))]
    model(batch(apart))
    del model, optimizer, trainable
    gc.collect()
    assert torch.equal(weight, values)
    del weight
    assert not any(part() is not None for part in parts)


def test_a_rank_that_reads_alone_is_told(apart: Group) -> None:
    model, _ = made(apart)
    if apart.rank == 0:
        assert (repr(model[0].weight)[:13], torch.zeros_like(model[0].weight).sum()) == ("ShardedTensor", 0)
        with pytest.raises(hpctrain.ModelError, match=r'"0\.weight", but other ranks do not.* hpctrain\.consensus'):
            model[0].weight.norm()
    else:
        with pytest.raises(hpctrain.CommunicationError, match="different collectives"):
            apart.barrier()


def test_what_cannot_be_honoured_is_refused_and_changes_nothing(apart: Group) -> None:
    model, _ = made(apart)
    weight = model[0].weight
    before, other = weight.detach().clone(), torch.zeros(WIDTH, WIDTH, dtype=torch.float64)
    for words, change in {
        "different changes": lambda: weight.data.add_(apart.rank),
        "change shape, dtype and device before": model.float,
        "would change the shape": weight.data.t_,
        r"p\.data\.clone\(\)": lambda: setattr(other, "data", weight.data),
    }.items():
        with pytest.raises(hpctrain.ModelError, match=words):
            change()
    with pytest.raises(ValueError, match="read-only"):
        weight.detach().numpy()[0] = 0
    assert torch.equal(weight, before)


class Broken(nn.Module):
    """Its graphs return a view of a weight, and change one."""

    def __init__(self) -> None:
        super().__init__()
        self.layers, self.positions = layers(), nn.Parameter(torch.randn(5, WIDTH))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            self.layers[2].bias.clamp_(-0.1, 0.1)
        weight, x = self.layers[0].weight.t(), self.layers(x + self.positions[: x.shape[1]])
        torch._dynamo.graph_break()
        return x @ weight


def each_block(model: Any) -> Any:
    return nn.Sequential(*(torch.compile(block, backend="aot_eager", fullgraph=True) for block in model))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "prepare"),
    [(encoder, each_block), (Broken, lambda model: torch.compile(model, backend="aot_eager", dynamic=True))],
    ids=["each block", "with breaks"],
)
def test_compiled(apart: Group, make: Callable[[], nn.Module], prepare: Callable[[Any], Any]) -> None:
    torch.compiler.reset()
    check(apart, make, prepare=prepare)


@pytest.mark.slow
@pytest.mark.many_cases
def test_a_compiled_graph_has_no_breaks_and_keeps_no_weights(apart: Group) -> None:
    shapes = set()

    def loss(model: Any, inputs: torch.Tensor) -> torch.Tensor:
        shapes.clear()
        with torch.autograd.graph.saved_tensors_hooks(lambda t: shapes.add(t.shape) or t, lambda t: t):
            return squares(model, inputs[:, :1].repeat(1, 5, 1))

    torch.compiler.reset()
    check(apart, loss=loss, prepare=lambda model: torch.compile(model, backend="aot_eager", fullgraph=True))
    assert shapes
    assert (WIDTH, WIDTH) not in shapes
