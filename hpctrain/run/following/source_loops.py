"""What the source of a script says about its `for` and `while` loops.

No call tells `for _ in range(100)`, which a resumed script begins again, from `while run.num_steps < 100`.
A script chooses its own names, so the run and Python's iterators are recognized by the values of its variables.
"""

from __future__ import annotations

import ast
import linecache
import sys
import warnings
from collections.abc import Callable, Iterator, Set
from contextlib import suppress
from functools import cache, cached_property
from inspect import getattr_static
from operator import attrgetter
from pathlib import Path
from types import BuiltinFunctionType
from typing import Any
from zlib import crc32

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_MAY_CALL = (ast.Call, ast.ListComp, ast.SetComp, ast.DictComp)
_PRINTING = frozenset({"print", "info", "debug", "set_description", "set_postfix", "add_scalar", "log"})

ValueOf = Callable[[str], Any]
"""Returns the present value of a variable of the script, or None."""


class SourceLoop:
    """A run has one object for each loop.

    Attributes:
        end_of_calls, end_of_code: see the functions of these names.
        end_of_changes: the same for the statements of its body that plainly change a tracked object.
        checksum: of its header, by which a resumed script knows it.
    """

    def __init__(
        self, node: ast.For | ast.While, scope: ast.AST, filename: str, value_of: ValueOf, run: object
    ) -> None:
        self._node = node
        self._scope = scope
        self._filename = filename
        self._header = node.iter if isinstance(node, ast.For) else node.test
        self.end_of_calls = max(map(end_of_calls, node.body))
        self.end_of_code = end_of_code(node.body[-1])
        changes = [part for part in node.body if _changes_tracked(part, value_of, run)]
        self.end_of_changes = max(map(end_of_code, changes), default=(0, 0))
        self.checksum = crc32(ast.unparse(self._header).encode())
        self._header_calls = {call: _real_name_of(call, value_of) for call in _calls_in(self._header)}
        self._kinds_in_header = {type(value_of(name)).__name__ for name in _names_in(self._header)}
        tests = [self._header, *self._tests_for(ast.Break, ast.Continue, ast.Return)]
        self._asks_for_steps = any(_reads_num_steps(test, value_of, run) for test in tests)

    def __str__(self) -> str:
        return f"{Path(self._filename).name}:{self._node.lineno}"

    def has_in_header(self, line: int, column: int) -> bool:
        return self._node.lineno <= line <= _last_line(self._header) and not self.has_in_body(line, column)

    def has_in_body(self, line: int, column: int = sys.maxsize) -> bool:
        first, last = self._node.body[0], self._node.body[-1]
        return (first.lineno, first.col_offset) <= (line, column) and line <= _last_line(last)

    def calls(self, *names: str) -> list[ast.Call]:
        """The calls in its header of the functions with these names."""
        return [call for call, name in self._header_calls.items() if name in names]

    @cached_property
    def begins_again(self) -> bool:
        """Whether a resumed script repeats its earlier rounds, unless its items come from the run."""
        if self._asks_for_steps:
            return False
        if isinstance(self._node, ast.While):
            return any(map(self._is_counted_from_constant, _names_in(self._header)))
        if any(_has_computed_start(call) for call in self.calls("range", "trange")):
            return False
        return not any(_skips_first_rounds(test, self._node.target) for test in self._tests_for(ast.Continue))

    def counts_its_items(self, makers: Set[str], *, has_uneven_rounds: bool) -> bool:
        """Whether it depends on the number of items so far, which a resumed script counts from 0.

        `makers`: the names of the functions that began the passes over its loaders, wherever the script called them.
        `has_uneven_rounds`: whether they differ in their number of steps, which a remainder of the index may decide.
        """
        if self._asks_for_steps or isinstance(self._node, ast.While):
            return False
        wrappers = makers | self._kinds_in_header
        if self.calls("islice") or "islice" in wrappers:
            return True
        if ranges := self.calls("range", "trange"):
            return bool(self.calls("zip")) and not any(map(_has_computed_start, ranges))
        for call in self.calls("enumerate"):
            starts = [*call.args[1:], *(keyword.value for keyword in call.keywords)]
            if self.counter and all(isinstance(start, ast.Constant) for start in starts):
                return self._uses_index(in_any_way=has_uneven_rounds)
        # Its start is not known, if `enumerate` was called before the loop.
        is_numbered = "enumerate" in wrappers and not self.calls("enumerate")
        return is_numbered and self._uses_index(in_any_way=has_uneven_rounds)

    def _uses_index(self, *, in_any_way: bool) -> bool:
        match self._node:
            case ast.For(target=ast.Tuple(elts=[ast.Name(id=index), *_]), body=body):
                if in_any_way:
                    return any(index in _names_in(statement) for statement in body)
                return any(_computes_with(statement, index) for statement in body)
        return False

    @cached_property
    def counter(self) -> tuple[str, object] | None:
        """The variable that numbers its rounds, and the key if it is a dict."""
        match self._node:
            case ast.For(target=ast.Name(id=name)) if self.calls("range"):
                return name, None
            case ast.For(target=ast.Tuple(elts=[ast.Name(id=name), *_])) if self.calls("enumerate"):
                return name, None
            case ast.While(test=ast.Compare(left=ast.Subscript(value=ast.Name(id=name), slice=ast.Constant(key)))):
                return name, key
        return None

    @cached_property
    def may_leave_out_rounds(self) -> bool:
        return not self.begins_again or bool(self._tests_for(ast.Continue))

    @cached_property
    def only_yields(self) -> bool:
        match self._node.body:
            case [ast.Expr(value=ast.Yield())]:
                return True
        return False

    @cached_property
    def prepared_variable(self) -> str:
        """One that each round gets from the round before, and the first from the same call before the loop."""
        assignments = [part for part in ast.walk(self._scope) if isinstance(part, ast.Assign)]
        calls = [
            part for part in assignments if isinstance(part.value, ast.Call) and name_of_call(part.value) != "iter"
        ]
        before = {ast.unparse(part) for part in calls if part.lineno < self._node.lineno}
        mentions = [part for part in ast.walk(self._node) if isinstance(part, ast.Name)]
        for assignment in calls:
            if self.has_in_body(assignment.lineno) and ast.unparse(assignment) in before:
                names = _names_in(assignment.targets[0])
                first = min((part for part in mentions if part.id in names), key=attrgetter("lineno", "col_offset"))
                is_plain = isinstance(assignment.targets[0], ast.Name | ast.Tuple)
                if is_plain and isinstance(first.ctx, ast.Load) and _is_in_every_round(assignment, self._node):
                    return first.id
        return ""

    @cached_property
    def may_create_iterators(self) -> bool:
        """Whether each round assigns the result of a call."""
        return any(isinstance(part, ast.Assign) and _calls_in(part.value) for part in self._node.body)

    def _tests_for(self, *jumps: type[ast.stmt]) -> list[ast.expr]:
        return [part.test for part in self._node.body if isinstance(part, ast.If) and isinstance(part.body[-1], jumps)]

    def _is_counted_from_constant(self, name: str) -> bool:
        increments = [part for part in ast.walk(self._node) if isinstance(part, ast.AugAssign)]
        if not any(ast.unparse(part.target) == name for part in increments):
            return False
        assignments = [part for part in ast.walk(self._scope) if isinstance(part, ast.Assign)]
        values = [part.value for part in assignments if name in map(ast.unparse, part.targets)]
        return bool(values) and all(isinstance(value, ast.Constant) for value in values)


