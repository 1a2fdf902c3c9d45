"""A user's loop, for commands that take scripts. With --pause a new run waits in step 5 for a stop request."""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import numpy as np

import hpctrain

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--lr", type=float)
    parser.add_argument("--pause", action="store_true")
    given, others = parser.parse_known_args()
    weights = np.zeros(3)
    with hpctrain.Run("rain", "run.curves=false", dir="own") as run:
        run.track(weights=weights)
        for step in run.steps(20):
            gradient = run.world.all_reduce(weights - step) / run.world.size
            weights -= given.lr * gradient
            while given.pause and step == 4 and not run.stop_request:
                (run.dir / f"paused-{run.world.rank}").touch()
                time.sleep(0.05)
            run.step(error=np.abs(gradient).mean())
        run.log(weight=weights[0])
    if run.world.rank == 0:
        Path(run.dir, "arguments.json").write_text(json.dumps(others))
