"""Which of a script's earlier runs a call of `Run` or `fit` means: by what it states, never by its turn.

A script that is started again may skip the runs that it has finished, or take them in another order.
"""

from __future__ import annotations

import os.path
import re
from collections.abc import Collection, Sequence
from pathlib import Path

from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Run
from hpctrain.run.start.evidence import RunEvidence
from hpctrain.run.start.request import DATA
from hpctrain.run_dir.identity import Statement

TIME = re.compile(r"20\d\d\D?\d\d\D?\d\d\D?\d\d\D?\d\d(\D?\d+)*|1\d{9}(\.\d+)?")  # a date with a time, or time.time()
_MOST_ABANDONED = 3  # then a requeued job would probably begin again for ever
_ADVICE = "give each run its own name or directory, the same at every start"


def recognize(
    stated: Statement, settings: Run, runs: Sequence[RunEvidence], opened: Collection[Path]
) -> RunEvidence | None:
    """None if no run, or more than one, may be meant.

    `settings`: with those of the launcher. `opened`: the paths of the runs that this process has used.
    """
    for run in runs:
        if stated.dir and run.statement.dir == stated.dir:
            return run
    twins = [run for run in runs if _is_twin(stated, run.statement)]
    # A record without the setting is of a release that always went by the order.
    if settings.match_by_order or any(
        run.record and run.recorded("run", "match_by_order") is not False for run in twins
    ):
        twins = [run for run in twins if run.path not in opened][:1] or twins
    candidates = twins or _altered(stated, runs)
    if len(candidates) == 1 and candidates[0].path not in opened:
        return candidates[0]
    # Jobs, and runs without an id, have recorded only their name.
    for run in runs:
        is_only_one = len(runs) == 1 and (run.identity is not None or run.status != "completed")
        has_name = run.recorded("run", "name") in (settings.name, None)
        if not run.statement.program and (has_name or is_only_one) and run.path not in opened:
            return run
    return None


def notes_on_new_run(
    stated: Statement, settings: Run, runs: Sequence[RunEvidence], opened: Collection[Path]
) -> list[str]:
    """For a run that `recognize` has not found. Raises SettingsError if that keeps happening."""
    twins = [run for run in runs if _is_twin(stated, run.statement) and not settings.match_by_order]
    unfinished = [run for run in runs if run.has_checkpoint and run.status != "completed" and run.path not in opened]
    stopped = [run for run in unfinished if run.status == "preempted"]
    if len(stopped) >= _MOST_ABANDONED and (twins or len(unfinished) == len(runs)):
        raise SettingsError(
            f"{len(stopped)} runs of this script were stopped and not recognized again, the last in "
            f"{stopped[-1].path}: {_ADVICE}, and use another run.dir"
        )
    if twins:
        text = (
            f"nothing tells this run from that in {twins[0].path}, so neither can be resumed: {_ADVICE}; or, if the "
            "script never skips a run, set run.match_by_order=true"
        )
        return [warning("runs-alike", text)]
    if unfinished:
        return [f"this is not the unfinished run in {unfinished[-1].path}: its name, directory or arguments differ"]
    return []


def _is_twin(stated: Statement, earlier: Statement) -> bool:
    fields = ("name", "dir", "task", "settings")
    return all(getattr(stated, name) == getattr(earlier, name) for name in fields) and not stated.other_arguments(
        earlier
    )


def _altered(stated: Statement, runs: Sequence[RunEvidence]) -> list[RunEvidence]:
    """The runs that may be meant although the statement is not quite theirs."""
    namesakes = [run for run in runs if _has_same_names(stated, run)]
    alike = [run for run in namesakes if _has_same_values(stated, run.statement)]
    candidates = alike or namesakes
    if len(candidates) != 1 or candidates[0].statement.program != stated.program:
        return candidates  # the user has changed the command, and named the directory
    return [run for run in alike if run.status != "completed"]


def _has_same_names(stated: Statement, run: RunEvidence) -> bool:
    """Many scripts put the time into a name, and rely on the launcher's directory to replace theirs."""
    earlier = run.statement

    def other_dir(directory: str) -> str:
        return "" if os.path.abspath(directory) == os.path.abspath(run.path) else TIME.sub("", directory)

    names = {(TIME.sub("", one.name), other_dir(one.dir), one.task) for one in (stated, earlier)}
    return len(names) == 1


def _has_same_values(stated: Statement, earlier: Statement) -> bool:
    """Objects may differ from start to start, by a time or a temporary path inside."""
    only_objects = all(stated.arguments[name].startswith(DATA) for name in stated.other_arguments(earlier))
    return only_objects and stated.settings == earlier.settings
