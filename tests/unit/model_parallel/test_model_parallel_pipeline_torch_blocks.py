"""A user's own module, cut into stages."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

import numpy as np
import pytest
import torch
from support.user_modules import ModuleAlone

from hpctrain.assembly.divisible import Stage
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError
from hpctrain.layout.schedules.cut import cut_evenly
from hpctrain.model_parallel.pipeline.torch_blocks import ModuleBlocks
from hpctrain.nn import torch_loss
from hpctrain.nn.torch_dropout import replace_dropout
from hpctrain.train.engines.torch_engine import TorchEngine

BATCH = Batch(np.random.default_rng(0).random((4, 6)), np.array([0, 2, 1, 1]), np.arange(4), 4, 0, 0)


class Net(torch.nn.Module):
    """Its names are no positions, and its layers are in another order than in forward."""

    def __init__(self) -> None:
        super().__init__()
        self.head = torch.nn.Linear(5, 3)
        self.body = torch.nn.ModuleDict({"first": torch.nn.Linear(6, 5), "second": torch.nn.Linear(5, 5)})
        self.relu = torch.nn.ReLU(inplace=True)
        self.drop = torch.nn.Dropout(0.4)

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [self.body["first"], self.relu, self.drop, self.body["second"], self.relu, self.head]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for block in self.pipeline_blocks():
            x = block(x)
        return x


def make(module: torch.nn.Module) -> torch.nn.Module:
    replace_dropout(module, seed=1)
    return module.double()


def engine_of(stage: Stage) -> TorchEngine:
    for chunk in stage.chunks.values():
        if chunk is not stage.model:
            chunk.begin_pass(torch.tensor(BATCH.inputs))
    optimizer = torch.optim.SGD(stage.model.parameters(), lr=0.1)
    return TorchEngine(stage.model, optimizer, loss=torch_loss.LOSSES["cross_entropy"], chunks=stage.chunks)


def train(stages: list[Stage]) -> tuple[float, dict[str, np.ndarray]]:
    """The loss and the gradients of one batch, by their names, where each stage holds one chunk.

    Of tied parameters stages have parts of the gradient.
    """
    engines = [engine_of(stage) for stage in stages]
    passes = [engines[0].forward(BATCH)]
    for number, engine in enumerate(engines[1:], 1):
        passes.append(engine.forward(BATCH, number, passes[-1].outputs))
    loss = float(engines[-1].loss(passes[-1])[0])
    gradient: torch.Tensor | float | None = 0.25
    for engine, its in zip(reversed(engines), reversed(passes), strict=True):
        gradient = engine.backward(its, gradient)
    gradients: dict[str, np.ndarray] = {}
    for stage in stages:
        for name, parameter in stage.model.named_parameters():
            gradients[name] = gradients.get(name, 0) + parameter.grad.numpy()
    return loss, gradients


def tied() -> torch.nn.Module:
    """By a parameter that blocks have under two names, and a block that is used twice."""
    square = torch.nn.Linear(6, 6)
    module = torch.nn.Sequential(square, torch.nn.Linear(6, 3), torch.nn.Linear(3, 6), square, torch.nn.Linear(6, 3))
    module[4].weight = module[1].weight
    return module


class Shift(torch.nn.Module):
    """Changes what it is given."""

    def __init__(self) -> None:
        super().__init__()
        self.by = torch.nn.Parameter(torch.ones(5))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x += self.by
        return x


def in_place() -> torch.nn.Module:
    layers = [torch.nn.Linear(6, 5), Shift(), torch.nn.Flatten(), torch.nn.ReLU(inplace=True), torch.nn.Linear(5, 3)]
    return torch.nn.Sequential(*layers)


class Fourier(torch.nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.fft.fft(x)


class Power(torch.nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.abs() ** 2


def with_complex_activations() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(6, 5), Fourier(), Power(), torch.nn.Linear(5, 3))


@pytest.mark.parametrize(
    ("make_module", "begins"),
    [
        (in_place, [0, 1, 2]),
        (in_place, [0, 3]),
        (with_complex_activations, [0, 2]),
        (Net, [0, 1, 4]),
        (Net, [0, 3]),
        (Net, [0, 2, 5]),
        (Net, [0, 3, 5]),
        (tied, [0, 2]),
        (tied, [0, 1, 2, 4]),
    ],
)
def test_its_stages_give_its_loss_and_gradients(make_module: Callable[[], torch.nn.Module], begins: list[int]) -> None:
    def module() -> torch.nn.Module:
        """As on a rank of its own: of a module of its own."""
        torch.manual_seed(0)
        return make(make_module())

    def stage(number: int) -> Stage:
        its = ModuleBlocks(module())
        return its.cut({number: range(begins[number], [*begins[1:], len(its.names)][number])})

    loss, gradients = train([ModuleAlone(module()).build()])
    their_loss, theirs = train([stage(number) for number in range(len(begins))])
    assert their_loss == pytest.approx(loss, rel=1e-12)
    assert sorted(theirs) == sorted(gradients)
    for name, array in gradients.items():
        np.testing.assert_allclose(theirs[name], array, rtol=1e-12, atol=1e-15, err_msg=name)


def test_other_blocks_are_freed() -> None:
    module = make(Net())
    blocks = ModuleBlocks(module)
    stage = blocks.cut({1: range(1, 4)})
    freed = blocks.free_others(stage.model)
    assert [name for name, _ in stage.model.named_parameters()] == ["body.second.weight", "body.second.bias"]
    assert {*map(id, freed)} == {*map(id, [*module.head.parameters(), *module.body["first"].parameters()])}


def test_children_of_a_sequential_are_its_blocks() -> None:
    relu = torch.nn.ReLU()
    module = torch.nn.Sequential(torch.nn.Linear(3, 3), relu, torch.nn.Linear(3, 3), relu)
    blocks = ModuleBlocks(module)
    assert blocks.names == ["0", "1", "2", "3"]
    assert list(blocks.cut({1: range(1, 3), 3: range(3, 4)}).model.state_dict()) == ["2.weight", "2.bias"]


class Aliases(torch.nn.Module):
    """Blocks have two names each, and share a buffer; another one is in no block."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.norm, self.last = torch.nn.Linear(3, 3), torch.nn.LayerNorm(3), torch.nn.Linear(3, 3)
        self.norm.register_buffer("scale", torch.ones(3))
        self.register_buffer("mean", torch.ones(3))
        self.chain = torch.nn.Sequential(self.first, torch.nn.Sequential(self.norm, self.last), self.norm)

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return list(self.chain)


