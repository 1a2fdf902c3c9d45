"""The trial pass of a task needs neither more bits nor more samples than its training."""

import pytest
import torch

import hpctrain


class Watched(hpctrain.Task):
    def __init__(self):
        self.seen = set()

    def model(self):
        layers = torch.nn.Sequential(torch.nn.Embedding(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
        layers[1].register_forward_pre_hook(lambda _, inputs: self.seen.add((len(inputs[0]), inputs[0].dtype)))
        return layers

    def datasets(self):
        return torch.utils.data.TensorDataset(torch.arange(4)), None

    def loss(self, outputs, batch):
        return outputs[:, 0].square()


@pytest.mark.parametrize(("batch_size", "accumulate"), [(1, 1), (2, 2), (2, 1)])
def test_the_model_gets_only_what_training_gives_it(tmp_path, batch_size, accumulate):
    task = Watched()
    settings = f"training.precision=bf16_mixed training.batch_size={batch_size} training.accumulate={accumulate}"
    hpctrain.fit(task, *settings.split(), "training.max_steps=1", "run.curves=false", f"run.dir={tmp_path / 'run'}")
    assert task.seen == {(batch_size // accumulate, torch.bfloat16)}
