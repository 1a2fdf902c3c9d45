"""Timers of the C library, which run without Python: while its lock is held, and after the interpreter has ended."""

from __future__ import annotations

import ctypes
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

Start = Callable[[], object]
"""Starts a timer. It needs no module, so it also works while the interpreter ends."""

_SIGEV_THREAD = 2


class _SignalEvent(ctypes.Structure):
    """Linux's `struct sigevent`, which has 64 bytes."""

    _fields_ = (
        ("argument", ctypes.c_void_p),
        ("signal", ctypes.c_int),
        ("notify", ctypes.c_int),
        ("function", ctypes.c_void_p),
        ("rest", ctypes.c_byte * 40),
    )


def call_timer(seconds: int, function: Any, argument: int) -> Start:
    """A timer whose thread calls a C function of ctypes with one argument, a number or an address. Only on Linux."""
    if sys.platform != "linux":
        return lambda: None
    library = ctypes.CDLL(None)
    if not hasattr(library, "timer_create"):  # glibc before 2.34
        library = ctypes.CDLL("librt.so.1")
    event = _SignalEvent(argument, 0, _SIGEV_THREAD, ctypes.cast(function, ctypes.c_void_p))
    timer = ctypes.c_void_p()
    if library.timer_create(time.CLOCK_MONOTONIC, ctypes.byref(event), ctypes.byref(timer)) != 0:
        return lambda: None
    interval_and_delay = (ctypes.c_long * 4)(0, 0, seconds, 0)
    return partial(library.timer_settime, timer, 0, interval_and_delay, None)


def print_timer(seconds: int, line: str) -> Start:
    """A timer that prints a line to standard error, behind the name of the program."""
    library = ctypes.CDLL(None)
    library.strdup.restype = ctypes.c_void_p  # a copy, because Python frees its own memory when it ends
    return call_timer(seconds, library.warnx, library.strdup(line.replace("%", "%%").encode()))


def exit_timer(seconds: int, code: int) -> Start:
    """A timer that ends the process with this exit code, without any exit handler."""
    return call_timer(seconds, ctypes.CDLL(None)._exit, code)
