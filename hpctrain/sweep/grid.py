"""`Grid`: the points of a sweep, from its command line. All are checked before any starts."""

from __future__ import annotations

import argparse
import hashlib
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.folder import Folder
from hpctrain.errors import CheckpointError, InputError
from hpctrain.job.arguments import Parser, positive
from hpctrain.job.command_line import parse, refuse_credentials
from hpctrain.job.data_access import new_access
from hpctrain.job.load import job_of
from hpctrain.job.settings import Job
from hpctrain.job.source import JobSource
from hpctrain.launch.user_script import UserScript
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access
from hpctrain.slurm.ranks_python import check_key, note_on_unseen
from hpctrain.study.runs.variants import variants_of
from hpctrain.sweep.values import (
    PLACEHOLDER,
    Values,
    branched_checkpoint,
    describe,
    fill,
    flatten,
    is_among,
    number_or_text,
)

_NOT_SWEPT = ("run.dir", "run.local_ranks", "run.group", "run_dir", "ranks")


def add_sweep_flags(parser: Parser) -> None:
    """Add the options that `sweep` and `submit` share."""
    group = parser.add_argument_group("sweep")
    group.add_argument(
        "--over",
        action="append",
        default=[],
        metavar="NAME=A,B",
        help="values of a setting, or of {NAME} in a script's arguments; of several --over, each combination is a run",
    )
    group.add_argument("--ranks-per-run", type=positive, metavar="N", help="default: 1")
    group.add_argument("--out", default="", metavar="FOLDER", help="for the runs and results.csv")


@dataclass(frozen=True)
class Point:
    """One combination of values.

    Attributes:
        overrides: the settings on the command line of its run.
        arguments: the text for each placeholder of a script.
        swept: its values of what --over names.
        settings: all that defines its run, without defaults.
        origin: a digest of the weights that it starts from; empty if there are none, or they cannot be read.
    """

    job: Job
    overrides: tuple[str, ...]
    arguments: dict[str, str]
    swept: Values
    settings: Values
    origin: str = ""


