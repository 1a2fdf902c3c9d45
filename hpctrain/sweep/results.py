"""`RunResult`: the settings and figures of a run. Reading them needs no key, and runs none of the run's code."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import nan
from pathlib import Path
from typing import Any

from hpctrain.base.notes import warning_ids
from hpctrain.base.whole_file import read_json_object
from hpctrain.checkpoint import manifest
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.data_access import copy_access
from hpctrain.job.record import JobRecord, read_record
from hpctrain.run_dir.code_of_runs import recorded_code
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.status import RunStatus, read_status
from hpctrain.security.access import Access
from hpctrain.study.runs.target import read_lines
from hpctrain.sweep.changes import changed_arguments, changed_settings
from hpctrain.sweep.record import SweepRecord, SweepRun
from hpctrain.sweep.values import PLACEHOLDER, Values, flatten, number_or_text, recorded_settings, script_arguments

_ATTEMPTS = 3


@dataclass
class RunResult:
    """One row of a comparison. Its settings, status and figures belong to one state of the run.

    Attributes:
        settings: those of the job, with the arguments of its task and script; empty if the run has not begun.
        swept: its values of what a sweep varies.
        changes: its values that are not those of its sweep.
        data: how the run has described its data.
        steps: those of its "last" and its "best" checkpoint, if its summary has them.
        warnings: their ids.
        validation: the digest of these samples in its last checkpoint, unless that is encrypted.
        digest_kind: digests of other kinds differ even for the same samples.
    """

    run_dir: RunDir
    status: str = "unfinished"
    error: str = ""
    settings: Values = field(default_factory=dict)
    swept: Values = field(default_factory=dict)
    changes: Values = field(default_factory=dict)
    figures: dict[str, float] = field(default_factory=dict)
    data: str = ""
    steps: dict[str, int] = field(default_factory=dict)
    access: Access = field(default_factory=Access)
    warnings: list[str] = field(default_factory=list)
    validation: str = ""
    digest_kind: str = ""
    code: CodeRecord = field(default_factory=CodeRecord)

    def value(self, name: str) -> Any:
        """The value of a setting; empty if the run has none."""
        return self.swept.get(name, self.settings.get(name, ""))


def read_result(run_dir: RunDir, planned: SweepRun | None = None, *, is_trained_since: bool = False) -> RunResult:
    """`planned`: its entry in a sweep; `is_trained_since` that sweep has left it. Raises InputError."""
    record, status = _read_together(run_dir)
    summary = status.summary or {}
    result = RunResult(run_dir, error=status.error, data=str(summary.get("data", "")), access=copy_access(record))
    if status.name in ("completed", "failed"):
        result.status = status.name
    if status.name == "completed":
        result.code = recorded_code(run_dir, summary)
        _add_digests(result)
    result.warnings = sorted(warning_ids(summary))
    result.settings = _settings(run_dir, record, planned.script if planned else ())
    if summary.get("batch_size") and (record.script or result.value("training.batch_per_rank")):
        result.settings |= flatten({"global batch": summary["batch_size"]})  # it may depend on the ranks
    if planned:
        _compare_with_plan(result, record, planned, is_trained_since=is_trained_since)
    try:
        result.figures = _figures(run_dir, summary)
        if "steps" in summary:
            result.steps["last"] = summary["steps"]
        if "step" in (summary.get("best") or {}):
            result.steps["best"] = summary["best"]["step"]
    except (AttributeError, KeyError, TypeError, ValueError):
        raise InputError(f"{run_dir.summary} is damaged: its results cannot be read") from None
    return result


def results_of(record: SweepRecord, run: SweepRun) -> list[RunResult]:
    """The results of a point of a sweep: several if its script has made several runs."""
    first = record.run_dir(run)
    is_trained_since = run.state not in (None, record.state_of(run))
    results = []
    for run_dir in [first, *first.further_runs()]:
        try:
            result = read_result(run_dir, run, is_trained_since=is_trained_since)
        except InputError as error:
            result = RunResult(run_dir, "unreadable", str(error), swept=dict(run.swept))
            has_opened_none = bool(run.script) and run.state == ""
            if (run.status != "completed" or has_opened_none) and not run_dir.job.exists():
                result.status, result.error = run.status, run.error
        if run_dir != first:
            result.swept["run of script"] = run_dir.path.name
        results.append(result)

    # The program may fail outside of its runs. And a failed run that is started again keeps its summary for a while.
    last = results[-1]
    if run.status == "failed" and all(result.status != "failed" for result in results[:-1]):
        last.status, last.error = "failed", run.error
    elif run.status == "unfinished" and last.status == "failed":
        last.status, last.error = "unfinished", ""
    return results


def _add_digests(result: RunResult) -> None:
    with suppress(HpctrainError, OSError, LookupError):
        name = manifest.newest_first(result.run_dir.storage)[0]
        state = read_json_object(result.run_dir.checkpoints / name / manifest.STATE) or {}
        if state.get("test_data"):
            result.validation = str(state["test_data"])
            result.digest_kind = "held" if "-held-" in result.validation else "read"
            if result.validation.isdigit():
                result.digest_kind = "length"
        else:  # the data sets of a script have no names; its first is taken for the training set
            digests = state["sample_digests"]
            result.validation = str(next(iter(digests["trainings"].values()), [])[1:] or "")
            result.digest_kind = f"format {digests['format']}"


def _read_together(run_dir: RunDir) -> tuple[JobRecord, RunStatus]:
    """A start removes the summary before it writes its settings, and may do both while these files are read."""
    record = read_record(run_dir.job)
    for _ in range(_ATTEMPTS):
        status = read_status(run_dir)
        before, record = record, read_record(run_dir.job)
        if record == before:
            break
    return record, status


def _settings(run_dir: RunDir, record: JobRecord, script: Sequence[str]) -> Values:
    """`script` is the command line of a sweep, with placeholders for all that varies."""
    settings = recorded_settings(record)
    for name, text in script_arguments(script or record.script).items():
        if not Path(record.working_directory, text).is_relative_to(run_dir.path.resolve()):  # else it is an output
            settings[name] = text
    identity = RunIdentity.read(run_dir)
    if identity and identity.statement.task and not script:
        settings |= {"task": identity.statement.task, **flatten(identity.statement.arguments, "task.")}
    if identity and identity.parent and not Path(identity.parent.checkpoint).is_relative_to(identity.path):
        settings["branch of"] = identity.parent.checkpoint
    return settings


def _compare_with_plan(result: RunResult, record: JobRecord, planned: SweepRun, *, is_trained_since: bool) -> None:
    """Give the row the values of its sweep, as far as the run has them."""
    result.changes = changed_settings(record, planned.hpctrain_settings)
    result.swept = {name: result.changes.get(name, value) for name, value in planned.swept.items()}

    templates = script_arguments(planned.script)
    for option, text in changed_arguments(record, planned, counts_missing=is_trained_since).items():
        template = templates.get(option, "")
        names = [name for name in PLACEHOLDER.findall(template) if name in result.swept]
        if names and template == f"{{{names[0]}}}":
            result.swept[names[0]] = result.changes[names[0]] = number_or_text(text)
        else:
            result.swept |= dict.fromkeys(names, "")
            result.settings[option] = result.changes[option] = text


def _figures(run_dir: RunDir, summary: dict[str, Any]) -> dict[str, float]:
    figures = dict(summary.get("final") or {})
    if best := summary.get("best"):
        figures[f"best_{best['metric']}"] = best["value"]
    if "test_loss" in figures and "best_test_loss" not in figures:
        # Earlier losses are of other validation data.
        first = summary["comparable_after"] + 1 if "comparable_after" in summary else 0
        losses = (line.get("test_loss") for line in read_lines(run_dir.metrics) if line["step"] >= first)
        figures["best_test_loss"] = min((loss for loss in losses if loss is not None), default=None)
    if "privacy" in summary:
        figures["epsilon"] = summary["privacy"].get("epsilon")
    if "steps" in summary:
        figures["steps"] = summary["steps"]
    figures = {name: nan if value is None else value for name, value in figures.items()}  # JSON has no NaN
    return {name: value for name, value in figures.items() if isinstance(value, int | float)}
