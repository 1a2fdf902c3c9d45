"""Jobs that `submit --follow` has put into the queue of a throw-away Slurm."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from support.launches import Finished, Launched

SECONDS = 300.0  # on a very busy machine


@contextmanager
def requeued(followed: Launched, job: str, launch: Callable[..., Finished], **how: object) -> Iterator[None]:
    """Ask a running job to stop; during the block it is back in the queue.

    The hold keeps it there. Without one it starts again after ten seconds, maybe between two queries of `--follow`.
    """
    assert launch("scontrol", "hold", job, **how).returncode == 0
    assert launch("scancel", "--signal=USR1", "--batch", job, **how).returncode == 0
    followed.wait_until(lambda: "--- pending (JobHeld" in followed.stdout(), "a requeue", SECONDS)
    yield
    assert launch("scontrol", "release", job, **how).returncode == 0
