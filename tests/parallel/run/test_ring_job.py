"""Whoever asks for the ring gets it, or is told how."""

import json
from importlib.resources import files

import pytest

from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of
from hpctrain.train.trainer import Trainer

pytestmark = pytest.mark.mpi(min_size=2)
JOB = str(files("hpctrain.job") / "examples" / "digits_ring.toml")


def train(world, folder, *settings):
    """Returns the facts of the header."""
    words = [f"run.dir={folder}", "run.curves=false", "run.progress=none", "training.max_steps=4", *settings]
    loaded = world.ranks.collect(lambda: load_continued(JOB, words, world.group.size))[0]
    run_job(run_of(loaded.job, world), loaded).synchronizer.close()
    return world.ranks.once(lambda: json.loads((folder / "run.json").read_text()))


def test_each_rank_of_the_ready_job_sends_what_a_ring_must(world, folder, monkeypatch):
    sent, run_step = [], Trainer._run_step

    def step(trainer, batch):
        sent.append(world.group.traffic.bytes_sent)
        return run_step(trainer, batch)

    monkeypatch.setattr(Trainer, "_run_step", step)
    header = train(world, folder)
    size, num_bytes = world.group.size, 4 * header["num_weights"]
    # Blocks differ by one number, and the metrics of the step may travel by messages too.
    assert -8 <= sent[-1] - sent[-2] - 2 * (size - 1) / size * num_bytes <= 1024
    assert header["gradients"] == "round a ring, after backward"
    assert not any("comm.algorithm" in note for note in header["notes"])


@pytest.mark.parametrize(
    ("setting", "advice"),
    [
        ("parallel.gradient_sync=auto", "gradients go through shared memory: add parallel.gradient_sync=replicated"),
        ("parallel.gradient_sync=auto parallel.shard=optimizer", "without shards"),
    ],
)
def test_a_note_says_if_the_algorithm_does_not_reach_the_gradients(world, folder, setting, advice):
    (note,) = (
        note for note in train(world, folder, *setting.split())["notes"] if "comm.algorithm=ring has no effect" in note
    )
    assert advice in note
