"""Areas, the climatology, and what the recommended settings make of a model."""

import threading

import numpy as np
import pandas as pd
import pytest
import torch
import xarray as xr
from support.fields import GRID, RECOMMENDED, weather, with_days

from hpctrain import FieldWindows, load_job
from hpctrain.fields import climatology
from hpctrain.train.tasks.find_task import create_task
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_samples import TaskLoader


@pytest.fixture
def opened(tmp_path):
    """Returns a task for the first variable, and its windows for training and validation."""

    def opened(data, *settings):
        data.to_netcdf(path := tmp_path / f"{len([*tmp_path.iterdir()])}.nc")
        job = ["task.kind=field_forecast", f"data.path={path}", f"data.target={next(iter(data))}", *settings]
        task = create_task(load_job(None, job))
        return task, *task.datasets()

    return opened


def noise(times, shape=(3, 4)):
    values = np.random.default_rng(0).normal(size=(len(times), *shape))
    return xr.DataArray(values, {"time": times}, ("time", "y", "x"), name="a")


def usual(task, windows, rows):
    return task.trained.mean_field + task.trained.climatology.departures(windows.clock.phases(rows))


@pytest.mark.parametrize("is_counted", [False, True])
def test_the_climatology_of_months_is_their_mean(opened, monkeypatch, is_counted):
    monkeypatch.setattr(climatology, "_MOST_SUMS", 60)
    data = noise(pd.date_range("1990-03", periods=100, freq="MS"))
    data = (data + 5 * (data.time.dt.month == 7)).where(data < 1.5)
    expected = data[:80].groupby("time.month").mean().sel(month=data.time.dt.month)
    if is_counted:
        data["time"] = "time", np.arange(100) + 0.5, {"units": "months since 1990-03-01"}
    task, _, validation = opened(data.to_dataset(name="a"))
    np.testing.assert_allclose(usual(task, validation, np.arange(100))[:, 0], expected, atol=1e-5)
    assert "the mean of a changes with the season" in " ".join(task.report)


@pytest.mark.parametrize("calendar", ["standard", "360_day"])
def test_the_climatology_follows_the_season_and_the_day(opened, calendar):
    data = 0.1 * noise(xr.date_range("2000", periods=3000, freq="6h", calendar=calendar, use_cftime=True))
    year = np.sin(2 * np.pi * np.arange(3000) / 4 / (360 if calendar == "360_day" else 365.2425))
    cycle = 10 * year + (3 + year) * np.cos(2 * np.pi * np.arange(3000) / 4)
    task, _, validation = opened((data + cycle[:, None, None]).to_dataset(name="a"))
    assert abs(usual(task, validation, np.arange(3000))[:, 0] - cycle[:, None, None]).max() < 0.06


def test_slow_noise_has_no_cycle_and_is_learned_as_it_is(opened):
    data = noise(pd.date_range("2000", periods=900), (8, 8))
    for time in range(1, 900):
        data.values[time] += 0.95 * data.values[time - 1]
    (task, training, _), (_, plain, _) = opened(data.to_dataset(), "data.anomalies=true"), opened(data.to_dataset())
    torch.testing.assert_close(training[5], plain[5], rtol=0, atol=0)
    assert "no anomalies, since the training period shows no cycle" in " ".join(task.report)


def test_an_untrained_model_of_anomalies_is_damped_persistence(opened):
    data = with_days(weather())[["t2m"]]
    task, _, validation = opened(data, "data.anomalies=true", "training.rollout=3")
    forecast = task.prediction_step(task.model().requires_grad_(False), task.collate([validation[0]]))
    means = usual(task, validation, np.arange(24, 28))
    damping = task.trained.climatology.damping ** np.arange(1, 4)[:, None, None, None]
    np.testing.assert_allclose(forecast[0], means[1:] + damping * (data.t2m.values[24] - means[0]), rtol=1e-6)


def test_a_step_sees_the_forcing_at_the_time_that_it_predicts(opened):
    seen, data = [], weather()
    task, _, validation = opened(data, "data.features=[sun]", "data.future_forcings=true", "training.rollout=2")
    model = task.model()
    model.network.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0][0, 1:, 0, 0].detach()))
    model(**task.inputs(task.collate([validation[0]])))
    sun = ((data.sun - data.sun[:24].mean()) / data.sun[:24].std()).values
    np.testing.assert_allclose(torch.stack(seen), [sun[24:26], sun[25:27]], atol=1e-5)


def randomised(model):
    torch.manual_seed(0)
    for weights in model.parameters():
        torch.nn.init.normal_(weights, std=0.2)
    return model.requires_grad_(False)


