"""The exit code with which this process is ending, which Python does not tell its exit handlers."""

from __future__ import annotations

import dis
import sys
import threading
from functools import wraps
from types import CodeType, FrameType
from typing import Any, NoReturn

_SPARE_TOOLS = 4, 3  # the other ids of `sys.monitoring` are for debuggers, coverage, profilers and optimizers


class ExitCode:
    """Knows the code of a program that has run to its last line, or that calls `sys.exit` from now on.

    From Python 3.12 on, it also knows that of `raise SystemExit(3)`, and of `sys.exit(main())`, which has looked up
    `exit` before.
    """

    def __init__(self) -> None:
        self._requested: int | None = None
        self._program = _outermost_frame()
        original = sys.exit

        @wraps(original)
        def exit(status: Any = None, /) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                self._requested = _code_of(status)
            original(status)

        sys.exit = exit
        if self._program is not None:
            self._watch_unwinding(self._program.f_code)

    def _watch_unwinding(self, program: CodeType) -> None:
        """Note the SystemExit that leaves the program. Python calls back only if an exception leaves a function."""
        monitoring = getattr(sys, "monitoring", None)
        if monitoring is None:
            return

        def on_unwind(code: CodeType, offset: int, error: BaseException) -> None:
            if code is program and isinstance(error, SystemExit):
                self._requested = _code_of(error.code)

        for tool in _SPARE_TOOLS:
            if monitoring.get_tool(tool) is None:
                monitoring.use_tool_id(tool, "hpctrain")
                monitoring.register_callback(tool, monitoring.events.PY_UNWIND, on_unwind)
                monitoring.set_events(tool, monitoring.events.PY_UNWIND)
                return

    def take(self) -> int | None:
        """The code, or None if it is unknown. Call it once, when the program has ended."""
        program, self._program = self._program, None  # the frame would keep the program's variables alive
        if program is not None and dis.opname[program.f_code.co_code[program.f_lasti]].startswith("RETURN_"):
            return 0
        return self._requested


def _code_of(status: object) -> int:
    """The exit code for the argument of `sys.exit`, which may also be None or a message."""
    return status if isinstance(status, int) else int(status is not None)


def _outermost_frame() -> FrameType | None:
    """The frame of the script, or of `python -m`; None in another thread, and while Python itself starts."""
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
    return frame if frame.f_globals.get("__name__") in ("__main__", "runpy") else None
