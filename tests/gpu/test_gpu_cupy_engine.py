"""A step of the CuPy engine has the numbers of NumPy's, and waits for the GPU only after its backward passes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from support.trainers import trainer_of

from hpctrain.assembly.step import StepPasses
from hpctrain.job.load import load_job
from hpctrain.launch.world import joined_world
from hpctrain.train.trainer import Trainer

pytestmark = pytest.mark.gpu

COMMON = "training.dtype=float64 training.max_steps=5 training.batch_size=8 training.clip_norm=0.5 run.log_every=1"
TEXT = "model.layers=1 model.width=16 data.context=8 data.test_fraction=0"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "settings",
    [
        "digits_mlp.toml optimizer.name=muon training.accumulate=2 training.ema=0.5 run.forecast=true",
        "digits_cnn.toml training.class_weights=[1,2,3,4,5,1,2,3,4,5] training.label_smoothing=0.1",
        "digits_gan.toml",
        pytest.param("digits_denoising.toml", marks=pytest.mark.slow),
        pytest.param("digits_rnn.toml", marks=pytest.mark.slow),
        pytest.param(f"stdlib_gpt.toml {TEXT}", marks=pytest.mark.slow),
        pytest.param(f"stdlib_moe.toml {TEXT}", marks=pytest.mark.slow),
    ],
)
def test_a_step(cupy_library: Any, repository: Path, tmp_path: Path, monkeypatch: Any, settings: str) -> None:
    file, *overrides = f"{settings} {COMMON}".split()
    totals = getattr(cupy_library.cupy.cuda, "TOTALS", None)  # only the stand-in counts
    waits = {}

    def count(owner: type, name: str) -> None:
        def counting(*arguments: Any) -> Any:
            before = totals["waited"]
            result = method(*arguments)
            waits[name] = totals["waited"] - before
            return result

        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, counting)

    def train(engine: str) -> dict[str, float]:
        job = load_job(repository / "jobs" / file, [*overrides, f"model.engine={engine}"])
        trainer = trainer_of(job, joined_world(), tmp_path / engine)
        trainer.fit()
        return trainer.final

    expected = train("numpy")
    if totals is not None:
        count(StepPasses, "compute_gradients")
        count(Trainer, "_run_step")
    assert train("cupy") == pytest.approx(expected, rel=1e-8)
    assert totals is None or waits == {"compute_gradients": 0, "_run_step": 1}
