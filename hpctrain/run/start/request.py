"""`StartRequest`: what a command says about its run."""

from __future__ import annotations

import hashlib
import os.path
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from hpctrain.job.load import validate
from hpctrain.job.settings import Run
from hpctrain.job.source import JobSource
from hpctrain.launch.supervision import Orders
from hpctrain.run_dir.identity import Statement

DATA = "data "
"""Before the digest of a task's argument that is no number and no text."""

OF_SETTINGS = "its own data or model"
"""Stands for the packaged job with such settings."""

OPENED: set[Path] = set()
"""The directories that a launcher has given to runs of this process. No later run of it may take one by mistake."""

_SAME_RUN = ("run.", "checkpoint.", "comm.", "parallel.", "training.epochs", "training.max_steps")


@dataclass(frozen=True)
class Command:
    """A job, or one call of `Run` or `fit`.

    Attributes:
        job_file: None without one.
        outer: the settings of the command line, or for a script of HPCTRAIN_SETTINGS.
        own: those in the script, over which `outer` take precedence; None for a job.
        task, arguments: see `Statement`.
        orders: of the supervisor, if there is one.
        loops: the `loop_values` around the call.
    """

    job_file: Path | None
    outer: Sequence[str]
    own: Sequence[str] | None = None
    task: str = ""
    arguments: Mapping[str, str] = field(default_factory=dict)
    orders: Orders | None = None
    loops: Collection[str] = ()

    @property
    def is_own_loop(self) -> bool:
        """Whether it is a call of `Run`."""
        return self.own is not None and not self.task

    def source(self) -> JobSource:
        """All its settings. Raises SettingsError."""
        text = self.orders.job_text if self.orders else None
        overrides = [*(self.own or ()), *self.outer]
        return JobSource(self.job_file, overrides, is_empty=self.is_own_loop, is_script=self.is_own_loop, text=text)


@dataclass(frozen=True)
class StartRequest:
    """The part of a command on which the decision depends.

    Attributes:
        run: its section of the settings.
        backup: checkpoint.backup; None if that is not given.
        task_options: those that are given.
        command: a digest that is the same for each launch of the command.
        job: what it trains: the name of its job file, `OF_SETTINGS`, or nothing for the packaged job as it is.
        has_outer_dir, has_outer_resume: whether these settings are among the outer ones.
        is_restart: whether a supervisor or Slurm has launched the command again.
        earlier_runs: by their directories, those that earlier launches of the supervisor have opened.
        opened: see `OPENED`.
    """

    run: Run
    backup: str | None = None
    task_options: Mapping[str, Any] = field(default_factory=dict)
    statement: Statement = field(default_factory=Statement)
    command: str = ""
    job: str = ""
    is_packaged: bool = False
    is_own_loop: bool = False
    has_outer_dir: bool = False
    has_outer_resume: bool = False
    is_supervised: bool = False
    is_restart: bool = False
    earlier_runs: Mapping[str, Statement] = field(default_factory=dict)
    opened: frozenset[Path] = frozenset()

    @classmethod
    def of(cls, command: Command, source: JobSource) -> StartRequest:
        """`source`: that of the command. Wrong settings count as not given: they are refused later."""
        given = validate(source, is_complete=False)[0]
        outer = JobSource(None, command.outer, is_empty=True)
        run, orders = given.run, command.orders
        has_outer_dir = bool(outer.value("run.dir"))
        if orders and has_outer_dir and "run.resume" not in source.given:
            run = run.model_copy(update={"resume": "auto"})
        # A requeued job, and one that is submitted again with its run.dir, are the same command.
        words = [setting for setting in command.outer if not setting.startswith("run.dir=")]
        words += [source.text.strip()] if command.own is None else [str(command.job_file), *sys.argv[1:]]
        return cls(
            run=run,
            backup=given.checkpoint.backup if "checkpoint.backup" in source.given else None,
            task_options=given.task.options,
            statement=_statement(command),
            command=digest([run.resume, *words]),
            job=_job_of(source),
            is_packaged=source.is_packaged,
            is_own_loop=command.is_own_loop,
            has_outer_dir=has_outer_dir,
            has_outer_resume="run.resume" in outer.given,
            is_supervised=orders is not None,
            is_restart=orders is not None and (orders.is_requeued or bool(orders.restarts)),
            earlier_runs={run["dir"]: Statement(**run["statement"]) for run in orders.runs} if orders else {},
            opened=frozenset(OPENED),
        )

    def without_data(self) -> StartRequest:
        """For a private run, whose files must not hold a digest of its samples."""
        arguments = {name: text for name, text in self.statement.arguments.items() if not text.startswith(DATA)}
        return replace(self, statement=self.statement.model_copy(update={"arguments": arguments}))

    @property
    def is_script(self) -> bool:
        """Whether its process may open several runs."""
        return bool(self.statement.program)

    @property
    def checkpoint(self) -> Path | None:
        """The one that run.resume names."""
        return None if self.run.resume in ("no", "auto") else Path(self.run.resume)


def digest(value: object) -> str:
    """A short text that stands for the `repr` of a value, which may contain secrets."""
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


def _job_of(source: JobSource) -> str:
    if not source.is_packaged:
        return source.name
    return OF_SETTINGS if any(name.startswith(("data.", "model.")) for name in source.given) else ""


def _statement(command: Command) -> Statement:
    if command.own is None:
        return Statement()
    own = JobSource(None, command.own, is_empty=True)
    settings = [text for text in command.own if text.startswith("run.seed") or not text.startswith(_SAME_RUN)]
    code = b""
    with suppress(OSError, IndexError):  # a notebook has no file
        code = Path(sys.argv[0]).read_bytes() if os.path.isfile(sys.argv[0]) else b""
    return Statement(
        name=str(own.value("run.name")),
        dir=_normalized(str(own.value("run.dir"))),
        task=command.task,
        arguments=dict(command.arguments),
        settings=digest([str(command.job_file), *settings]),
        program=digest([code, *sys.argv[1:]]),
        loops=digest(sorted(command.loops)),
    )


def _normalized(directory: str) -> str:
    """Relative to the working directory if it lies below, so that a project can be moved."""
    if not directory:
        return ""
    path = Path(os.path.abspath(os.path.expanduser(directory)))
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)
