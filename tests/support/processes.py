"""Processes that a test has started."""

from __future__ import annotations

from pathlib import Path


def runs(pid: int) -> bool:
    """Whether that process is there, and not only waits to be taken leave of."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False