def test_stages_have_the_names_of_the_whole() -> None:
    whole, blocks = Aliases(), ModuleBlocks(Aliases())
    stages = [blocks.cut({number: range(number, number + 1)}).model for number in range(3)]
    assert set().union(*(its.state_dict() for its in stages)) == set(whole.state_dict())
    trained = {name for its in stages for name, _ in its.named_parameters()}
    assert trained == {name for name, _ in whole.named_parameters()}
    assert {name for its in stages for name, _ in its.named_buffers()} == {"mean", "norm.scale"}


class NoList(torch.nn.Module):
    def __init__(self, *layers: torch.nn.Module) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(layers)


class ListsOthers(NoList):
    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return [*self.layers, torch.nn.ReLU()]


class Doubled(torch.nn.Sequential):
    """Its forward is not that of its layers."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return 2 * super().forward(x)


LAYERS = (torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))


@pytest.mark.parametrize(
    ("module", "text"),
    [
        (NoList(*LAYERS), "a NoList does not define where it can be cut.*def pipeline_blocks"),
        (Doubled(*LAYERS), "a Doubled does not define where it can be cut"),
        (ListsOthers(*LAYERS), "block 2 of ListsOthers.* is a ReLU, but must be a submodule of"),
        (
            torch.nn.Sequential(LAYERS[0], torch.nn.BatchNorm1d(3, track_running_stats=False)),
            r'"1" \(BatchNorm1d\) normalises.*GroupNorm',
        ),
    ],
)
def test_a_module_that_would_train_otherwise_in_parts_is_refused(module: torch.nn.Module, text: str) -> None:
    with pytest.raises(ModelError, match=text):
        ModuleAlone(module).build({0: range(1)})


class Shortcut(Net):
    """Leaves out blocks that it lists."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.body["first"](x))


class OtherDropout(Net):
    """Calls its dropout by another name than its blocks do, and so drops other activations."""

    def __init__(self) -> None:
        super().__init__()
        self.again = self.drop

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.again(self.relu(self.body["first"](x)))
        return self.head(self.relu(self.body["second"](x)))


class Recurrent(torch.nn.Sequential):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self[1](self[0](x)[0])

    def pipeline_blocks(self) -> list[torch.nn.Module]:
        return list(self)


