"""The plan of a study: every run with its settings, kept as study.json in the directory.

    DIR/study.json      the plan
    DIR/results.csv     a row for each run
    DIR/runs/<run>/     its run directory
    DIR/logs/<run>.log  its output
    DIR/slurm.json      the Slurm jobs, if it was submitted

Strong scaling keeps training.batch_size, which all ranks share. Weak scaling keeps training.batch_per_rank; if the job
does not set it, each rank has training.batch_size samples. Ranks that hold parts of one model count as one of these.
The repeats of a run differ in run.seed.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import write_json
from hpctrain.costs.strategy import AVERAGE_NOW_AND_THEN
from hpctrain.costs.traffic import Allocation
from hpctrain.errors import DataError, HpctrainError, MeshError, SettingsError
from hpctrain.job.load import load_job
from hpctrain.job.settings import Job
from hpctrain.launch.user_script import UserScript
from hpctrain.layout.mesh import Mesh
from hpctrain.migrations.study import FORMAT, READ_FORMATS, in_lowest_format, migrated
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.study.forecast import Scaling
from hpctrain.study.runs.options import ForecastOptions, StudyOptions
from hpctrain.study.runs.target import Target
from hpctrain.study.runs.timings import Timing
from hpctrain.study.runs.variants import Settings, folder_of, name_of

_NO_AUTOMATIC_SAVES = "checkpoint.automatic=false"  # their thread would slow the steps that are timed
_COUNT_FLOPS = "run.count_flops=true"

STUDY = "study.json"
OTHER_PYTHON = "env "
"""Before the Python that a site profile names. An absolute path by itself stands for whichever continues the study."""


@dataclass(frozen=True)
class PlannedRun:
    """One run; see `results.Run` for what has the same name there.

    Attributes:
        settings: all overrides of the job except run.dir.
        batch_size: 0 for a script, whose run reports it.
        max_steps: training.max_steps of the job itself; the runs of a study may do fewer.
    """

    variant: str
    mode: Scaling
    ranks: int
    nodes: int
    repeat: int
    batch_size: int
    settings: Settings
    directory: str
    max_steps: int = 0

    def run_dir(self, out: Path) -> RunDir:
        """The directory of this run in the study's directory."""
        return RunDir(out / self.directory)

    def log(self, out: Path) -> Path:
        """The file with the output of the run."""
        return out / "logs" / f"{Path(self.directory).name}.log"

    def __str__(self) -> str:
        words = [f"{self.ranks} rank{'s' if self.ranks > 1 else ''}", self.mode.value, *filter(None, [self.variant])]
        return f"{', '.join(words)}, repeat {self.repeat + 1}"


@dataclass(frozen=True)
class StudyPlan:
    """All runs of a study.

    Attributes:
        name: of the job.
        job, ranks_per_node, launcher, target, forecast, command: as in `StudyOptions`.
        python: that trains, a word of shell.
        folder: the working directory, which paths of the job are relative to.
        runs: in the order of variant, mode, ranks, repeat.
        script: the arguments of Python that run a user's script; empty for a job.
        rank_words: those that a rank gets in their place, for an unchanged script; else empty.
        samples_per_rank, samples_per_step: as in `StudyOptions`.
        timings: those of an imported study, which has no runs.
    """

    name: str
    job: str
    ranks_per_node: int
    launcher: str
    python: str
    folder: str
    target: str
    forecast: ForecastOptions
    command: str
    runs: tuple[PlannedRun, ...]
    script: tuple[str, ...] = ()
    rank_words: tuple[str, ...] = ()
    samples_per_rank: int = 0
    samples_per_step: int = 0
    timings: tuple[Timing, ...] = ()

    def in_turns(self) -> list[PlannedRun]:
        """The order of execution: all runs once, then again, so that other load on the machine affects all alike."""
        return sorted(self.runs, key=lambda run: run.repeat)

    def load_job(self, planned: PlannedRun) -> Job:
        """The job of a run, without its directory; of a script only the given settings. Raises SettingsError."""
        if self.script:
            return UserScript.of(self.script).partial_job(planned.settings)
        return load_job(self.job or None, planned.settings)


