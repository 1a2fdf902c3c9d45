"""Cross-validation with a run for each fold. Fold K waits after step 12 while the file hold-K exists."""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np

import hpctrain

if __name__ == "__main__":
    records = np.random.default_rng(0).normal(size=(60, 4))
    for fold in range(3):
        rows = np.delete(records, slice(fold, None, 3), axis=0)
        weights = np.zeros(4)
        with hpctrain.Run("folds", "run.curves=false", "checkpoint.every_steps=5", dir=f"runs/fold{fold}") as run:
            run.track(weights=weights)
            for step in run.steps(20):
                while step == 12 and Path(f"hold-{fold}").exists() and not run.stop_request:
                    Path(f"waits-{fold}").touch()
                    time.sleep(0.1)
                gradient = run.world.all_reduce(weights - rows[2 * step + run.world.rank]) / run.world.size
                weights -= 0.1 * gradient
                run.step(error=np.abs(gradient).mean())
                if run.world.rank == 0:
                    with open("steps.txt", "a") as steps:
                        steps.write(f"{fold}:{step}\n")
        if run.world.rank == 0:
            np.save(f"model-{fold}.npy", weights)
