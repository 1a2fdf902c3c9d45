"""Jobs of two ranks end with NumPy's weights on CuPy, also if they change the engine at a resume."""

import numpy as np
import pytest
from test_gpu_ranks import on_ranks

from hpctrain import load_model

pytestmark = [pytest.mark.gpu, pytest.mark.no_stand_in]

COMMON = "training.dtype=float64 training.batch_size=8 training.clip_norm=0.5 data.test_fraction=0 run.curves=false"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "settings",
    [
        "parallel.gradient_sync=replicated comm.algorithm=ring",
        "parallel.pipeline=2",
        "parallel.shard=parameters",
    ],
)
def test_a_job(cupy_library, repository, tmp_path, settings):
    def train(folder, *engines):
        job = "-m", "hpctrain.train", str(repository / "jobs/digits_cnn.toml"), *f"{COMMON} {settings}".split()
        for number, engine in enumerate(engines, 1):
            steps = f"training.max_steps={6 * number // len(engines)}", "schedule.name=constant"
            on_ranks(2, *job, *steps, f"model.engine={engine}", f"run.dir={tmp_path / folder}", "run.resume=auto")
        return load_model(tmp_path / folder).predict(np.linspace(0, 16, 128).reshape(2, 1, 8, 8))

    engines = ("cupy", "numpy", "cupy") if "ring" in settings else ("cupy", "cupy")
    np.testing.assert_allclose(train("cupy", *engines), train("numpy", "numpy"), rtol=1e-8)
