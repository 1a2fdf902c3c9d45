"""The limit of open files (`ulimit -n`). Slurm passes on the soft limit of the login node, which is often 1,024."""

from __future__ import annotations

import resource
from contextlib import suppress

_ENOUGH = 2**16  # a hard limit may be a billion, and some programs close every possible descriptor when they start


def raise_open_files_limit() -> None:
    """Raise the soft limit of this process and its children towards the hard limit. It is never lowered.

    MPI over TCP needs a socket for each rank that this one talks to.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _ENOUGH if hard == resource.RLIM_INFINITY else min(hard, _ENOUGH)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
