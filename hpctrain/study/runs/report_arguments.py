"""report.json: the arguments of a study's last `report` and `request`, so that neither undoes the other on the page."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import write_json
from hpctrain.errors import DataError

_FILE = "report.json"
_FORMAT = 1


def last_arguments(out: Path) -> dict[str, list[str]]:
    """By the name of the command. Raises DataError."""
    try:
        content = json.loads(afresh(out / _FILE).read_text(encoding="utf-8"))
        if content["format"] != _FORMAT:
            raise ValueError(f"it has format {content['format']}")
        return {command: [*map(str, words)] for command, words in content["arguments"].items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise DataError(f"{out / _FILE} cannot be read ({error}): remove it, and repeat the request") from None


def keep_arguments(out: Path, command: str, arguments: Sequence[str]) -> None:
    """Raises HpctrainError."""
    write_json(out / _FILE, {"format": _FORMAT, "arguments": {**last_arguments(out), command: arguments}})
