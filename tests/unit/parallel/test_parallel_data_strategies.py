"""The choosers of `parallel/` import an optional feature only for a model that uses it."""

from __future__ import annotations

import subprocess
import sys

_SCRIPT = """
import sys
import torch
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.job.settings import Parallel
from hpctrain.parallel.adapters import trainable_of
from hpctrain.parallel.plan import Plan

optional = {"sharding", "strategies", "compress", "nn", "nn_adapter"}
for settings in Parallel(), Parallel(shard="gradients"), Parallel(compression="top_k"):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    trainable_of(model, [optimizer], Plan.build(Group(Solo()), model, optimizer, settings), print)
    print(*sorted(name for name in optional if f"hpctrain.{name}" in sys.modules))
"""


def test_optional_features_are_loaded_when_they_are_chosen() -> None:
    output = subprocess.run([sys.executable, "-c", _SCRIPT], check=True, stdout=subprocess.PIPE, text=True).stdout
    assert output.splitlines() == ["", "sharding", "compress sharding strategies"]
