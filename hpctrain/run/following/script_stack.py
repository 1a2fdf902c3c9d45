"""`ScriptStack`: the lines and loops of a script that have led to a call of its run."""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sys
import threading
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from types import CodeType, FrameType
from typing import Any, NamedTuple
from zlib import crc32

from hpctrain.run.following.source_loops import SourceLoop, end_of_calls, end_of_code, real_name, scope_and_loops_at

_TRANSPARENT = frozenset({"hpctrain", "contextlib", "tqdm", "rich"})
_EXPRESSIONS = frozenset({"<lambda>", "<genexpr>", "<listcomp>", "<setcomp>", "<dictcomp>"})


class CallSite(NamedTuple):
    """Names a line in a checkpoint. It stays the same if other lines are edited, or the file is moved."""

    module: str
    function: str
    checksum: int

    def exists(self) -> bool:
        lines = linecache.getlines(getattr(sys.modules.get(self.module), "__file__", None) or "")
        has_function = self.function.startswith("<") or any(f"def {self.function}(" in line for line in lines)
        return has_function and self.checksum in map(_checksum, lines)


@dataclass(frozen=True)
class ScriptLine:
    """Where a function of the script stands.

    Attributes:
        end: the line and column at which its call ends, which is after those of the arguments.
        around: the loops that have it in their body, outermost first.
        header_of: the loop that has it in its header.
        callee: the name of the function that it is calling, if any.
        is_last_call: whether the source shows that the function calls nothing after it.
        is_last: whether it has no code at all after it.
        is_in_iterator: whether the function is a generator or `__next__`.
        passes_on: whether it yields each item as it gets it.
    """

    site: CallSite
    end: tuple[int, int] = (0, 0)
    around: tuple[SourceLoop, ...] = ()
    header_of: SourceLoop | None = None
    callee: str = ""
    is_last_call: bool = False
    is_last: bool = False
    is_in_iterator: bool = False
    is_in_method: bool = False
    passes_on: bool = False


@dataclass(frozen=True)
class ScriptCall:
    """Its `lines` go from the `with` block of the run to the innermost function."""

    lines: tuple[ScriptLine, ...]
    is_in_thread: bool

    @property
    def innermost(self) -> ScriptLine:
        return self.lines[-1] if self.lines else ScriptLine(CallSite("", "", 0))

    @property
    def around(self) -> tuple[SourceLoop, ...]:
        return tuple(loop for line in self.lines for loop in line.around)

    @property
    def headers(self) -> set[SourceLoop]:
        """The loops that are fetching their next item."""
        return {line.header_of for line in self.lines if line.header_of}

    def comes_after(self, other: ScriptCall) -> bool:
        """Whether it is further down in the source, in the innermost function that both go through."""
        return [line.end for line in self.lines] > [line.end for line in other.lines]

    def goes_on_in(self, loops: Collection[SourceLoop]) -> bool:
        """Whether one of these loops may call something else before its round ends: a step, or a loader."""
        for depth, line in enumerate(self.lines):
            for loop in line.around:
                helpers = self.lines[depth + 1 :]
                if loop in loops and (loop.end_of_calls > line.end or not all(inner.is_last_call for inner in helpers)):
                    return True
        return False

    def has_rest_in(self, loops: Collection[SourceLoop]) -> bool:
        """Whether one of these loops may run any code before its round ends."""
        for depth, line in enumerate(self.lines):
            is_last = all(inner.is_last for inner in self.lines[depth + 1 :])
            if any(loop in loops and (loop.end_of_code > line.end or not is_last) for loop in line.around):
                return True
        return False

    @property
    def checksum(self) -> int:
        return crc32(ascii([line.site for line in self.lines]).encode())


