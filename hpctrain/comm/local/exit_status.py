"""Whether a process has ended, and a description of how."""

from __future__ import annotations

import errno
import os
import select
import signal

from hpctrain.base.system_calls import pidfd_open

UNKNOWN_EXIT_CODE = 256
"""Replaces an exit code that only the parent process knows; real ones are up to 255."""


def has_ended(pid: int) -> bool:
    """Whether a process has ended, even if its parent has not noticed yet; False if the system does not tell."""
    try:
        descriptor = pidfd_open(pid)
    except OSError as error:
        return error.errno == errno.ESRCH
    try:
        ending = select.poll()
        ending.register(descriptor, select.POLLIN)
        return bool(ending.poll(0))
    finally:
        os.close(descriptor)


def describe_exit(code: int) -> str:
    """A description of an exit code, or of the negative number of a signal."""
    if code == UNKNOWN_EXIT_CODE:
        return "has ended"
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"
