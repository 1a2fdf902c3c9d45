"""The time of a step on one GPU: CuPy with its fused kernels, CuPy with NumPy's formulas, and the engine torch.

They take turns. A turn is a whole run, whose median step counts, without the first steps that compile the kernels.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

from benchmarks.harness.machine import ROOT
from hpctrain.arrays import fused
from hpctrain.job.load import load_job
from hpctrain.launch.world import joined_world
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.run import run_of
from hpctrain.train.trainer import Trainer

CONTENDERS = {"CuPy": ("cupy", True), "CuPy with NumPy's formulas": ("cupy", False), "torch": ("torch", True)}
WARM_UP = 2


def step_seconds(name: str, engine: str, is_fused: bool, steps: int) -> tuple[float, str]:
    """Return the median step of a run, and its device. Each step waits for the GPU, so its start marks the time."""
    starts, run_step = [], Trainer._run_step

    def timing(*arguments: Any) -> Any:
        starts.append(time.perf_counter())
        return run_step(*arguments)

    with tempfile.TemporaryDirectory() as folder:
        settings = f"model.engine={engine} training.max_steps={WARM_UP + steps + 1} schedule.warmup_steps=0"
        job = load_job(ROOT / "jobs" / f"{name}.toml", [*settings.split(), "data.test_fraction=0", f"run.dir={folder}"])
        trainer = build_trainer(job, run_of(job, joined_world()))
        with patch.object(Trainer, "_run_step", timing), patch.object(fused, "USES_KERNELS", is_fused):
            trainer.fit()
    seconds = [end - start for start, end in zip(starts[WARM_UP:], starts[WARM_UP + 1 :], strict=False)]
    return median(seconds), str(trainer.engine.device)


def table(jobs: list[str], steps: int, repeats: int) -> str:
    """Return the medians of the turns, with their ranges."""
    lines = ["| job | engine | device | ms of a step |", "| --- | --- | --- | --- |"]
    for name in jobs:
        turns = [[step_seconds(name, *way, steps) for way in CONTENDERS.values()] for _ in range(repeats)]
        for contender, results in zip(CONTENDERS, zip(*turns, strict=True), strict=True):
            times = [1e3 * seconds for seconds, _ in results]
            spread = f"{median(times):.3g} ({min(times):.3g} to {max(times):.3g})"
            lines.append(f"| `{name}` | {contender} | {results[0][1]} | {spread} |")
    return "\n".join(lines)


def main() -> None:
    """Print the table, and write it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", nargs="+", default=["digits_cnn", "stdlib_gpt"], help="of the folder jobs")
    parser.add_argument("--steps", type=int, default=50, help="of a turn")
    parser.add_argument("--repeats", type=int, default=5, help="turns of each")
    parser.add_argument("--results", type=Path, default=ROOT / "benchmarks" / "latest", metavar="FOLDER")
    asked = parser.parse_args()
    text = "Not run: CuPy is not installed. `make test-gpu bench-gpu` installs it."
    if find_spec("cupy"):
        text = table(asked.jobs, asked.steps, asked.repeats)
    print(text)
    (asked.results / "gpu_cupy").mkdir(parents=True, exist_ok=True)
    (asked.results / "gpu_cupy" / "result.md").write_text(f"# The CuPy engine\n\n{text}\n")


if __name__ == "__main__":
    main()
