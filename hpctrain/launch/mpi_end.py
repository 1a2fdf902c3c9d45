"""The end of a process that uses MPI: it ends even if MPI_Finalize hangs.

    the program's threads and exit handlers end -> all ranks meet -> a timer starts -> MPI_Finalize

So no rank's work is under the timer, however slow that rank is. For a script, mpi4py calls MPI_Finalize after the
interpreter has ended, when files are flushed and other libraries are done with MPI. For a job, `fast_exit` calls it.
"""

from __future__ import annotations

import atexit
import ctypes
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, cached_property

from hpctrain.base.native_timer import Start, call_timer, exit_timer, print_timer
from hpctrain.errors import Preempted
from hpctrain.launch.exit_code import ExitCode

_FEWEST_SECONDS = 15  # other ranks may still be ending their interpreters, which takes seconds after an import of torch
_MOST_SECONDS = 86400


class MpiEnd:
    """What this process does between its last exit handler and MPI_Finalize.

    Attributes:
        seconds: for which MPI_Finalize may hang; 0: for ever.
        code: the exit code, if the program has told it.
    """

    def __init__(self) -> None:
        self.seconds = 300.0
        self.code: int | None = None
        self._code_of_script: ExitCode | None = None
        self._pid = 0
        self._prints = self._meets = False

    @property
    def failure_code(self) -> int:
        """The code with which the script has exited, if it is known to mean an error; else 0. For exit handlers."""
        if self.code is not None or self._exit_code == Preempted.exit_code:  # all ranks have agreed on these
            return 0
        return self._exit_code or 0

    @cached_property
    def _exit_code(self) -> int | None:
        return self._code_of_script.take() if self._code_of_script else None

    def watch(self, *, prints: bool, meets: bool) -> None:
        """Act at the end of this process, which has joined other ranks by MPI. One of them `prints`.

        `meets`: whether all ranks of the launch wait for each other before MPI_Finalize.
        """
        self._prints, self._meets = prints, meets
        if self._code_of_script is None:
            self._code_of_script, self._pid = ExitCode(), os.getpid()
            # Handlers that the program has registered earlier run after ours. But Python releases the arguments of
            # handlers only when all have run.
            atexit.register(lambda _: None, _CallOnRelease(self._end))

    def _end(self) -> None:
        from hpctrain.comm import mpi

        code = self._exit_code
        if self._pid != os.getpid() or not self._meets:  # a forked process has another id
            return
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, AttributeError):  # it is broken, closed or None
                stream.flush()
        if self.code is None and not mpi.IS_FINALIZED_AT_EXIT:
            return  # the script has left out its own MPI.Finalize(), as after bad input, and the launcher ends the job
        if not mpi.prepare_finalize() or self.seconds <= 0:
            return
        if self.code is not None:  # the interpreter of a job is not finalized
            for start in self._timers(self.code):
                start()
        else:  # Python releases the variables of `sys` last, after the destructors of the script's objects
            vars(sys)["hpctrain_timers"] = [*map(_CallOnRelease, self._timers(code))]

    def _timers(self, code: int | None) -> Iterator[Start]:
        seconds = math.ceil(min(max(self.seconds, _FEWEST_SECONDS), _MOST_SECONDS))
        outcome = f"exit code {code}"
        if code is None:
            code, outcome = 1, "exit code 1, because the script's own code is not known"
        if self._prints:
            yield print_timer(
                seconds, f"hpctrain: all ranks are done, but MPI_Finalize hangs for {seconds} s: {outcome}"
            )
        # Open MPI's mpirun takes it for a failure if a rank ends without this call, which MPI_Finalize makes last.
        with suppress(OSError, AttributeError):
            yield call_timer(seconds, ctypes.CDLL("libpmix.so.2", os.RTLD_NOLOAD).PMIx_Finalize, 0)
        yield exit_timer(seconds + 2, code)


class _CallOnRelease:
    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __del__(self) -> None:
        self._function()


@cache
def mpi_end() -> MpiEnd:
    """The one of this process."""
    return MpiEnd()
