"""What it takes to write a checkpoint: memory; and weights that are numbers."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import numpy as np
import pytest
from support.trainers import trainer_of

from hpctrain.collectives.group import Group
from hpctrain.errors import NonFiniteLossError
from hpctrain.job.load import load_job
from hpctrain.launch.world import World
from hpctrain.train.trainer import Trainer

WIDTH, DEPTH = 512, 16
LARGEST_BYTES = 4 * WIDTH**2  # of an array of the state, which one rank may hold all of


def trained(world: World, repository: Path, folder: Path, *settings: str) -> Trainer:
    """A job that has made two steps, and has written a checkpoint."""
    settings = ("training.max_steps=2", "training.evaluate_every=0", "model.kind=mlp", *settings)
    job = load_job(repository / "jobs" / "digits_cnn.toml", settings)
    trainer = trainer_of(job, world, folder)
    trainer.fit()
    return trainer


def kilobytes(name: str) -> int:
    """Of memory of this process, as the system counts it."""
    found = re.search(rf"^{name}:\s+(\d+) kB$", Path("/proc/self/status").read_text(), re.MULTILINE)
    assert found
    return int(found[1])


@pytest.mark.parametrize(
    "settings",
    [
        ["model.engine=torch", "parallel.shard=parameters"],
        ["model.engine=numpy", "parallel.shard=parameters"],
        ["model.engine=torch", "parallel.shard=optimizer"],
    ],
    ids=" ".join,
)
def test_memory_grows_by_no_more_than_the_largest_array(
    world: World, repository: Path, tmp_path: Path, settings: list[str]
) -> None:
    """While each rank holds a multiple of that."""
    folder = world.group.comm.gather_objects(tmp_path)[0]
    trainer = trained(world, repository, folder, f"model.hidden={[WIDTH] * DEPTH}", *settings)
    Path("/proc/self/clear_refs").write_text("5")  # the peak begins anew; see proc(5)
    before = kilobytes("VmRSS")
    trainer.run.step_end.mark_changed()
    trainer.run.step_end.save()
    assert 1024 * (kilobytes("VmHWM") - before) < LARGEST_BYTES


@pytest.mark.parametrize("strategy", ["all_reduce", "gossip"])
def test_weights_that_are_not_finite_replace_no_checkpoint(
    world: World, repository: Path, tmp_path: Path, strategy: str
) -> None:
    """Also where one rank alone has them."""
    folder = world.group.comm.gather_objects(tmp_path)[0]
    shard = ["parallel.shard=gradients"] if strategy == "all_reduce" else []
    settings = ["model.engine=numpy", f"parallel.strategy={strategy}", "checkpoint.keep=1", *shard]
    trainer = trained(world, repository, folder, *settings)
    if world.group.rank == world.group.size - 1:
        trainer.synchronizer._trainable.owned_weights()[0][-1] = np.nan
    trainer.run.num_steps += 1
    with pytest.raises(NonFiniteLossError, match=r"after step 3 the weights \S+ are not finite.* earlier checkpoint"):
        trainer.run.step_end.save()
    assert [path.name for path in (folder / "checkpoints").iterdir()] == ["step-00000002"]


@pytest.mark.parametrize("most_bytes", [2**30, 64])
def test_descriptions_reach_only_the_root(group: Group, monkeypatch: pytest.MonkeyPatch, most_bytes: int) -> None:
    """Also if they are too long for one call of MPI."""
    if mpi := sys.modules.get("hpctrain.comm.mpi"):
        monkeypatch.setattr(mpi, "MOST_BYTES", most_bytes)
    texts = ["x" * 100 * rank for rank in range(group.size)]
    for root in range(group.size):
        assert group.comm.gather_objects(texts[group.rank], root) == (texts if group.rank == root else [])
