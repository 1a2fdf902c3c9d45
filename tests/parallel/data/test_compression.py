"""Compressed gradients: ranks hold the same bits, send the bytes of the formula, and learn as well."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import pytest
import torch
from support.several_nodes import SeveralNodes
from support.wire_bytes import wire_bytes

import hpctrain
from hpctrain import Group
from hpctrain.compress.build import build_compressor
from hpctrain.data.sources.digits import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.layout.blocks import block
from hpctrain.parallel.registry import synchronizer_of

pytestmark = pytest.mark.many_cases

LOSSY = ["fp16", "bf16", "int8", "sign", "top_k", "random_k", "powersgd", "powersgd bf16"]
BY_ALL_REDUCE = ["random_k", "powersgd"]  # which on one node sends nothing; with rings see tests/unit/compress
NEARLY_LOSSLESS = {"fp16": 1e-3, "bf16": 1e-2, "int8": 2e-2}  # and what one step may differ by, relative
SHAPES = ((64, 32), (64,), (10, 64), (10,))  # of the model below; the last three share a bucket


def make_model() -> torch.nn.Sequential:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.Tanh(), torch.nn.Linear(64, 10))


def trained(group: Group, steps: int, lr: float = 0.1, **settings: object) -> torch.nn.Sequential:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    hpctrain.distribute(model, optimizer, group=group, bucket_bytes=4000, **settings)
    for step in range(steps):
        random = np.random.default_rng((step, group.rank))
        inputs = torch.from_numpy(random.normal(size=(8, 32)).astype(np.float32))
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), torch.arange(8)).backward()
        optimizer.step()
    return model


def asked(name: str) -> dict[str, object]:
    """The settings of a compression."""
    name, _, precision = name.partition(" ")
    if precision:
        return {"compression": name, "compression_precision": precision}
    return {"compression": name, **({"compression_ratio": 0.1} if name in ("top_k", "random_k") else {})}


def weights(model: torch.nn.Module) -> np.ndarray:
    return np.concatenate([parameter.detach().numpy().reshape(-1) for parameter in model.parameters()])


@pytest.mark.parametrize("strategy", ["all_reduce", "central"])
@pytest.mark.parametrize("name", LOSSY)
def test_all_ranks_hold_the_same_bits(group: Group, name: str, strategy: str) -> None:
    found = weights(trained(group, 5, strategy=strategy, **asked(name)))
    assert len(set(group.comm.gather_objects(found.tobytes()))) == 1
    assert not np.array_equal(found, weights(make_model()))


@pytest.mark.parametrize("strategy", ["all_reduce", "central"])
@pytest.mark.parametrize("name", NEARLY_LOSSLESS)
def test_a_step_is_nearly_that_without_compression(group: Group, name: str, strategy: str) -> None:
    before, exact = weights(make_model()), weights(trained(group, 1, gradient_sync="replicated"))
    found = weights(trained(group, 1, strategy=strategy, compression=name))
    assert np.linalg.norm(found - exact) <= NEARLY_LOSSLESS[name] * np.linalg.norm(exact - before)


def sent_in_a_step(group: Group, **settings: object) -> int:
    """By all ranks: gradients, and the notes, which are the same with and without compression."""

    def sent(steps: int) -> int:
        before = group.traffic.bytes_sent
        trained(group, steps, **settings)
        return sum(group.comm.gather_objects(group.traffic.bytes_sent - before))

    return sent(3) - sent(2)


def by_formula(name: str, senders: int) -> int:
    """The bytes of the gradients of a step."""
    buckets = (SHAPES[1:], SHAPES[:1])  # which are filled from the last parameter
    name, _, precision = name.partition(" ")
    expected = 0
    for number, shapes in enumerate(buckets):
        starts = np.cumsum([0, *(int(np.prod(shape)) for shape in reversed(shapes))]).tolist()
        compressor = build_compressor(
            name,
            dtype=np.dtype(np.float32),
            ratio=0.1,
            rank=2,
            precision=precision or "full",
            bucket=number,
            parameters=list(zip(starts, reversed(shapes), strict=False)),
        )
        expected += wire_bytes(compressor, starts[-1], 4, senders)
    return expected


@pytest.mark.parametrize("name", [name for name in LOSSY if name not in BY_ALL_REDUCE])
def test_the_bytes_on_the_wire_are_those_of_the_formula(group: Group, name: str) -> None:
    uncompressed = sent_in_a_step(group, gradient_sync="replicated", algorithm="ring")
    notes = uncompressed - sum(2 * (group.size - 1) * 4 * int(np.prod(shape)) for shape in SHAPES)
    assert sent_in_a_step(group, algorithm="ring", **asked(name)) - notes == by_formula(name, group.size)


@pytest.fixture
def nodes(group: Group) -> Iterator[Group]:
    """Two nodes; of three ranks one has two."""
    placed = Group(SeveralNodes(group.comm.split(0, group.rank)))
    yield placed
    placed.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("read_gradients", [True, False])
@pytest.mark.parametrize("name", LOSSY)
def test_nodes_compress_their_sums(nodes: Group, name: str, read_gradients: bool) -> None:
    model = trained(nodes, 5, read_gradients=read_gradients, **asked(name))
    plan, found = synchronizer_of(model, "").plan, weights(model)
    assert plan.gradient_sync.description == f"node_shared (2 nodes, {name.split()[0]} between them)"
    assert len(set(nodes.comm.gather_objects(found.tobytes()))) == 1
    residuals = [its for its in plan.state() if its.endswith("/residual")]
    assert sum(nodes.comm.gather_objects(len(residuals))) == 2 * 2, "one for each node and bucket"
    before = weights(make_model())
    if name in BY_ALL_REDUCE:  # linear, so it does not matter who compresses
        expected, most = trained(nodes, 5, gradient_sync="replicated", **asked(name)), 1e-4
    elif name in NEARLY_LOSSLESS:  # each rank counts equally, however many its node has
        expected, most = trained(nodes, 5), NEARLY_LOSSLESS[name]
    else:
        return
    assert np.linalg.norm(found - weights(expected)) <= most * np.linalg.norm(weights(expected) - before)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", LOSSY)
def test_a_node_sends_as_much_as_a_single_rank(nodes: Group, name: str) -> None:
    trained(nodes, 1)  # nodes send some bytes once, when the group first needs shared memory
    notes = sent_in_a_step(nodes) - sum(2 * (nodes.num_nodes - 1) * 4 * int(np.prod(shape)) for shape in SHAPES)
    assert sent_in_a_step(nodes, **asked(name)) - notes == by_formula(name, nodes.num_nodes)


def owed(nodes: Group, model: torch.nn.Module) -> np.ndarray:
    """The mean of the gradients that nodes have not sent yet, in the order of `weights`."""
    state = synchronizer_of(model, "").plan.state()
    sizes = [int(np.prod(shape)) for shape in reversed(SHAPES)]
    lengths = (sum(sizes[:-1]), sizes[-1])
    errors = [state.get(f"gradient_sync/{number}/residual", np.zeros(its, "f4")) for number, its in enumerate(lengths)]
    mean = nodes.all_reduce(np.concatenate(errors)) / nodes.num_nodes
    return np.concatenate(np.split(mean, np.cumsum(sizes[:-1]))[::-1])


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", ["top_k", "sign", "powersgd", "powersgd bf16"])
def test_what_nodes_have_not_sent_is_in_their_errors(nodes: Group, name: str) -> None:
    """Of one step of SGD, whose change of the weights is the mean times the learning rate."""
    model, exact = trained(nodes, 1, lr=1.0, **asked(name)), trained(nodes, 1, lr=1.0)
    unsent = owed(nodes, model)
    assert np.abs(unsent).max() > 1e-2
    np.testing.assert_allclose(unsent, weights(model) - weights(exact), atol=1e-6)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("read_gradients", [True, False])
def test_powersgd_in_16_bits_is_nearly_that_in_32(nodes: Group, read_gradients: bool) -> None:
    """Rounding turns the basis, and power iteration may turn it further: after five steps the weights differ by 0.4 to
    2 % of their change, by the seed. But that only moves gradients to other steps, so what is still owed counts too.
    """
    before, names = weights(make_model()), ("powersgd bf16", "powersgd")
    rounded, full = (weights(trained(nodes, 1, read_gradients=read_gradients, **asked(name))) for name in names)
    assert 0 < np.linalg.norm(rounded - full) <= NEARLY_LOSSLESS["bf16"] * np.linalg.norm(full - before)
    models = [trained(nodes, 5, lr=0.1, read_gradients=read_gradients, **asked(name)) for name in names]
    rounded, full = (weights(model) - 0.1 * owed(nodes, model) for model in models)
    assert np.linalg.norm(rounded - full) <= 1e-3 * np.linalg.norm(full - before)


@pytest.fixture(scope="module")
def digits() -> tuple[torch.Tensor, torch.Tensor]:
    source = open_source(SourceOptions(""))
    inputs, targets = source.read(np.arange(len(source)))
    flat = torch.from_numpy(inputs.reshape(len(inputs), -1).astype(np.float32)) / 16
    return flat, torch.from_numpy(targets.astype(np.int64))


@pytest.mark.parametrize("name", ["none", *LOSSY])
def test_it_learns_as_well_as_without(group: Group, digits: tuple[torch.Tensor, torch.Tensor], name: str) -> None:
    """Two layers on the digits: a tenth of the numbers, or a bit of each, is enough."""
    inputs, targets = digits
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.Tanh(), torch.nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    hpctrain.distribute(model, optimizer, group=group, read_gradients=False, **asked(name))
    order = np.random.default_rng(0).permutation(len(inputs))
    training, test = order[:1400], order[1400:]
    for step in range(200):
        ids = np.random.default_rng(step).choice(training, 96, replace=False)
        mine = ids[block(96, group.size, group.rank)]
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs[mine]), targets[mine], reduction="sum")
        (loss * group.size / 96).backward()
        optimizer.step()
    accuracy = float((model(inputs[test]).argmax(1) == targets[test]).float().mean())
    assert accuracy > 0.95  # 0.97 without compression, alone


@pytest.mark.parametrize("strategy", ["all_reduce", "central", "parameter_server"])
def test_where_no_step_is_made_what_was_owed_still_is(group: Group, strategy: str) -> None:
    assert is_owed_after_a_dropped_step(trained(group, 1, strategy=strategy, **asked("top_k")))


@pytest.mark.mpi(min_size=2)
def test_where_nodes_make_no_step_what_they_owed_still_is(nodes: Group) -> None:
    is_owed = is_owed_after_a_dropped_step(trained(nodes, 1, **asked("top_k")))
    assert is_owed == nodes.nodes.is_leader


def is_owed_after_a_dropped_step(model: torch.nn.Module) -> bool:
    """Whether this rank has compression errors; asserts that a step that is dropped leaves them unchanged."""
    synchronizer = synchronizer_of(model, "")

    def owed() -> dict[str, np.ndarray]:
        return {name: its.copy() for name, its in synchronizer.plan.state().items() if name.endswith("/residual")}

    before = owed()
    torch.nn.functional.cross_entropy(model(torch.ones(8, 32)), torch.arange(8)).backward()
    synchronizer.drop_step()
    for name, its in owed().items():
        np.testing.assert_array_equal(its, before[name], err_msg=name)
    return any(its.any() for its in before.values())


@pytest.mark.parametrize("kind", [partial(torch.optim.SGD, momentum=0.9), torch.optim.Adam])
def test_random_k_has_no_default_ratio_with_momentum(group: Group, kind: Callable) -> None:
    model = make_model()
    with pytest.raises(hpctrain.SettingsError, match=r"choose parallel\.compression_ratio"):
        hpctrain.distribute(model, kind(model.parameters(), lr=0.1), group=group, compression="random_k")
    for settings in ({"compression_ratio": 0.01}, {"strategy": "gossip"}, {"strategy": "local_sgd"}):
        model = make_model()
        hpctrain.distribute(model, kind(model.parameters(), lr=0.1), group=group, compression="random_k", **settings)
        hpctrain.close(model)
    assert np.isfinite(weights(trained(group, 2, compression="random_k"))).all()  # plain SGD
