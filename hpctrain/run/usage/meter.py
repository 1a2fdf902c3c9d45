"""`UsageMeter`: the wall time and the energy of one start of a run, and the load of other programs, for its summary."""

from __future__ import annotations

import time
from collections.abc import Collection
from functools import partial
from math import inf, isfinite, nan
from typing import Any

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.numa import own_cores
from hpctrain.comm.operation import Op
from hpctrain.run.usage.cpu_times import busy_seconds, own_seconds
from hpctrain.run.usage.energy import EnergyMeter, cray_counters, nvml_counters, rapl_counters

_LEAST_SECONDS = 0.5  # for a load: Linux counts in hundredths of a second
_SOURCES = ("RAPL", "NVML", "Cray")


class UsageMeter:
    """Does nothing in steps. Unknown numbers are NaN, so that a sum over ranks is unknown if any part is.

    Attributes:
        shares_machines: whether several nodes are containers of one machine, whose counters they would all read.
            It is enough that one rank knows.
    """

    def __init__(self, group: Group) -> None:
        self._group, self.shares_machines = group, False
        self._meters: dict[tuple[str, str], EnergyMeter] = {}  # by source, and the identity of a GPU
        self._joules: dict[tuple[str, str], float] = {}  # this and the following: when training began
        self._busy: dict[int, float] = {}
        self._own = nan
        self._began = self._opened = time.monotonic()

    def open(self, seconds_before: float) -> None:
        """The run begins, after so much of its start-up."""
        self._opened = time.monotonic() - seconds_before
        if self._group.local_rank == 0:
            self._meters["RAPL", ""] = EnergyMeter(rapl_counters)
            self._meters["Cray", ""] = EnergyMeter(cray_counters)

    def add_gpu(self, identity: str) -> None:
        """This rank computes on it."""
        self._meters["NVML", identity] = EnergyMeter(partial(nvml_counters, identity))

    def begin_training(self) -> None:
        """Power and load are the means from here on."""
        self._joules = {name: meter.joules() for name, meter in self._meters.items()}
        self._busy = busy_seconds() if self._group.local_rank == 0 else {}
        self._own, self._began = own_seconds(), time.monotonic()

    def close(self) -> None:
        """Stop reading counters."""
        for meter in self._meters.values():
            meter.close()

    def summary(self, samples_per_second: float) -> dict[str, Any]:
        """The entries of summary.json, the same on every rank. All ranks."""
        group, seconds = self._group, time.monotonic() - self._began
        busy = busy_seconds() if self._busy else {}
        loads = {core: (now - self._busy.get(core, nan)) / seconds for core, now in busy.items()}
        own_load = (own_seconds() - self._own) / seconds if seconds >= _LEAST_SECONDS else nan
        joules = {name: meter.joules() or nan for name, meter in self._meters.items()}  # virtual machines count 0
        used = {name: (now, (now - self._joules.get(name, nan)) / seconds) for name, now in joules.items()}
        sums, others = np.zeros((len(_SOURCES), 2)), 0.0  # joules and watts of each source
        rapl, nvml, cray = sums
        if node := group.node_comm.gather_objects((used, own_load, own_cores()), root=0):
            for (source, _), pair in {name: pair for of_rank, _, _ in node for name, pair in of_rank.items()}.items():
                sums[_SOURCES.index(source)] += pair  # once, also for a GPU that ranks share
            cores = {core for _, _, of_rank in node for core in of_rank}
            others = _share_of_others([loads.get(core, nan) for core in cores], sum(load for _, load, _ in node))
        if self.shares_machines:
            rapl[:] = cray[:] = nan
            others = inf
        group.all_reduce(sums.reshape(-1), Op.SUM)
        wall, others = group.all_reduce(np.array([time.monotonic() - self._opened, others]), Op.MAX).tolist()
        return {
            "wall_seconds": wall,
            "other_load": others if isfinite(others) else None,
            "energy": _energy(rapl, nvml, cray, samples_per_second),
        }


def _share_of_others(loads: Collection[float], own: float) -> float:
    """Infinite if it is not known, because a maximum over ranks may drop a NaN."""
    share = (sum(loads) - own) / len(loads)
    return min(max(share, 0.0), 1.0) if isfinite(share) else inf


def _energy(rapl: np.ndarray, nvml: np.ndarray, cray: np.ndarray, samples_per_second: float) -> dict[str, Any] | None:
    sources = {name: pair for name, pair in (("RAPL", rapl), ("NVML", nvml)) if (pair > 0).all()}
    if not sources or np.isnan(nvml).any():  # processors alone say little about a run on GPUs
        if not (cray > 0).all():
            return None
        sources = {"Cray": cray}  # the second choice, because it includes the GPUs that the run does not use
    joules, watts = np.sum([*sources.values()], axis=0).tolist()
    return energy_entry("+".join(sources), joules, watts, samples_per_second)


def energy_entry(source: str, joules: float, watts: float, samples_per_second: float) -> dict[str, Any]:
    """`energy` of summary.json. A sample costs its time at the mean power, so a short run predicts a long one."""
    per_sample = watts / samples_per_second if samples_per_second else None
    return {"source": source, "joules": joules, "watts": watts, "joules_per_sample": per_sample}
