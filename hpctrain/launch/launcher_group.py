"""Ends a launcher through its process group, since `mpirun` may be a script whose child is the real one."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress

from hpctrain.launch.processes import all_processes

_LOOK_SECONDS = 0.02


def terminate_group(leader: subprocess.Popen[bytes], seconds: float) -> None:
    """Send SIGTERM, which a launcher passes on to other nodes, and wait so long for the end of the whole group.

    A script ends at once, while its child still needs the time.
    """
    deadline = time.monotonic() + seconds
    with suppress(ProcessLookupError, subprocess.TimeoutExpired):
        os.killpg(leader.pid, signal.SIGTERM)
        leader.wait(seconds)
    while _has_members(leader.pid) and time.monotonic() < deadline:
        time.sleep(_LOOK_SECONDS)


def _has_members(group: int) -> bool:
    """Zombies do not count: in a container nobody may collect them."""
    return any(process.group == group and not process.is_zombie for process in all_processes())
