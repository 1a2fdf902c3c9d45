"""`StepParts`: profiles a few steps of an unchanged script in a study, to find how long they communicate.

Each rank measures how long collectives run while nothing computes, so ranks need no common clock. If they send
no tensors, samples of their weights tell ranks that train apart from those that use local SGD or Horovod.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from hpctrain.run.run_state import RunState
from hpctrain.run.usage.trace_steps import END_OF_STEP, has_tensor_messages, steps_of

if TYPE_CHECKING:
    from hpctrain.run.usage.torch_profiler import GuestProfiler

_MOST_STEPS = 5  # that count; one more comes first, in which ranks wait for each other's profilers to start
_EARLY_STEPS = range(5, 9)
_MOST_SAMPLES = 2000
_SAMPLED_ELEMENTS = 16


class StepParts:
    """Each rank reduces its own trace. Only `summary` communicates, because ranks need not make the same steps."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self.sees_messages = True  # a profile does not show those that the script sends through hpctrain
        self._wanted: set[int] = set()
        self._on_gpu = False
        self._profiler: GuestProfiler | None = None
        self._reading: dict[int, float] = {}
        self._found: dict[int, tuple[float, float]] = {}
        self._has_messages = False
        self._weight_samples: list[Any] = []  # they stay on the device, so that no step waits for it

    def choose_steps(self, last: int, *, may_end_sooner: bool, on_gpu: bool) -> None:
        """They end with step `last`, which is 0 if it is not known, and are at most a third of the run."""
        if not self.sees_messages:
            return
        self._on_gpu = on_gpu
        number = min(_MOST_STEPS + 1, last // 3)
        if number > 1:
            self._wanted.update(range(last - number + 1, last + 1))
        # A GPU launches kernels more slowly once it has been profiled, so there early steps are the last resort.
        if not last or (may_end_sooner and not on_gpu and last >= 3 * _EARLY_STEPS.stop):
            self._wanted.update(_EARLY_STEPS)

    def before_update(self, optimizer: Any) -> None:
        """Keep a few elements of the first and the last trained weight, of which one may be personal to a rank.

        At this moment, local SGD has made its average.
        """
        if not self._wanted or len(self._weight_samples) == _MOST_SAMPLES:
            return
        weights = [weight for group in optimizer.param_groups for weight in group["params"] if weight.grad is not None]
        ends = weights[:1] + weights[-1:]
        # Subclasses, such as DTensor, are parts of a weight, and may communicate when they are read.
        if ends and all(type(weight) is sys.modules["torch"].nn.Parameter and not weight.is_sparse for weight in ends):
            self._weight_samples += [weight.detach().flatten()[:_SAMPLED_ELEMENTS].clone() for weight in ends]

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

            self._profiler = GuestProfiler(with_shapes=not self._on_gpu, with_gpu=self._on_gpu)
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
                self._has_messages |= has_tensor_messages(events)
                for step, (seconds, exposed) in steps_of(events, on_gpu=self._on_gpu).items():
                    self._found[step] = max(seconds - self._reading[step], exposed), exposed
            profiler.stop()

    def summary(self) -> dict[str, Any]:
        """On rank 0, the entries of summary.json for the last steps that every rank has profiled. All ranks."""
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
        digests = [hash(tuple(sample.tolist())) for sample in self._weight_samples]
        num_weights = self._run.info.num_weights if self._run.info else 0
        facts = self._run.world.comm.gather_objects((self._has_messages, num_weights, digests), root=0)
        if not steps:
            return {}
        entries: dict[str, Any] = {"profiled_steps": steps[-_MOST_STEPS:]}
        has_messages, sizes, digests_of_ranks = zip(*facts, strict=True)
        if len(facts) > 1 and not any(has_messages) and len(set(sizes)) == 1 and all(digests_of_ranks):
            first, last = (_compare_weights([digests[end::2] for digests in digests_of_ranks]) for end in (0, 1))
            entries["weights_without_messages"] = first if first == last else "averaged"
        return entries


def _compare_weights(digests_of_ranks: Sequence[Sequence[int]]) -> str:
    """Ranks may start from equal weights, so only those that become equal again count as "averaged"."""
    are_equal = [len(set(digests)) == 1 for digests in zip(*digests_of_ranks, strict=False)]
    if all(are_equal):
        return "equal"
    return "averaged" if any(are_equal[are_equal.index(False) :]) else "different"
