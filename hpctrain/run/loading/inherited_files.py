"""A forked worker shares the position in each open file with its parent, and with the other workers.

Data sets avoid that by opening their files at the first sample. But a rank reads some samples itself, to check them,
before it has workers. Without a position of its own, a worker would then silently read the rows of another.
"""

from __future__ import annotations

import fcntl
import os
import stat
from contextlib import suppress
from pathlib import Path

_OPEN_FILES = Path("/proc/self/fd")


def reopen_inherited_files() -> None:
    """Give this process its own position in each file that is open only for reading. It needs Linux."""
    for link in [*_OPEN_FILES.glob("[0-9]*")]:
        descriptor = int(link.name)
        with suppress(OSError):  # that of the listing itself is closed by now
            is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
            if is_read_only and stat.S_ISREG(os.fstat(descriptor).st_mode):
                with link.open("rb", buffering=0) as own:
                    own.seek(os.lseek(descriptor, 0, os.SEEK_CUR))
                    os.dup2(own.fileno(), descriptor, os.get_inheritable(descriptor))
