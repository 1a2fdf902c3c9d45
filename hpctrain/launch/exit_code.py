"""The exit code with which this process is ending, which Python does not tell its exit handlers."""

from __future__ import annotations

import dis
import sys
import threading
from functools import wraps
from types import FrameType
from typing import Any, NoReturn


class ExitCode:
    """Knows the code of a program that has run to its last line, or that calls `sys.exit` from now on.

    It cannot know that of `raise SystemExit(3)`, or of `sys.exit(main())`, which has looked up `exit` before.
    """

    def __init__(self) -> None:
        self._requested: int | None = None
        self._program = _outermost_frame()
        original = sys.exit

        @wraps(original)
        def exit(status: Any = None, /) -> NoReturn:
            if threading.current_thread() is threading.main_thread():
                self._requested = status if isinstance(status, int) else int(status is not None)
            original(status)

        sys.exit = exit

    def take(self) -> int | None:
        """The code, or None if it is unknown. Call it once, when the program has ended."""
        program, self._program = self._program, None  # the frame would keep the program's variables alive
        if program is not None and dis.opname[program.f_code.co_code[program.f_lasti]].startswith("RETURN_"):
            return 0
        return self._requested


def _outermost_frame() -> FrameType | None:
    """The frame of the script, or of `python -m`; None in another thread, and while Python itself starts."""
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
    return frame if frame.f_globals.get("__name__") in ("__main__", "runpy") else None
