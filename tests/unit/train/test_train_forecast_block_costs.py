"""What blocks cost, counted. How long they take is for benchmarks."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from dataclasses import replace
from itertools import chain
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from hpctrain import Group
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Blocks
from hpctrain.assembly.parallelize import split_model
from hpctrain.comm.solo import Solo
from hpctrain.data.open import OpenedData, open_data
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.layout.layer_exchanges import AllToAll, Borders, Sum
from hpctrain.train.build_model import BuiltInWorkload, create_model, first_samples
from hpctrain.train.forecast import step_overhead
from hpctrain.train.forecast.block_costs import measure_blocks, median_seconds
from hpctrain.train.forecast.step_forecast import num_steps
from hpctrain.train.forecast.step_overhead import measure_overhead
from hpctrain.train.tasks.torch_factory_job import factory_workload
from hpctrain.train.tasks.torch_factory_task import FactoryTask


class OneByOne:
    """Blocks that note which of them were made together, and must be gone when the next are made."""

    def __init__(self, blocks: Blocks) -> None:
        self._blocks = blocks
        self.made: list[list[int]] = []
        self._models: list[weakref.ref[Any]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._blocks, name)

    def build_copy(self, chunks: Any, note: Any) -> Any:
        assert not any(model() for model in self._models)
        self.made.append(list(chunks))
        stage = self._blocks.build_copy(chunks, note)
        self._models.append(weakref.ref(stage.model))
        return stage


@pytest.fixture(scope="module")
def digits() -> OpenedData:
    return open_data(load_job(None, []).data, dtype="float32", rank=0, size=1, gather=lambda value: [value])


def test_a_rank_that_holds_no_samples_times_others(digits: OpenedData) -> None:
    """There may be fewer samples than ranks."""
    batch = first_samples(replace(digits, train=replace(digits.train, held=np.empty(0, np.int64))), 3)
    assert (batch.inputs.shape, batch.targets.shape, len(batch)) == ((3, 1, 8, 8), (3,), 3)


@pytest.mark.parametrize("engine", ["numpy", "torch"])
@pytest.mark.parametrize("splits_backward", [False, True])
def test_bytes_are_those_of_a_micro_batch(digits: OpenedData, engine: str, splits_backward: bool) -> None:
    settings = ["model.kind=mlp", "model.hidden=[100, 50]", "model.dropout=0", "optimizer.name=adam"]
    job = load_job(None, [*settings, f"model.engine={engine}"])
    blocks = OneByOne(create_model(job, digits))
    costs = measure_blocks(BuiltInWorkload(job, digits, Group(Solo())), blocks, 3, splits_backward)
    widths = [64, 100, 100, 100, 50, 50, 50, 10]  # after flatten, linear, relu, dropout, linear, relu, dropout, linear
    assert [its.output_bytes for its in costs] == [3 * width * 4 for width in widths]
    weights = [0, 65 * 100, 0, 0, 101 * 50, 0, 0, 51 * 10]
    assert [its.weight_bytes for its in costs] == [4 * number for number in weights]
    assert [its.optimizer_bytes for its in costs] == [2 * 4 * number for number in weights]
    assert [costs[index].saved_bytes for index in (1, 4)] == [3 * width * 4 for width in (64, 100)]  # their inputs
    assert all(its.forward > 0 for its in costs)
    assert all(its.backward_weight > 0 for its in costs) == splits_backward
    assert blocks.made == [[0, 1, 2, 3], [4, 5, 6], [7]]  # one with weights at a time


@pytest.mark.parametrize("engine", ["numpy", "torch"])
def test_a_rank_that_shares_out_layers_has_the_costs_of_its_part(digits: OpenedData, engine: str) -> None:
    """The second layer takes 50 of 100 features, and its outputs are summed; the first one gives no gradient."""
    job = load_job(None, ["model.kind=mlp", "model.hidden=[100, 50]", "model.dropout=0", f"model.engine={engine}"])
    costs = measure_blocks(
        BuiltInWorkload(job, digits, Group(Solo())),
        split_model(create_model(job, digits), ModelAxes.of_first_rank(tensor=2)),
        3,
        False,
    )
    assert [its.weight_bytes for its in costs] == [4 * its for its in (0, 65 * 50, 0, 0, 51 * 50, 0, 0, 50 * 5 + 10)]
    sums = {number: its.exchanges for number, its in enumerate(costs) if any(its.exchanges)}
    assert sums == {
        4: ((Sum("tensor", 3 * 50 * 4),), ()),
        7: ((Sum("tensor", 3 * 10 * 4),), (Sum("tensor", 3 * 50 * 4),)),
    }


@pytest.mark.parametrize("engine", ["numpy", "torch"])
def test_a_rank_that_shares_out_images_has_the_costs_of_its_rows(digits: OpenedData, engine: str) -> None:
    """Of 8 rows it has 4, and exchanges them for one of two samples, 3 channels of 2 by 2, before the last layer."""
    model = ["model.kind=cnn", "model.channels=[3, 3]", "model.hidden=[]", "model.norm=image", f"model.engine={engine}"]
    job = load_job(None, model)
    whole = measure_blocks(BuiltInWorkload(job, digits, Group(Solo())), create_model(job, digits), 2, False)
    costs = measure_blocks(
        BuiltInWorkload(job, digits, Group(Solo())),
        split_model(create_model(job, digits), ModelAxes.of_first_rank(domain=2)),
        2,
        False,
    )
    assert [its.weight_bytes for its in costs] == [its.weight_bytes for its in whole]
    assert sum(its.saved_bytes for its in costs) < 0.7 * sum(its.saved_bytes for its in whole)
    first, second = (Borders("domain", 2 * 8 * 4),), (Borders("domain", 2 * 3 * 4 * 4),)
    sums, rows = (Sum("domain", 2 * 4),) * 2, (AllToAll("domain", 2 * 3 * 1 * 2 * 4),)
    found = [its.exchanges for its in costs if any(its.exchanges)]
    channels = measure_blocks(
        BuiltInWorkload(job, digits, Group(Solo())),
        split_model(create_model(job, digits), ModelAxes.of_first_rank(tensor=2)),
        2,
        False,
    )
    assert not any(isinstance(each, Borders) for its in channels for each in chain(*its.exchanges))
    assert found == [(first, ()), (sums, sums), (second, second), (sums, sums), (rows, rows)]


def test_blocks_that_compute_in_16_bits_are_timed_in_them(digits: OpenedData) -> None:
    settings = ["model.kind=mlp", "model.hidden=[100]", "model.dropout=0", "training.precision=bf16_mixed"]
    job = load_job(None, settings)
    costs = measure_blocks(BuiltInWorkload(job, digits, Group(Solo())), create_model(job, digits), 3, False)
    assert [its.output_bytes for its in costs] == [3 * width * 2 for width in (64, 100, 100, 100, 10)]


@pytest.mark.parametrize("settings", [["training.precision=bf16_mixed"], ["training.checkpoint_activations=true"]])
def test_a_module_of_the_users_own_stays_as_it_is(
    digits: OpenedData, settings: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    layers = torch.nn.Sequential(torch.nn.Linear(64, 20), torch.nn.ReLU())
    module = torch.nn.Sequential(torch.nn.Flatten(), layers, torch.nn.Linear(20, 10))
    before = {name: its.detach().clone() for name, its in module.named_parameters()}
    job = load_job(None, ["optimizer.name=adam", *settings])
    monkeypatch.setattr(FactoryTask, "model", lambda _: module)
    with factory_workload(job, digits, Group(Solo())) as workload:
        costs = measure_blocks(workload, workload.open_blocks(job), 3, splits_backward=True)
    assert len(costs) == 3
    for name, its in module.named_parameters():
        assert its.grad is None
        assert its.dtype == torch.float32
        assert torch.equal(its, before[name])
    assert not any("forward" in vars(each) for each in module.modules())


@pytest.mark.parametrize("engine", ["numpy", "torch"])
def test_what_a_step_takes_besides_is_timed_where_that_is_quick(
    digits: OpenedData, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = load_job(None, ["model.kind=mlp", "model.hidden=[20]", f"model.engine={engine}"])
    blocks, alone = create_model(job, digits), Group(Solo())
    costs = measure_blocks(BuiltInWorkload(job, digits, alone), blocks, 3, False)
    quick = [replace(its, forward=0.0, backward_input=0.0, backward_weight=0.0, update=0.0) for its in costs]
    seconds = iter([0.25, 1.0])  # of the passes and the update, then of the whole step

    def run_once(work: Callable[[], object], repeats: int, like: object) -> float:
        work()
        return next(seconds)

    monkeypatch.setattr("hpctrain.train.forecast.step_overhead.median_seconds", run_once)
    assert measure_overhead(BuiltInWorkload(job, digits, alone), blocks, quick, 3, 2, 1e9) == 0.75
    assert measure_overhead(BuiltInWorkload(job, digits, alone), blocks, quick, 3, 2, 1e3) == 0
    assert (
        measure_overhead(BuiltInWorkload(job, digits, alone), blocks, [replace(costs[0], forward=1.0)], 3, 2, 1e9) == 0
    )


def test_the_overhead_of_a_step_with_many_samples_is_timed_with_few(
    digits: OpenedData, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else meshes with long passes got none, or the noise of these passes."""
    job = load_job(None, ["model.kind=mlp", "model.hidden=[20]", "model.engine=numpy"])
    blocks, alone, sizes = create_model(job, digits), Group(Solo()), set()
    long = replace(measure_blocks(BuiltInWorkload(job, digits, alone), blocks, 3, False)[0], forward=1.0, update=0.0)
    monkeypatch.setattr(step_overhead.JobStep, "run", lambda step, batch, *_: sizes.add(len(batch.ids)))
    measure_overhead(BuiltInWorkload(job, digits, alone), blocks, [long], 1000, 3, 1e9)
    assert sizes == {3 * 2}


def test_times_are_taken_when_the_device_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """A GPU goes on computing when the call has returned."""
    events: list[str] = []
    library = SimpleNamespace(ready=lambda like: events.append(f"{like} is ready"))
    monkeypatch.setattr("hpctrain.train.forecast.block_costs.library_of", lambda like: library)
    median_seconds(lambda: events.append("works"), 2, "the array")
    assert events == ["works", "the array is ready"] * 3


@pytest.mark.parametrize(("drop_last", "expected"), [(False, 6), (True, 3)])
def test_a_forecast_counts_no_dropped_batch(digits, drop_last, expected) -> None:
    job = Job.model_validate({"data": {"drop_last": drop_last}, "training": {"epochs": 3}})
    assert num_steps(job, BuiltInWorkload(job, digits, Group(Solo())), len(digits.train) - 1) == expected
