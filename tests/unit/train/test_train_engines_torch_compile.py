"""`training.compile` compiles by block, into a cache that belongs to the user."""

from __future__ import annotations

import os
import pickle
import random
from copy import deepcopy
from pathlib import Path

import pytest
import torch

from hpctrain.errors import EnvironmentProblem
from hpctrain.nn.torch_dropout import KeyedDropout, replace_dropout
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.torch_support.torch_model_blocks import have_blocks_run
from hpctrain.train.engines.torch_compile import compile_in_place, make_cache_private
from hpctrain.train.tasks.torch_task_draws import SeededDraws


def test_the_cache_is_closed_to_others_and_theirs_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tmp_path.chmod(0o775)
    for cache in (tmp_path / "new", tmp_path):
        make_cache_private(cache)
        assert cache.stat().st_mode & 0o777 == 0o700
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(EnvironmentProblem, match=f"belongs to user {os.getuid()}.*set TMPDIR"):
        make_cache_private(tmp_path)


class Block(torch.nn.Module):
    def __init__(self, name: str = "") -> None:
        super().__init__()
        self.name, self.layer, self.dropout = name, torch.nn.Linear(4, 4), torch.nn.Dropout(0.5)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = self.layer(x).tanh()
        return x + self.dropout(y) - 2 * self.dropout(y) + len(self.name)


@pytest.fixture
def counters():
    from torch._dynamo.utils import counters

    torch.compiler.reset()
    counters.clear()
    return counters


@pytest.mark.slow
@pytest.mark.parametrize(("letter", "num_graphs"), [("", 1), ("a", 10)])
def test_equal_blocks_share_a_graph_and_others_do_not_reach_the_limit(counters, letter, num_graphs) -> None:
    model, traced = torch.nn.Sequential(*(Block(letter * number) for number in range(10))), []
    for block in model:
        block.register_forward_hook(lambda *_: traced.append(torch.compiler.is_compiling()))
    compile_in_place([model])
    with torch.compiler.set_stance(force_backend="eager"):
        model(torch.ones(2, 4, requires_grad=True))
    assert counters["stats"]["unique_graphs"] == num_graphs
    assert traced == [False] * 10


@pytest.mark.slow
@pytest.mark.parametrize(("is_sharded", "num_passes"), [(False, 1), (True, 3)])
def test_a_model_without_blocks_is_one_graph_unless_it_is_sharded(counters, is_sharded, num_passes) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))
    compile_in_place([model], is_sharded=is_sharded)
    with torch.compiler.set_stance(force_backend="aot_eager"):
        nodes = [model(torch.ones(2, 4)).grad_fn]
    for node in nodes:
        nodes.extend(earlier for earlier, _ in node.next_functions if earlier)
    assert sum("Compiled" in node.name() for node in nodes) == num_passes
    assert have_blocks_run("compile", model)


@pytest.mark.slow
@pytest.mark.parametrize("copy", [deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_computes_with_its_own_weights(copy) -> None:
    model, x = torch.nn.Sequential(Block()).eval(), torch.ones(2, 4)
    expected = model(x)
    compile_in_place([model])
    other = copy(model)
    torch.nn.init.zeros_(model[0].layer.weight)
    assert torch.equal(other(x), expected)


@pytest.mark.slow
@pytest.mark.parametrize(("backend", "recomputes"), [("aot_eager", False), ("aot_eager", True), ("inductor", True)])
def test_dropout_keeps_the_mask_of_each_call_in_one_graph(counters, backend, recomputes) -> None:
    def gradient(model: torch.nn.Module, epoch: int) -> torch.Tensor:
        torch.manual_seed(100)
        draws, x = SeededDraws(epoch, 100), torch.ones(8, 4, requires_grad=True)
        for layer in model.modules():
            if isinstance(layer, KeyedDropout):
                layer.follow(torch.arange(8) + epoch, draws.next_key)
        return torch.autograd.grad(model(x).square().sum(), x)[0]

    plain = torch.nn.Sequential(Block(), Block(), Block())
    replace_dropout(plain, 0)
    compiled = deepcopy(plain)
    if recomputes:
        recompute_activations(compiled)
    compile_in_place([compiled])
    with torch.compiler.set_stance(force_backend=backend):
        for epoch in range(3):
            expected = gradient(plain, epoch)
            assert (gradient(compiled, epoch) - expected).norm() < 1e-5 * expected.norm()
    assert counters["stats"]["unique_graphs"] == 1
    assert not counters["graph_break"]
    assert have_blocks_run("checkpoint_activations", compiled) == recomputes


@pytest.mark.slow
def test_a_recomputed_block_with_a_graph_break_draws_the_same_again(counters) -> None:
    class Noisy(Block):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            torch._dynamo.graph_break()
            return (self.layer(x) + random.random()).sin()

    def gradient() -> torch.Tensor:
        random.seed(0)
        return torch.autograd.grad(model(x).sum(), x)[0]

    model, x = torch.nn.Sequential(Noisy(), Noisy()), torch.ones(2, 4, requires_grad=True)
    expected = gradient()
    recompute_activations(model)
    compile_in_place([model])
    with torch.compiler.set_stance(force_backend="aot_eager"):
        assert torch.equal(gradient(), expected)
    assert have_blocks_run("compile", model)
    assert have_blocks_run("checkpoint_activations", model)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["hook", "forward", "mode"])
def test_a_block_with_a_changed_layer_does_not_take_the_graph_of_others(counters, change) -> None:
    model, x = torch.nn.Sequential(Block(), Block()).eval(), torch.ones(2, 4, requires_grad=True)
    if change == "hook":
        model[1].layer.register_forward_hook(lambda layer, inputs, output: -output)
    elif change == "forward":
        model[1].layer.forward = torch.neg
    else:
        model[1].dropout.train().p = 1.0
    expected = model(x)
    compile_in_place([model])
    with torch.compiler.set_stance(force_backend="eager"):
        assert torch.equal(model(x), expected)
