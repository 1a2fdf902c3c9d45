"""Energy counters: RAPL for processors and their memory, NVML for NVIDIA's GPUs, and Cray's for whole nodes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from math import inf, isfinite, nan
from pathlib import Path
from typing import Any, NamedTuple

POWERCAP = Path("/sys/class/powercap")
CRAY_ENERGY = Path("/sys/cray/pm_counters/energy")
_POLL_SECONDS = 10.0  # a counter of RAPL may wrap around within three minutes
_MOST_WATTS = 1000.0  # of one such counter


class EnergyCounter(NamedTuple):
    """`read` returns joules, which start again at 0 when they reach `limit`; it raises OSError or ValueError."""

    read: Callable[[], float]
    limit: float = inf


def rapl_counters() -> list[EnergyCounter]:
    """Of each package and its memory. Other zones, such as "core" and "psys", overlap these."""
    names = {zone: (zone / "name").read_text() for zone in POWERCAP.glob("intel-rapl:*")}  # also on AMD
    return [
        EnergyCounter(partial(_joules, zone / "energy_uj"), _joules(zone / "max_energy_range_uj"))
        for zone, name in names.items()
        if name.startswith(("package", "dram"))
    ]


def _joules(file: Path) -> float:
    return int(file.read_text()) / 1e6


def cray_counters() -> list[EnergyCounter]:
    """The counter of a whole node of an HPE Cray system, including its GPUs."""
    return [EnergyCounter(_cray_joules)]


def _cray_joules() -> float:
    count, unit, *_timestamp = CRAY_ENERGY.read_text().split()
    if unit != "J":
        raise ValueError(f"{CRAY_ENERGY} counts in {unit}")
    return float(count)


def nvml_counters(identity: str) -> list[EnergyCounter]:
    """The counter of the GPU with this UUID or PCI address."""
    import pynvml

    def call(function: Callable[..., Any], *arguments: object) -> Any:
        try:
            return function(*arguments)
        except pynvml.NVMLError as error:  # no driver, another vendor's GPU, or one older than Volta
            raise OSError("NVML has failed") from error

    call(pynvml.nvmlInit)
    if ":" in identity:
        device = call(pynvml.nvmlDeviceGetHandleByPciBusId, identity.encode())
    else:
        device = call(pynvml.nvmlDeviceGetHandleByUUID, f"GPU-{identity.removeprefix('GPU-')}".encode())
    return [EnergyCounter(lambda: call(pynvml.nvmlDeviceGetTotalEnergyConsumption, device) / 1e3)]


class EnergyMeter:
    """Adds up counters. A thread finds them, which may be slow, and reads them often enough to see each wrap-around."""

    def __init__(self, find: Callable[[], Sequence[EnergyCounter]]) -> None:
        self._find = find
        self._last: dict[EnergyCounter, float] = {}
        self._joules = self._time = 0.0
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._poll, name="hpctrain-energy", daemon=True)
        self._thread.start()

    def _poll(self) -> None:
        while isfinite(self.joules()) and not self._closed.wait(_POLL_SECONDS):
            pass

    def joules(self) -> float:
        """So far; NaN if there is no counter, or if any reading is missing."""
        with self._lock:
            try:
                if isfinite(self._joules):
                    self._add()
            except (ImportError, OSError, ValueError):
                self._joules = nan
            return self._joules

    def _add(self) -> None:
        readings, now = {counter: counter.read() for counter in self._last or self._find()}, time.monotonic()
        for counter, before in self._last.items():
            if (now - self._time) * _MOST_WATTS > counter.limit:  # e.g. a suspended job: it may have wrapped twice
                self._joules = nan
            self._joules += (readings[counter] - before) % counter.limit  # infinite if one without a limit was reset
        if not readings or not isfinite(self._joules):
            self._joules = nan
        self._last, self._time = readings, now

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._thread.join(1.0)  # the driver of a failed GPU may never answer
