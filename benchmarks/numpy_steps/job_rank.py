"""One rank of the jobs: `EPOCHS REPEATS OUT`."""

from __future__ import annotations

import json
import sys
from math import isclose
from pathlib import Path
from typing import Any

import hpctrain
from benchmarks.harness.measure import in_turns
from benchmarks.harness.samples import Sample, append_samples
from hpctrain import nn
from hpctrain.train.__main__ import main as train

# The settings of digits_mlp.toml that affect a step. A job with a factory cannot also have those of a built-in model.
JOB = "model.engine=numpy data.source=digits data.scale=16 data.normalize=none training.batch_size=64 run.curves=false"
OPTIMIZER = "optimizer.name=adam optimizer.lr=0.003 schedule.name=cosine schedule.warmup_steps=20"
MODELS = {
    "built_in": "model.kind=mlp model.hidden=[256,128] model.dropout=0.1",
    "factory": "model.factory=benchmarks.numpy_steps.job_rank:mlp",
}
MESHES = {"replicas": "parallel.pipeline=1", "stages": "parallel.pipeline=2"}


def mlp(xp: Any, dtype: str, seed: int) -> nn.Module:
    """The layers and the initial weights of the built-in model."""
    layers: list[nn.Module] = [nn.Flatten()]
    for index, (inputs, outputs) in enumerate([(64, 256), (256, 128)]):
        dropout = nn.Dropout(xp, 0.1, seed=seed, name=f"dropout{index}")
        layers += [nn.Linear(xp, inputs, outputs, dtype), nn.ReLU(xp), dropout]
    model = nn.Sequential([*layers, nn.Linear(xp, 128, 10, dtype)])
    nn.initialize(model, seed)
    return model


def main(epochs: str, repeats: str, out: str) -> None:
    """Rank 0 writes the samples."""
    world = hpctrain.init()
    for mesh, of_mesh in MESHES.items():
        losses = {}
        for repeat, contender in in_turns(MODELS, int(repeats)):
            run_dir = Path(out).with_name(f"{mesh}-{contender}-{repeat}")
            settings = f"{JOB} {OPTIMIZER} {MODELS[contender]} {of_mesh} training.epochs={epochs}".split()
            if code := train([*settings, f"run.dir={run_dir}"]):
                sys.exit(code)
            world.barrier()
            summary = json.loads((run_dir / "summary.json").read_text())
            losses[contender] = summary["final"]["train_loss"]
            if world.rank == 0:
                sample = Sample({"case": f"job, {mesh}"}, contender, repeat, summary["step_seconds"]["median"])
                append_samples(Path(out), [sample])
        if not isclose(losses["factory"], losses["built_in"], rel_tol=1e-5):
            sys.exit(f"as {mesh}, the jobs have not done the same work: their losses are {losses}")


if __name__ == "__main__":
    main(*sys.argv[1:])
