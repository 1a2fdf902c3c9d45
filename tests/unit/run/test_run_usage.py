"""Energy and load from counters that the tests make up, and FLOPs against torch's own counter."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from math import isnan
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pynvml
import pytest
import torch
from support.energy_counters import write_rapl
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.job.settings import Model
from hpctrain.launch import processes
from hpctrain.models.build import built_in_model
from hpctrain.nn import torch_matmul
from hpctrain.run.usage import cpu_times, energy, meter
from hpctrain.run.usage.energy import EnergyMeter, cray_counters, nvml_counters, rapl_counters
from hpctrain.run.usage.torch_flops import FlopCounter


@pytest.fixture
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Counters are in `tmp_path`, and only the test reads them."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(energy, "POWERCAP", tmp_path)
    monkeypatch.setattr(energy, "CRAY_ENERGY", tmp_path / "energy")
    monkeypatch.setattr(EnergyMeter, "_poll", lambda self: None)
    for module in (energy, meter):
        monkeypatch.setattr(module, "time", clock)
    return clock


def test_packages_and_memory_count_once_through_several_wrap_arounds(tmp_path: Path, clock: Any) -> None:
    rapl = EnergyMeter(rapl_counters)
    for joules in range(0, 2_000_000, 200_000):
        write_rapl(tmp_path, 5 + joules)
        assert rapl.joules() == 3 * joules


@pytest.mark.parametrize("fault", ["unreadable", "empty", "suspended"])
def test_one_missed_reading_makes_the_energy_unknown(tmp_path: Path, clock: Any, fault: str) -> None:
    assert isnan(EnergyMeter(rapl_counters).joules())
    write_rapl(tmp_path, 0)
    rapl, file = EnergyMeter(rapl_counters), tmp_path / "intel-rapl:1/energy_uj"
    assert rapl.joules() == 0
    {"unreadable": file.unlink, "empty": lambda: file.write_text("")}.get(fault, lambda: setattr(clock, "now", 600))()
    assert isnan(rapl.joules())
    write_rapl(tmp_path, 9)
    assert isnan(rapl.joules())


@pytest.mark.parametrize("identity", ["ab-12", "0000:3B:00.0"])
def test_nvml_finds_the_gpu_and_counts_millijoules(clock: Any, monkeypatch: pytest.MonkeyPatch, identity: str) -> None:
    readings = iter([2**40, 2**40 + 2500, 7])
    library = SimpleNamespace(
        nvmlInitWithFlags=lambda flags: 0,
        nvmlDeviceGetHandleByUUID=lambda name, device: name.value != b"GPU-ab-12",
        nvmlDeviceGetHandleByPciBusId_v2=lambda name, device: name.value != b"0000:3B:00.0",
        nvmlDeviceGetTotalEnergyConsumption=lambda device, value: setattr(value._obj, "value", next(readings)) or 0,
    )
    monkeypatch.setattr(pynvml, "nvmlLib", library)
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer_cache", {})
    gpu = EnergyMeter(lambda: nvml_counters(identity))
    assert [gpu.joules(), gpu.joules()] == [0, 2.5]
    assert isnan(gpu.joules())  # the driver was loaded again
    assert isnan(EnergyMeter(lambda: nvml_counters("another")).joules())


@pytest.mark.parametrize("timestamp", ["", " 1700000000000000 us"])
@pytest.mark.parametrize("fault", ["", "5 J", "9000000000 mJ"])
def test_cray_counts_joules_until_a_reading_is_wrong(clock: Any, timestamp: str, fault: str) -> None:
    node = EnergyMeter(cray_counters)
    for joules in (0, 450):
        energy.CRAY_ENERGY.write_text(f"{2**32 + joules} J{timestamp}\n")
        assert node.joules() == joules
    energy.CRAY_ENERGY.write_text(fault)
    assert isnan(node.joules())


def test_the_load_of_others_is_without_workers_and_foreign_cores(
    tmp_path: Path, clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def after(seconds: int) -> None:
        clock.now, ticks = seconds, seconds * processes.TICKS_PER_SECOND
        cores = "".join(f"cpu{core} {ticks} 0 0 0 0 0 0 0\n" for core in range(8))
        (tmp_path / "stat").write_text(f"cpu 0\n{cores}intr 0\n")
        for process, children, own in (("self", "7", ticks), ("7", "", ticks // 2)):
            (tmp_path / process / "task/1").mkdir(parents=True, exist_ok=True)
            (tmp_path / process / "task/1/children").write_text(children)
            (tmp_path / process / "stat").write_text(f"1 (a) b) R {'0 ' * 10}{own} 0 0 0 20 {'0 ' * 34}")

    monkeypatch.setattr(cpu_times, "PROC", tmp_path)
    monkeypatch.setattr(processes, "PROC", tmp_path)
    monkeypatch.setattr(meter, "own_cores", lambda: {0, 1})
    with closing(meter.UsageMeter(Group(Solo()))) as usage:
        usage.open(3.0)
        after(2)
        usage.begin_training()
        after(12)
        assert usage.summary(1.0) == {"wall_seconds": 15.0, "other_load": 0.25, "energy": None}


def counted(work: Callable[[], object]) -> float:
    counter = FlopCounter()
    work()
    counter.stop()
    return counter.flops()


def by_torch(work: Callable[[], object]) -> int:
    with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as mode:
        work()
    return mode.get_total_flops()


@pytest.mark.parametrize(
    ("make", "shape"),
    [
        (lambda: nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3).requires_grad_(False)), (2, 4, 5)),
        (lambda: nn.Sequential(nn.Conv2d(2, 4, 3, 2, 1, (1, 2)), nn.ConvTranspose2d(4, 3, 2, 2)), (2, 2, 9, 11)),
        (lambda: nn.Conv1d(2, 4, 3, padding="same"), (2, 2, 9)),
        (lambda: nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True), (2, 5, 8)),
    ],
)
def test_flops_are_those_of_torch_also_with_recomputation(make: Callable[[], nn.Module], shape: tuple) -> None:
    model, x = make(), torch.ones(shape, requires_grad=True)
    expected = by_torch(lambda: model(x).sum().backward())
    assert counted(lambda: model(x).sum().backward()) == expected
    assert counted(lambda: checkpoint(model, x, use_reentrant=False).sum().backward()) == expected
    assert counted(lambda: checkpoint(model, x, use_reentrant=True).sum().backward()) == expected


def test_products_of_numpy_count_and_unknown_ones_give_no_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch_matmul, "_is_for_numpy", lambda *_: True)
    x = torch.ones(3, 5)
    assert counted(lambda: torch_matmul.Linear(5, 7)(x).sum().backward()) == 4 * 3 * 5 * 7
    assert isnan(counted(lambda: nn.Bilinear(5, 5, 2)(x, x)))
    with torch.autograd.profiler.profile():
        assert isnan(counted(lambda: x @ x.T))


@pytest.mark.parametrize(
    ("kind", "shape"), [("mlp", (9,)), ("cnn", (1, 8, 8)), ("unet", (1, 8, 8)), ("transformer", (6,))]
)
def test_a_built_in_model_has_three_times_the_flops_of_its_forward_pass(kind: str, shape: tuple) -> None:
    blocks = built_in_model(Model(kind=kind), None, input_shape=shape, num_outputs=64, seed=0, dtype="float32")
    model = blocks.build({0: range(len(blocks.names))}).model
    x = torch.ones(1, *shape, dtype=torch.int64 if kind == "transformer" else torch.float32)
    assert blocks.flops_per_sample == 3 * by_torch(lambda: model(x))


@pytest.mark.slow
def test_compiled_code_and_fused_layers_give_no_number() -> None:
    x, compiled = torch.ones(2, 3, 5), torch.compile(nn.Linear(5, 5), backend="eager")
    compiled(x)
    assert isnan(counted(lambda: compiled(x)))
    assert isnan(counted(lambda: nn.LSTM(5, 5)(x)))
