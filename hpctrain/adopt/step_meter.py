"""`StepMeter`: times the steps of an unchanged script, and the wait for its loader in them."""

from __future__ import annotations

import sys
import time
from collections import deque
from typing import Any

from hpctrain.run.device import describe_device
from hpctrain.run.gpu import Gpu, TorchGpu
from hpctrain.run.run_state import RunState

_AWAITED_STEPS = 4  # so that a step after the warm-up is timed before the host runs ahead


class StepMeter:
    """Each rank has one.

    Attributes:
        passes: the samples of each forward pass in a step of a plain script on this rank, if they were counted.
        earlier_steps: which the optimizer had made before this start.
        planned_steps: of the whole training, if a trainer states them.
    """

    def __init__(self, run: RunState) -> None:
        self._run = run
        self.passes: list[int] = []
        self.earlier_steps = 0
        self.planned_steps = 0
        self.device = "cpu"
        self.gpu: Gpu | None = None
        self._backend = ""
        self._batch_size = 0
        self._num_steps = 0
        self._num_restarts = 0
        self._seconds = self._data_seconds = 0.0
        self._last_event: Any = None
        self._queued: deque[tuple[Any, Any]] = deque()  # the events around steps that are not yet timed

    def find_hardware(self) -> None:
        """Look up the script's backend and GPU, when it begins to train."""
        torch = sys.modules.get("torch")
        if torch and torch.distributed.is_available() and torch.distributed.is_initialized():
            by_device = torch.distributed.get_backend_config().split(",")  # such as "cpu:gloo,cuda:nccl"
            self._backend = ", ".join(sorted({entry.rpartition(":")[2] for entry in by_device}))
        if torch and torch.cuda.is_initialized():
            # A script need not make its GPU the current one.
            number = max(range(torch.cuda.device_count()), key=torch.cuda.memory_reserved)
            if torch.cuda.memory_reserved(number):
                self.gpu = TorchGpu(number)
                self.device = describe_device(f"cuda:{number}")

    def end_step(self, samples: int) -> dict[str, float]:
        """Returns the seconds of the step, as "data" and "other". `samples` are those of all ranks, or 0."""
        self._num_steps += 1
        self._batch_size = max(self._batch_size, samples)
        if self.gpu and not sys.modules["torch"].cuda.is_current_stream_capturing():
            seconds = self._seconds_on(self.gpu)
        else:
            seconds = self._seconds_on_host()
        data = min(self._data_seconds, seconds)  # a GPU may still work while its host waits
        return {"data": data, "other": seconds - data}

    def _seconds_on_host(self) -> float:
        sections = self._run.timer.end_step()
        self._data_seconds = sections["data"]
        return sum(sections.values())

    def _seconds_on(self, gpu: Gpu) -> float:
        """The host only queues work. To avoid waiting, a step gets the time of an earlier one that the GPU has done."""
        event = gpu.record(gpu.stream())
        while self._num_steps <= _AWAITED_STEPS and not gpu.has_reached(event):
            time.sleep(0)
        on_host = self._seconds_on_host()
        if self._num_steps <= _AWAITED_STEPS:
            self._seconds = on_host
        elif self._num_restarts == self._run.timer.num_restarts:  # else an evaluation or a save lies between the events
            self._queued.append((self._last_event, event))
        self._last_event = event
        self._num_restarts = self._run.timer.num_restarts
        if self._queued and gpu.has_reached(self._queued[0][1]):
            self._seconds = gpu.seconds(*self._queued.popleft())
        return self._seconds

    def summary(self) -> dict[str, Any]:
        """The entries of summary.json that differ from those of other runs. All ranks."""
        counted = sum(self._run.world.comm.gather_objects(sum(self.passes)))
        entries = {
            "batch_size": self._batch_size or counted,
            "backend": self._backend,
            "earlier_steps": self.earlier_steps,
            "planned_steps": self.planned_steps,
            "timed_steps": self._num_steps,
            "breakdown_seconds": {},
            "bytes_sent": [],
        }
        if not self._run.trainer:  # only a study shows the guess, since it can be corrected there
            entries |= {"samples_of_passes": self.passes, "samples_per_second": 0.0}
        return entries
