"""A script with `Run` and noise of each rank's own: `loop.py SECONDS_OF_SLEEP`, for each step.

It trains to the step limit, or to the step that a file `finish-STEP` names.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

import numpy as np

import hpctrain
from hpctrain.nn.linear import Linear
from hpctrain.optim.sgd import Momentum


def train(*settings: str, sleep: float = 0.0) -> None:
    with hpctrain.Run("loop", "run.curves=false", *settings) as run:
        model = Linear(np, 64, 64, "float64")
        model, optimizer = hpctrain.distribute(model, Momentum(model.named_parameters(), 0.01))
        noise, total = np.random.default_rng(run.world.rank), np.zeros(1)  # unlike weights, a sum forgets no step
        run.track(model=model, optimizer=optimizer, noise=noise, total=total)
        for step in run.steps(10**9):
            inputs, targets = noise.normal(size=(2, 4, 64))
            errors = model.forward(inputs) - targets
            optimizer.zero_grad()
            model.backward(errors / len(errors))
            optimizer.step()
            total += errors.sum()
            time.sleep(sleep)
            if any(run.world.comm.gather_objects(Path(f"finish-{step + 1}").exists())):
                run.stop()
            run.step(loss=np.square(errors).mean())


if __name__ == "__main__":
    train(sleep=float(sys.argv[1]))
