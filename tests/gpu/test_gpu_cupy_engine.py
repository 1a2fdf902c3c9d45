"""A step of the CuPy engine has the numbers of NumPy's, and waits for the GPU only after its backward passes."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
from support.trainers import trainer_of

from hpctrain.assembly.step import StepPasses
from hpctrain.job.load import load_job
from hpctrain.launch.world import joined_world
from hpctrain.train.trainer import Trainer

pytestmark = [pytest.mark.gpu, pytest.mark.no_stand_in]

COMMON = "training.dtype=float64 training.max_steps=5 training.batch_size=8 training.clip_norm=0.5 run.log_every=1"
TEXT = "model.layers=1 model.width=16 data.context=8 data.test_fraction=0"


@pytest.mark.parametrize(
    "settings",
    [
        "digits_mlp.toml optimizer.name=muon training.accumulate=2 training.ema=0.5 run.forecast=true",
        "digits_cnn.toml training.class_weights=[1,2,3,4,5,1,2,3,4,5] training.label_smoothing=0.1",
        "digits_gan.toml",
        "digits_autoencoder.toml optimizer.name=rmsprop",
        "digits_denoising.toml optimizer.name=adagrad",
        "digits_rnn.toml optimizer.name=nesterov",
        "burgers_unet.toml parallel.domain=1 data.grid=[16,16] data.test_fraction=0",
        "functions_tree.toml model.width=8 data.context=16 data.test_fraction=0",
        f"stdlib_gpt.toml {TEXT}",
        f"stdlib_moe.toml {TEXT}",
        "stdlib_lstm.toml data.context=8 data.test_fraction=0",
    ],
)
def test_a_step(cupy_library: Any, repository: Path, tmp_path: Path, monkeypatch: Any, settings: str) -> None:
    file, *overrides = f"{settings} {COMMON}".split()
    counts = sys.modules.get("cupy_on_host.counts")  # a GPU does not count
    waits = {}

    def count(owner: type, name: str) -> None:
        def counting(*arguments: Any) -> Any:
            with counts.counted() as found:
                result = method(*arguments)
            waits.setdefault(name, []).append(found.waits)
            return result

        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, counting)

    def train(engine: str) -> dict[str, float]:
        job = load_job(repository / "jobs" / file, [*overrides, f"model.engine={engine}"])
        trainer = trainer_of(job, joined_world(), tmp_path / engine)
        trainer.fit()
        return trainer.final

    expected = train("numpy")
    if counts:
        count(StepPasses, "compute_gradients")
        count(Trainer, "_run_step")
    assert train("cupy") == pytest.approx(expected, rel=1e-8)
    if counts and "tree" not in file:  # the host chooses the nodes of each level
        assert {name: its[-2] for name, its in waits.items()} == {"compute_gradients": 0, "_run_step": 1}


def test_the_manual_has_the_counts_of_the_benchmark(cupy_library: Any, repository: Path, tmp_path: Path) -> None:
    from benchmarks.cupy_counts.__main__ import SETTINGS, of_cupy

    if "cupy_on_host" not in sys.modules:
        pytest.skip("a real GPU does not count")
    job = load_job(repository / "jobs/digits_cnn.toml", [*SETTINGS.split(), f"run.dir={tmp_path}"])
    counts = of_cupy(job, is_fused=True)
    row = f"| `digits_cnn` | CuPy | {counts.launches.total()} | {counts.num_bytes / 1e6:.0f} | {counts.waits} |"
    assert row in (repository / "docs/performance.md").read_text()
