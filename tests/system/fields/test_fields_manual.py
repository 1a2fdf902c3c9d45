"""docs/fields.md under real launchers."""

import json
import re

import pytest

pytestmark = pytest.mark.slow
SECONDS = 300.0  # on a very busy machine

# One rank dies once, in its pass over the start that comes later than the first record of progress.
NETWORK = """
import os, pathlib, signal, sys, time, torch
class Network(torch.nn.Conv2d):
    def __init__(self, in_channels, out_channels):
        super().__init__(in_channels, out_channels, 3, padding=1)
    def forward(self, inputs):
        progress, marker = pathlib.Path(".forecast.zarr.partial/progress.json"), pathlib.Path("killed")
        if progress.exists() and not marker.exists():
            time.sleep(0.1)
            if '"done": 0' not in progress.read_text():
                marker.touch()
                os.kill(os.getpid(), signal.SIGKILL)
        return super().forward(inputs)
"""


def test_a_killed_prediction_goes_on(launch, tmp_path):
    import torch
    import xarray as xr
    from support.fields import weather

    import hpctrain

    def run(*words):
        return launch("hpctrain", *words, cwd=tmp_path, timeout=SECONDS)

    (tmp_path / "network.py").write_text(NETWORK)
    weather(60).to_netcdf(tmp_path / "a.nc")
    job = "task.kind=field_forecast data.path=a.nc data.target=sst model.factory=network:Network training.max_steps=2"
    assert run("train", *job.split(), "run.dir=run", "run.curves=false").returncode == 0
    predict = "hpctrain predict run --data a.nc --batch-size 1 --out forecast.zarr"
    done = run("supervise", "--ranks=2", "--", *predict.split())
    assert done.returncode == 0
    assert re.search(r"already has \d+ of 60 starts", done.stdout)

    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        trained = hpctrain.load_model(tmp_path / "run")
    windows = trained.task.read_data(str(tmp_path / "a.nc"))
    expected = trained.predict(windows[number] for number in range(len(windows)))
    forecast = torch.from_numpy(xr.open_zarr(tmp_path / "forecast.zarr").sst.values)
    torch.testing.assert_close(forecast[:-1], expected[:, :, 0], equal_nan=True)


def test_the_task_of_the_manual(launch, repository, tmp_path):
    from support.fields import weather

    page = (repository / "docs/reference/data.md").read_text()
    task = re.search(r"```python\n(class Sea.*?)```", page, re.DOTALL)[1]
    (tmp_path / "sea.py").write_text(f"import hpctrain, torch\n{task}")
    weather().to_netcdf(tmp_path / "fields.nc")
    settings = "task.factory=sea:Sea", "training.epochs=1", "run.dir=run", "run.curves=false"
    assert launch("hpctrain", "train", *settings, ranks=2, cwd=tmp_path, timeout=SECONDS).returncode == 0
    final = json.loads((tmp_path / "run/summary.json").read_text())["final"]
    assert final["test_lead_1"] + final["test_lead_2"] == pytest.approx(2 * final["test_loss"])
