"""`Profile`: writes torch's trace of the steps of run.profile. It never communicates."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from hpctrain.base.notes import named_note
from hpctrain.run.reporters.reporter import EndedStep
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.service import Service
from hpctrain.run.usage.trace_steps import END_OF_STEP

if TYPE_CHECKING:
    from hpctrain.run.usage.torch_profiler import GuestProfiler


class Profile(Service):
    """A start that makes only some of the steps writes these."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._wanted = run.settings.run.profiled_steps
        self._folder = run.run_dir.profile.absolute()  # a script may change its directory
        self._profiler: GuestProfiler | None = None
        self._steps: list[int] = []

    def before_steps(self) -> None:
        """See `Service`."""
        checkpoint = self._run.checkpoint
        self._prepare(checkpoint.step + 1 if checkpoint else 1)

    def after_step(self, ended: EndedStep, snapshots: Callable[[], Snapshots]) -> None:
        """See `Service`."""
        if self._profiler:
            self._profiler.mark(f"{END_OF_STEP}{ended.step}")
            self._steps.append(ended.step)
        self._prepare(ended.step + 1)

    def _prepare(self, step: int) -> None:
        if step not in self._wanted:
            self.close()
        elif not self._profiler and "torch" in sys.modules:
            from hpctrain.run.usage.torch_profiler import GuestProfiler

            self._profiler = GuestProfiler(with_gpu=self._run.is_adopted or self._run.settings.run.device != "cpu")
            self._run.timer.restart()

    def summary_of_times(self) -> dict[str, Any]:
        """It has no entries, but its note must come before the summary."""
        self.close()
        if "torch" not in sys.modules:
            self._note("no trace is written, because the script does not use torch: use run.trace=true")
        elif not self._steps:
            self._note("no trace is written, because this start has made none of these steps")
        return {}

    def close(self) -> None:
        """Write the trace, also after a failure."""
        profiler, self._profiler = self._profiler, None
        if profiler and self._steps:
            self._note(self._write(profiler))
            self._run.timer.restart()
        elif profiler:
            profiler.stop()

    def _write(self, profiler: GuestProfiler) -> str:
        if not profiler.profile:
            return "no trace is written, because another profiler ran in these steps, and torch allows only one"
        rank = self._run.world.rank
        try:
            profiler.write(self._folder / f"rank-{rank}.json", rank)
        except OSError as error:
            return f"{self._folder} cannot be written: {error.strerror}"
        return f"the traces of steps {self._steps[0]} to {self._steps[-1]} are in {self._folder}"

    def _note(self, text: str) -> None:
        self._run.note(named_note("profile", f"run.profile={self._run.settings.run.profile}: {text}"))
