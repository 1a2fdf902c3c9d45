"""The peak memory of all processes of a job, on a machine that is otherwise idle.

The kernel's count of anonymous pages is the sum of the anonymous Pss of all processes. Its count of shared memory also
has the pages that are claimed but not yet touched, which Pss omits. Reading both takes microseconds, whereas Pss walks
the page tables of the job that is being timed. As in `pss.py`, pages of files are left out.
"""

from __future__ import annotations

import re
import threading
from pathlib import Path

MEMINFO = Path("/proc/meminfo")
POLL_SECONDS = 0.05


def used_bytes() -> int:
    sizes = re.findall(r"^(?:AnonPages|Shmem): +(\d+) kB$", MEMINFO.read_text(), re.MULTILINE)
    return 1024 * sum(map(int, sizes))


class NodeMemory:
    """A context whose `peak_bytes` is the largest rise of the node's memory inside it."""

    def __init__(self) -> None:
        self.peak_bytes = 0
        self._lowest = used_bytes()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._poll)

    def __enter__(self) -> NodeMemory:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def sample(self) -> None:
        used = used_bytes()
        self._lowest = min(self._lowest, used)  # the previous job may still be releasing memory
        self.peak_bytes = max(self.peak_bytes, used - self._lowest)

    def _poll(self) -> None:
        while not self._ended.wait(POLL_SECONDS):
            self.sample()
