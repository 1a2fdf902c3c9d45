"""Tells the code that a loss function or a task calls whether this rank is the one that counts its samples."""

from __future__ import annotations

_open: list[bool] = []


class CountedSamples:
    """Context of user code with samples that `count` here: not those of a trial, a placeholder, or a second rank."""

    def __init__(self, *, count: bool) -> None:
        self._count = count

    def __enter__(self) -> None:
        _open.append(self._count)

    def __exit__(self, *_: object) -> None:
        _open.pop()


def do_samples_count() -> bool | None:
    """Whether they count in all open contexts; None outside of any."""
    return all(_open) if _open else None
