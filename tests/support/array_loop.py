"""A loop with hand-written gradients: `python array_loop.py LIBRARY FOLDER [STEP AT WHICH IT STOPS]`.

It prints its weights, and the modules of torch that it has loaded. With the variable FORGET it does not track its
momentum.
"""

import json
import os
import signal
import sys
from importlib import import_module

import numpy as np

import hpctrain

xp = import_module(sys.argv[1])
stop_at_step = int(sys.argv[3]) if sys.argv[3:] else 0

rng = np.random.default_rng(0)
inputs, targets = xp.asarray(rng.normal(size=(13, 3))), xp.asarray(rng.normal(size=(13, 2)))
weights, gradients, summed = xp.zeros(8), xp.empty(8), xp.empty(8)
matrix, bias = weights[:6].reshape(3, 2), weights[6:]
matrix_gradient, bias_gradient = gradients[:6].reshape(3, 2), gradients[6:]
momenta = {"matrix": xp.zeros((3, 2)), "bias": xp.zeros(2)}
momentum = momenta["bias"]

with hpctrain.Run("arrays", "run.curves=false", "checkpoint.every_steps=2", dir=sys.argv[2]) as run:
    loader = run.loader((inputs, targets), batch_size=4)
    run.track(weights=weights, rng=rng)
    if "FORGET" not in os.environ:
        run.track(momenta=momenta)
    for _ in run.epochs(3):
        for x, y in loader:
            errors = x @ matrix + bias - y + 0.1 * rng.normal()
            gradients.fill(0)
            matrix_gradient += x.T @ errors
            bias_gradient += errors.sum(0)
            run.world.all_reduce(gradients, out=summed)
            summed /= loader.global_size
            momenta["matrix"][...] = 0.9 * momenta["matrix"] + summed[:6].reshape(3, 2)
            momentum *= 0.9
            momentum += summed[6:]
            matrix -= 0.1 * momenta["matrix"]
            bias -= 0.1 * momentum
            if run.num_steps + 1 == stop_at_step:
                signal.raise_signal(signal.SIGUSR1)
            run.step(loss=run.mean(errors * errors))
    result = {"weights": [*map(float, weights)], "torch": [name for name in sys.modules if name == "torch"]}
    if run.world.rank == 0:
        print("result:", json.dumps(result))
