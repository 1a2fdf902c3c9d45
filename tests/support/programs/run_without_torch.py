"""A loop with `Run` and a model of `hpctrain.nn`, which must not import torch: FOLDER and the step to stop at."""

from __future__ import annotations

import signal
import sys

import numpy as np

import hpctrain
from hpctrain.nn.linear import Linear
from hpctrain.optim.sgd import Momentum

if __name__ == "__main__":
    with hpctrain.Run("test", "run.curves=false", dir=sys.argv[1]) as run:
        model = Linear(np, 3, 2, "float64")
        model, optimizer = hpctrain.distribute(model, Momentum(model.named_parameters(), 0.1))
        generator = np.random.default_rng(run.world.rank)
        run.track(model=model, optimizer=optimizer, generator=generator)
        for step in run.steps(6):
            inputs = generator.normal(size=(4, 3))
            errors = model.forward(inputs) - inputs[:, :2]
            optimizer.zero_grad()
            model.backward(errors / len(errors))
            optimizer.step()
            if step + 1 == int(sys.argv[2]):
                signal.raise_signal(signal.SIGTERM)
            run.step(loss=np.square(errors).mean())
        assert "torch" not in sys.modules
        if run.world.rank == 0:
            print("weights", [parameter.value.tolist() for _, parameter in model.named_parameters()])
