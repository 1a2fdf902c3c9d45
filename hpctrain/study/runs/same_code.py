"""Keeps the runs of a study to one program, and says where they are not."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from hpctrain.base.formatting import count, listed
from hpctrain.base.printable import say
from hpctrain.errors import InputError
from hpctrain.launch.user_script import UserScript
from hpctrain.run_dir.code_of_runs import edited_on_disk, recorded_code
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan

_MOST_FILES = 8  # in a message


def refuse_edited_code(plan: StudyPlan, out: Path, finished: Sequence[FinishedRun]) -> None:
    """Raise InputError if a further run would have code that no finished run had."""
    if edited := _edited_files(plan, finished):
        raise InputError(
            f"you have edited {listed(edited[:_MOST_FILES])} since {count(len(finished), 'run')} in {out} measured "
            "the program, and its times would be compared with those of another. Undo the edit, or use another "
            "directory with --out. If the edit cannot change the speed, add --mix-code"
        )


def warn_of_edited_code(plan: StudyPlan, out: Path, finished: Sequence[FinishedRun]) -> None:
    """For a study that is repeated although no run is missing: its user may expect the times of the edited code."""
    if edited := _edited_files(plan, finished):
        say(
            f"hpctrain: warning: you have edited {listed(edited[:_MOST_FILES])} since the runs in {out}. Nothing is "
            "measured again, so the report is that of the earlier code. To measure the present code, use another "
            "directory with --out",
            file=sys.stderr,
        )


def _edited_files(plan: StudyPlan, finished: Sequence[FinishedRun]) -> list[str]:
    records = [recorded_code(run.run_dir, run.summary) for run in finished]
    program = UserScript.of(plan.script).file if plan.script else Path(plan.job)
    return edited_on_disk(records, program)


def mixed_code(finished: Sequence[tuple[PlannedRun, FinishedRun]]) -> str:
    """A sentence for the report if its runs are of several programs, or are likely to be."""
    records = [recorded_code(run.run_dir, run.summary) for _, run in finished]
    first = CodeRecord()  # each file as in the first run that has it
    for record in reversed(records):
        first.checksums |= record.checksums
        first.paths |= record.paths

    sizes, files, is_certain = [], set(), True
    for (planned, run), record in zip(finished, records, strict=True):
        if record.checksums or "code" in run.summary:
            # Variants may import different files under one name.
            names = [name for name in record.checksums if record.paths.get(name) in (None, first.paths.get(name))]
            edited = record.edited_since(CodeRecord({name: first.checksums[name] for name in names}))
        else:
            # For a run without a record, only the times of files tell.
            began, ended = _change_time(run.run_dir.summary), max(_change_time(its.run_dir.job) for _, its in finished)
            edited = [path for path in first.paths.values() if began < _change_time(Path(path)) < ended]
            is_certain = is_certain and not edited
        if edited:
            sizes.append(planned.ranks)
            files.update(edited)
    if not sizes:
        return ""
    runs = f"{count(len(sizes), 'run')} of {len(records)} (ranks: {listed([*map(str, sorted({*sizes}))])})"
    named = listed(sorted(files)[:_MOST_FILES])
    if is_certain:
        return f"The runs are not of one program: {runs} had another {named} than the others."
    return f"The runs may not be of one program: {named} changed after {runs} of an earlier release."


def _change_time(file: Path) -> float:
    return file.stat().st_mtime if file.exists() else 0.0


def notes_on_versions(finished: Sequence[FinishedRun]) -> Iterator[str]:
    """Sentences for the report, if its runs had different libraries."""
    for library in ("hpctrain", "torch"):
        versions = {run.environment.get("packages", {}).get(library, run.environment.get(library)) for run in finished}
        if len(versions - {None}) > 1:
            yield f"Runs were made with different versions of {library}: {', '.join(sorted(versions - {None}))}."
