"""The file of the report: its sections, and what must not stand in it."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

MOST_LINES, LONGEST_LINE = 200, 400  # of an output

_SECTION = re.compile(r"^<!-- section: ([\w -]+) -->\n", re.MULTILINE)
_SECRET_NAME = re.compile(r"TOKEN(?!IZER)|SECRET|PASSW|PASSPHRASE|CREDENTIAL|KEY", re.IGNORECASE)
_SHORTEST_SECRET = 8  # shorter values are switches, such as "1" or "false"


class Progress(NamedTuple):
    """The text of a section so far, what has gone wrong in it, if anything, and its short form for the terminal."""

    text: str
    problem: str
    short: str


def write_section(path: Path, name: str, text: str) -> None:
    """Replace one section, and keep the others."""
    _, *pieces = _SECTION.split(path.read_text(encoding="utf-8") if path.exists() else "")
    texts = dict(zip(pieces[::2], pieces[1::2], strict=True)) | {name: _without_secrets(text)}
    sections = [f"<!-- section: {name} -->\n{text.strip()}\n" for name, text in texts.items()]
    partial = path.with_name(f"{path.name}.partial")
    partial.write_text("\n".join(["# hpctrain on GPUs\n", *sections]), encoding="utf-8")
    partial.replace(path)


def fenced(output: str) -> str:
    """The end of an output as a block, without the codes for terminals."""
    plain = re.sub(r"\x1b\[[\d;]*[A-Za-z]|\0", "", _without_secrets(output))  # before a cut can halve a secret
    lines = [line[:LONGEST_LINE] for line in plain.strip("\n").splitlines()]
    if len(lines) > MOST_LINES:
        lines = ["...", *lines[-MOST_LINES:]]
    return "\n".join(["````text", *lines, "````"])


def _without_secrets(text: str) -> str:
    """Nothing here prints the environment, but the message of an error may quote it."""
    for name, value in os.environ.items():
        if _SECRET_NAME.search(name) and len(value) >= _SHORTEST_SECRET:
            text = text.replace(value, f"${name}")
    return re.sub(r"://[^/\s@]+@", "://", text)
