"""The commit that a result names must be one that a reader can check out, and must be all that was measured."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

COMMIT = re.compile(r"[0-9a-f]{7,40}")


def stamps_of(page: Path) -> list[str]:
    """The commits under "Measured on". A result that was measured in several runs has one for each."""
    lines = re.findall(r"^- git: (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return [stamp for line in lines for stamp in line.split("; ")]


def fault_of(stamp: str, repository: Path) -> str | None:
    """Why a result with this stamp cannot be published, if so."""
    if not COMMIT.fullmatch(stamp):
        return f'"{stamp}" is not a clean commit'
    is_ancestor = ["git", "-C", str(repository), "merge-base", "--is-ancestor", stamp, "HEAD"]
    if subprocess.run(is_ancestor, capture_output=True, check=False).returncode:
        return f"{stamp} is not in the history of this checkout"
    return None
