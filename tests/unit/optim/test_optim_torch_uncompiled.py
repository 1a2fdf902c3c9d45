"""In processes of their own: in this one, other tests have loaded the compiler. Both begin with one import of torch."""

import json
import subprocess
import sys

import pytest
import torch

from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

PROGRAM = """
import json, os, sys
import torch
from hpctrain.job.settings import Optimizer
from hpctrain.optim.build import build_torch_optimizer
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

without = os.fork()
if without:
    os.wait()
    leave_compiler_unloaded()
    leave_compiler_unloaded()

told = {"weights": {}, "hooks": [], "gradients": []}
for name in ("sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "adamw"):
    weights = torch.nn.Parameter(torch.linspace(-1, 1, 7))
    make = lambda: build_torch_optimizer(Optimizer(name=name, lr=0.1, weight_decay=0.01), [weights])
    optimizer = make()

    def loss():
        told["gradients"].append(torch.is_grad_enabled())
        optimizer.zero_grad()
        total = (weights**3).sum()
        total.backward()
        return total

    for step in range(6):
        if step == 3:
            state, optimizer = optimizer.state_dict(), make()
            optimizer.load_state_dict(state)
        handles = [
            optimizer.register_step_pre_hook(lambda *_: told["hooks"].append("before")),
            optimizer.register_step_post_hook(lambda *_: told["hooks"].append("after")),
        ]
        optimizer.step(loss)
        for handle in handles:
            handle.remove()
    told["weights"][name] = [number.hex() for number in weights.tolist()]

told["loaded"] = "torch._dynamo" in sys.modules
if without:
    compiled = torch.compile(torch.nn.Linear(2, 3), backend="eager")
    told["shape"] = list(compiled(torch.ones(4, 2)).shape)
print(json.dumps(told))
"""


@pytest.mark.slow
def test_optimizers_do_the_same_without_the_compiler() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    usual, without = map(json.loads, done.stdout.splitlines())
    assert (usual.pop("loaded"), without.pop("loaded")) == (True, False)
    assert without.pop("shape") == [4, 3]  # a model may be compiled afterwards
    assert without == usual
    assert without["hooks"] == ["before", "after"] * 6 * 7
    assert all(without["gradients"])
    assert len({*map(tuple, without["weights"].values())}) == 7


def test_a_compiler_that_is_loaded_is_left_to_itself() -> None:
    torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1).step()
    assert "torch._dynamo" in sys.modules
    step, note = torch.optim.SGD.step, vars(torch.optim.Optimizer.state_dict.__wrapped__).get("__dynamo_disable")
    leave_compiler_unloaded()
    assert torch.optim.SGD.step is step
    assert vars(torch.optim.Optimizer.state_dict.__wrapped__).get("__dynamo_disable") is note


COMPILES_LATER = """
import json, os, sys
from importlib import import_module
import numpy as np, torch
from hpctrain.torch_support.torch_bypasses import watch_constructors
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

is_later, original = os.fork(), torch.tensor
if not is_later:
    import_module(sys.argv[1])
leave_compiler_unloaded()
watch_constructors()
weights = torch.nn.Parameter(torch.ones(2))
optimizer = torch.optim.Adam([weights], lr=0.1)
weights.grad = torch.ones(2)
optimizer.step()
assert ("torch._dynamo" in sys.modules) != bool(is_later)
assert not isinstance(weights, torch.distributed.tensor.DTensor) and not hasattr(torch.distributed, "no_such_name")

import_module(sys.argv[1])
from torch._dynamo.trace_rules import get_torch_obj_rule_map

graphs = []
def backend(graph, _):
    graphs.append([str(node.target).partition(" at 0x")[0] for node in graph.graph.nodes])
    return graph.forward

torch.compile(lambda x, y: x + torch.as_tensor(y) + torch.tensor([1, 2]), backend=backend)(weights, np.ones(2))
torch.compile(lambda: (optimizer.step(), optimizer.zero_grad()), backend=backend)()
rules = get_torch_obj_rule_map()
assert original in rules and torch.tensor is not original
if is_later:
    os.wait()
print(json.dumps([graphs, len(rules), weights.tolist()]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "module", ["torch._dynamo", pytest.param("torch._inductor.compile_fx", marks=pytest.mark.slow)]
)
def test_a_compiler_that_is_loaded_later_makes_the_same_graphs(module) -> None:
    done = subprocess.run([sys.executable, "-c", COMPILES_LATER, module], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    at_first, later = map(json.loads, done.stdout.splitlines())
    assert later == at_first
    assert len(later[0]) > 1


USES_MODULES = """
import sys, torch
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded

leave_compiler_unloaded()
torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1).step()
assert "torch._functorch.config" not in sys.modules
torch._functorch.config.donated_buffer = False
assert callable(torch.utils._triton.has_triton) and callable(torch.nn.utils._expanded_weights.ExpandedWeight)
assert "torch._dynamo" not in sys.modules and not hasattr(torch._functorch, "no_such_name")
"""


def test_modules_that_the_compiler_would_have_imported_are_there() -> None:
    done = subprocess.run([sys.executable, "-c", USES_MODULES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
