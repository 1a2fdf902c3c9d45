"""Slurm's host lists, such as "gpu[01-03,07],login1"."""

from __future__ import annotations

import re


def expand_hosts(hostlist: str) -> list[str]:
    """The names in order, as `scontrol show hostnames` prints them."""
    return [host for entry in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", hostlist) for host in _expand(entry)]


def _expand(entry: str) -> list[str]:
    found = re.search(r"\[([\d,-]+)\]", entry)
    if found is None:
        return [entry]
    numbers = [
        str(number).zfill(len(first))
        for first, last in re.findall(r"(\d+)(?:-(\d+))?", found[1])
        for number in range(int(first), int(last or first) + 1)
    ]
    return [entry[: found.start()] + number + rest for number in numbers for rest in _expand(entry[found.end() :])]
