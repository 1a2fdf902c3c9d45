"""A loop that compiles its whole model sends buckets during backward, or is told what to write."""

from __future__ import annotations

import copy
import io
import warnings

import pytest
import torch
from torch import nn
from torch._dynamo.backends.common import aot_autograd
from torch._functorch.aot_autograd import make_boxed_func
from torch.utils.checkpoint import checkpoint

import hpctrain
from hpctrain.parallel.registry import synchronizer_of

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.not_emulated]
WIDTH = 364  # a matrix has a little more than 1 MiB in float64


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH, bias=False, dtype=torch.float64)

    def forward(self, x):
        return self.linear(x).tanh()


class Net(nn.Module):
    def __init__(self, recomputes=False):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(Block() for _ in range(3))
        self.recomputes = recomputes

    def forward(self, x, *, call=1.0):
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=False) if self.recomputes else layer(x)
        return x * call


class Loop:
    """Its events are F and B for the start of a forward and a backward graph, and s for that of a bucket."""

    def __init__(self, group, model):
        torch.compiler.reset()
        self.group, self.model, self.alone = group, model, copy.deepcopy(model)
        self.optimizer = torch.optim.SGD(model.parameters(), 0.5)
        self.events, self.num_graphs = "", 0
        self.backend = aot_autograd(fw_compiler=self._compiler("F"), bw_compiler=self._compiler("B"))

    def _compiler(self, event):
        def compile_graph(graph, _):
            self.num_graphs += 1
            return make_boxed_func(self._recorded(event, graph))

        return compile_graph

    def _recorded(self, event, function):
        def call(*arguments):
            self.events += event
            return function(*arguments)

        return call

    def distribute(self, module, **settings):
        hpctrain.distribute(module, self.optimizer, group=self.group, **{"bucket_bytes": 2**20, **settings})
        synchronizer = synchronizer_of(module, "")
        sync = synchronizer.plan.gradient_sync
        sync.start = self._recorded("s", sync.start)
        synchronizer._compose()

    def train(self, module, rows=(2, 2, 2)):
        """Returns the warnings of hpctrain."""
        single = torch.optim.SGD(self.alone.parameters(), 0.5)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            called = module()
            for num_rows in rows:
                self.events = ""
                x = torch.linspace(-1, 1, self.group.size * num_rows * WIDTH).double().view(self.group.size, -1, WIDTH)
                for model, optimizer, inputs in ((called, self.optimizer, x[self.group.rank]), (self.alone, single, x)):
                    optimizer.zero_grad()
                    model(inputs).square().mean().backward()
                    optimizer.step()
        return [str(warning.message) for warning in caught if "overlap" in str(warning.message)]

    def close(self, module):
        hpctrain.close(module)
        torch.testing.assert_close(self.model.state_dict(), self.alone.state_dict(), rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize(
    ("fullgraph", "settings"),
    [
        (True, {}),
        pytest.param(False, {}, marks=pytest.mark.slow),
        pytest.param(False, {"shard": "optimizer"}, marks=pytest.mark.slow),
        pytest.param(False, {"shard": "gradients"}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_each_bucket_follows_its_own_graph(group, fullgraph, settings):
    loop = Loop(group, Net())
    loop.distribute(loop.model, **settings)
    assert not loop.train(lambda: torch.compile(loop.model, backend=loop.backend, fullgraph=fullgraph))
    assert (loop.events, loop.num_graphs) == ("FFFBsBsBs", 6)
    loop.close(loop.model)


@pytest.mark.slow
def test_recomputed_blocks_and_varying_batches(group):
    loop = Loop(group, Net(recomputes=True))
    loop.distribute(loop.model)
    assert not loop.train(lambda: torch.compile(loop.model, backend=loop.backend), rows=(2, 3, 4, 5))
    assert (loop.events, loop.num_graphs) == ("FFFBsBsBs", 12)
    loop.close(loop.model)


@pytest.mark.slow
def test_a_sequential_that_is_compiled_before_distribute(group):
    loop = Loop(group, nn.Sequential(*Net().layers))
    compiled = torch.compile(loop.model, backend=loop.backend)
    loop.distribute(compiled)
    assert not loop.train(lambda: compiled)
    assert loop.events == "FFFBsBsBs"
    loop.close(compiled)


@pytest.mark.slow
def test_the_wrapper_is_evaluated_copied_saved_exported_and_nested(group):
    loop = Loop(group, Net())
    loop.distribute(loop.model)
    compiled, x = torch.compile(loop.model, backend="aot_eager"), torch.ones(2, WIDTH).double()
    expected = loop.alone(x, call=2.0)
    file = io.BytesIO()
    torch.save(compiled, file)
    file.seek(0)
    nested = torch.compile(lambda x, call: compiled(x, call=call), backend="aot_eager", fullgraph=True)
    exported = torch.export.export(loop.model, (x,), {"call": 2.0}).module()
    for module in (compiled, copy.deepcopy(compiled), torch.load(file, weights_only=False), nested, exported):
        torch.testing.assert_close(module(x, call=2.0), expected)
    with torch.inference_mode():
        torch.testing.assert_close(compiled(x, call=2.0), expected)
    loop.close(loop.model)


@pytest.mark.parametrize("bucket_bytes", [2**20, pytest.param(2**30, marks=pytest.mark.slow)])
def test_a_model_that_is_compiled_in_place_gets_advice_if_it_has_several_buckets(group, bucket_bytes):
    loop = Loop(group, Net())
    loop.distribute(loop.model, bucket_bytes=bucket_bytes)
    num_buckets = len(synchronizer_of(loop.model, "").trainable.buckets)
    loop.model.compile(backend=loop.backend)
    advice = loop.train(lambda: loop.model)
    assert loop.events == "FB" + "s" * num_buckets
    assert len(advice) == (group.rank == 0 and num_buckets > 1)
    assert all("`model = torch.compile(model)`" in text for text in advice)
    loop.close(loop.model)


@pytest.mark.slow
def test_sharded_parameters_get_advice_that_gives_overlap(group):
    loop = Loop(group, Net())
    loop.distribute(loop.model, shard="parameters")

    def compile_twice():
        torch.compile(loop.model, backend=loop.backend)
        return torch.compile(loop.model, backend=loop.backend)

    advice = loop.train(compile_twice, rows=(2,))
    assert len(advice) == (group.rank == 0)
    assert all("block.compile()" in text for text in advice)
    for block in loop.model.layers:
        block.compile(backend=loop.backend)
    assert not loop.train(lambda: loop.model)
    assert loop.events == "FFFBsBsBs"
    loop.close(loop.model)
