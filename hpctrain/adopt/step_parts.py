"""`StepParts`: profiles a few steps of an unchanged script in a study, to find how long they communicate.

Each rank measures how long collectives run while nothing computes, so ranks need no common clock.
"""

from __future__ import annotations

import json
import sys
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from hpctrain.run.run_state import RunState
from hpctrain.run.usage.trace_steps import END_OF_STEP, steps_of

if TYPE_CHECKING:
    from hpctrain.run.usage.torch_profiler import GuestProfiler

_MOST_STEPS = 5  # that count; one more comes first, in which ranks wait for each other's profilers to start
_EARLY_STEPS = range(5, 9)


class StepParts:
    """Each rank reduces its own trace. Only `summary` communicates, because ranks need not make the same steps."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._wanted: set[int] = set()
        self._on_gpu = False
        self._profiler: GuestProfiler | None = None
        self._reading: dict[int, float] = {}
        self._found: dict[int, tuple[float, float]] = {}

    def choose_steps(self, last: int, *, may_end_sooner: bool, on_gpu: bool) -> None:
        """They end with step `last`, which is 0 if it is not known, and are at most a third of the run."""
        self._on_gpu = on_gpu
        number = min(_MOST_STEPS + 1, last // 3)
        if number > 1:
            self._wanted.update(range(last - number + 1, last + 1))
        # A GPU launches kernels more slowly once it has been profiled, so there early steps are the last resort.
        if not last or (may_end_sooner and not on_gpu and last >= 3 * _EARLY_STEPS.stop):
            self._wanted.update(_EARLY_STEPS)

    def after_step(self, reading_seconds: float) -> None:
        """The run has recorded a step."""
        run, step = self._run, self._run.num_steps
        # In the step after a profile, ranks wait for those that still read their trace.
        run.statistics.is_disturbed = step in self._wanted or step + 1 in self._wanted
        if not run.statistics.is_disturbed:
            return
        if self._profiler:
            self._profiler.mark(f"{END_OF_STEP}{step}")
            self._reading[step] = reading_seconds
        if step + 1 not in self._wanted:
            self.close()
        elif not self._profiler:
            from hpctrain.run.usage.torch_profiler import GuestProfiler

            self._profiler = GuestProfiler(with_gpu=self._on_gpu)
        run.timer.restart()

    def communicating(self) -> AbstractContextManager[Any]:
        """Context of an exchange that torch does not see, in which a rank may wait for a slow one."""
        return sys.modules["torch"].profiler.record_function("hpctrain:votes") if self._profiler else nullcontext()

    def close(self) -> None:
        """Stop the profiler, and read its trace. Without room for that, the study says that steps are not split."""
        profiler, self._profiler = self._profiler, None
        if profiler and profiler.profile:
            with suppress(OSError, ValueError), TemporaryDirectory() as folder:
                path = Path(folder, "trace.json")
                profiler.write(path, self._run.world.rank)
                events = json.loads(path.read_text(encoding="utf-8", errors="replace"))["traceEvents"]
                for step, (seconds, exposed) in steps_of(events, on_gpu=self._on_gpu).items():
                    self._found[step] = max(seconds - self._reading[step], exposed), exposed
            profiler.stop()

    def summary(self) -> dict[str, Any]:
        """On rank 0, the entry of summary.json for the last steps that every rank has profiled. All ranks."""
        self.close()
        ranks = self._run.world.comm.gather_objects(self._found, root=0)
        steps = [
            {
                "step": step,
                "seconds": fmean(found[step][0] for found in ranks),
                "communication": [found[step][1] for found in ranks],
            }
            for step in self._found
            if ranks and all(step in found for found in ranks)
        ]
        return {"profiled_steps": steps[-_MOST_STEPS:]} if steps else {}
