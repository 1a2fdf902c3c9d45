"""What all contenders share: the work, the clock, and the loop in which a rank waits for requests."""

from __future__ import annotations

import gc
import json
import socket
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np

BATCH_SIZE, FEATURES, WIDTH, CLASSES = 32, 8, 16, 3
WARM_UP_STEPS = 8
LEARNING_RATE = 1e-4
# hpctrain's other settings keep their defaults. No step draws curves or shows progress.
RUN_SETTINGS = ("run.threads=1", "run.curves=false", "run.progress=none")


@dataclass(frozen=True)
class Work:
    """One epoch over these samples, and then one evaluation of the same samples.

    Attributes:
        weights: the initial weight and bias of each layer.
    """

    data_file: Path
    run_dir: Path
    inputs: np.ndarray
    labels: np.ndarray
    weights: list[np.ndarray]

    @classmethod
    def read(cls, data_file: Path, run_dir: Path) -> Work:
        """Read what `nn_model.write_work` has written."""
        with np.load(data_file) as data, np.load(weights_file(data_file)) as weights:
            return cls(data_file, run_dir, data["x"], data["y"], [*weights.values()])

    @property
    def num_layers(self) -> int:
        return len(self.weights) // 2

    def rows_of_batches(self, rank: int, num_ranks: int) -> Iterator[slice]:
        """This rank's part of each batch."""
        for start in range(0, len(self.labels), BATCH_SIZE):
            yield slice(start + rank, start + BATCH_SIZE, num_ranks)

    def task_settings(self) -> list[str]:
        """The settings of jobs and tasks."""
        training = f"training.epochs=1 training.batch_size={BATCH_SIZE} data.shuffle=false"
        optimizer = f"optimizer.name=adam optimizer.lr={LEARNING_RATE} schedule.name=constant schedule.warmup_steps=0"
        return [*training.split(), *optimizer.split(), *RUN_SETTINGS, f"run.dir={self.run_dir}"]

    def write_job(self, rank: int, engine: str) -> Path:
        """Write this rank's copy of the job file for the built-in MLP."""
        hidden, path = [WIDTH] * (self.num_layers - 1), self.data_file
        job_file = self.data_file.with_suffix(f".{rank}.toml")
        job_file.write_text(
            f'data = {{source = "npy", path = "{path}", test_path = "{path}", normalize = "none"}}\n'
            f'model = {{kind = "mlp", engine = "{engine}", hidden = {hidden}, dropout = 0.0}}\n'
        )
        return job_file


def weights_file(data_file: Path) -> Path:
    """Where the initial weights are."""
    return data_file.with_suffix(".weights.npz")


def layer_widths(num_layers: int) -> list[int]:
    """From the inputs to the outputs."""
    return [FEATURES, *[WIDTH] * (num_layers - 1), CLASSES]


def serve(first_layer: type, method: str, *contenders: Callable[[Work], float]) -> None:
    """Run the contender that each request names, until the benchmark closes the connection.

    A contender returns its validation loss, whose mean over the ranks counts. The answer has that loss, and the seconds
    of a training step and of an evaluation step.

    The clock is in this `method` of the class of the model's first layer. A callback would change the steps of a job.
    """
    passes: list[tuple[bool, float]] = []
    forward = getattr(first_layer, method)

    def timed_forward(layer: Any, inputs: Any) -> Any:
        passes.append((layer.training, perf_counter()))
        return forward(layer, inputs)

    setattr(first_layer, method, timed_forward)
    by_name = {contender.__name__: contender for contender in contenders}
    gc.freeze()  # as hpctrain does after its imports
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(sys.argv[1])
        channel = connection.makefile("rw")
        while request := channel.readline():
            name, data_file, run_dir = json.loads(request)
            work = Work.read(Path(data_file), Path(run_dir))
            gc.collect()
            passes.clear()
            loss = by_name[name](work)
            num_batches = len(work.labels) // BATCH_SIZE
            training, evaluation = (_step_seconds(passes, trains, num_batches) for trains in (True, False))
            print(json.dumps({"training": training, "evaluation": evaluation, "loss": loss}), file=channel, flush=True)
    gc.unfreeze()  # or libraries report leaks at the exit


def _step_seconds(passes: list[tuple[bool, float]], trains: bool, num_batches: int) -> float:
    """The mean after the warm-up. A few more passes may come before or after, in which hpctrain checks the model."""
    series = [[*group] for mode, group in groupby(passes, itemgetter(0)) if mode == trains]
    times = [time for _, time in max(series, key=len, default=[])]
    if not num_batches <= len(times) <= num_batches + WARM_UP_STEPS // 2:
        raise SystemExit(f"{len(times)} passes in a row have training={trains}, but there are {num_batches} batches")
    return (times[num_batches - 1] - times[WARM_UP_STEPS]) / (num_batches - 1 - WARM_UP_STEPS)
