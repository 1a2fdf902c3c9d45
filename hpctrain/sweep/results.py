"""`RunResult`: the settings and figures of a run. Reading them needs no key, and runs none of the run's code."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import nan
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import read_json_object
from hpctrain.errors import InputError
from hpctrain.job.record import read_record
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access
from hpctrain.study.runs.target import read_lines
from hpctrain.sweep.record import SweepRecord, SweepRun
from hpctrain.sweep.values import Values, flatten

_OPTION = re.compile(r"--?[A-Za-z]")


@dataclass
class RunResult:
    """One row of a comparison.

    Attributes:
        settings: those of the job, with the arguments of its task and script; empty if the run has not begun.
        swept: the values that a sweep has given it.
        data: how the run has described its data.
    """

    run_dir: RunDir
    status: str = "unfinished"
    error: str = ""
    settings: Values = field(default_factory=dict)
    swept: Values = field(default_factory=dict)
    figures: dict[str, float] = field(default_factory=dict)
    data: str = ""
    access: Access = field(default_factory=Access)

    def value(self, name: str) -> Any:
        """The value of a setting; empty if the run has none."""
        return self.swept.get(name, self.settings.get(name, ""))


def read_result(run_dir: RunDir, script: Sequence[str] = ()) -> RunResult:
    """`script` is the command line of a sweep, with placeholders for all that varies. Raises InputError."""
    record = read_record(run_dir.job)
    summary = read_json_object(run_dir.summary) or {}
    result = RunResult(run_dir, error=str(summary.get("error", "")), data=str(summary.get("data", "")))
    result.access = record.access
    if summary.get("status") in ("completed", "failed"):
        result.status = summary["status"]
    result.settings = flatten(record.settings)
    if not record.script:
        with suppress(InputError):  # an older run lacks the newer settings, and behaved as their defaults do
            result.settings = flatten(record.job().model_dump())
    if record.before_choice:
        result.settings = {name: value for name, value in result.settings.items() if not name.startswith("parallel.")}
        result.settings |= flatten(record.before_choice)
    if summary.get("batch_size") and (record.script or result.value("training.batch_per_rank")):
        result.settings |= flatten({"global batch": summary["batch_size"]})  # it may depend on the ranks
    for name, text in script_arguments(script or record.script).items():
        if not Path(record.working_directory, text).is_relative_to(run_dir.path.resolve()):  # else it is an output
            result.settings[name] = text
    identity = RunIdentity.read(run_dir)
    if identity and identity.statement.task and not script:
        result.settings |= {"task": identity.statement.task, **flatten(identity.statement.arguments, "task.")}
    if identity and identity.parent and not Path(identity.parent.checkpoint).is_relative_to(identity.path):
        result.settings["branch of"] = identity.parent.checkpoint
    try:
        result.figures = _figures(run_dir, summary)
    except (AttributeError, KeyError, TypeError, ValueError):
        raise InputError(f"{run_dir.summary} is damaged: its results cannot be read") from None
    return result


def results_of(record: SweepRecord, run: SweepRun) -> list[RunResult]:
    """The results of a point of a sweep: several if its script has made several runs."""
    first = record.run_dir(run)
    results = []
    for run_dir in [first, *first.further_runs()]:
        try:
            result = read_result(run_dir, shlex.split(str(run.settings.get("script", ""))))
        except InputError as error:
            result = RunResult(run_dir, "unreadable", str(error))
        if run.status != "completed":
            result.status = run.status
            result.error = run.error
        result.swept = dict(run.swept)
        if run_dir != first:
            result.swept["run of script"] = run_dir.path.name
        results.append(result)
    return results


def script_arguments(words: Sequence[str]) -> dict[str, str]:
    """A command line by its options, as far as they can be told without the script's parser."""
    if not words:
        return {}
    values = {"script": [Path(words[0]).name]}
    option = "script arguments"
    for word in words[1:]:
        name, equals, text = word.partition("=")
        if equals and "/" not in name:
            values.setdefault(f"script {name}", []).append(text)
        elif _OPTION.match(word):
            option = f"script {word}"
            values.setdefault(option, [])
        else:
            values.setdefault(option, []).append(word)
    return {name: " ".join(texts) or "true" for name, texts in values.items()}


def _figures(run_dir: RunDir, summary: dict[str, Any]) -> dict[str, float]:
    figures = dict(summary.get("final") or {})
    if best := summary.get("best"):
        figures[f"best_{best['metric']}"] = best["value"]
    if "test_loss" in figures and "best_test_loss" not in figures:
        losses = (line.get("test_loss") for line in read_lines(run_dir.metrics))
        figures["best_test_loss"] = min((loss for loss in losses if loss is not None), default=None)
    if "privacy" in summary:
        figures["epsilon"] = summary["privacy"].get("epsilon")
    if "steps" in summary:
        figures["steps"] = summary["steps"]
    figures = {name: nan if value is None else value for name, value in figures.items()}  # JSON has no NaN
    return {name: value for name, value in figures.items() if isinstance(value, int | float)}
