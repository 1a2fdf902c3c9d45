"""The model in the layers of `hpctrain.nn`, and the files from which all contenders get their weights and data."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import numpy as np

from benchmarks.fixed_cost.work import BATCH_SIZE, CLASSES, FEATURES, WARM_UP_STEPS, layer_widths, weights_file
from hpctrain import nn


def network(num_layers: int) -> nn.Module:
    """The layers and the initial weights of the built-in MLP."""
    layers: list[nn.Module] = [nn.Flatten()]
    for index, (inputs, outputs) in enumerate(pairwise(layer_widths(num_layers))):
        layers += [nn.Linear(np, inputs, outputs, "float32"), nn.ReLU(np)]
        layers.append(nn.Dropout(np, 0.0, seed=0, name=f"dropout{index}"))
    model = nn.Sequential(layers[:-2])
    nn.initialize(model, seed=0)
    return model


def write_work(data_file: Path, num_arrays: int, num_timed_steps: int) -> None:
    """Write what `Work.read` reads. The pass of one more step stops the clock."""
    num_samples = (WARM_UP_STEPS + num_timed_steps + 1) * BATCH_SIZE
    inputs = np.random.default_rng(0).standard_normal((num_samples, FEATURES), np.float32)
    np.savez(data_file, x=inputs, y=inputs[:, :CLASSES].argmax(1))
    parameters = network(num_arrays // 2).named_parameters()
    np.savez(weights_file(data_file), *(parameter.value for _, parameter in parameters))
