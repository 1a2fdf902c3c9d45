"""The files of `evaluate --out` as further figures of a comparison, if they are of its runs as these are now."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from math import nan
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import read_json_object
from hpctrain.checkpoint import manifest
from hpctrain.errors import CheckpointError, InputError
from hpctrain.sweep.results import RunResult

FORMAT = 1
_NO_FIGURES = ("samples", "step")


def add_scores(runs: Sequence[RunResult], named: Sequence[Path]) -> list[str]:
    """Add the scores in the `named` files, and in those of the run directories. Returns warnings. Raises InputError."""
    files = {}
    in_runs = [path for run in runs for path in sorted(run.run_dir.path.glob("*.json")) if path != run.run_dir.trace]
    for path in [*in_runs, *named]:
        if content := _read(path):
            files[path.resolve()] = path, content
        elif path in named:
            raise InputError(f"--scores {path} is missing, or is no file that `hpctrain evaluate --out` has written")

    warnings = []
    sizes: dict[str, set[int]] = {}
    digests: dict[str, set[str]] = {}
    for path, content in files.values():
        scored = [(run, checkpoint) for run in runs for checkpoint in _scored_checkpoints(run, path, content)]
        if not scored:
            warnings.append(
                f"{path} is left out: its weights, of step {content['step']:,}, are not the last or the best "
                "checkpoint of a run that has ended."
            )
        for run, checkpoint in scored:
            label = _label(content["origin"], checkpoint)
            figures = {f"{label}:{name}": value for name, value in _figures(content)}
            if any(str(run.figures.get(name, value)) != str(value) for name, value in figures.items()):
                warnings.append(f"{path} replaces other scores of the same weights on {label}.")
            run.figures |= figures
            sizes.setdefault(label, set()).add(content["samples"])
            digests.setdefault(label, set()).add(str(content["origin"].get("content", "")))
    for label, samples in sizes.items():
        if len(samples) > 1:
            warnings.append(f"The scores on {label} are of {min(samples):,} to {max(samples):,} samples.")
        elif len(digests[label] - {""}) > 1:
            warnings.append(f"The scores on {label} are of different files with that name: evaluate the runs again.")
    return warnings


def _read(path: Path) -> dict[str, Any] | None:
    """None for any other file."""
    content = read_json_object(path) or {}
    origin = content.get("origin")
    if not isinstance(origin, dict) or origin.get("format") != FORMAT:
        return None
    return content if all(isinstance(content.get(name), int) for name in _NO_FIGURES) else None


def _scored_checkpoints(run: RunResult, path: Path, content: Mapping[str, Any]) -> list[str]:
    """Which of "last" and "best" the file is about. One checkpoint may be both: then what `evaluate` was asked for."""
    origin = content["origin"]
    checkpoints = [checkpoint for checkpoint, step in run.steps.items() if step == content["step"]]
    if not checkpoints:
        return []
    try:
        stored = manifest.load(run.run_dir.storage, manifest.name_of(content["step"]))
    except CheckpointError:
        return []
    if "digest" in origin:
        is_same = origin["digest"] == manifest.digest(stored)
    else:  # of an earlier release
        is_newer = path.stat().st_mtime >= datetime.fromisoformat(stored["written"]).timestamp()
        is_same = is_newer and Path(str(origin.get("run"))).resolve() == run.run_dir.path.resolve()
    if not is_same:
        return []
    return [origin["checkpoint"]] if origin.get("checkpoint") in checkpoints else checkpoints[:1]


def _label(origin: Mapping[str, Any], checkpoint: str) -> str:
    """Scores share a column only if they were computed in the same way."""
    words = [str(origin.get("data") or "validation"), *map(str, origin.get("settings", ()))]
    if checkpoint == "best":
        words.insert(0, "best")
    if not origin.get("ema", True):
        words.append("--no-ema")
    return " ".join(words)


def _figures(content: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    for name, value in content.items():
        if name not in _NO_FIGURES and isinstance(value, int | float | None):
            yield name, nan if value is None else value  # JSON has no NaN
