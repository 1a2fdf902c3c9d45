"""study.json. A plan is written in the lowest format that holds it, so that as many releases as possible read it.

format 1    a job file
format 2    a script
format 3    an unchanged script
format 4    imported timings
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.migrations.job import is_removed

FORMAT = 4
READ_FORMATS = (1, 2, 3, FORMAT)
_SINCE_FORMAT = {"script": 2, "rank_words": 3, "samples_per_rank": 3, "samples_per_step": 3, "timings": 4}


def migrated(stored: Mapping[str, Any]) -> dict[str, Any]:
    """The plan in the newest format. Damaged content raises the errors of Python's containers."""
    # Further runs of the study get the readers of its first runs from their job.json.
    runs = [
        {**run, "settings": [setting for setting in run["settings"] if not is_removed(setting.partition("=")[0])]}
        for run in stored["runs"]
    ]
    return {"script": [], "rank_words": [], "timings": [], **stored, "format": FORMAT, "runs": runs}


def in_lowest_format(plan: Mapping[str, Any]) -> dict[str, Any]:
    """The content of study.json for all fields of a plan."""
    version = max((since for name, since in _SINCE_FORMAT.items() if plan[name]), default=1)
    return {"format": version, **{name: value for name, value in plan.items() if _SINCE_FORMAT.get(name, 1) <= version}}
