"""The examples with `Run` and tasks, stopped inside an epoch and continued on other ranks, equal plain torch loops.

The plain loops take models and data from the examples, and from hpctrain only the order of samples.
"""

from __future__ import annotations

import runpy
import signal
from collections.abc import Callable, Iterator
from itertools import zip_longest
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.run_files import metric_lines, summary
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import default_collate

from hpctrain import new
from hpctrain.base.notes import warning_ids
from hpctrain.data.order import epoch_order

SECONDS = 300.0  # for one launch, on a very busy machine
STOP_AT = 23  # in no example the last step of an epoch
QUIET = {"HPCTRAIN_SETTINGS": "run.curves=false run.log_every=1"}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stop_and_continue(launch: Callable, repository: Path, tmp_path: Path) -> Callable[..., None]:
    """Start each command on two ranks, and complete it on `ranks`."""

    def both(*commands: str, ranks: int) -> None:
        program = "python", str(repository / "tests" / "support" / "programs" / "stopped_scripts.py")
        for size, step, code in ((2, STOP_AT, " 75"), (ranks, 0, " 0")):
            done = launch(*program, str(step), *commands, ranks=size, cwd=tmp_path, env=QUIET, timeout=SECONDS)
            assert f"exit codes{code * len(commands)}\n" in done.stdout
        assert done.stdout.count("  continues  ") == len(commands)

    return both


def example(name: str) -> SimpleNamespace:
    """Write it as a user would; returns its names."""
    assert new.main(["example", name]) == 0
    return SimpleNamespace(**runpy.run_path(f"{name}.py"))


def batches(samples: object, size: int, epoch: int, collate: Callable = default_collate) -> Iterator:
    order = epoch_order(len(samples), 0, epoch).tolist()
    for start in range(0, len(order), size):
        yield collate([samples[index] for index in order[start : start + size]])


def whole(samples: object) -> object:
    return default_collate([samples[index] for index in range(len(samples))])


def descend(optimizer: torch.optim.Optimizer, loss: torch.Tensor) -> float:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.item()


def assert_logged(name: str, rel: float = 1e-4, **expected: list[float]) -> None:
    """Every step and every evaluation, once, and no warning in any start."""
    folder = Path("runs", name)
    assert summary(folder)["status"] == "completed"
    assert not warning_ids(summary(folder)), summary(folder)["notes"]
    for key, values in expected.items():
        assert [line[key] for line in metric_lines(folder) if key in line] == pytest.approx(values, rel=rel), key


def plain_loop() -> dict[str, list[float]]:
    torch.manual_seed(0)
    points, held_out = torch.rand(1000, 2) * 4 - 2, torch.rand(200, 2) * 4 - 2
    model = nn.Sequential(nn.Linear(2, 32), nn.Tanh(), nn.Linear(32, 1))
    optimizer, losses, results = torch.optim.Adam(model.parameters()), [], []

    def loss(points: torch.Tensor) -> torch.Tensor:
        return (model(points)[:, 0] - points.sin().sum(1)).square().mean()

    for epoch in range(5):
        optimizer.param_groups[0]["lr"] = 0.01 * 0.9**epoch
        losses += [descend(optimizer, loss(batch)) for batch in batches(points, 64, epoch)]
        results.append(loss(held_out).item())
    return {"loss": losses, "test_loss": results}


def plain_task(task: object) -> dict[str, list[float]]:
    torch.manual_seed(0)
    model, (training, validation) = task.model(), task.datasets()
    optimizer, losses, results = torch.optim.Adam(model.parameters(), 0.01), [], []
    for epoch in range(5):
        for batch in batches(training, 64, epoch):
            losses.append(descend(optimizer, (model(batch["point"]) - batch["height"]).square().mean()))
        results.append((model(whole(validation)["point"]) - whole(validation)["height"]).abs().mean().item())
    return {"loss": losses, "test_absolute_error": results}