def make_plan(asked: StudyOptions, launcher: str, python: str, each_run: Settings) -> StudyPlan:
    """Plan a study.

    Args:
        asked: the options of the study.
        launcher: shell command, see `StudyPlan`.
        python: the interpreter of the runs.
        each_run: settings of all runs that follow from the launcher; settings of the job take precedence.

    Raises SettingsError for a wrong job or variant, a batch that cannot be shared, and ranks that do not divide into
    nodes, and where they cannot do what the job asks for; InputError for a target that no run can reach.
    """
    base, runs_of = asked.load_job(), _runs_of_script if asked.script else _runs
    runs = tuple(run for variant in asked.variants for run in runs_of(asked, variant, each_run))
    return StudyPlan(
        name=base.run.name,
        job=asked.job,
        ranks_per_node=asked.ranks_per_node,
        launcher=launcher,
        python=python,
        folder=str(Path.cwd()),
        target=asked.target,
        forecast=asked.forecast,
        command=asked.command,
        runs=runs,
        script=asked.script.words if asked.script else (),
        rank_words=asked.script.rank_words if asked.script and asked.script.is_adopted else (),
        samples_per_rank=asked.samples_per_rank,
        samples_per_step=asked.samples_per_step,
    )


def _runs(asked: StudyOptions, variant: Settings, each_run: Settings) -> Iterator[PlannedRun]:
    """The runs of one variant."""
    job = asked.load_job(variant)
    _check(job, asked)
    replicas = {ranks: _replicas(job, ranks) for ranks in asked.ranks}
    shares_model = any(
        number < ranks for ranks, number in replicas.items()
    )  # then a forecast needs the times of its blocks
    for mode, ranks, repeat in product(asked.modes, asked.ranks, range(asked.repeats)):
        batch, batch_settings = _batch(job, mode, replicas[ranks])
        settings = (
            # first, because the last setting of a name counts
            _NO_AUTOMATIC_SAVES,
            *(setting.replace("{ranks}", str(ranks)) for setting in each_run),
            *(["run.forecast=true"] if shares_model else []),
            *([_COUNT_FLOPS] if job.has_own_module else []),
            *asked.overrides,
            *variant,
            *batch_settings,
            *([f"training.max_steps={asked.steps}"] if asked.steps else []),
            f"run.name={job.run.name}",
            f"run.seed={job.run.seed + repeat}",
        )
        if repeat in (0, asked.repeats - 1):  # repeats differ only in their seed
            load_job(asked.job or None, settings)  # report errors now, not in each run
        planned = _planned(asked, variant, mode, ranks, repeat, settings)
        yield replace(planned, batch_size=batch, max_steps=job.training.max_steps)


def _runs_of_script(asked: StudyOptions, variant: Settings, each_run: Settings) -> Iterator[PlannedRun]:
    """The same for a script, which gets no setting that would replace its batch, unless that is asked for."""
    assert asked.script
    job, is_own_loop = asked.load_job(variant), asked.script.is_own_loop
    _check(job, asked)
    if asked.script.is_adopted and not job.training.batch_per_rank:
        asked = replace(asked, modes=asked.modes[:1])  # a second mode would make the same runs
    elif Scaling.WEAK in asked.modes and not job.training.batch_per_rank:
        raise SettingsError(
            "--mode weak cannot set the batch of a script with hpctrain.Run: omit it. If the script multiplies its "
            "batch by run.world.size, the report shows weak scaling"
            if is_own_loop
            else "--mode weak needs the batch of a rank, which a script does not tell: add training.batch_per_rank=N"
        )
    for ranks in asked.ranks:
        try:
            Mesh.fit(ranks, {**job.parallel.degrees, "data": 0})  # the script may set further axes
        except MeshError as error:
            raise SettingsError(f"--ranks {ranks}: {error}") from None
    for mode, ranks, repeat in product(asked.modes, asked.ranks, range(asked.repeats)):
        settings = (
            _NO_AUTOMATIC_SAVES,
            _COUNT_FLOPS,
            *each_run,
            *asked.overrides,
            *variant,
            *(["training.batch_per_rank=0"] if mode is Scaling.STRONG and job.training.batch_per_rank else []),
            *([f"training.max_steps={asked.steps}"] if asked.steps else []),
            f"run.seed={job.run.seed + repeat}",
        )
        yield _planned(asked, variant, mode, ranks, repeat, settings)


def _planned(
    asked: StudyOptions, variant: Settings, mode: Scaling, ranks: int, repeat: int, settings: Settings
) -> PlannedRun:
    parts = (folder_of(variant, asked.variants), mode.value, f"{ranks}-ranks", str(repeat + 1))
    nodes = Allocation(ranks, asked.ranks_per_node or ranks).num_nodes
    return PlannedRun(
        name_of(variant), mode, ranks, nodes, repeat, 0, settings, f"runs/{'-'.join(filter(None, parts))}"
    )


