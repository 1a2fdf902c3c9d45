"""`data.drop_last` leaves out the short batch of each epoch, for every way in which a job gets its samples."""

import json
from pathlib import Path

import pytest
import torch
from torch.utils.data import IterableDataset

import hpctrain

SAMPLES = torch.arange(10.0)[:, None] / 10


class Stream(IterableDataset):
    def __len__(self):
        return len(SAMPLES)

    def __iter__(self):
        return iter(SAMPLES)


class Indexed(hpctrain.Task):
    data = SAMPLES

    def model(self):
        return torch.nn.Linear(1, 1)

    def datasets(self):
        return self.data, self.data

    def step(self, model, batch):
        return model(batch)[:, 0].square()


class Streamed(Indexed):
    data = Stream()


class Sampled(Indexed):
    def loader_options(self, dataset):
        return {"sampler": range(len(dataset))}


def train(commands, kind, *settings):
    own = ["run.dir=r", "run.resume=auto", "run.curves=false", "run.log_every=1", "training.batch_size=4", *settings]
    if kind == "table":
        Path("t.csv").write_text("x,label\n" + "".join(f"{row},{row % 2}\n" for row in range(10)))
        Path("v.csv").write_text(Path("t.csv").read_text())
        table = ["data.source=csv", "data.path=t.csv", "data.test_path=v.csv", "model.kind=mlp", "model.engine=numpy"]
        return commands.run([*table, *own])
    commands.script = lambda: hpctrain.close(hpctrain.fit(kind(), *own).model)
    return commands.run([], [])


@pytest.mark.parametrize("kind", ["table", Indexed, Streamed, Sampled])
def test_the_short_batch_is_dropped_and_a_resume_keeps_that(commands, kind):
    assert train(commands, kind, "data.drop_last=true", "training.epochs=1").code == 0
    assert train(commands, kind, "training.epochs=2").code == 0
    assert json.loads(Path("r/summary.json").read_text())["steps"] == 4
    state = json.loads(Path("r/checkpoints/step-00000004/state.json").read_text())
    assert state["epoch"]["samples"] == 8
    refused = train(commands, kind, "data.drop_last=false", "training.epochs=3")
    assert (refused.code, "drop_last was True and is False" in refused.output) == (2, True)


def test_data_without_a_full_batch_are_refused(commands):
    refused = train(commands, "table", "data.drop_last=true", "training.batch_size=11")
    assert (refused.code, "leaves no batch of 11 in 10 samples" in refused.output) == (2, True)