def test_blocks_must_compute_what_the_module_does() -> None:
    right, *others = (ModuleBlocks(make(its())) for its in (Net, Shortcut, OtherDropout))
    recurrent = ModuleBlocks(make(Recurrent(torch.nn.LSTM(6, 5), torch.nn.Linear(5, 3))))
    state = torch.random.get_rng_state()
    right.check(torch.from_numpy(BATCH.inputs), same_bits=True)
    for other in others:
        with pytest.raises(ModelError, match=r"pipeline_blocks\(\), called in order, do not compute the same as its"):
            other.check(torch.from_numpy(BATCH.inputs), same_bits=False)
    with pytest.raises(ModelError, match="a block of the Recurrent returns a tuple"):
        recurrent.check(torch.from_numpy(BATCH.inputs), same_bits=False)
    assert torch.equal(torch.random.get_rng_state(), state)


class Centred(torch.nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x - x.mean(0)


def test_samples_must_not_depend_on_each_other() -> None:
    """Those of a batch come in several micro-batches."""
    module = make(torch.nn.Sequential(torch.nn.Linear(6, 5), Centred(), torch.nn.Dropout(0.5), torch.nn.Linear(5, 3)))
    with pytest.raises(ModelError, match="for a sample depends on other samples"):
        ModuleBlocks(module).check(torch.from_numpy(BATCH.inputs), same_bits=False)
    assert all(its.training for its in module.modules())


def test_weights_of_three_blocks_have_no_gradient_of_the_same_bits_on_every_cut() -> None:
    layer = torch.nn.Linear(6, 6)
    two, three = (ModuleBlocks(make(torch.nn.Sequential(*its))) for its in ([layer] * 2, [layer] * 3))
    two.check(torch.from_numpy(BATCH.inputs), same_bits=True)
    three.check(torch.from_numpy(BATCH.inputs), same_bits=False)
    with pytest.raises(ModelError, match=r'3 blocks share "0\.weight"'):
        three.check(torch.from_numpy(BATCH.inputs), same_bits=True)


class Table(torch.nn.Module):
    """Makes a buffer in its first pass, and keeps it."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if not hasattr(self, "table"):
            self.register_buffer("table", torch.ones_like(x[0]), persistent=False)
        return x + self.table


class Counting(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return x


def test_buffers_that_each_pass_changes_are_refused() -> None:
    """There is one for each micro-batch."""
    counting = Counting()
    for layer in (Table(), counting):
        module = make(torch.nn.Sequential(torch.nn.Linear(6, 6), layer, torch.nn.Linear(6, 3)))
        before = {name: its.clone() for name, its in module.named_buffers()}
        ModuleBlocks(module).check(torch.from_numpy(BATCH.inputs), same_bits=False)
        assert all(torch.equal(module.get_buffer(name), its) for name, its in before.items())
        engine = engine_of(ModuleBlocks(module).cut({0: range(2), 1: range(2, 3)}))
        engine.forward(BATCH)
        if layer is not counting:
            engine.forward(BATCH)
            continue
        with pytest.raises(ModelError, match=r'"1" .* changes its buffer "calls" in each'):
            engine.forward(BATCH)


def test_where_a_model_is_cut_that_nobody_has_timed() -> None:
    """By the weights that are multiplied with: not by blocks, nor by what is looked up."""

    def cut(module: torch.nn.Module, num_chunks: int) -> list[int]:
        blocks = ModuleBlocks(module)
        return cut_evenly(blocks.work, blocks.num_weights, num_chunks)

    layers = [torch.nn.TransformerEncoderLayer(8, 2, 32) for _ in range(6)]  # of 872 weights
    gpt = torch.nn.Sequential(torch.nn.Embedding(400, 8), *layers, torch.nn.Linear(8, 300))
    assert cut(gpt, 3) == [4, 7]
    relu, flatten = torch.nn.ReLU(), torch.nn.Flatten()
    mlp = torch.nn.Sequential(flatten, relu, torch.nn.Linear(64, 64), relu, torch.nn.Linear(64, 8), relu)
    assert cut(mlp, 2) == [3]
    widths = [3, 8, 16, 32, 64]
    convolutions = [torch.nn.Conv2d(*its, 3) for its in pairwise(widths)]
    assert cut(torch.nn.Sequential(*convolutions, flatten, torch.nn.Linear(64, 9)), 2) == [2]
    looked_up = torch.nn.Sequential(relu, torch.nn.Embedding(9, 8), torch.nn.Linear(8, 8))
    assert cut(looked_up, 2) == [2], "no stage without weights"
    frozen = [torch.nn.Linear(8, 8).requires_grad_(False) for _ in range(4)]
    assert cut(torch.nn.Sequential(*frozen, torch.nn.Linear(8, 8), relu, torch.nn.Linear(8, 2)), 2) == [5]
