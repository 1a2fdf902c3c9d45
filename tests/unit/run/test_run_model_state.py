"""What ranks kept comes back from a checkpoint, or a person is told that it does not."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.publish import save
from hpctrain.checkpoint.reader import read
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.job.load import load_parallel
from hpctrain.job.settings import Checkpoint as Settings
from hpctrain.nn.linear import Linear
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import Segment, shards
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.saving.checkpoint_saver import CheckpointSaver
from hpctrain.run.saving.model_state import ModelState


def make(strategy: str) -> tuple[Synchronizer, Sequential, Adam]:
    """One rank, and a layer of 6 weights."""
    model = Sequential([Linear(np, 2, 2, dtype="float64")])
    optimizer = Adam(model.named_parameters(), lr=0.1)
    plan = Plan.build(Group(Solo()), model, optimizer, load_parallel({"strategy": strategy}))
    synchronizer = Synchronizer(plan, model, optimizer, read_gradients=False, clip_norm=0.0, warn=pytest.fail)
    synchronizer.settings = load_parallel({"strategy": strategy})
    return synchronizer, model, optimizer


def step(model: Sequential, optimizer: Adam) -> bytes:
    """Returns the weights after it."""
    optimizer.zero_grad()
    model.backward(model.forward(np.ones((1, 2))))
    optimizer.step()
    return b"".join(parameter.value.tobytes() for _, parameter in model.named_parameters())


@pytest.mark.parametrize("strategy", ["all_reduce", "local_sgd", "parameter_server"])
def test_a_run_goes_on_and_nothing_is_said_of_what_is_loaded(strategy: str, tmp_path: Path) -> None:
    synchronizer, model, optimizer = make(strategy)
    step(model, optimizer)
    state = ModelState(synchronizer)
    path = CheckpointSaver(Settings(), Folder(tmp_path), Solo()).save(1, state.layout(), state.snapshots())
    expected = step(model, optimizer)
    synchronizer, model, optimizer = make(strategy)
    assert ModelState(synchronizer).load(read(path, Solo()), state.layout()) == ()
    assert step(model, optimizer) == expected


def test_state_of_servers_by_rank_is_told_of(tmp_path: Path) -> None:
    """As it once was, of two servers: rank 0 tells of what any of them kept."""
    synchronizer, _, _ = make("parameter_server")
    kept = Segment("rank-0001/strategy/weight_sync/0.exp_avg", (6,), 0, np.ones(6))
    with synchronizer.state.full_state() as segments:
        path = save(
            Solo(),
            Folder(tmp_path),
            1,
            {"world_size": 1, "strategy": "parameter_server"},
            shards(Solo(), [kept, *(its for its in segments if its.kind == "model")]),
        )
    (note,) = ModelState(synchronizer).load(checkpoint := read(path, Solo()), checkpoint.state)
    assert "a new state of the optimizer" in note
