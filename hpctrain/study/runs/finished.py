"""Finished run: the files of its run directory, read once, and values computed from them."""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from math import ceil, inf, prod
from typing import Any
from zipfile import BadZipFile

import numpy as np

from hpctrain.costs.cost_model import Case
from hpctrain.costs.strategy import AVERAGE_NOW_AND_THEN, Strategy
from hpctrain.costs.strategy_of import strategy_of
from hpctrain.costs.timed_model import TimedModel
from hpctrain.costs.traffic import Allocation, Machine
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.record import JobRecord, read_record
from hpctrain.job.settings import Job
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.run_log import RunLog, RunStart
from hpctrain.strategies.sync_schedule import SyncSchedule
from hpctrain.study.measurement import Measurement
from hpctrain.study.mesh_model import TimedRun
from hpctrain.study.runs.step_samples import samples_of_steps, steps_per_epoch

_MOST_SAMPLES = 200  # maximum number of samples of a run: more make a fit slower, but hardly better
_UNUSUAL = 1.5  # times the longest timed step: such a profiled step has an evaluation or a save


@dataclass(frozen=True)
class FinishedRun:
    """A completed run.

    Attributes:
        run_dir: its run directory.
        summary: content of summary.json.
    """

    run_dir: RunDir
    summary: Mapping[str, Any]

    @cached_property
    def job(self) -> Job:
        """The settings of the run; see `is_own_loop`."""
        return self._record.job()

    @property
    def is_own_loop(self) -> bool:
        """Whether it is a script with `Run`: `job` then has defaults in most sections, which say nothing."""
        return bool(self._record.script)

    @property
    def trainer(self) -> str:
        """The library that trains an unchanged script, "torch" if it has its own loop; empty for other runs."""
        return str(self.summary.get("trainer", ""))

    @cached_property
    def _record(self) -> JobRecord:
        return read_record(self.run_dir.job)

    @cached_property
    def environment(self) -> Mapping[str, Any]:
        """Content of environment.json."""
        return _read(self.run_dir.environment)

    @cached_property
    def log(self) -> RunStart:
        """What rank 0 has logged."""
        return RunLog(self.run_dir.rank_log(0)).newest_start()

    @property
    def notes(self) -> list[str]:
        """Those that the run printed when it began."""
        return [*_read(self.run_dir.begin).get("notes", ())]

    @property
    def trains_apart(self) -> bool:
        """Whether each rank trained a model of its own, by a plain script's profile or by the checks of the run."""
        if self.summary.get("weights_without_messages") == "different":
            return True
        return "replicas-other-weights" in self.log.warnings

    @cached_property
    def seconds(self) -> Mapping[str, np.ndarray]:
        """Seconds of the last steps by section, float64 (steps, ranks); empty if the run saved none."""
        try:
            with np.load(self.run_dir.steps, allow_pickle=False) as file:
                return {name: file[name].astype(float) for name in file.files}
        except (OSError, ValueError, EOFError, BadZipFile, zlib.error):
            return {}

    @cached_property
    def _samples(self) -> np.ndarray | None:
        """The samples of all ranks in each step of `seconds`; None if they were not counted."""
        if self.trainer or not self.seconds:
            return None
        return samples_of_steps(self.summary, len(self.seconds["compute"]))

    @property
    def _has_unequal_steps(self) -> bool:
        return self._samples is not None and bool(self._samples.min() < self._samples.max())

    @property
    def batch_size(self) -> int:
        """The samples of a full step; 0 if they are not known. For a batch sampler, those of a mean step."""
        stated = int(self.summary["batch_size"])
        if self._samples is None:
            return stated
        if not stated:
            return round(float(self._samples.mean()))
        return max(stated, int(self._samples.max()))  # a loop may use several batches in a step

    def samples_per_step(self) -> float | None:
        """The mean samples of the steps that `step_seconds` has timed; None if they were not counted."""
        if self._samples is None:
            return None
        return float(self._of_steady_steps(self._samples).mean()) or None

    @cached_property
    def allocation(self) -> Allocation:
        """The placement of its ranks; nodes with the same kernel are one machine."""
        ranks, nodes = self.summary["world_size"], self.environment["nodes"]
        together = Counter(node.get("boot") or node["name"] for node in nodes)
        busiest = max(len(node["ranks"]) for node in nodes)
        cores = min((node["cores"] for node in nodes), default=inf) / self._threads
        return Allocation(ranks, busiest, Machine(max(together.values()), cores))

    @property
    def cores(self) -> int:
        """Number of cores used by its ranks, on all nodes."""
        of_rank = min(self._threads, self.environment.get("cores_per_rank", self._threads))
        return sum(min(node["cores"], len(node["ranks"]) * of_rank) for node in self.environment["nodes"])

    @property
    def gpus(self) -> int:
        """Number of GPUs used by its ranks: one for each, as far as a node has them; 0 if ranks computed on
        processors.
        """
        if not str(_read(self.run_dir.begin)["device"]).startswith("cuda"):
            return 0
        return sum(min(len(node["gpus"]), len(node["ranks"])) for node in self.environment["nodes"])

    @property
    def _threads(self) -> int:
        """Number of threads of a rank."""
        variable = self.environment.get("variables", {}).get("OMP_NUM_THREADS", "1").partition(",")[0]
        return self.job.run.threads or int(variable)

    @property
    def batch_per_rank(self) -> float:
        """Samples in a step of `measurement` of the busiest rank, or of the busiest ranks that share a model."""
        if self._samples is None:
            return self.share_of_rank(self.batch_size)
        return self.share_of_rank(self._samples[self._fitted_rows].mean())

    def share_of_rank(self, samples: float) -> int:
        """Of a step with so many samples, those of the busiest rank, or of the busiest ranks that share a model."""
        replicas = int(self.summary["world_size"]) // prod(degree for _, degree in self.mesh)
        return ceil(samples / replicas)

    @property
    def _fitted_rows(self) -> np.ndarray | slice:
        """The cost model is fitted to the median step of one batch size, so short batches are left out."""
        if self._samples is None or self._window != 1:  # an interval between two averages has all its steps
            return slice(None)
        return np.flatnonzero(self._samples >= self._samples.mean())

    @property
    def mesh(self) -> tuple[tuple[str, int], ...]:
        """The axes on which its ranks divided a model, and their degrees."""
        axes = self.summary.get("mesh", {})
        return tuple((axis, degree) for axis, degree in axes.items() if axis != "data" and degree > 1)

    @property
    def model_bytes(self) -> float:
        """Size of the weights."""
        return float(self.summary["num_weights"] * np.dtype(self.job.training.dtype).itemsize)

    def strategy(self, several_nodes: bool) -> Strategy:
        """Its strategy, here or on several nodes. Raises SettingsError if the cost model does not cover it.

        If the intervals between averages grow (parallel.sync_growth), it has their mean over the measured steps. Raises
        DataError if there was no average in these.
        """
        found = strategy_of(self.job, self.summary["gradient_sync"], several_nodes)
        if "pipeline" in dict(self.mesh):  # stages sum their gradients after their passes
            found = replace(found, overlaps=False)
        return found if self._window else replace(found, sync_every=self._mean_interval())

    @cached_property
    def case(self) -> Case:
        """The case. Raises SettingsError if the cost model does not cover it."""
        place = self.allocation
        return Case(self.strategy(place.num_nodes > 1), place, self.model_bytes, self.batch_per_rank, self.mesh)

    def measurement(self) -> Measurement:
        """Its measured times.

        Raises SettingsError for a strategy or a mesh that the cost model does not cover, and DataError if the run
        recorded no steps, or had ranks without work.
        """
        if self.trainer:
            raise SettingsError("it needs the settings of a job, which an unchanged script lacks")
        if self.is_own_loop:
            raise SettingsError("it needs the settings of a job, which a script with hpctrain.Run lacks")
        timed = self._timed()
        if not self.seconds:
            raise DataError(f"{self.run_dir.steps} is missing: the run was made by an older hpctrain")
        num_kept = len(self.seconds["compute"])
        rows = {name: _means(seconds[self._fitted_rows], self._window) for name, seconds in self.seconds.items()}
        length = len(rows["compute"])
        kept = np.linspace(0, length - 1, min(length, _MOST_SAMPLES)).astype(int)
        rows = {name: seconds[kept] for name, seconds in rows.items()}
        totals: np.ndarray = sum(rows.values(), np.zeros(1))
        return Measurement(
            self.case,
            totals.max(axis=1),
            rows["compute"] + rows["optimizer"],
            rows["communication"],
            np.zeros_like(rows["communication"]),
            rows["data"],
            min(self._window or num_kept, num_kept),
            timed,
        )

    def _timed(self) -> tuple[TimedRun, ...]:
        """The measured costs of its model, if ranks divided one.

        Raises SettingsError if they do not apply to larger worlds, or if nothing was timed.
        """
        if not self.mesh:
            return ()
        parallel, shared = self.job.parallel, " x ".join(f"{axis}({degree})" for axis, degree in self.mesh)
        elsewhere = "python -m hpctrain.plan forecasts its steps"
        if "experts" in dict(self.mesh):
            raise SettingsError(f"the cost model does not support {shared}: {elsewhere}")
        if growing := [axis for axis, degree in parallel.degrees.items() if axis != "data" and not degree]:
            raise SettingsError(f"with parallel.{growing[0]}=0, more ranks do not add replicas: set it to a number")
        if not self.summary.get("block_costs"):
            raise SettingsError("the model was not timed: set run.forecast=true")
        timed = TimedModel.from_json(self.summary["block_costs"])
        is_shared = self.summary["gradient_sync"].startswith("node_shared")
        return (TimedRun(parallel.model_dump_json(), is_shared, timed, self.job.training.accumulate),)

    @property
    def _window(self) -> int:
        """Number of steps averaged in one measured time: from one average of the ranks to the next.

        0: all steps together, because the intervals grow, or are not known.
        """
        if self.is_own_loop:
            return int(self.summary["strategy"] not in AVERAGE_NOW_AND_THEN)
        parallel = self.job.parallel
        if parallel.sync_growth > 1:
            return 0
        return parallel.sync_every if parallel.strategy in AVERAGE_NOW_AND_THEN else 1

    def _mean_interval(self) -> int:
        """Number of steps for each average of the whole model, among the steps with saved times."""
        parallel, num_kept = self.job.parallel, len(self.seconds.get("compute", ()))
        schedule = SyncSchedule(parallel.sync_every, parallel.sync_growth, parallel.fragments)
        averaged = [len(schedule.advance()) for _ in range(self.summary["steps"])][-num_kept or None :]
        if not sum(averaged):
            raise DataError(f"none of the last {num_kept} steps had an average of the ranks: run more steps")
        return max(1, round(len(averaged) * parallel.fragments / sum(averaged)))

    @property
    def epoch_ends(self) -> Mapping[str, Any]:
        """The summary of `EpochEnds`; empty for the runs of earlier versions."""
        return dict(self.summary.get("pauses", {}).get("epoch_ends", {}))

    @cached_property
    def _steady(self) -> Mapping[str, np.ndarray]:
        """`seconds` without the first quarter, in which batches come from buffers that the warm-up has filled."""
        return {name: self._of_steady_steps(seconds) for name, seconds in self.seconds.items()}

    @cached_property
    def _steady_rows(self) -> np.ndarray:
        """Negative indices into `seconds`, without the first quarter."""
        length = len(self.seconds["compute"])
        kept = length - length // 4
        period = self._window or length  # only the last step of a window communicates
        kept = kept // period * period or length
        if self._window == 1 and self._has_unequal_steps:
            # Whole epochs have as many short batches as a long run.
            period = steps_per_epoch(self.summary) or 1
            kept = kept // period * period or min(period, length)
        return np.arange(-kept, 0)

    @cached_property
    def _inner_rows(self) -> np.ndarray:
        """Those of `_steady_rows` that are neither the first nor the last step of an epoch."""
        first_rows = np.array(self.epoch_ends.get("rows", ()), int)
        last_rows = first_rows - 1
        if (epoch_length := steps_per_epoch(self.summary)) and self.summary["steps"] % epoch_length == 0:
            last_rows = np.append(last_rows, -1)
        return np.setdiff1d(self._steady_rows, [*first_rows, *last_rows])

    def _of_steady_steps(self, values: np.ndarray) -> np.ndarray:
        """Of the seconds or the samples of all saved steps, those whose mean is the step of a long run."""
        rows = self._steady_rows
        # The first step of an epoch is timed with the end of the last, and may have waited for new workers.
        is_first = np.isin(rows, self.epoch_ends.get("rows", ()))
        steady: np.ndarray = values[rows].astype(float)
        if self._window != 1 or is_first.all():
            return steady
        if not self._has_unequal_steps:
            return steady[~is_first]
        # Leaving it out would give the short last batch too much weight, so the mean inner step takes its place.
        if len(self._inner_rows):
            steady[is_first] = self._size_of_first_step * values[self._inner_rows].mean(axis=0)
        return steady

    @cached_property
    def _size_of_first_step(self) -> float:
        """The samples of an epoch's first step over those of an inner one. Only a batch sampler makes them differ."""
        first_rows = np.intersect1d(self._steady_rows, self.epoch_ends.get("rows", ()))
        if self._samples is None or not (len(first_rows) and self._samples[self._inner_rows].any()):
            return 1.0
        return float(self._samples[first_rows].mean() / self._samples[self._inner_rows].mean())

    def first_step_seconds(self) -> float | None:
        """The time that `step_seconds` counts for the first step of an epoch."""
        if self._window != 1 or not self._has_unequal_steps:
            return self.step_seconds()
        rows, size = self._inner_rows, self._size_of_first_step
        if not len(rows):
            rows = np.intersect1d(self._steady_rows, self.epoch_ends.get("rows", ()))
        if not len(rows):
            return self.step_seconds()
        return size * float(sum(self.seconds.values(), np.zeros(1))[rows].mean(axis=0).max())

    @property
    def has_parts(self) -> bool:
        """Whether its communication is told apart from computing."""
        return bool(self.seconds) and (not self.trainer or "profiled_steps" in self.summary)

    @cached_property
    def _parts(self) -> Mapping[str, np.ndarray]:
        """`_steady`. In an unchanged script, the time outside of the loader is divided as in its profiled steps."""
        if not (self.trainer and self.has_parts):
            return self._steady
        steps = self.summary["profiled_steps"]
        rest = self._steady["other"].mean(axis=0) + np.finfo(float).eps  # on a GPU, reading may be all
        usual = max(self._steady["other"].max(), np.median([step["seconds"] for step in steps]))
        steps = [step for step in steps if step["seconds"] <= _UNUSUAL * usual]
        slowdown = np.mean([step["seconds"] for step in steps]) / rest.mean()
        communication = np.array([step["communication"] for step in steps]) / slowdown
        communication /= np.maximum(1.0, communication.mean(axis=0) / rest)
        return {"data": self._steady["data"], "communication": communication, "compute": rest - communication}

    def step_seconds(self) -> float | None:
        """The mean step of the slowest rank after the warm-up; None if none was timed.

        Hours follow from the mean. The median misses a loader that is late for every fourth step.
        """
        summary = self.summary
        if summary["step_seconds"]["median"] is None:
            return None
        if self.seconds:
            return float(sum(self._steady.values(), np.zeros(1)).mean(axis=0).max())
        steady = summary["train_seconds"] - summary.get("warm_up_seconds", 0.0)
        return float(steady / (summary.get("timed_steps") or summary["steps"]))

    def slowest_rank(self) -> tuple[int, str, float] | None:
        """The rank with the most work of its own, its most unusual part, and the seconds by which a step of it exceeds
        that of a typical rank. None if ranks have unlike work, or are not timed.
        """
        if not self.has_parts or self.mesh or self.summary["world_size"] == 1:
            return None
        own = {name: seconds.mean(axis=0) for name, seconds in self._parts.items() if name != "communication"}
        order = np.argsort(sum(own.values(), np.zeros(1)))
        slowest, typical = int(order[-1]), order[(len(order) - 1) // 2]
        excess = {name: float(seconds[slowest] - seconds[typical]) for name, seconds in own.items()}
        return slowest, max(excess, key=excess.__getitem__), sum(excess.values())

    @property
    def device(self) -> str:
        """The name of rank 0's GPU, or else "CPUs"."""
        device = str(_read(self.run_dir.begin)["device"]).partition(", path")[0]
        if not device.startswith("cuda"):
            return "CPUs"
        return device.partition("(")[2].removesuffix(")") or "GPUs"

    def breakdown(self) -> Mapping[str, float]:
        """Seconds of a step by section and "waiting", mean over ranks and steps.

        If all ranks wait for each other, the communication time of the rank that waits least is the transfer time, and
        the excess of other ranks is waiting. Otherwise the two cannot be separated, and waiting is 0.
        """
        if not self.seconds:
            return {**self.summary["breakdown_seconds"], "waiting": 0.0}
        parts = {name: max(0.0, float(seconds.mean())) for name, seconds in self._parts.items()}
        waiting = 0.0
        parallel = self.job.parallel
        is_synchronous = STRATEGY_FACTS[parallel.strategy].is_exact and parallel.consistency == "synchronous"
        if self.is_own_loop or is_synchronous:  # ranks meet in each run.step
            communication = self._parts["communication"]
            waiting = float((communication - communication.min(axis=1, keepdims=True)).mean())
        return {**parts, "communication": parts["communication"] - waiting, "waiting": waiting}


def merged(measurements: list[Measurement]) -> list[Measurement]:
    """One measurement for each case, with the samples of all repeats, so that validation leaves out whole cases."""
    by_case: dict[Case, list[Measurement]] = {}
    for measurement in measurements:
        by_case.setdefault(measurement.case, []).append(measurement)
    parts = ("step_seconds", "compute", "communication", "waiting", "data")
    return [
        replace(
            runs[0],
            **{part: _joined(runs, part) for part in parts},
            timed=tuple(its for run in runs for its in run.timed),
        )
        for runs in by_case.values()
    ]


def _joined(runs: list[Measurement], part: str) -> Any:
    """The samples of all runs, joined."""
    return np.concatenate([getattr(run, part) for run in runs])


def _means(seconds: np.ndarray, steps: int) -> np.ndarray:
    """Means over this number of steps, (samples, ranks); over all steps for 0, or if there are fewer."""
    steps = min(steps or len(seconds), len(seconds))
    whole = len(seconds) // steps * steps
    means: np.ndarray = seconds[len(seconds) - whole :].reshape(-1, steps, seconds.shape[1]).mean(axis=1)
    return means


def _read(path: Any) -> dict[str, Any]:
    """Raises DataError."""
    try:
        content: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise DataError(f"{path} cannot be read: {error}") from None
    return content
