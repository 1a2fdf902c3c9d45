"""best.json, beside the checkpoints of a run with `checkpoint.keep_best`: names the best of them.

{"format": 1, "metric": "test_loss", "mode": "min", "value": 0.0912, "step": 138, "is_extra": false, "previous": null}
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from hpctrain.checkpoint import manifest
from hpctrain.errors import CheckpointError, InputError
from hpctrain.whole_file import write_json

NAME = "best.json"
FORMAT = 1


@dataclass(frozen=True)
class Best:
    """The best evaluation so far.

    Attributes:
        is_extra: whether it was only made because the run ended there.
        previous: then value and step of the best one before, which counts again if the run goes on.
    """

    metric: str
    mode: str
    value: float
    step: int
    is_extra: bool = False
    previous: tuple[float, int] | None = None


def write_best(folder: Path, best: Best | None) -> None:
    """`folder`: that of the checkpoints. None removes the file. Raises HpctrainError."""
    if best is not None:
        write_json(folder / NAME, {"format": FORMAT, **asdict(best)})
    elif (folder / NAME).exists():
        (folder / NAME).unlink()


def read_best(folder: Path) -> Best | None:
    """None if there is no such file. Raises CheckpointError if it cannot be read."""
    try:
        content = json.loads((folder / NAME).read_bytes())
        if content["format"] != FORMAT:
            raise ValueError(f"it has format {content['format']!r}, but this version of hpctrain reads {FORMAT}")
        previous = (float(pair[0]), int(pair[1])) if (pair := content["previous"]) else None
        found = str(content["metric"]), str(content["mode"]), float(content["value"]), int(content["step"])
        return Best(*found, bool(content["is_extra"]), previous)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise CheckpointError(f"{folder / NAME} cannot be read: {error}. Remove it to go on without it") from None


def best_name(folder: Path) -> str:
    """The name of the best checkpoint in this folder of checkpoints. Raises InputError if none is marked."""
    best = read_best(folder)
    if best is None:
        raise InputError(f'no checkpoint in {folder} is marked as the best: train with checkpoint.keep_best="METRIC"')
    return manifest.name_of(best.step)


def kept_names(folder: Path) -> set[str]:
    """Those of the checkpoints that must not be pruned."""
    best = read_best(folder)
    steps = [] if best is None else [best.step, *(best.previous or ())[1:]]
    return {manifest.name_of(int(step)) for step in steps}
