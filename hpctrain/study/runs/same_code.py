"""Keeps the runs of a study to one program, and says where they are not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from hpctrain.base.formatting import count, listed
from hpctrain.errors import InputError
from hpctrain.launch.user_script import UserScript
from hpctrain.run_dir.code_of_runs import edited_on_disk, recorded_code
from hpctrain.run_dir.code_record import CodeRecord
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan

_MOST_FILES = 8  # in a message


def refuse_edited_code(plan: StudyPlan, out: Path, finished: Sequence[FinishedRun]) -> None:
    """Raise InputError if a further run would have code that no finished run had."""
    records = [recorded_code(run.run_dir, run.summary) for run in finished]
    program = UserScript.of(plan.script).file if plan.script else Path(plan.job)
    if edited := edited_on_disk(records, program):
        raise InputError(
            f"you have edited {listed(edited[:_MOST_FILES])} since {count(len(finished), 'run')} in {out} measured "
            "the program, and its times would be compared with those of another. Undo the edit, or use another "
            "directory with --out. If the edit cannot change the speed, add --mix-code"
        )


def notes_on_code(finished: Sequence[tuple[PlannedRun, FinishedRun]]) -> Iterator[str]:
    """Sentences for the report, if its runs may be of several programs."""
    records = [recorded_code(run.run_dir, run.summary) for _, run in finished]
    first = CodeRecord()  # each file as in the first run that has it
    for record in reversed(records):
        first.checksums |= record.checksums
        first.paths |= record.paths
    edited = []
    for record in records:
        # Variants may import different files under one name.
        same_files = [name for name in record.checksums if record.paths.get(name) in (None, first.paths.get(name))]
        edited.append(record.edited_since(CodeRecord({name: first.checksums[name] for name in same_files})))
    if any(edited):
        files = sorted({file for files in edited for file in files})
        others = [planned for (planned, _), files in zip(finished, edited, strict=True) if files]
        sizes = listed([str(ranks) for ranks in sorted({planned.ranks for planned in others})])
        yield (
            f"The runs are not of one program: {count(len(others), 'run')} of {len(records)} (ranks: {sizes}) had "
            f"another {listed(files[:_MOST_FILES])} than the others. The figures include the effect of that edit."
        )
    # A job without code of the user's has an empty record, so only the summary tells that there is none.
    without_entry = [record for (_, run), record in zip(finished, records, strict=True) if "code" not in run.summary]
    num_unknown = sum(not record.checksums for record in without_entry)
    if num_unknown and first.checksums:
        yield f"{num_unknown} of {len(records)} runs have no record of their code, so it may differ from the others'."
    for library in ("hpctrain", "torch"):
        versions = {
            run.environment.get("packages", {}).get(library, run.environment.get(library)) for _, run in finished
        }
        if len(versions - {None}) > 1:
            yield f"Runs were made with different versions of {library}: {', '.join(sorted(versions - {None}))}."
