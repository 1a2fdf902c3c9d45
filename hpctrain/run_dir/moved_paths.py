"""Finds the files that a run or a study names, after its folder was moved or copied, or from another directory."""

from __future__ import annotations

import os.path
from dataclasses import replace
from pathlib import Path
from typing import Any

from hpctrain.base.patterns import matches_a_file
from hpctrain.base.url import is_url
from hpctrain.job.describe import with_trait
from hpctrain.job.record import JobRecord
from hpctrain.job.sections.facts import Trait
from hpctrain.run_dir.run_dir import RUNS

PATH_SETTINGS = with_trait(Trait.PATH)
_LEVELS = 4  # a project's folder is three above runs/<job>/<stamp>, and four above an element of a job array


def with_present_paths(record: JobRecord) -> JobRecord:
    """The record, with the paths at which its files are now; unchanged for a file that is not found."""
    run_dir = record.path.parent.resolve()
    roots = [*moved_root(record), Path.cwd(), *map(Path, filter(None, [record.working_directory]))]
    found: dict[str, Any] = {
        name: present_path(path, run_dir, roots)
        for name in PATH_SETTINGS
        if isinstance(path := record.settings.get(name), str)
    }
    if isinstance(mix := record.settings.get("data.mix"), dict):
        moved = {present_path(path, run_dir, roots): weight for path, weight in mix.items()}
        found["data.mix"] = moved if len(moved) == len(mix) else mix
    model = record.settings["model.pretrained"] if "model.pretrained" in found else ""
    if model and not os.path.isabs(model):  # it may be a name on the hub, like which any folder may be called
        is_there = found["model.pretrained"].endswith(model) and os.path.exists(
            f"{found['model.pretrained']}/config.json"
        )
        found["model.pretrained"] = found["model.pretrained"] if is_there else model
    return replace(record, settings={**record.settings, **found})


def present_path(path: str, folder: Path, roots: list[Path]) -> str:
    """Where `path` is now: below the first of `roots` that has it, or else with `folder`, in or above it.

    In the second case the longest end of the path counts: /old/project/data/a.csv may be <above>/data/a.csv. The end
    of a pattern includes its folder, because "*.nc" alone would match any other files.
    """
    if not path or is_url(path):
        return path
    parts = [part for part in Path(path).parts if part not in ("/", "..")]
    places = [folder.resolve(), *folder.resolve().parents[:_LEVELS]]
    num_ends = next((number for number, part in enumerate(parts) if "*" in part or "?" in part), len(parts))
    beside = (place.joinpath(*parts[start:]) for start in range(num_ends) for place in places)
    for candidate in (*(root / path for root in roots), *beside):
        if matches_a_file(candidate):
            is_same = os.path.realpath(path) == os.path.realpath(candidate)
            is_same = is_same or (os.path.exists(path) and candidate.exists() and os.path.samefile(path, candidate))
            return path if is_same else str(candidate)
    return path


def moved_root(record: JobRecord) -> list[Path]:
    """The working directory of the run, if it has moved with the run directory."""
    run_dir = record.path.parent.resolve()
    recorded = Path(str(record.settings.get("run.dir", "")))
    if recorded.is_absolute() and record.working_directory and recorded.is_relative_to(record.working_directory):
        recorded = recorded.relative_to(record.working_directory)
    parts = recorded.parts or (RUNS.name, str(record.settings.get("run.name")), run_dir.name)
    return [run_dir.parents[len(parts) - 1]] if run_dir.parts[1:][-len(parts) :] == parts else []
