"""Reports the rank that has failed first, and not those whose connections to it have broken."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from typing import NoReturn

from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError
from hpctrain.launch.supervision import failure_text, supervision, tell_failure
from hpctrain.launch.world import World
from hpctrain.resilience.fatal import describe, end_world, exit_code
from hpctrain.resilience.peers import has_reported
from hpctrain.run.run import Run

_OF_BACKENDS = re.compile(r"^Dist\w*Error|gloo|NCCL|(closed|reset) by peer")
_SECONDS_FOR_THE_CAUSE = 5.0  # for the rank that has failed to get through its `finally` blocks


def end_after_failure(error: BaseException, world: World, run: Run | None) -> NoReturn:
    """The script has raised this, or exited with a code other than 0. Ends all ranks. Any rank."""
    code = exit_code(error)
    has_explained = isinstance(error, SystemExit)
    if isinstance(error, SystemExit):
        code = error.code if isinstance(error.code, int) else code
        error = error.__context__ or error  # Hydra prints an exception, and exits
        code = error.exit_code if isinstance(error, HpctrainError) else code
    with suppress(OSError, ValueError):
        sys.stdout.flush()
    words = f"{type(error).__name__}: {error}"
    if _OF_BACKENDS.search(words):
        time.sleep(_SECONDS_FOR_THE_CAUSE)
    is_first = tell_failure(f"rank {world.comm.rank}: {words}", code)
    if not (is_first or isinstance(error, HpctrainError)):
        time.sleep(_SECONDS_FOR_THE_CAUSE)
    elif run:
        run.reports.fail(error)
    if isinstance(error, HpctrainError):
        end_world(error, world.comm, None)
    has_reported()
    trace = "" if has_explained else "".join(traceback.format_exception(error))
    say(trace + describe(error, world.comm, None), file=sys.stderr)
    world.comm.abort(code)


class DeathNotice:
    """A shell that tells the supervisor if this rank is killed, since no other rank may be on its node to notice."""

    def __init__(self, world: World) -> None:
        self._pipe = -1
        files = supervision()
        if files is None:
            return
        cause = f"rank {world.comm.rank} of {world.comm.size} on {socket.gethostname()} ended without an error message"
        script = 'trap "" TERM USR1; set -C; read -r line || printf %s "$0" >"$1"'
        other_end, self._pipe = os.pipe()
        self._shell = subprocess.Popen(
            ["sh", "-c", script, failure_text(cause, is_rank_killed=True), files.failure_file],
            stdin=other_end,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        os.close(other_end)
        os.register_at_fork(after_in_child=self._close)

    def withdraw(self) -> None:
        """The script has ended."""
        if self._pipe >= 0:
            with suppress(OSError):
                os.write(self._pipe, b"\n")
            self._close()
            self._shell.wait()

    def _close(self) -> None:
        if self._pipe >= 0:
            os.close(self._pipe)
        self._pipe = -1
