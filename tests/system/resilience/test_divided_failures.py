"""An exception on one of the ranks that divide a model ends all of them, also if the loop catches it."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

SCRIPT = """
import sys
import hpctrain

world = hpctrain.init()
import torch
from torch import nn

axis, where, then = sys.argv[1:]
torch.manual_seed(0)
model = nn.Sequential(*(nn.Conv2d(4, 4, 3, padding=1) for _ in range(3)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
x = torch.randn(2, 4, 8, 8)
placements = {"placements": {"1": hpctrain.column(), "2": hpctrain.row()}} if axis == "tensor" else {}
hpctrain.distribute(model, optimizer, example_inputs=(x,), **{axis: 2}, **placements)

others = world.split(0)  # the same ranks, in another group

def fail(here):
    if (here, step, world.rank) == (where, 1, 1):
        raise ValueError(f"bad {here}")

def loss_fn(outputs, targets):
    fail("loss")
    outputs.register_hook(lambda _: fail("backward"))
    return (outputs - targets).square().sum()

model[1].register_forward_hook(lambda *_: fail("hook"))
model[2].register_forward_pre_hook(lambda *_: fail("forward"))
for step in range(4):
    try:
        optimizer.zero_grad()
        if axis == "domain":
            hpctrain.forward_backward(model, loss_fn, x, x)
        else:
            loss_fn(model(x), x).backward()
        optimizer.step()
    except ValueError:
        if then == "raise":
            raise
        if then == "break":
            break
    if then == "barrier":
        others.barrier()
print("finished", world.rank, flush=True)
"""

CASES = [
    ("tensor", "forward", "raise"),
    ("tensor", "hook", "barrier"),
    ("tensor", "loss", "continue"),
    ("domain", "hook", "raise"),
    ("domain", "backward", "break"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("axis", "where", "then"), CASES)
def test_all_ranks_end_and_the_message_names_the_rank(
    launch: Callable, tmp_path: Path, axis: str, where: str, then: str
) -> None:
    """Long before a call takes too long. `then`: what the loop does after the exception."""
    (tmp_path / "loop.py").write_text(SCRIPT)
    done = launch("python", str(tmp_path / "loop.py"), axis, where, then, ranks=2, timeout=120)
    assert not done.timed_out
    assert done.returncode in (1, 2)
    assert "finished 0" not in done.stdout
    assert re.search(r"^hpctrain: .*[Rr]ank 1\b", done.stderr, re.MULTILINE)
