"""How the record of a run differs from what its sweep asks for. Anybody may train in the directory of a run."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from hpctrain.errors import HpctrainError
from hpctrain.job.record import JobRecord, read_record
from hpctrain.migrations.job import EARLIER_DATA_DEFAULTS
from hpctrain.run.start.choose_services import evidence_with_backup
from hpctrain.run.start.evidence import read_evidence
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.sweep.grid import Point
from hpctrain.sweep.record import SweepRun
from hpctrain.sweep.values import Values, changes_results, fill, flatten, recorded_settings, script_arguments

_RUN_DIR = "{run_dir}"


def changed_settings(record: JobRecord, asked: Mapping[str, Any]) -> Values:
    """The recorded values that are not the `asked` ones."""
    return {
        name: value
        for name, value in recorded_settings(record).items()
        if asked.get(name, value) != value and changes_results(name) and name not in record.guessed
        if name != "model.revision"  # the record has the commit of the branch
    }


def earlier_data(run_dirs: Iterable[RunDir]) -> dict[str, str]:
    """The keys of `data` with which further runs get their data as the recorded ones do, if these all agree."""
    found: dict[str, set[str]] = {key: set() for key in ("earlier_readers", *EARLIER_DATA_DEFAULTS)}
    for run_dir in run_dirs:
        with suppress(OSError, HpctrainError):  # it has not begun, or its own start will say what is damaged
            record = read_record(run_dir.job, run_dir.job.read_text("utf-8-sig", "replace"))
            readers = ",".join(record.settings.get("data.earlier_readers", ()))
            found["earlier_readers"].add(readers and f"[{readers}]")
            for key, default in EARLIER_DATA_DEFAULTS.items():
                found[key].add(default if readers and record.settings.get(f"data.{key}") == default else "")
    return {key: value for key, values in found.items() for value in values if value and len(values) == 1}


def changed_arguments(record: JobRecord, run: SweepRun, *, counts_missing: bool) -> Values:
    """The recorded arguments of a script that are not those of the sweep; "" for one that the record lacks.

    `counts_missing`: whether an option that only one side has is a change. A script may edit `sys.argv` itself.
    """
    if not run.script:
        return {}
    asked = script_arguments(fill(run.script, {**run.settings, "ranks": run.settings.get("--ranks-per-run", 1)}))
    recorded = script_arguments(record.script)
    changes = {}
    for name in {**asked, **recorded}:
        if name == "script" or not (counts_missing or (name in asked and name in recorded)):
            continue  # a module is recorded by its file
        pattern = re.escape(flatten(asked).get(name, "")).replace(re.escape(_RUN_DIR), ".*")  # a sweep may be moved
        if not re.fullmatch(pattern, recorded.get(name, "")):
            changes[name] = recorded.get(name, "")
    return changes


def is_backup_of_other_job(run: SweepRun, run_dir: RunDir, point: Point) -> bool:
    """Whether the backup would restore a run with other settings, as of an earlier sweep in the same folder."""
    job = point.job
    if run_dir.has_checkpoint or not job.checkpoint.backup:
        return False
    with suppress(HpctrainError):  # the ranks report a store that cannot be read
        evidence = evidence_with_backup(read_evidence(run_dir.path), job.checkpoint.backup)
        if evidence.has_backup and evidence.record:
            record = read_record(run_dir.job, evidence.record)
            asked = run.hpctrain_settings if run.script else flatten(job.model_dump())  # scripts have other defaults
            arguments = changed_arguments(record, run, counts_missing=not run.state)
            return bool(arguments or changed_settings(record, asked))
    return False