def _check(job: Job, asked: StudyOptions) -> None:
    """Check the settings of a variant.

    The study itself sets the run directories and the launcher, and its runs never resume.
    """
    for name, value, default in (
        ("run.dir", job.run.dir, ""),
        ("run.resume", job.run.resume, "no"),
        ("run.local_ranks", job.run.local_ranks, 0),
    ):
        if value != default:
            raise SettingsError(f"{name} is {value}, but a study sets it for each run: omit it")
    steps, parallel = asked.steps or job.training.max_steps, job.parallel
    if parallel.strategy in AVERAGE_NOW_AND_THEN and 0 < steps < parallel.sync_every:
        raise SettingsError(
            f"runs of {steps} steps show no communication of {parallel.strategy}, whose ranks average every "
            f"{parallel.sync_every} steps (parallel.sync_every): use --steps {2 * parallel.sync_every} or more"
        )
    if asked.target and not asked.script:
        Target.of(asked.target).check(job)


def _replicas(job: Job, ranks: int) -> int:
    """Number of models that these ranks train in parallel. Raises SettingsError if they do not support the job."""
    from hpctrain.parallel.plan import Plan as ParallelPlan

    try:
        axes = ParallelPlan.fit(job.parallel, ranks).axes
    except HpctrainError as error:
        raise SettingsError(f"--ranks {ranks}: {error}") from None
    return axes["data"] * axes["experts"]


def _batch(job: Job, mode: Scaling, replicas: int) -> tuple[int, Settings]:
    """Samples of the global batch, and the settings for it."""
    training = job.training
    if mode is Scaling.WEAK:
        per_rank = training.batch_per_rank or training.batch_size
        return per_rank * replicas, (f"training.batch_per_rank={per_rank}",)
    if training.batch_size < replicas:
        raise SettingsError(
            f"strong scaling: {replicas} ranks cannot share training.batch_size={training.batch_size}: use a larger "
            "batch, fewer ranks, or --mode weak"
        )
    return training.batch_size, ("training.batch_per_rank=0",)


def threads_of_runs(out: Path) -> int:
    """The threads of a rank in the study that is there; 0 if no run of it has begun."""
    runs = read_plan(out).runs if (out / STUDY).exists() else ()
    for planned in runs:
        threads = [setting.partition("=")[2] for setting in planned.settings if setting.startswith("run.threads=")]
        if threads and planned.run_dir(out).job.exists():
            return int(threads[0])  # a variant may set others after it
    return 0


def keep_plan(plan: StudyPlan, out: Path) -> None:
    """Write it into the study's directory. Raises HpctrainError where it cannot be written."""
    runs = [{**asdict(run), "mode": run.mode.value} for run in plan.runs]
    asked = {**asdict(plan.forecast), "modes": [mode.value for mode in plan.forecast.modes]}
    write_json(out / STUDY, in_lowest_format({**asdict(plan), "forecast": asked, "runs": runs}))


def read_plan(out: Path) -> StudyPlan:
    """The plan of the study in a directory. Raises DataError if there is none or it cannot be read."""
    try:
        content: dict[str, Any] = json.loads(afresh(out / STUDY).read_text(encoding="utf-8"))
        if (version := content["format"]) not in READ_FORMATS:
            raise DataError(
                f"{out / STUDY} has format {version!r}, but this version of hpctrain reads formats up to {FORMAT}: "
                "install a newer one"
            )
        content = migrated(content)
        del content["format"]
        asked, runs, script = content.pop("forecast"), content.pop("runs"), content.pop("script")
        content["rank_words"] = tuple(content["rank_words"])
        content["timings"] = tuple(Timing(**timing) for timing in content["timings"])
        modes = tuple(Scaling(mode) for mode in asked.pop("modes"))
        return StudyPlan(
            **content,
            script=tuple(script),
            forecast=ForecastOptions(modes, **asked),
            runs=tuple(
                PlannedRun(**{**run, "mode": Scaling(run["mode"]), "settings": tuple(run["settings"])}) for run in runs
            ),
        )
    except OSError as error:
        raise DataError(f"{out} does not contain a study (in {Path.cwd()}): {error.strerror}: {STUDY}") from None
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise DataError(f"{out / STUDY} is not a valid study: {error}") from None
