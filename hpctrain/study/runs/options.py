"""Options of a study, as values."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.launch.user_script import UserScript
from hpctrain.study.forecast import LARGEST_WORLD, Scaling
from hpctrain.study.runs.variants import Settings


@dataclass(frozen=True)
class ForecastOptions:
    """Options of the forecasts from the runs.

    Attributes:
        modes: strong, weak or both; none: no forecast.
        link: between nodes, in the notation of `costs.links.link_of`; "": the measured one.
        ranks_per_node: 0: as in the largest run.
        largest: largest world size.
    """

    modes: tuple[Scaling, ...] = ()
    link: str = ""
    ranks_per_node: int = 0
    largest: int = LARGEST_WORLD


@dataclass(frozen=True)
class RequestOptions:
    """The options of `study request`; 0, None or empty: as in the study.

    Attributes:
        nodes: of the "smallest", "typical" and "largest" job, as far as they are given.
        runs: of each of these, or one number for all.
        margin: in percent.
        hours_per_job: the time limit of the centre.
    """

    nodes: Mapping[str, int]
    runs: tuple[int, ...]
    steps: int
    margin: int
    hours_per_job: int
    mode: Scaling | None
    variant: str
    link: str
    ranks_per_node: int
    cores_per_node: int
    gpus_per_node: int
    samples: int = 0
    epochs: int = 0
    samples_per_epoch: int = 0


@dataclass(frozen=True)
class StudyOptions:
    """The runs of a study.

    Attributes:
        job: path of the job file; "": the default job of the package.
        overrides: settings of all runs.
        ranks: world sizes, ascending.
        modes, repeats, variants: every combination of these with `ranks` is a run.
        out: the directory of the study.
        target: e.g. "accuracy=0.95"; "": none.
        steps: of each run; 0: as in the job.
        ranks_per_node: 0: all ranks are on one node.
        launcher: shell command that starts {ranks} ranks on {nodes} nodes; "": the launcher found on this machine.
        forecast: options of the forecasts.
        command: the command line of the study.
        script: in place of a job.
        samples_per_rank, samples_per_step: in a step of an unchanged script, on a rank or on all; 0: as measured.
    """

    job: str
    overrides: Settings
    ranks: tuple[int, ...]
    modes: tuple[Scaling, ...]
    repeats: int
    variants: tuple[Settings, ...]
    out: Path
    target: str = ""
    steps: int = 0
    ranks_per_node: int = 0
    launcher: str = ""
    forecast: ForecastOptions = ForecastOptions()
    command: str = ""
    script: UserScript | None = None
    samples_per_rank: int = 0
    samples_per_step: int = 0

    def load_job(self, more: Settings = ()) -> Job:
        """The job with `more` settings; of a script only those that are given. Raises SettingsError."""
        settings = [*self.overrides, *more]
        return self.script.partial_job(settings) if self.script else load_job(self.job or None, settings)
