"""An outage of a remote store in summary.json, whose status decides whether a batch script requeues the job."""

from __future__ import annotations

from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import read_json_object
from hpctrain.run_dir.run_dir import RunDir

MOST_STARTS = 5
"""Starts in a row that the store may end before their first step. After the last one the job is not requeued."""

GIVEN_UP = f"{MOST_STARTS} starts in a row have made no step: check the URL, or submit the job again later"

STARTS = "starts_without_progress"
"""The key of their number in summary.json."""


def earlier_summary(run_dir: RunDir) -> dict[str, Any]:
    """The content of summary.json; empty if there is none that can be read."""
    return read_json_object(afresh(run_dir.summary)) or {}


def without_progress(before: dict[str, Any], failure: dict[str, Any]) -> dict[str, Any]:
    """The summary after a start that the store has ended before its first step.

    `before` is that of the previous start, whose results still hold; `failure` is that of any other error.
    """
    summary = {**failure, **(before if before.get("status") == "preempted" else {}), "error": failure["error"]}
    starts = summary.pop(STARTS, 0) + 1
    if starts < MOST_STARTS:
        return {**summary, "status": "preempted", STARTS: starts}
    return {**summary, "status": "failed", "error": f"{failure['error']}. {GIVEN_UP}"}
