"""A job imports the modules of the strategy that it uses, and of no other."""

import subprocess
import sys

import pytest

FAMILIES = {"gossip", "hogwild", "local_steps", "parameter_server"}

OF_STRATEGY = {
    "all_reduce": set(),
    "central": set(),
    "gossip": {"gossip"},
    "hogwild": {"hogwild"},
    "local_sgd": {"local_steps"},
    "diloco": {"local_steps"},
    "parameter_server": {"parameter_server"},
}

# A process for each strategy, which begins with what all have imported.
PROGRAM = """
import os
import sys
import numpy as np
import hpctrain
from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import build_nn
from hpctrain.optim.build import build_optimizer

for strategy in sys.argv[1:]:
    if os.fork():
        os.wait()
    else:
        break
else:
    os._exit(0)
model = build_nn(Model(kind="mlp"), np, input_shape=(8,), num_outputs=2, seed=0, dtype="float32")
optimizer = build_optimizer(Optimizer(), model.named_parameters())
model, optimizer = hpctrain.distribute(model, optimizer, strategy=strategy)
model.backward(model.forward(np.ones((4, 8), "float32")))
optimizer.step()
found = [name.split(".") for name in sys.modules if name.startswith(("hpctrain.parallel.", "hpctrain.strategies."))]
print(strategy, *sorted({part for parts in found for part in parts}))
"""


@pytest.mark.slow
def test_only_the_strategy_of_the_job_is_imported() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, *OF_STRATEGY], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    lines = [line.split() for line in done.stdout.splitlines()]
    assert {strategy: FAMILIES & {*imported} for strategy, *imported in lines} == OF_STRATEGY, done.stderr
