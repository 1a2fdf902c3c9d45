"""Step timer: how the time of a step is spent."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from math import nan
from typing import Any

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.comm.trace_json import Trace
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.data.prefetch import THREAD_NAME
from hpctrain.launch.cores import RunQueue
from hpctrain.run.gpu import Gpu
from hpctrain.run.timing.gpu_clock import GpuClock
from hpctrain.run.timing.pass_log import PassLog

SECTIONS = ("compute", "communication", "optimizer", "data", "other")
_HELPERS = {"compute": "", "data": THREAD_NAME}  # where delays are counted, and the thread that this one waits for


class StepTimer:
    """Divides the wall time of each step into sections that add up to the whole.

    Communication happens inside other sections (an optimizer step averages gradients first), so its seconds are taken
    from the group's own count and subtracted from the enclosing section. With a GPU, the wall time is divided as the
    GPU has spent it.

    Attributes:
        passes: the same time, by pass and micro-batch.
        run_queue: if set, `delayed_seconds` are counted.
        delayed_seconds: total time in "compute" and in "data" in which this thread, or the one that reads the data, was
            ready to run but had no core.
        learning_rate: in the last step of the first optimizer that is timed by `timing_steps_of`; see `as_scalar`.
    """

    def __init__(self, traffic: TrafficCounter, trace: Trace | None = None) -> None:
        """`traffic` counts communication; every section is also added to `trace`, if there is one."""
        self._traffic = traffic
        self._trace = trace
        if trace is not None:
            traffic.on_timed = partial(trace.add, "communication")
        self.passes = PassLog(traffic, trace)
        self.run_queue: RunQueue | None = None
        self.delayed_seconds = dict.fromkeys(_HELPERS, 0.0)
        self.learning_rate: Any = nan
        self.num_restarts = 0
        self._gpu_clock: GpuClock | None = None
        self.optimizers: list[Any] = []
        self.num_updates = 0  # of these, in this start
        self._section = "other"
        self._delayed_before = 0.0  # by `run_queue`, when the section began
        self._begin_step()

    @contextmanager
    def following(self, gpu: Gpu) -> Iterator[None]:
        """Context in which sections and passes are those of this GPU."""
        before = self._traffic.device_wait
        self._gpu_clock = self.passes.gpu_clock = GpuClock(gpu, self._traffic)
        self._traffic.device_wait = partial(self._gpu_clock.section, "communication")
        try:
            yield
        finally:
            self._traffic.device_wait = before
            self._gpu_clock = self.passes.gpu_clock = None

    def restart(self) -> float:
        """The time since the last step does not belong to the next one. Returns its seconds."""
        seconds = time.perf_counter() - self._start
        self.num_restarts += 1
        if self._gpu_clock:
            self._gpu_clock.restart()
        self._begin_step()
        return seconds

    def _begin_step(self) -> None:
        self._start = self._section_start = time.perf_counter()
        self._communicated = self._traffic.seconds  # when the section began
        self._seconds = dict.fromkeys(SECTIONS, 0.0)

    def switch(self, name: str) -> str:
        """Count the time from now on as `name`, without the part that is communication. Returns the section so far."""
        if self._gpu_clock:
            self._gpu_clock.switch(name)
        ended, now, communicated = self._section, time.perf_counter(), self._traffic.seconds
        elapsed, communication = now - self._section_start, communicated - self._communicated
        self._seconds["communication"] += communication
        if ended != "other":
            self._seconds[ended] += elapsed - communication
            if self._trace is not None:
                self._trace.add(ended, self._section_start, elapsed)
        if self.run_queue:
            self._count_delay(self.run_queue, ended, name, elapsed - communication)
        self._section, self._section_start, self._communicated = name, now, communicated
        return ended

    def _count_delay(self, run_queue: RunQueue, ended: str, begun: str, most: float) -> None:
        if ended in _HELPERS:
            delayed = run_queue.seconds(_HELPERS[ended]) - self._delayed_before
            self.delayed_seconds[ended] += max(0.0, min(delayed, most))
        if begun in _HELPERS:
            self._delayed_before = run_queue.seconds(_HELPERS[begun])

    @contextmanager
    def section(self, name: str) -> Iterator[None]:
        """`switch` for a block."""
        outer = self.switch(name)
        try:
            yield
        finally:
            self.switch(outer)

    @contextmanager
    def timing_steps_of(self, optimizer: Any) -> Iterator[None]:
        """Context in which the steps of an optimizer count as "optimizer"."""
        self.optimizers.append(optimizer)

        def begin(*_: object) -> None:
            self.switch("optimizer")
            self.num_updates += 1
            if optimizer is self.optimizers[0]:
                is_of_torch = hasattr(optimizer, "param_groups")
                rate = optimizer.param_groups[0].get("lr") if is_of_torch else optimizer.lr
                if rate is not None and not callable(rate):  # else the optimizer chooses it
                    self.learning_rate = as_scalar(rate) * 1  # a copy: schedulers change a tensor in place

        def end(*_: object) -> None:
            self.switch("other")

        with ExitStack() as hooks:
            hooks.callback(optimizer.register_step_pre_hook(begin).remove)
            hooks.callback(optimizer.register_step_post_hook(end).remove)
            yield

    def end_step(self) -> dict[str, float]:
        """Seconds of each section since the last step ended; "other" is the time outside all sections."""
        self.switch("other")
        seconds = self._seconds
        seconds["other"] = max(0.0, self._section_start - self._start - sum(seconds.values()))
        if self._gpu_clock:
            whole, shares = sum(seconds.values()), self._gpu_clock.shares()
            seconds = {name: whole * shares.get(name, 0.0) for name in SECTIONS}
        self._begin_step()
        return seconds
