"""pdb in a supervised rank, which has no terminal: it ends the launch, or reads what `supervise --debug` passes on.

By itself, pdb would raise BdbQuit, or SystemExit from Python 3.14 on. Both look like a crash, and may be caught.
"""

from __future__ import annotations

import io
import os
import sys
import time
from types import FrameType, ModuleType
from typing import Any, NoReturn

from hpctrain.base.printable import say
from hpctrain.base.whole_file import write_json
from hpctrain.errors import InputError
from hpctrain.launch.environment import LAUNCH, detect_launcher, is_set
from hpctrain.launch.supervision import Supervision, supervision


def adapt_pdb(pdb: ModuleType) -> None:
    """Changes nothing without a supervisor."""
    if not (is_set(LAUNCH) and hasattr(pdb, "Pdb")):  # a user's pdb.py may read the Protein Data Bank
        return
    original, typed_lines = pdb.Pdb.interaction, _TypedLines()

    def interaction(debugger: Any, frame: FrameType | None, traceback: object) -> Any:
        files = supervision()
        if files and debugger.use_rawinput:  # a remote debugger has its own input
            debugged_rank = files.read_orders().debugged_rank
            if debugged_rank is None:
                place = f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "an exception"
                _end_launch(files, f"has reached a breakpoint at {place}")
            if debugged_rank != detect_launcher().rank:
                return debugger.set_continue()
            sys.stdin = typed_lines
        return original(debugger, frame, traceback)

    pdb.Pdb.interaction = interaction


class _TypedLines(io.StringIO):
    _num_read = 0

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override, unused-ignore]
        files = supervision()
        assert files
        if detect_launcher().needs_mpi:
            say("")  # mpirun and srun hold back the prompt until its line ends
        while (typed := files.read_orders().typed).count("\n") <= self._num_read:
            time.sleep(0.1)
        line = typed.split("\n")[self._num_read]
        self._num_read += 1
        if line.strip() in ("q", "quit", "exit"):
            _end_launch(files, "has quit the debugger")
        return f"{line}\n"


def _end_launch(files: Supervision, event: str) -> NoReturn:
    rank = detect_launcher().rank
    sys.stdout.flush()
    time.sleep(1)  # another rank may be about to write a script's own save, for which the supervisor then waits
    write_json(files.failure_file, {"cause": f"rank {rank} {event}", "rank_in_pdb": rank})
    time.sleep(60)  # the longest wait for that save
    os._exit(InputError.exit_code)
