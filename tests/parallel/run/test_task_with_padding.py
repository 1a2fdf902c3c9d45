"""In evaluation, torch's `TransformerEncoder` removes padding. Its attention then takes only one tensor as query, key
and value, so the conversion of inputs to 16 bits must keep them one.
"""

import json

import numpy as np
import pytest
import torch
from pyarrow.parquet import read_table
from support.canaries import train
from support.result_tasks import Centred, command, points
from torch import nn

import hpctrain

pytestmark = pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")

SHORT = "training.max_steps=2", "training.batch_size=8", "training.precision=bf16_mixed"


class Encoder(nn.Module):
    """Its first layer is the encoder, which thus gets float32. The last position is padding."""

    def __init__(self, num_outputs):
        super().__init__()
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(2, 2, 4, batch_first=True), 2)
        self.head = nn.Linear(6, num_outputs)

    def forward(self, x):
        is_padding = (torch.arange(3) == 2).expand(len(x), 3)
        return self.head(self.encoder(x.view(-1, 3, 2), src_key_padding_mask=is_padding).flatten(1))


class Padded(Centred):
    def model(self):
        return Encoder(3)


def test_a_task_is_evaluated_and_predicts_in_bfloat16(world, folder):
    run, new = folder / "run", folder / "new.npy"
    inputs, classes = points(7, 5)
    hpctrain.fit(Padded(), f"run.dir={run}", "run.curves=false", *SHORT)
    world.ranks.once(lambda: np.save(new, inputs))
    assert command(world, "predict", run, "--data", new, "--out", folder / "out") == 0
    assert command(world, "evaluate", run, "--data", new, "--out", folder / "scores.json") == 0

    expected = hpctrain.load_model(run).outputs(torch.from_numpy(inputs - points(64, 0)[0].mean(0)))
    np.testing.assert_allclose(read_table(folder / "out")["prediction"].to_pylist(), expected, atol=0.03)
    loss = nn.functional.cross_entropy(expected, torch.from_numpy(classes))
    assert json.loads((folder / "scores.json").read_text())["loss"] == pytest.approx(loss.item(), abs=0.03)


def test_a_job_is_evaluated_in_bfloat16(world, folder):
    inputs, classes = points(40, 0)
    world.ranks.once(lambda: np.savez(folder / "data.npz", x=inputs, y=classes))
    data = "data.source=npy", f"data.path={folder}/data.npz"
    train(world, folder / "run", f"model.factory={__name__}:Encoder", *data, *SHORT)
    losses = []
    for precision in ("bf16_mixed", "full"):
        scores = folder / f"{precision}.json"
        assert command(world, "evaluate", folder / "run", f"training.precision={precision}", "--out", scores) == 0
        losses.append(json.loads(scores.read_text())["loss"])
    assert losses[0] == pytest.approx(losses[1], abs=0.03)
