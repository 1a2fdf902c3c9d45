"""What a contender's process does between its steps: it waits for its turn, measures, and answers."""

from __future__ import annotations

import cProfile
import json
import math
import os
import pstats
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import torch

WARM_UP_STEPS, STEPS_BEFORE_A_TURN, PROFILED_STEPS = 6, 3, 4
TURN_SECONDS, FEWEST_STEPS = 0.25, 4
WAITS = "cudaStreamSynchronize", "cudaEventSynchronize", "cudaMemcpy"


class Turns:
    """A contender calls this before each step. The process ends after its last answer.

    Attributes:
        save: writes the weights and the optimizer's state to the disk, if that is measured for this contender.
        facts: go into the last answer.
    """

    def __init__(self, answers: int, *, compiles: bool, uses_cupy: bool) -> None:
        self.save: Callable[[], object] | None = None
        self.facts: dict[str, float] = {}
        self._answers = os.fdopen(answers, "w", buffering=1)
        self._uses_cupy = uses_cupy
        self._steps = self._plan(compiles)

    def __call__(self) -> None:
        next(self._steps)

    def _plan(self, compiles: bool) -> Iterator[None]:
        """Yields for each step. All contenders compile at once; the others would not fit into the GPU together."""
        if compiles:
            yield from self._run(WARM_UP_STEPS)
        self._answer({})
        order = sys.stdin.readline()
        if not compiles and order:
            yield from self._run(WARM_UP_STEPS)
        torch.cuda.reset_peak_memory_stats()
        num_steps = 0
        while order == "time\n":
            yield from self._run(STEPS_BEFORE_A_TURN)
            if not num_steps:
                num_steps = max(FEWEST_STEPS, math.ceil(TURN_SECONDS / (yield from self._run(FEWEST_STEPS))))
            self._answer({"step": (yield from self._run(num_steps))})
            order = sys.stdin.readline()
        if order:
            yield from self._look(num_steps)
            self._answer(self.facts)
        os._exit(0)

    def _run(self, num_steps: int) -> Iterator[None]:
        """Return the seconds of a step."""
        self._wait()
        began = time.perf_counter()
        yield from [None] * num_steps
        self._wait()
        return (time.perf_counter() - began) / num_steps

    def _look(self, num_steps: int) -> Iterator[None]:
        """Find the peak of memory, the kernels of a step, and the time of a save. The profiles go to the log."""
        yield from self._run(STEPS_BEFORE_A_TURN)
        if self._uses_cupy:
            self.facts["peak"] = sys.modules["cupy"].get_default_memory_pool().total_bytes()
        elif not self.facts.get("peak"):
            self.facts["peak"] = torch.cuda.max_memory_allocated()
        with cProfile.Profile() as host:
            yield from self._run(num_steps)
        print(f"the host in {num_steps} steps")
        pstats.Stats(host).strip_dirs().sort_stats("cumulative").print_stats(70)

        with torch.profiler.profile(activities=torch.profiler.supported_activities()) as profile:
            yield from self._run(PROFILED_STEPS)
        events = profile.key_averages()
        kernels = [event for event in events if event.device_type.name == "CUDA" and not event.is_user_annotation]
        self.facts["kernels"] = sum(event.device_time_total for event in kernels) / 1e6 / PROFILED_STEPS
        self.facts["launches"] = sum(event.count for event in kernels) / PROFILED_STEPS
        self.facts["waits"] = sum(event.count for event in events if event.key in WAITS) / PROFILED_STEPS
        for event in sorted(kernels, key=lambda event: -event.device_time_total)[:30]:
            milliseconds, count = event.device_time_total / 1e3 / PROFILED_STEPS, event.count / PROFILED_STEPS
            print(f"{milliseconds:8.3f} ms {count:5.0f} x {event.key[:200]}")

        if self.save:
            began = time.perf_counter()
            self.save()
            self.facts["save"] = time.perf_counter() - began

    def _wait(self) -> None:
        if self._uses_cupy:
            sys.modules["cupy"].cuda.Device().synchronize()
        else:
            torch.cuda.synchronize()

    def _answer(self, values: dict[str, float]) -> None:
        """Leaves the free memory of the GPU to the next contender."""
        if self._uses_cupy:
            sys.modules["cupy"].get_default_memory_pool().free_all_blocks()
        torch.cuda.empty_cache()
        sys.stdout.flush()
        self._answers.write(json.dumps(values) + "\n")


def save_with_torch(state: object, folder: Path) -> None:
    """Until it is on the disk, as a job's checkpoint is."""
    with (folder / "state.pt").open("wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
