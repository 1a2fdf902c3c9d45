"""When a timed part is measured a second time, and which attempt is kept.

The rule looks at each contender's samples by themselves, and never at a ratio of two, so it cannot know who wins.
"""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks.campaign.parts import Part
from benchmarks.harness.result_files import copy_result
from benchmarks.harness.samples import read_samples
from benchmarks.harness.summary import summarise

WIDEST_SPREAD = 1.25
SECOND_ATTEMPT = "second-attempt"  # a folder inside that of the first attempts


def spread(part: Part, folder: Path) -> float:
    """The largest ratio of upper to lower quartile that any contender has in any case of the part."""
    ratios = []
    for path in part.paths:
        rows = summarise(read_samples(folder / f"{path}.jsonl"), {}, ())
        ratios += [row.value.high / row.value.low for row in rows if row.value.low > 0]
    return max(ratios)


def needs_second_attempt(part: Part, folder: Path) -> bool:
    return part.is_timed and spread(part, folder) > WIDEST_SPREAD


def keep_steadier_attempt(part: Part, folder: Path, kept: Path) -> None:
    """Copy the part's results into `kept`. If it had two attempts, the copies state the spread of both."""
    source, note = folder, ""
    if needs_second_attempt(part, folder):
        first, second = spread(part, folder), spread(part, folder / SECOND_ATTEMPT)
        chosen = "first"
        if second < first:
            source, chosen = folder / SECOND_ATTEMPT, "second"
        note = f"2, with quartiles up to {first:.2f} and {second:.2f} times apart. This is the {chosen}"
    for path in part.paths:
        copy_result(source / path, kept / part.benchmark)
        if note:
            _record(kept / path, note)


def _record(result: Path, note: str) -> None:
    with result.with_suffix(".jsonl").open("a", encoding="utf-8") as data:
        print(json.dumps({"environment": {"attempts": note}}), file=data)
    with result.with_suffix(".md").open("a", encoding="utf-8") as page:
        print(f"- attempts: {note}", file=page)  # a page ends with the list "Measured on"