def scope_and_loops_at(filename: str, line: int) -> tuple[ast.AST | None, list[ast.For | ast.While]]:
    """The innermost function around a line, and its loops there, outermost first. None without the source."""
    node: ast.AST | None = _parse(filename)
    scope = node
    loops: list[ast.For | ast.While] = []
    while node is not None:
        if isinstance(node, _SCOPES):
            scope, loops = node, []
        elif isinstance(node, ast.For | ast.While):
            loops.append(node)
        node = next((part for part in _statements_of(node) if part.lineno <= line <= _last_line(part)), None)
    return scope, loops


@cache
def end_of_calls(node: ast.AST) -> tuple[int, int]:
    """The line and column at which the last call in this code ends."""
    ends = [(_last_line(part), part.end_col_offset or 0) for part in ast.walk(node) if isinstance(part, _MAY_CALL)]
    return max(ends, default=(0, 0))


def end_of_code(node: ast.AST) -> tuple[int, int]:
    """The line and column at which it ends."""
    last: Any = node.body[-1] if isinstance(node, ast.Module) and node.body else node
    return getattr(last, "end_lineno", 0), getattr(last, "end_col_offset", 0)


def real_name(name: str, value_of: ValueOf) -> str:
    """Such as "cycle" for `repeated`, after `from itertools import cycle as repeated`."""
    value = value_of(name)
    if isinstance(value, type | BuiltinFunctionType) and value.__module__ in ("builtins", "itertools"):
        return value.__name__
    return name


