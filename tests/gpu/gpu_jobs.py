"""Jobs on the ranks of gpu_ranks.py, and what they have logged."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
from support.run_files import metric_lines, summary

import hpctrain
from hpctrain.launch.world import joined_world
from hpctrain.run.start.load import load_continued
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.run import run_job, run_of

JOBS = Path(__file__).parents[2] / "jobs"
QUIET = "run.curves=false run.progress=none run.log_every=1"
NUM_STEPS = 6
# A rate that does not depend on the length of the run, and the masks of dropout that CPUs draw.
SHORT = f"training.max_steps={NUM_STEPS} schedule.name=constant training.dropout_masks=by_sample"

Results = dict[tuple[int, str], float]


def train(group: hpctrain.Group, run_dir: Path, settings: str, job: str | None = None) -> Results:
    """Train on GPUs, unless the settings say otherwise. `job` is the name of a file in jobs/. All ranks."""
    with trained(group, run_dir, settings, job):
        return results_of(run_dir)


@contextmanager
def trained(group: hpctrain.Group, run_dir: Path, settings: str, job: str | None = None) -> Iterator[None]:
    """The same, with a block before the model is closed, which gathers its shards on each GPU."""
    world = joined_world()
    words = [*QUIET.split(), f"run.dir={run_dir}", *settings.split()]
    loaded = world.ranks.collect(lambda: load_continued(JOBS / job if job else None, words, group.size))[0]
    trainer = run_job(run_of(loaded.job, world), loaded)
    group.comm.idle_barrier()
    is_on_cpu = loaded.job.run.device == "cpu" or loaded.job.model.engine == "numpy"
    assert device_of(run_dir).startswith("cpu" if is_on_cpu else "cuda")
    assert ("peak_gpu_bytes" in summary(run_dir)) != is_on_cpu
    yield
    trainer.synchronizer.close()


def train_in_two_parts(group: hpctrain.Group, run_dir: Path, settings: str, job: str | None = None) -> Results:
    """Stop in the middle of `SHORT`, and resume. All ranks."""
    train(group, run_dir, f"{settings} training.max_steps={NUM_STEPS // 2}", job)
    return train(group, run_dir, f"{settings} run.resume=auto", job)


def largest_error(found: Results, expected: Results) -> float:
    """The largest relative difference of their losses and norms. Only a run in two parts evaluates in its middle."""
    errors = [abs(found[key] / value - 1) for key, value in expected.items()]
    return float(np.max(errors))  # which keeps a NaN


def device_of(run_dir: Path) -> str:
    """As in the header, such as "cuda:0 (NVIDIA H200), path: nccl (2.28.9)"."""
    return json.loads(RunDir(run_dir).begin.read_text())["device"]


def results_of(run_dir: Path) -> Results:
    """The losses and the norms of gradients, by step and name."""
    names = "loss", "test_loss", "gradient_norm"
    results = {(line["step"], name): line[name] for line in metric_lines(run_dir) for name in names if name in line}
    assert results
    return results
