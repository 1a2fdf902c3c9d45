"""One call in the place of forward, loss and backward: the numbers of one process on any mesh."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

import numpy as np
import pytest
import torch
from support.saved_state import SavedState
from support.several_nodes import NodesOfOne
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain import Group
from hpctrain.comm.solo import Solo
from hpctrain.errors import CommunicationError
from hpctrain.parallel.registry import synchronizer_of

summed = partial(cross_entropy, reduction="sum")


def make() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(1)
    layers = [torch.nn.Linear(6, 12), torch.nn.Tanh(), torch.nn.Dropout(0.3), torch.nn.Linear(12, 8), torch.nn.Tanh()]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(8, 9), torch.nn.Tanh(), torch.nn.Linear(9, 4)).double()
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def own_parameters(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Those of this stage."""
    saved = model.state_dict(keep_vars=True)
    return {name: parameter for name, parameter in model.named_parameters() if name in saved}


def own_linear(model: torch.nn.Module) -> torch.nn.Module:
    return model.get_submodule(next(iter(own_parameters(model))).partition(".")[0])


def train(group: Group, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[float]:
    random = np.random.default_rng(5)
    losses = []
    for size in (22, 22, 3, 22):
        inputs, targets = torch.from_numpy(random.normal(size=(size, 6))), torch.from_numpy(random.integers(0, 4, size))
        number, count = hpctrain.replica(model)
        mine = slice(size * number // count, size * (number + 1) // count)
        optimizer.zero_grad()
        losses.append(hpctrain.forward_backward(model, summed, inputs[mine], targets[mine]))
        optimizer.step()
    return losses


@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_it_trains_as_one_process_on_every_mesh(group: Group, schedule: str) -> None:
    alone = hpctrain.Group(Solo())
    serial = make()
    options = {"seed": 7, "clip_norm": 0.5}
    # Dropout that is keyed by sample needs stages, so one process is a pipeline too: of as many chunks.
    hpctrain.distribute(*serial, group=alone, read_gradients=False, **options)
    for module in serial[0].modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    expected = train(alone, *serial)
    for stages in (its for its in range(1, group.size + 1) if group.size % its == 0):
        model, optimizer = make()
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
        asked = (
            {"pipeline": stages, "micro_batches": 4, "schedule": schedule} if stages > 1 else {"read_gradients": False}
        )
        model, optimizer = hpctrain.distribute(model, optimizer, group=group, **options, **asked)
        np.testing.assert_allclose(train(group, model, optimizer), expected, rtol=1e-11)
        weights = dict(serial[0].named_parameters())
        with hpctrain.consensus(model):
            for name, parameter in model.named_parameters():
                np.testing.assert_allclose(parameter.detach(), weights[name].detach(), rtol=1e-10, atol=1e-12)


@pytest.mark.mpi(min_size=4)
def test_dropout_is_the_same_on_every_mesh_of_stages(group: Group) -> None:
    losses = []
    for stages in (2, group.size):
        model, optimizer = hpctrain.distribute(*make(), group=group, pipeline=stages, micro_batches=4)
        losses.append([train_once(model, optimizer, summed) for _ in range(3)])
    np.testing.assert_allclose(losses[0], losses[1], rtol=1e-12)


class Reversed(torch.nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.flip(1)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_texts_of_each_step_may_have_another_length(group: Group, schedule: str) -> None:
    stages = group.size

    def losses_on(group: Group, **options: Any) -> list[float]:
        torch.manual_seed(3)
        layers = [layer for _ in range(stages) for layer in (torch.nn.Linear(8, 8), Reversed(), torch.nn.Tanh())]
        model = torch.nn.Sequential(torch.nn.Embedding(9, 8), *layers, torch.nn.Linear(8, 9)).double()
        model, optimizer = hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group, **options)
        losses = []
        for step, length in enumerate((5, 7, 2, 5, 7)):
            tokens = torch.randint(0, 9, (6, length), generator=torch.Generator().manual_seed(step))
            optimizer.zero_grad()
            losses.append(hpctrain.forward_backward(model, loss_of_tokens, tokens, tokens))
            optimizer.step()
            with torch.no_grad(), torch.autocast("cpu"):
                losses.append(round(hpctrain.forward_backward(model, loss_of_tokens, tokens, tokens), 1))
        return losses

    expected = losses_on(hpctrain.Group(Solo()))
    found = losses_on(group, pipeline=stages, schedule=schedule)
    np.testing.assert_allclose(found, expected, rtol=1e-12)


def loss_of_tokens(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return summed(outputs.flatten(0, 1).double(), targets.flatten())


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_after_fewer_samples_than_micro_batches_a_step_may_be_left_out(group: Group, schedule: str) -> None:
    """Or have a penalty: a pass that comes after them is not the missing one."""

    def losses_on(group: Group, **options: Any) -> list[float]:
        model, optimizer = make()
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
        model, optimizer = hpctrain.distribute(model, optimizer, group=group, **options)
        losses = []
        for number in range(5):
            inputs, targets = torch.eye(6).double()[: 6 if number % 2 else 3], torch.arange(6 if number % 2 else 3) % 4
            optimizer.zero_grad()
            losses.append(hpctrain.forward_backward(model, summed, inputs, targets))
            if number:
                sum(its.square().sum() for its in model.parameters()).backward()
                optimizer.step()
        return losses

    expected = losses_on(hpctrain.Group(Solo()))
    found = losses_on(group, pipeline=group.size, micro_batches=4 * group.size, schedule=schedule)
    np.testing.assert_allclose(found, expected, rtol=1e-11)


@pytest.mark.mpi(min_size=2)
def test_a_stage_is_no_model_by_itself(group: Group) -> None:
    model, _ = hpctrain.distribute(*make(), group=group, pipeline=group.size, micro_batches=4)
    with pytest.raises(hpctrain.ModelError, match="call hpctrain"):
        model(torch.zeros(2, 6))


@pytest.mark.mpi(min_size=2)
def test_a_model_in_stages_has_micro_batches_instead_of_accumulated_ones(group: Group) -> None:
    with pytest.raises(hpctrain.SettingsError, match=r"accumulate_batches=2: .* use micro_batches"):
        hpctrain.distribute(*make(), group=group, pipeline=group.size, accumulate_batches=2)


@pytest.mark.mpi(min_size=2)
def test_a_stage_with_nothing_to_train_is_refused_by_all_ranks(group: Group) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(6, 4), *(torch.nn.Tanh() for _ in range(group.size)))
    with pytest.raises(hpctrain.ModelError, match="has nothing to train, because it only contains the blocks"):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, pipeline=group.size)


def train_once(model: torch.nn.Module, optimizer: torch.optim.Optimizer, loss_fn: Any) -> float:
    number, count = hpctrain.replica(model)
    inputs, targets = torch.from_numpy(np.random.default_rng(3).normal(size=(9, 6))), torch.arange(9) % 4
    optimizer.zero_grad()
    loss = hpctrain.forward_backward(model, loss_fn, inputs[number::count], targets[number::count])
    optimizer.step()
    return loss


def on(group: Group, *, stages: bool, **options: Any) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """A model that drops nothing, in as many stages as there are ranks, or that each rank has."""
    model, optimizer = make()
    options |= {"pipeline": group.size, "micro_batches": 4} if stages else {"read_gradients": False}
    return hpctrain.distribute(model.eval(), optimizer, group=group, **options)


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("shard", ["gradients", "parameters"])
def test_replicas_of_a_stage_keep_parts_between_steps(group: Group, shard: str) -> None:
    """Each on a node of its own. What they have come to goes on without stages."""
    alone, apart = Group(Solo()), Group(NodesOfOne(group.comm))
    serial, (model, optimizer) = make(), make()
    hpctrain.distribute(serial[0].eval(), serial[1], group=alone, read_gradients=False, clip_norm=0.5)
    stages = {"pipeline": 2, "micro_batches": 4, "schedule": "interleaved_1f1b", "shard": shard}
    model, optimizer = hpctrain.distribute(model.eval(), optimizer, group=apart, clip_norm=0.5, **stages)
    expected = train(alone, *serial)
    np.testing.assert_allclose(train(apart, model, optimizer), expected, rtol=1e-12)
    found, wanted = synchronizer_of(model, ""), synchronizer_of(serial[0], "")
    assert found.gradient_norm == pytest.approx(wanted.gradient_norm, rel=1e-12)
    if shard == "parameters":
        assert all(its.untyped_storage().nbytes() <= its.itemsize for its in model.parameters())
    weights = dict(serial[0].named_parameters())
    with hpctrain.consensus(model):
        for name, parameter in model.named_parameters():
            np.testing.assert_allclose(parameter.detach(), weights[name].detach(), rtol=1e-10, atol=1e-13)
    saved, later = SavedState.of(apart, found), make()
    hpctrain.distribute(later[0].eval(), later[1], group=apart, read_gradients=False, clip_norm=0.5)
    synchronizer_of(later[0], "").state.load_full_state(saved)
    losses = [train(apart, *its) for its in (later, (model, optimizer))]
    np.testing.assert_allclose(losses, [train(alone, *serial)] * 2, rtol=1e-11)
    hpctrain.close(model)
    for name, values in model.state_dict().items():
        np.testing.assert_allclose(values, weights[name].detach(), rtol=1e-10, atol=1e-13)


@pytest.mark.parametrize("stages", [pytest.param(True, marks=pytest.mark.mpi(min_size=2)), False])
def test_a_mean_is_refused_by_all_ranks_before_a_step(group: Group, stages: bool) -> None:
    model, optimizer = on(group, stages=stages)
    before = [its.clone() for its in model.state_dict().values()]
    said = r"loss_fn returned (1\.\d+) for some samples, and \1 when each was used twice.*reduction=\"sum\""
    for mean in (cross_entropy, torch.nn.CrossEntropyLoss(), lambda outputs, targets: cross_entropy(outputs, targets)):
        with pytest.raises(hpctrain.ModelError, match=said):
            train_once(model, optimizer, mean)
        with pytest.raises(hpctrain.ModelError, match=said), torch.no_grad():
            train_once(model, optimizer, mean)
    assert all(map(torch.equal, model.state_dict().values(), before))
    other = on(group, stages=stages)  # has seen no mean
    for _ in range(2):
        assert train_once(model, optimizer, summed) == train_once(*other, summed)
    assert all(map(torch.equal, model.state_dict().values(), other[0].state_dict().values()))


@pytest.mark.mpi(min_size=2)
def test_each_way_to_make_a_loss_function_is_checked_without_more_calls(group: Group) -> None:
    model, optimizer = on(group, stages=True)
    calls = []

    def make_loss(reduction: str) -> Any:
        def loss_fn(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
            calls.append(len(outputs))
            return cross_entropy(outputs, targets, reduction=reduction)

        return loss_fn

    for _ in range(3):
        train_once(model, optimizer, make_loss("sum"))
        train_once(model, optimizer, partial(cross_entropy, reduction="sum"))
        train_once(model, optimizer, torch.nn.CrossEntropyLoss(reduction="sum"))
    is_last = group.rank == group.size - 1
    assert calls == (3 * [3, 2, 2, 2] if is_last else [])  # four micro-batches of 9 samples
    for mean in (make_loss("mean"), partial(cross_entropy, reduction="mean"), torch.nn.CrossEntropyLoss()):
        with pytest.raises(hpctrain.ModelError, match="used twice"):
            train_once(model, optimizer, mean)


def test_ranks_that_have_run_out_of_batches_must_call_it_too(group: Group) -> None:
    model, optimizer = make()
    hpctrain.distribute(model, optimizer, group=group)
    with pytest.raises(hpctrain.ModelError, match=r"without samples, inputs\[:0\]"), hpctrain.uneven(model):
        train_once(model, optimizer, summed)


@pytest.mark.mpi(min_size=2)
def test_a_penalty_on_weights_comes_after(group: Group) -> None:
    def penalise(model: torch.nn.Module) -> None:
        sum((its**2).sum() for its in model.parameters()).backward()

    (model, optimizer), (serial, its_own) = make(), make()
    model, optimizer = hpctrain.distribute(
        model.eval(), optimizer, group=group, pipeline=2 if group.size % 2 == 0 else group.size
    )
    number, count = hpctrain.replica(model)
    inputs, targets = torch.ones(9, 6).double(), torch.arange(9) % 4
    (summed(serial.eval()(inputs), targets) / 9).backward()
    hpctrain.forward_backward(model, summed, inputs[number::count], targets[number::count])
    for each, steps in ((serial, its_own), (model, optimizer)):
        penalise(each)
        steps.step()
    expected = serial.state_dict()
    with hpctrain.consensus(model):
        for name, its in model.state_dict().items():
            np.testing.assert_allclose(its, expected[name], rtol=1e-10, atol=1e-12)
    optimizer.zero_grad()
    with pytest.raises(hpctrain.ModelError, match="for a penalty on weights, call its backward"):
        hpctrain.forward_backward(
            model, lambda *its: summed(*its) + 0.01, inputs[number::count], targets[number::count]
        )


def test_a_loss_function_may_name_what_is_not_there_yet(group: Group) -> None:
    def loss_fn(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return summed(outputs, targets) if len(outputs) else later

    model, optimizer = on(group, stages=False)
    assert train_once(model, optimizer, loss_fn) > 0
    later = torch.zeros(())


def test_answers_are_counted(group: Group) -> None:
    model, _ = on(group, stages=False)
    for right in (0, 5, 9):  # none at first: that shows nothing
        targets = torch.arange(9) < right
        with torch.no_grad():
            count = partial(lambda _, targets: targets.sum())
            number, replicas = hpctrain.replica(model)
            share = hpctrain.forward_backward(
                model, count, torch.ones(9, 6).double()[number::replicas], targets[number::replicas]
            )
        assert share == pytest.approx(right / 9)


@pytest.mark.parametrize(
    "options", [{}, *({"shard": its, "read_gradients": False} for its in ("gradients", "parameters"))]
)
def test_replicas_without_samples_take_part(group: Group, options: dict[str, Any]) -> None:
    found = []
    for ranks, asked in ((hpctrain.Group(Solo()), {}), (group, options)):
        model, optimizer = make()
        hpctrain.distribute(model.eval(), optimizer, group=ranks, **asked)
        number, count = hpctrain.replica(model)
        for _ in range(2):
            inputs, targets = torch.ones(1, 6).double()[number::count], torch.ones(1, dtype=torch.long)[number::count]
            optimizer.zero_grad()
            found.append(hpctrain.forward_backward(model, summed, inputs, targets))
            optimizer.step()
    np.testing.assert_allclose(found[2:], found[:2], rtol=1e-12)
    assert found[1] < found[0]


class Times(torch.nn.Module):
    """A product with weights that others have too; `constant`: this one makes no gradient of them."""

    def __init__(self, weights: torch.nn.Parameter, constant: bool) -> None:
        super().__init__()
        self.weights, self.constant = weights, constant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.tanh(x @ (self.weights.detach() if self.constant else self.weights))


class Tied(torch.nn.Module):
    """The first and the last of its blocks have the same weights, whose name is that of neither."""

    def __init__(self, constant: tuple[bool, bool]) -> None:
        super().__init__()
        self.shared = torch.nn.Parameter(torch.randn(6, 6) / 3)
        self.first, self.last = (Times(self.shared, its) for its in constant)
        self.between = torch.nn.ModuleList(torch.nn.Linear(6, 6) for _ in range(4))

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [self.first, *self.between, self.last]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.nn.Sequential(*self.pipeline_blocks())(x)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("constant", [(False, False), (True, False), (False, True)])
@pytest.mark.parametrize("schedule", ["1f1b", "zb_v"])
def test_weights_that_stages_share_train_as_in_one_process(
    group: Group, schedule: str, constant: tuple[bool, bool]
) -> None:
    """All ranks start from what rank 0 has drawn."""

    def make_tied(seed: int) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        torch.manual_seed(seed)
        model = Tied(constant).double()
        return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)

    alone, serial = hpctrain.Group(Solo()), make_tied(0)
    hpctrain.distribute(*serial, group=alone, read_gradients=False, clip_norm=0.1)
    expected = train(alone, *serial)
    for stages in (
        its for its in range(2, group.size + 1) if group.size % its == 0 and (its < 4 or schedule != "zb_v")
    ):
        model, optimizer = hpctrain.distribute(
            *make_tied(group.rank), group=group, pipeline=stages, micro_batches=5, schedule=schedule, clip_norm=0.1
        )
        np.testing.assert_allclose(train(group, model, optimizer), expected, rtol=1e-11)
        hpctrain.close(model)
        weights = dict(serial[0].named_parameters())
        for name, parameter in own_parameters(model).items():
            np.testing.assert_allclose(parameter.detach(), weights[name].detach(), rtol=1e-10, atol=1e-12)
            state, expected_state = optimizer.state[parameter], serial[1].state[weights[name]]
            for kind, array in expected_state.items():
                np.testing.assert_allclose(state[kind], array, rtol=1e-10, atol=1e-12)


@pytest.mark.mpi(min_size=2)
def test_replicas_with_weights_of_their_own_cannot_share_any_between_stages(group: Group) -> None:
    model = Tied((False, False))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(hpctrain.ModelError, match='share the weights "shared", but with this strategy'):
        hpctrain.distribute(model, optimizer, "local_sgd", group=group, pipeline=group.size)


class ComputedAgain(torch.nn.BatchNorm1d):
    """In the backward pass."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return checkpoint(super().forward, x, use_reentrant=False)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("settings", [{}, {"shard": "parameters", "read_gradients": False}], ids=str)
def test_running_statistics_are_those_of_ranks_with_samples(group: Group, settings: dict[str, Any]) -> None:
    """The others make a pass of zeros, or none. All begin with the statistics of rank 0, and with loaded ones later."""

    def after_two_steps(group: Group, **settings: Any) -> dict[str, torch.Tensor]:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(6, 5), ComputedAgain(5), torch.nn.Linear(5, 4)).double()
        model[1].running_mean.fill_(group.rank)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        inputs, targets = torch.randn(8, 6, dtype=torch.double), torch.arange(8) % 4
        hpctrain.distribute(model, optimizer, group=group, **settings)
        mine, seen = slice(0, 0 if group.rank else 8), {}
        for step in range(2):
            hpctrain.forward_backward(model, summed, inputs[mine], targets[mine])
            optimizer.step()
            optimizer.zero_grad()
            seen |= {f"{name} {step}": its.clone() for name, its in model.named_buffers() if its.is_floating_point()}
            with hpctrain.consensus(model):
                model[1].load_state_dict({**model[1].state_dict(), "running_mean": torch.full((5,), 3.0)})
        return seen

    expected = after_two_steps(Group(Solo()))
    torch.testing.assert_close(after_two_steps(Group(NodesOfOne(group.comm)), **settings), expected)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("nodes", ["one node", "several nodes"])
def test_after_an_exception_in_a_step_stages_are_created_again(group: Group, nodes: str) -> None:
    """Each stage has sent activations that the next one has not received."""
    ranks = group if nodes == "one node" else Group(NodesOfOne(group.comm))
    stages = {"pipeline": ranks.size, "micro_batches": 2 * ranks.size, "schedule": "gpipe"}
    model, optimizer = make()
    model, _ = hpctrain.distribute(model.eval(), optimizer, group=ranks, **stages)
    inputs, targets = torch.ones(8 * ranks.size, 6).double(), torch.arange(8 * ranks.size) % 4
    micro_batches = count()

    def refuse(*_: Any) -> None:
        if next(micro_batches) == 2 * (ranks.size - 1 - ranks.rank):
            raise FloatingPointError

    layer = own_linear(model)
    with torch.no_grad():
        hpctrain.forward_backward(model, summed, inputs, targets)  # stages now know what they will receive
    handle = layer.register_forward_pre_hook(refuse)
    with pytest.raises(FloatingPointError):
        hpctrain.forward_backward(model, summed, inputs, targets)
    handle.remove()
    for _ in range(2):
        with pytest.raises(hpctrain.ModelError, match=r"raised an exception .* create the model again, load the state"):
            hpctrain.forward_backward(model, summed, inputs, targets)

    serial, (again, optimizer) = make(), make()
    hpctrain.distribute(serial[0].eval(), serial[1], group=Group(Solo()))
    parts = ranks.comm.gather_objects(model.state_dict())
    again.load_state_dict({name: its for part in parts for name, its in part.items()})
    again, optimizer = hpctrain.distribute(again.eval(), optimizer, group=ranks, **stages)
    np.testing.assert_allclose(train(ranks, again, optimizer), train(ranks, *serial), rtol=1e-11)
    hpctrain.close(model)
    if ranks is not group:
        ranks.close()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("nodes", ["one node", "several nodes"])
@pytest.mark.parametrize("where", ["first backward", "last backward", "loss", "evaluation"])
@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_all_stages_are_told_of_an_exception_on_one(group: Group, nodes: str, where: str, schedule: str) -> None:
    """Where a loop catches it, the others would wait for this stage. Also those of another replica."""
    ranks = group if nodes == "one node" else Group(NodesOfOne(group.comm))
    stages = 2 if ranks.size == 4 else ranks.size
    model, optimizer = make()
    model, _ = hpctrain.distribute(
        model.eval(), optimizer, group=ranks, pipeline=stages, micro_batches=4, schedule=schedule
    )
    inputs, targets = torch.ones(8, 6).double(), torch.arange(8) % 4
    passes = count()

    def refuse(*_: Any) -> None:
        if next(passes) == (3 if where == "last backward" else 0):
            raise FloatingPointError("not a number")

    def loss(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        if where in ("loss", "evaluation") and targets[0] == 2:  # in the second micro-batch
            raise FloatingPointError("not a number")
        return summed(outputs, targets)

    hpctrain.forward_backward(model, summed, inputs, targets)
    optimizer.zero_grad()
    faulty = 0 if "backward" in where else ranks.size - 1
    if ranks.rank == faulty and "backward" in where:
        own_linear(model).register_full_backward_hook(refuse)
    message = rf"rank {faulty}, stage {min(faulty, stages - 1)}: FloatingPointError: not a number$"
    own = pytest.raises(FloatingPointError)
    told = pytest.raises(CommunicationError, match=message)
    with torch.set_grad_enabled(where != "evaluation"), own if ranks.rank == faulty else told:
        hpctrain.forward_backward(model, loss if ranks.rank == faulty else summed, inputs, targets)
    with pytest.raises(hpctrain.ModelError, match="create the model again"):
        hpctrain.forward_backward(model, summed, inputs, targets)
    hpctrain.close(model)
    if ranks is not group:
        ranks.close()


def refused(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    if targets[0] == 2:  # in the second micro-batch
        raise FloatingPointError
    return summed(outputs, targets)


@pytest.mark.parametrize(
    "settings",
    [{}, {"gradient_sync": "replicated"}, *({"shard": its} for its in ("gradients", "parameters"))],
    ids=str,
)
def test_a_batch_that_raised_leaves_no_gradients_of_its_micro_batches(group: Group, settings: dict[str, Any]) -> None:
    def losses_on(group: Group, batches: list[float], **settings: Any) -> list[float]:
        model, optimizer = make()
        options = {"read_gradients": False, "accumulate_batches": 3, **settings}
        hpctrain.distribute(model.eval(), optimizer, group=group, **options)
        losses = []
        for size in batches:
            inputs, targets = torch.eye(6).double() * size, torch.arange(6) % 4
            optimizer.zero_grad()
            if size > 1:
                with pytest.raises(FloatingPointError):
                    hpctrain.forward_backward(model, refused, inputs, targets)
                continue
            losses.append(hpctrain.forward_backward(model, summed, inputs, targets))
            optimizer.step()
        return losses

    expected = losses_on(Group(Solo()), [0.1, 0.2, 0.3])
    np.testing.assert_allclose(losses_on(group, [0.1, 9, 0.2, 9, 0.3], **settings), expected, rtol=1e-12)