def plain_pinn(task: object, epochs: int) -> dict[str, list[float]]:
    torch.manual_seed(0)
    model, (training, validation) = task.model(), task.datasets()
    optimizer, losses, results = torch.optim.Adam(model.parameters(), 0.01), [], []
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10 * epochs - 1)  # 0 in the last step
    for epoch in range(epochs):
        for batch in batches(training, 100, epoch):
            losses.append(descend(optimizer, sum(term.mean() for term in task.step(model, batch).values())))
            scheduler.step()
        results.append(task.step(model, validation)["equation"].mean().item())
    return {"loss": losses, "test_equation": results}


def test_the_starting_points_and_the_pinn(stop_and_continue: Callable) -> None:
    assert new.main(["loop", "own"]) == new.main(["task", "rain"]) == 0
    pinn = example("pinn")
    Path("fit.py").write_text(
        "import runpy, hpctrain\n"
        'hpctrain.fit(runpy.run_path("rain.py")["RainTask"](), "rain.toml", "run.dir=runs/rain", "run.resume=auto")'
    )
    stop_and_continue("own.py", "fit.py", "pinn.py training.epochs=5", ranks=1)
    assert_logged("own", **plain_loop())
    assert_logged("rain", **plain_task(runpy.run_path("rain.py")["RainTask"]()))
    assert_logged("heat", **plain_pinn(pinn.Heat(), epochs=5))


@pytest.mark.slow
def test_the_pinn_finds_the_exact_solution(launch: Callable, tmp_path: Path) -> None:
    example("pinn")
    assert launch("python", "pinn.py", "training.epochs=100", ranks=2, cwd=tmp_path, timeout=SECONDS).returncode == 0
    assert summary(Path("runs/heat"))["final"]["max_error"] < 0.03


@pytest.mark.slow
def test_fields_with_averaged_weights_and_early_stopping(stop_and_continue: Callable) -> None:
    fields = example("fields")
    stop_and_continue("fields.py", ranks=3)
    weather = fields.xr.load_dataset("weather.zarr", engine="zarr")
    days = torch.tensor(np.stack([weather.temperature, weather.humidity], 1))
    area = torch.tensor(np.cos(np.radians(weather.lat.values)), dtype=torch.float32)[:, None]
    torch.manual_seed(0)
    model = fields.Forecast().model()
    optimizer, losses, results = torch.optim.Adam(model.parameters(), 0.02), [], []
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))

    def loss(model: nn.Module, today: torch.Tensor) -> torch.Tensor:
        return ((model(days[today]) - days[today + 1]).square() * area).mean() / area.mean()

    best, waited = np.inf, 0
    while waited < 2:
        for today in batches(range(99), 8, len(results)):
            losses.append(descend(optimizer, loss(model, today)))
            average.update_parameters(model)
        results.append(loss(average, torch.arange(100, 119)).sqrt().item())
        best, waited = (results[-1], 0) if results[-1] < best - 0.001 else (best, waited + 1)
    assert_logged("forecast", loss=losses, test_rmse=results)
    assert len(results) < 100
    assert results[-1] < 0.45  # 0.4 is noise


@pytest.mark.slow
@pytest.mark.torchscript
def test_graphs(stop_and_continue: Callable) -> None:
    """The last batch has one graph, for three ranks."""
    graphs = example("graphs")
    stop_and_continue("graphs.py", ranks=3)
    torch.manual_seed(0)
    model, collate = graphs.Potential(), graphs.Batch.from_data_list
    training, validation = graphs.clouds(257, seed=0), collate(graphs.clouds(50, seed=1))
    optimizer, losses, results = torch.optim.Adam(model.parameters(), 0.01), [], []
    for epoch in range(8):
        for batch in batches(training, 16, epoch, collate):
            losses.append(descend(optimizer, (model(batch) - batch.y).square().mean()))
        results.append((model(validation) - validation.y).square().mean().sqrt().item())
    assert_logged("graphs", loss=losses, rmse=results)
    assert results[-1] < validation.y.std() / 3


