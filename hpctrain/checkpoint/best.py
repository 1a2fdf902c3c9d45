"""The checkpoints that retention leaves alone. Files beside them say which.

best.json names the best of a run with `checkpoint.keep_best`; "data" and "others" may be missing:

{"format": 1, "metric": "test_loss", "mode": "min", "value": 0.0912, "step": 138, "is_extra": false, "previous": null,
 "data": "9c04b1f2", "others": []}

"others" has the same fields for each metric or test set that the run has used before. An empty file keep-step-00000138
also keeps that checkpoint.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import write_json, write_whole
from hpctrain.checkpoint import manifest
from hpctrain.errors import CheckpointError, InputError

NAME = "best.json"
FORMAT = 1
_KEEP = "keep-"


@dataclass(frozen=True)
class Best:
    """The best evaluation so far.

    Attributes:
        is_extra: whether it was only made because the run ended there.
        previous: then value and step of the best one before, which counts again if the run goes on.
        data: a fingerprint of the data on which it was measured; empty if that is not known.
    """

    metric: str
    mode: str
    value: float
    step: int
    is_extra: bool = False
    previous: tuple[float, int] | None = None
    data: str = ""

    @property
    def regular(self) -> Best | None:
        """The best of the evaluations that a longer run would have made too."""
        if not self.is_extra:
            return self
        if self.previous is None:
            return None
        return replace(self, value=self.previous[0], step=self.previous[1], is_extra=False, previous=None)


def write_best(folder: Path, best: Best | None = None, *others: Best) -> None:
    """`folder`: that of the checkpoints. None removes the file. Raises HpctrainError."""
    if best is not None:
        write_json(folder / NAME, {"format": FORMAT, **asdict(best), "others": [*map(asdict, others)]})
    elif (folder / NAME).exists():
        (folder / NAME).unlink()


def read_all_best(folder: Path) -> list[Best]:
    """The best, then the others; empty if there is no such file. Raises CheckpointError if it cannot be read."""
    try:
        content = json.loads(afresh(folder / NAME).read_bytes())
        if content["format"] != FORMAT:
            raise ValueError(f"it has format {content['format']!r}, but this version of hpctrain reads {FORMAT}")
        return [_best_of(entry) for entry in (content, *content.get("others", ()))]
    except (FileNotFoundError, NotADirectoryError):
        return []
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise CheckpointError(f"{folder / NAME} cannot be read: {error}. Remove it to go on without it") from None


def _best_of(entry: Any) -> Best:
    previous = (float(pair[0]), int(pair[1])) if (pair := entry["previous"]) else None
    evaluation = str(entry["metric"]), str(entry["mode"]), float(entry["value"]), int(entry["step"])
    return Best(*evaluation, bool(entry["is_extra"]), previous, str(entry.get("data", "")))


def read_best(folder: Path) -> Best | None:
    """The first of `read_all_best`."""
    return next(iter(read_all_best(folder)), None)


def up_to(entries: Sequence[Best], step: int) -> list[Best]:
    """Those that count for a run that goes on after this step."""
    candidates = [entry if entry.step <= step else entry.regular for entry in entries]
    return [entry for entry in candidates if entry and entry.step <= step]


def forget_after(folder: Path, step: int) -> None:
    """The checkpoints after this step have left the folder. Raises OSError and HpctrainError."""
    write_best(folder, *up_to(read_all_best(folder), step))
    for marker in _keep_files(folder):
        if int(manifest.step_of(marker.name)) > step:
            marker.unlink()


def best_name(folder: Path) -> str:
    """The name of the best checkpoint in this folder of checkpoints. Raises InputError if none is marked."""
    best = read_best(folder)
    if best is None:
        raise InputError(f'no checkpoint in {folder} is marked as the best: train with checkpoint.keep_best="METRIC"')
    return manifest.name_of(best.step)


def keep(folder: Path, name: str) -> Path:
    """Keep this checkpoint until the user removes the file that is returned. Raises HpctrainError."""
    marker = folder / f"{_KEEP}{name}"
    write_whole(marker, b"")
    return marker


def marker_files(folder: Path) -> list[Path]:
    """The files that `kept_names` reads; they need not exist."""
    return [folder / NAME, *_keep_files(folder)]


def _keep_files(folder: Path) -> list[Path]:
    return sorted(folder.glob(f"{_KEEP}step-[0-9]*"))


def kept_names(folder: Path) -> set[str]:
    """Those of the checkpoints that must not be pruned."""
    names = {marker.name.removeprefix(_KEEP) for marker in _keep_files(folder)}
    for best in read_all_best(folder):
        names.add(manifest.name_of(best.step))
        if best.previous:
            names.add(manifest.name_of(best.previous[1]))
    return names
