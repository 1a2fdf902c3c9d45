"""`MeasuredRuns`: the completed runs of a study, and those of them that the cost model can be fitted to."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import DataError, InputError
from hpctrain.study.measurement import Measurement
from hpctrain.study.runs.finished import FinishedRun, merged
from hpctrain.study.runs.read import finished_run
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan


@dataclass(frozen=True)
class MeasuredRuns:
    """All completed runs, with their plans. An imported study has none."""

    finished: tuple[tuple[PlannedRun, FinishedRun], ...]

    @classmethod
    def of(cls, plan: StudyPlan, out: Path) -> MeasuredRuns:
        """The runs in the study's directory."""
        runs = ((planned, finished_run(plan, planned, out)) for planned in plan.runs)
        return cls(tuple((planned, run) for planned, run in runs if run is not None))

    def with_ranks(self, sizes: Collection[int]) -> MeasuredRuns:
        """Only the runs of these sizes."""
        return MeasuredRuns(tuple((planned, run) for planned, run in self.finished if planned.ranks in sizes))

    def of_variant(self, variant: str) -> list[tuple[PlannedRun, FinishedRun]]:
        """The completed runs of a variant."""
        return [(planned, run) for planned, run in self.finished if planned.variant == variant]

    def measurements(self, variant: str) -> tuple[list[Measurement], list[str]]:
        """One for each case, and sentences on the runs that are left out. Raises DataError if all are."""
        measurements, problems = [], []
        for planned, run in self.of_variant(variant):
            try:
                measurements.append(run.measurement())
            except (InputError, KeyError, ValueError) as problem:
                problems.append((planned, problem))
        if not measurements:
            raise DataError(str(problems[0][1]) if problems else "imported timings lack the parts of a step")
        if len({run.case.mesh for run in measurements}) > 1:
            raise DataError("the meshes of the runs differ")
        return merged(measurements), [f"One run ({planned}) is not fitted: {problem}." for planned, problem in problems]