@pytest.mark.slow
def test_a_signal_ends_simulation_and_training_and_both_continue(start: Callable, tmp_path: Path) -> None:
    simulation = example("in_simulation")
    command, how = ("python", "in_simulation.py"), {"cwd": tmp_path, "env": QUIET}
    first = start(*command, "--simulators=2", "--steps=1000000", ranks=4, **how)
    first.wait_until(lambda: " 10/1000000" in first.stdout(), "ten steps", SECONDS)
    first.process.send_signal(signal.SIGUSR1)
    stopped = first.finish(SECONDS)
    assert (stopped.returncode, summary(Path("runs/lorenz"))["status"]) == (75, "preempted")
    assert not {"Traceback", "MPI_ABORT", "signal"} & {*stopped.stderr.split()}
    num_steps = summary(Path("runs/lorenz"))["steps"] + 20
    assert start(*command, f"--steps={num_steps}", ranks=4, **how).finish(SECONDS).returncode == 0

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 128), nn.SiLU(), nn.Linear(128, 8)).double()
    optimizer, losses, state = torch.optim.Adam(model.parameters(), 0.003), [], simulation.START
    for _ in range(num_steps):
        before, state = torch.tensor(state), simulation.advance(state)
        losses.append(descend(optimizer, (model(before / 4) - (torch.tensor(state) - before)).square().mean()))
    assert_logged("lorenz", rel=1e-9, loss=losses)


@pytest.mark.slow
def test_a_failed_simulation_ends_the_training(launch: Callable, tmp_path: Path) -> None:
    example("in_simulation")
    script = Path("in_simulation.py")
    script.write_text(script.read_text().replace("        state = advance(state)\n", "        1 / 0\n"))
    done = launch("python", str(script), ranks=2, cwd=tmp_path, timeout=SECONDS)
    assert done.returncode == 1
    assert "ZeroDivisionError" in done.stderr


@pytest.mark.slow
def test_webdataset(stop_and_continue: Callable) -> None:
    images = example("webdataset_loop")
    stop_and_continue("webdataset_loop.py", ranks=3)
    torch.manual_seed(0)
    model, dataset = nn.Sequential(nn.Flatten(), nn.Linear(64, 8)), images.Images()
    optimizer, losses = torch.optim.SGD(model.parameters(), 0.1), []
    for epoch in range(3):
        dataset.set_epoch(epoch)
        for inputs, labels in torch.utils.data.DataLoader(dataset, 16):
            losses.append(descend(optimizer, nn.functional.cross_entropy(model(inputs), labels)))
    assert_logged("images", loss=losses)


@pytest.mark.slow
def test_webdataset_divided(stop_and_continue: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    """A global batch is the next batch of each rank, as torch's DataLoader gives them under torchrun."""
    images = example("webdataset_loop")
    stop_and_continue("webdataset_loop.py --divided", ranks=2)
    torch.manual_seed(0)
    model, dataset = nn.Sequential(nn.Flatten(), nn.Linear(64, 8)), images.Images()
    optimizer, losses, num_samples = torch.optim.SGD(model.parameters(), 0.1), [], 0
    monkeypatch.setenv("WORLD_SIZE", "2")
    for epoch in range(3):
        dataset.set_epoch(epoch)
        of_ranks = []
        for rank in "01":
            monkeypatch.setenv("RANK", rank)
            of_ranks.append([*torch.utils.data.DataLoader(dataset, 8, num_workers=2, multiprocessing_context="fork")])
        for parts in zip_longest(*of_ranks):
            inputs, labels = map(torch.cat, zip(*filter(None, parts), strict=True))
            losses.append(descend(optimizer, nn.functional.cross_entropy(model(inputs), labels)))
            num_samples += len(labels)
    assert num_samples == 3 * 250
    assert_logged("images", loss=losses)