def test_forecasts_keep_their_bounds_also_when_they_are_fed_back(opened):
    values = noise(pd.date_range("2000", periods=40), (8, 8))
    data = xr.Dataset({"rain": values.clip(0), "wet": values.clip(-9, 2).where(values < 2), "free": values + 9})
    data.wet.attrs["valid_max"] = 2.0
    settings = "data.target=[rain,wet,free]", "training.rollout=3"
    assert opened(data, *settings, "data.bounds=none")[0].trained.bounds is None
    task, _, validation = opened(data, *settings)
    assert task.trained.bounds.tolist() == [[0, -np.inf, -np.inf], [np.inf, 2, np.inf]]
    batch = task.collate([validation[0]])
    model = task.model().requires_grad_(False)
    model.network[-1].bias -= 0.5
    changes = model(**task.inputs(batch)).numpy()
    scaling = task.trained.scaling
    rain = scaling.in_units(batch["state"].numpy() + changes * scaling.change)[0, :, 0]
    assert rain.min() == pytest.approx(0, abs=1e-4)
    assert rain[0].max() > 0
    np.testing.assert_allclose(changes[0, -1, 2], -1.5)


@pytest.mark.parametrize("channels", ["[3]", "[3,3]", "[3,3,3]"])
@pytest.mark.parametrize("is_global", [True, False])
def test_only_a_global_grid_has_no_seam(opened, channels, is_global):
    data = noise(pd.date_range("2000", periods=20), (5, 40)).rename(y="lat", x="lon")
    data = data.assign_coords(lat=range(5), lon=np.arange(40) * (9 if is_global else 8) - 180).to_dataset()
    task, training, _ = opened(data, f"model.channels={channels}")
    model, batch = randomised(task.model()), task.collate([training[0]])
    turned = {name: values.roll(12, -1) for name, values in batch.items()}
    outputs = model(**task.inputs(batch)).roll(12, -1), model(**task.inputs(turned))
    assert torch.allclose(*outputs, atol=1e-6) == is_global


EDGES = np.array([-90.0, -60, -30, -10, -5, 0, 5, 10, 50, 90])
BANDS = np.diff(np.sin(np.deg2rad(EDGES)))[:, None] * np.ones(4)


def weights_of(path):
    return FieldWindows.split(path, "a")[0][0]["weights"][0, 0].numpy()


@pytest.mark.parametrize("source", ["bounds", "cell_measures", "another file"])
def test_cells_count_by_the_areas_that_the_files_give(tmp_path, source):
    data = noise(range(20), BANDS.shape).rename(y="lat", x="lon").to_dataset()
    data = data.assign_coords(lat=(EDGES[1:] + EDGES[:-1]) / 2, lon=[350, 0, 10, 20])
    if source == "bounds":
        data["edges"] = ("lat", "two"), np.stack([EDGES[:-1], EDGES[1:]], 1)
        data.lat.attrs["bounds"] = "edges"
    else:
        data.a.attrs["cell_measures"] = "area: areacello volume: volcello"
        data["areacello"] = GRID[::-1], 1e12 * BANDS.T
    if source == "another file":
        data[["areacello"]].to_netcdf(tmp_path / "areacello_fx.nc")
        data = data.drop_vars("areacello")
    data.to_netcdf(tmp_path / "a.nc")
    np.testing.assert_allclose(weights_of(tmp_path), BANDS / BANDS.sum(), rtol=1e-6)


def test_a_polar_stereographic_grid_has_the_areas_of_its_projection(tmp_path):
    x, y = np.meshgrid(*2 * [np.linspace(-0.6, 0.6, 40)])
    radius = np.hypot(x, y)
    places = {"lat": 90 - np.rad2deg(2 * np.arctan(radius / 2)), "lon": np.rad2deg(np.arctan2(y, x))}
    data = noise(range(20), x.shape).assign_coords({name: (("y", "x"), values) for name, values in places.items()})
    data.to_netcdf(tmp_path / "a.nc")
    areas = (1 + radius**2 / 4) ** -2
    assert abs(weights_of(tmp_path) - areas / areas.sum()).sum() < 0.01


@pytest.mark.parametrize("order", ["auto", "chunks"])
def test_a_thread_reads_the_same_windows_ahead(opened, monkeypatch, order):
    task, _, _ = opened(with_days(weather()), f"data.order={order}", *RECOMMENDED)
    read, threads, batches = FieldWindows.__getitem__, [], {}

    def recorded(windows, number):
        threads.append(threading.current_thread())
        torch.rand(())  # as the step does meanwhile
        return read(windows, number)

    monkeypatch.setattr(FieldWindows, "__getitem__", recorded)
    for prefetch in (0, 2):
        samples = TaskData.of(task, seed=0, rank=0, workers=0, prefetch=prefetch).train
        settings = {"batch_size": 4, "rank": 0, "size": 1, "seed": 0, "shuffle": True, "order": order}
        threads.clear()
        before = torch.get_rng_state()
        loader = TaskLoader(samples, num_micro_batches=1, **settings)
        batches[prefetch] = [batch.parts[0].collated for batch in loader.epoch(0)]
        assert (threading.main_thread() in threads) == (prefetch == 0)
        assert not torch.equal(torch.get_rng_state(), before)
    torch.testing.assert_close(batches[2], batches[0], rtol=0, atol=0)
