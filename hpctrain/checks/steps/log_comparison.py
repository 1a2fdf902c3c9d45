"""`LogComparison`: warns if a result that should be that of all samples differs between ranks.

Any rank may log or compute one alone, so the values are kept until all ranks meet.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isclose, isnan

from hpctrain.base.notes import warning
from hpctrain.run.run_state import RunState

_MOST_STEPS = 8  # that are kept for each name: the first ones, and the last
_ROUNDING = 1e-5

OF_LOG = (
    "run.log() got different values of {name} {values}, and records that of rank 0: combine the samples of all ranks "
    "with run.mean(), run.sum() or run.gather(), or log it only on rank 0"
)
OF_METRIC = (
    "the torchmetrics metric {name} has given the value of one rank's samples, because it was updated outside of a "
    "loop over run.loader: update it in that loop, or with the results of run.gather()"
)


class LogComparison:
    """It warns once for each name."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        # By message, name and step: the number of calls, and the last value.
        self._logged: dict[tuple[str, str], dict[int, tuple[int, float]]] = {}
        self._warned: set[tuple[str, str]] = set()

    def add(self, values: Mapping[str, float], message: str) -> None:
        """Keep the values of a call, and the message for a difference. Any rank."""
        step = self._run.num_steps
        for name, value in values.items():
            by_step = self._logged.setdefault((message, name), {})
            num_calls, _ = by_step.pop(step, (0, value))
            if len(by_step) == _MOST_STEPS:
                by_step.popitem()
            by_step[step] = num_calls + 1, value

    def compare(self) -> None:
        """Compare what was logged since the last call. All ranks."""
        world = self._run.world
        of_first = world.comm.gather_objects({} if world.rank else self._logged)[0]
        differences = {}
        for key in of_first.keys() - self._warned:
            for step, (num_calls, value) in self._logged.get(key, {}).items():
                calls_of_first, recorded = of_first[key].get(step, (0, value))
                is_same = isclose(value, recorded, rel_tol=_ROUNDING) or (isnan(value) and isnan(recorded))
                if num_calls == calls_of_first and not is_same:
                    differences[key] = f"at step {step}, {recorded:.6g} on rank 0 and {value:.6g} on rank {world.rank}"
        self._logged = {}
        if not of_first:
            return
        for of_rank in world.comm.gather_objects(differences):
            for key in sorted(of_rank.keys() - self._warned):
                self._warned.add(key)
                if world.rank == 0:
                    message, name = key
                    self._run.warn(warning("value-of-one-rank", message.format(name=name, values=of_rank[key])))
