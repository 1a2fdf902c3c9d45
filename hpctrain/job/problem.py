"""Errors in a job: rules for combinations of settings, and one message for all errors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hpctrain.base.url import without_credentials
from hpctrain.errors import SettingsError

if TYPE_CHECKING:
    from hpctrain.job.settings import Job


@dataclass(frozen=True)
class Rule:
    """A combination of settings that is not supported.

    Attributes:
        keys: the settings, the one to change first.
        breaks: whether a job has this combination.
        reason: why it is not supported, and what to use instead.
    """

    keys: tuple[str, ...]
    breaks: Callable[[Job], bool]
    reason: str


@dataclass(frozen=True)
class Problem:
    """One error."""

    keys: tuple[str, ...]  # every "section.key" that it is about, the one to look at first
    text: str


def settings_error(lines: Sequence[str]) -> SettingsError:
    """The exception for all errors of a job, one per line, without the credentials of URLs."""
    lines = [without_credentials(line) for line in lines]
    if len(lines) == 1:
        return SettingsError(lines[0])
    return SettingsError(f"{len(lines)} problems with the settings:" + "".join(f"\n  - {line}" for line in lines))