class Grid:
    """A job or a script, and its points. The job file is read once, so later edits reach no run."""

    def __init__(
        self,
        given: argparse.Namespace,
        script: UserScript | None,
        is_in_image: Callable[[str], bool],
        job_text: str | None = None,
    ) -> None:
        """`job_text` stands for the content of the job file. Raises InputError.

        `is_in_image` tells whether only the ranks can see a path. Jobs with such data are checked only in part.
        """
        if not given.over:
            raise InputError("say what to sweep, as in --over optimizer.lr=0.1,0.01")
        request = parse(script.settings(given.job) if script else given.job)
        refuse_credentials([*request.overrides, *given.over], "the logs of a sweep")
        directory = str(JobSource(None, request.overrides, is_empty=True).value("run.dir"))
        if given.out and directory:
            raise InputError(f"each run gets a directory in --out {given.out}: omit run.dir={directory}")
        self.out: str = given.out or directory
        self.script = script
        self._is_in_image = is_in_image
        self.ranks_per_run: int = given.ranks_per_run or 1
        self.job_file = Path(request.job) if request.job else None
        self.job_text = JobSource(self.job_file, [], text=job_text).text if self.job_file else None
        self.overrides = [setting for setting in request.overrides if not setting.startswith("run.dir=")]
        self._placeholders = PLACEHOLDER.findall(" ".join(script.arguments)) if script else []
        self._digest_of_weights = cache(_digest_of_weights)
        self.points: list[Point] = []
        for variant in variants_of(given.over, "--over", key=r"[A-Za-z_][\w.-]*"):
            try:
                self.points.append(self._point(variant))
            except InputError as error:
                raise InputError(f"with {' '.join(variant)}: {error}") from None
        self.run = max((point.job.run for point in self.points), key=lambda run: run.private is True)
        _ = self.run.access.gid  # refuses a wrong group

    @property
    def access(self) -> Access:
        """To a new sweep, whose logs and tables show all points."""
        return self.run.access or new_access(*(point.job for point in self.points))

    def _point(self, variant: Sequence[str]) -> Point:
        overrides = list(self.overrides)
        arguments = {}
        names = [setting.partition("=")[0] for setting in variant]
        for name, setting in zip(names, variant, strict=True):
            self._check_name(name, names)
            if name in self._placeholders:
                arguments[name] = setting.partition("=")[2]
            if name not in self._placeholders or name == "run.seed":
                overrides.append(setting)
        if self.script:
            job = self.script.partial_job(overrides)
            settings = flatten(job.model_dump(exclude_unset=True))  # a script has defaults of its own
            code = self.script.file.read_bytes() if self.script.file else b""
            settings["script"] = shlex.join([Path(self.script.target).name, *self.script.arguments])
            settings["script digest"] = hashlib.sha256(code).hexdigest()[:12]
        else:
            overrides.append("run.local_ranks=0")  # the sweep starts the ranks
            source = JobSource(self.job_file, overrides, text=self.job_text)
            job = job_of(source, is_complete=not self._is_in_image(str(source.value("data.path"))))
            settings = flatten(job.model_dump(exclude_defaults=True))
        settings |= {"--ranks-per-run": self.ranks_per_run, **arguments}
        if any(settings == point.settings for point in self.points):
            raise InputError("an earlier combination of --over is the same run: omit one of them")
        values = flatten(job.model_dump())
        swept: Values = {}
        for name in names:
            if name in arguments:
                swept[name] = number_or_text(arguments[name])
            else:
                swept |= {key: value for key, value in values.items() if is_among(key, [name])}
        path = branched_checkpoint(settings) or job.training.initial_weights
        origin = self._digest_of_weights(Path(path)) if path else ""
        return Point(job, tuple(overrides), arguments, swept, settings, origin)

    def _check_name(self, name: str, names: Sequence[str]) -> None:
        if name in _NOT_SWEPT:
            raise InputError(f"{name} cannot be swept: omit it from --over")
        if names.count(name) > 1 or any(setting.startswith(f"{name}=") for setting in self.overrides):
            raise InputError(f"{name} is given twice: put all its values into one --over")
        if self.script and name not in self._placeholders:
            is_ignored = self.script.is_adopted and name != "training.max_steps"
            if is_ignored or name.partition(".")[0] not in Job.model_fields:
                example = f"{self.script.target} --{name.rpartition('.')[2]} {{{name}}}"
                raise InputError(f"the script would not get {name}: mark its place in the arguments, as in {example}")

    def check(self, check_job: Callable[[Job], None], *, has_this_python: bool = True) -> None:
        """Raise InputError if the script cannot start, or if `check_job` does so for the job of a point."""
        if self.script:
            self.script.check(has_this_python=has_this_python)
            check_key(self.points[0].job.checkpoint, has_this_python=has_this_python)
            if any(point.arguments.keys() != self.points[0].arguments.keys() for point in self.points):
                raise InputError("--over must give a value to the same placeholders in each of its combinations")
            return
        for point in self.points:
            try:
                check_job(point.job)
            except InputError as error:
                raise InputError(
                    f"with {describe(point.swept)} --ranks-per-run {self.ranks_per_run}: {error}"
                ) from None

    def warnings(self) -> Iterator[str]:
        """What the user should know before the runs start."""
        for path in sorted(filter(self._is_in_image, {point.job.data.path for point in self.points})):
            yield note_on_unseen(path)
        if self.script and self.script.is_adopted and "run_dir" not in self._placeholders:
            yield "if the script writes files, give it {run_dir} for them, or the sweep will fail at its end"
        if any(point.job.privacy.is_on for point in self.points):
            yield "each epsilon is that of one run: to publish several, or to choose among them, spends more"

    def words(self, point: Point, run_dir: Path, *, begins_anew: bool = False) -> list[str]:
        """The job or script of a point, as the supervisor takes it."""
        words = [*point.overrides, f"run.dir={run_dir}"]
        if begins_anew:
            words.append("run.resume=no")
        elif point.job.run.resume == "no" and "resume" in point.job.run.model_fields_set:
            words.append("run.resume=auto")  # a sweep resumes its stopped runs
        if self.script:
            texts = {**point.arguments, "run_dir": str(run_dir), "ranks": str(self.ranks_per_run)}
            filled = fill(self.script.arguments, texts)
            return [*words, "--", "python", *replace(self.script, arguments=tuple(filled)).words]
        return [str(self.job_file.absolute()), *words] if self.job_file else words


def _digest_of_weights(path: Path) -> str:
    """For a file, a checkpoint, or the newest checkpoint of a run. The ranks report what cannot be read."""
    with suppress(OSError, CheckpointError):
        if path.is_file():
            with path.open("rb") as file:
                return hashlib.file_digest(file, "sha256").hexdigest()[:16]
        path = path.resolve()
        is_checkpoint = (path / manifest.NAME).exists()
        storage = Folder(path.parent if is_checkpoint else RunDir(path).checkpoints)
        for name in [path.name] if is_checkpoint else manifest.newest_first(storage):
            with suppress(CheckpointError):
                return manifest.digest(manifest.load(storage, name))
    return ""