class ScriptStack:
    """Create it when the run begins. Loops around the run, such as that of a sweep, do not count."""

    def __init__(self, run: object) -> None:
        self._run = run
        self._first_lines = {(id(frame), frame.f_code): frame.f_lineno for frame in _frames()}
        self._thread = threading.get_ident()
        self._lines: dict[tuple[CodeType, int], ScriptLine] = {}
        self._loops: dict[ast.stmt, SourceLoop] = {}

    @property
    def is_in_thread(self) -> bool:
        return threading.get_ident() != self._thread

    def call(self) -> ScriptCall:
        return ScriptCall(tuple(line for _, line in self._walk())[::-1], self.is_in_thread)

    def frames(self) -> list[FrameType]:
        """Those of the script's running functions, from the innermost, without iterators."""
        return [frame for frame, line in self._walk() if not line.is_in_iterator]

    def rounds(self) -> str:
        """The counters of the loops whose finished rounds the script may itself leave out, such as "fold=2"."""
        counters = []
        for frame, line in self._walk():
            for loop in line.around:
                if loop.counter and loop.may_leave_out_rounds:
                    name, key = loop.counter
                    value = _value_of(frame, name)
                    if isinstance(value, dict):
                        value = value.get(key)
                    if isinstance(value, int):
                        counters.append(f"{name}={value}")
        return " ".join(counters)

    def _walk(self) -> Iterator[tuple[FrameType, ScriptLine]]:
        for frame in _frames():
            first_line = self._first_lines.get((id(frame), frame.f_code), 0)
            if frame.f_lineno == first_line:
                return
            place = (frame.f_code, frame.f_lasti)
            if place not in self._lines:
                self._lines[place] = self._describe(frame, first_line)
            yield frame, self._lines[place]

    def _describe(self, frame: FrameType, first_line: int) -> ScriptLine:
        # Where the call begins and ends.
        code, number = frame.f_code, frame.f_lineno or 0
        text = linecache.getline(code.co_filename, number)
        _, last_line, column, last_column = next(islice(code.co_positions(), max(frame.f_lasti, 0) // 2, None))
        if column is None:
            column = len(text) - len(text.lstrip())
        end = (last_line or number, last_column or 0)

        # The loops of its function.
        scope, loops = self._scope_and_loops(frame, number)
        header_of = next((loop for loop in loops if loop.has_in_header(number, column)), None)
        around = [loop for loop in loops if loop.has_in_body(number, column) and not loop.has_in_body(first_line)]

        owner = code.co_qualname.rpartition(".")[0]
        return ScriptLine(
            site=CallSite(frame.f_globals.get("__name__", ""), code.co_name, _checksum(text)),
            end=(number, 0) if header_of else end,
            around=tuple(around),
            header_of=header_of,
            callee=_callee(frame, text.encode()[column:]),
            is_last_call=scope is not None and end_of_calls(scope) == end,
            is_last=scope is not None and end_of_code(scope) == end,
            is_in_iterator=bool(code.co_flags & inspect.CO_GENERATOR) or code.co_name == "__next__",
            is_in_method=owner[-1:] not in ("", ">"),  # the owner of a nested function ends with "<locals>"
            passes_on="yield from" in text or code.co_name == "<genexpr>" or bool(header_of and header_of.only_yields),
        )

    def _scope_and_loops(self, frame: FrameType, line: int) -> tuple[ast.AST | None, list[SourceLoop]]:
        filename = frame.f_code.co_filename
        scope, nodes = scope_and_loops_at(filename, line)
        if scope is None or frame.f_code.co_name in _EXPRESSIONS:
            return None, []
        for node in nodes:
            if node not in self._loops:
                self._loops[node] = SourceLoop(node, scope, filename, partial(_value_of, frame), self._run)
        return scope, [self._loops[node] for node in nodes]


def _frames() -> Iterator[FrameType]:
    frame = sys._getframe(1).f_back
    while frame is not None:
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _TRANSPARENT:
            yield frame
        frame = frame.f_back


def _callee(frame: FrameType, source: bytes) -> str:
    """The name of the function that is called at the beginning of this source; else empty."""
    match = re.match(rb"(\w+\.)*(\w+)\(", source)
    if match is None:
        return ""
    name = match[2].decode()
    return name if match[1] else real_name(name, partial(_value_of, frame))


def _value_of(frame: FrameType, name: str) -> Any:
    code = frame.f_code
    if name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
        return variables_of(frame).get(name)
    return frame.f_globals.get(name)


def variables_of(frame: FrameType) -> dict[str, Any]:
    """The local variables of a running function, which live no longer for having been read."""
    variables, code = frame.f_locals, frame.f_code
    values = dict(variables)
    is_copy = isinstance(variables, dict) and code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and not {"locals", "vars"} & {*code.co_names}:
        variables.clear()  # until Python 3.12 the frame keeps this copy, and with it models that the script deletes
    return values


def _checksum(line: str) -> int:
    return crc32(line.strip().encode())