@cache
def _parse(filename: str) -> ast.Module | None:
    try:
        with warnings.catch_warnings(action="ignore"):  # Python has shown them
            return ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):  # somebody is editing it
        return None


def _statements_of(node: ast.AST) -> Iterator[ast.stmt]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        elif isinstance(child, ast.ExceptHandler | ast.match_case):
            yield from child.body


def _last_line(node: ast.stmt | ast.expr) -> int:
    return node.end_lineno or node.lineno


def _names_in(node: ast.AST) -> set[str]:
    return {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}


def name_of_call(call: ast.Call) -> str:
    """That of the function or method."""
    return getattr(call.func, "id", None) or str(getattr(call.func, "attr", ""))


def _real_name_of(call: ast.Call, value_of: ValueOf) -> str:
    if isinstance(call.func, ast.Name):
        return real_name(call.func.id, value_of)
    return name_of_call(call)


def _calls_in(node: ast.AST) -> list[ast.Call]:
    return [part for part in ast.walk(node) if isinstance(part, ast.Call)]


def _reads_num_steps(test: ast.expr, value_of: ValueOf, run: object) -> bool:
    owners = [part.value for part in ast.walk(test) if isinstance(part, ast.Attribute) and part.attr == "num_steps"]
    return any(_look_up(owner, value_of) is run for owner in owners)


def _changes_tracked(statement: ast.stmt, value_of: ValueOf, run: Any) -> bool:
    """Such as `scheduler.step()` or `self.state["count"] += 1`."""
    match statement:
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner, attr=method))):
            if not method.startswith(("step", "update", "append")):
                return False
        case ast.AugAssign(target=target) | ast.Assign(targets=[ast.Subscript() as target]):
            owner = getattr(target, "value", target)
        case _:
            return False
    name, *attributes = ast.unparse(owner).split(".")
    value = value_of(name)
    for attribute in attributes:
        value = getattr_static(value, attribute, None)
    return any(value is thing for thing in run.tracked.objects.values())


def _look_up(node: ast.expr, value_of: ValueOf) -> Any:
    """The value of an expression such as `self.job` or `context["job"]`; None for others, such as calls."""
    with suppress(AttributeError, LookupError, TypeError):
        match node:
            case ast.Name(id=name):
                return value_of(name)
            case ast.Attribute(value=owner, attr=name):
                return getattr(_look_up(owner, value_of), name)
            case ast.Subscript(value=owner, slice=ast.Constant(key)):
                return _look_up(owner, value_of)[key]
    return None


def _is_in_every_round(statement: ast.stmt, block: ast.For | ast.While | ast.With) -> bool:
    inner = [part for part in block.body if isinstance(part, ast.For | ast.With)]
    return statement in block.body or any(_is_in_every_round(statement, part) for part in inner)


def _has_computed_start(call: ast.Call) -> bool:
    return len(call.args) > 1 and not isinstance(call.args[0], ast.Constant)


def _skips_first_rounds(test: ast.expr, target: ast.expr) -> bool:
    match test:
        case ast.Compare(left=ast.Name(id=name), ops=[ast.Lt() | ast.LtE()], comparators=[limit]):
            return name in _names_in(target) and not isinstance(limit, ast.Constant)
    return False


def _computes_with(node: ast.AST, index: str) -> bool:
    """A printed index does no harm, nor does its remainder, by which loops accumulate gradients and log."""
    match node:
        case ast.JoinedStr() | ast.BinOp(op=ast.Mod()) | ast.Call(func=ast.Attribute(attr="format")):
            return False
        case ast.Expr(value=ast.Call() as call) if name_of_call(call) in _PRINTING:  # but not `rate = math.log(index)`
            return False
        case ast.Name(id=name, ctx=ast.Load()):
            return name == index
    return any(_computes_with(child, index) for child in ast.iter_child_nodes(node))
