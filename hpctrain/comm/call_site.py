"""The call site: file and line of a call, as messages show it, e.g. "loader.py:88"."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import lru_cache
from types import CodeType, FrameType

_PACKAGE = os.path.dirname(os.path.dirname(os.path.abspath(__file__))) + os.sep
_TALKS = tuple(_PACKAGE + room + os.sep for room in ("comm", "collectives"))
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_INSTALLED = tuple(f"{os.sep}{folder}{os.sep}" for folder in ("site-packages", "dist-packages"))
_LONGEST = 60  # characters


def where(code: CodeType, line: int | None) -> str:
    """The file, with the folder that it lies in, and the line."""
    place = "/".join(code.co_filename.replace(os.sep, "/").split("/")[-2:])
    return f"{place[-_LONGEST:]}:{line or '?'}"


def user_frame(frame: FrameType) -> FrameType:
    """The innermost frame that belongs to neither hpctrain, Python nor an installed package.

    If there is none, as in `python -m hpctrain.train`, the innermost frame that called the group.
    """
    return _innermost(frame, _is_users) or _innermost(frame, _is_outside) or frame


def common_frame(frame: FrameType) -> FrameType:
    """The call site for comparisons of ranks: `user_frame`, or the line of hpctrain if hpctrain itself calls the group.

    Ranks may reach a call of hpctrain from different lines of the user's program: one in backward(), another, which has
    no samples, in step().
    """
    caller = _innermost(frame, _is_outside) or frame
    return caller if is_in_package(caller) else user_frame(frame)


def is_in_package(frame: FrameType) -> bool:
    """Whether it runs code of hpctrain."""
    return frame.f_code.co_filename.startswith(_PACKAGE)


def stack(frame: FrameType, depth: int = 12) -> list[str]:
    """The innermost `depth` frames of any thread, outermost first: "load_batch (data/loader.py:88)"."""
    found = [place(outer) for outer in _outwards(frame) if not outer.f_code.co_filename.startswith("<frozen")]
    return found[:depth][::-1]


def place(frame: FrameType) -> str:
    """The function, and where in it."""
    return f"{frame.f_code.co_qualname} ({where(frame.f_code, frame.f_lineno)})"


def _innermost(frame: FrameType | None, is_in: Callable[[str], bool]) -> FrameType | None:
    """The innermost frame for whose file `is_in` returns True."""
    while frame is not None and not is_in(frame.f_code.co_filename):
        frame = frame.f_back
    return frame


def _outwards(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


@lru_cache(maxsize=1024)
def _is_outside(filename: str) -> bool:
    """Whether the file belongs to a subpackage that does not communicate with other ranks."""
    return not filename.startswith(_TALKS)


@lru_cache(maxsize=1024)
def _is_users(filename: str) -> bool:
    library = filename.startswith((_PACKAGE, _STANDARD_LIBRARY, "<frozen"))
    return not library and not any(folder in filename for folder in _INSTALLED)
