"""What the source of a script says about its `for` and `while` loops.

No call tells `for _ in range(100)`, which a resumed script begins again, from `while run.num_steps < 100`.
"""

from __future__ import annotations

import ast
import linecache
import sys
import warnings
from collections.abc import Iterator
from functools import cache, cached_property
from operator import attrgetter
from pathlib import Path

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_PRINTING = frozenset({"print", "format", "info", "debug", "set_description", "set_postfix", "add_scalar", "log"})


class SourceLoop:
    """There is one object for each loop in a file."""

    def __init__(self, node: ast.For | ast.While, scope: ast.AST, filename: str) -> None:
        self._node = node
        self._scope = scope
        self._filename = filename
        self._header = node.iter if isinstance(node, ast.For) else node.test

    def __str__(self) -> str:
        return f"{Path(self._filename).name}:{self._node.lineno}"

    def has_in_header(self, line: int, column: int) -> bool:
        return self._node.lineno <= line <= _last_line(self._header) and not self.has_in_body(line, column)

    def has_in_body(self, line: int, column: int = sys.maxsize) -> bool:
        first, last = self._node.body[0], self._node.body[-1]
        return (first.lineno, first.col_offset) <= (line, column) and line <= _last_line(last)

    def goes_on_after(self, line: int) -> bool:
        last = self._node.body[-1]
        is_after_semicolon = last.col_offset > self._node.body[0].col_offset
        return last.lineno > line or is_after_semicolon

    def calls(self, name: str) -> bool:
        """Whether its header calls a function of this name."""
        return bool(_calls_in(self._header, name))

    @cached_property
    def begins_again(self) -> bool:
        """Whether a resumed script repeats its earlier rounds, unless its items come from the run."""
        if self._asks_for_steps:
            return False
        if isinstance(self._node, ast.While):
            return any(map(self._is_counted_from_constant, _names_in(self._header)))
        if any(_has_computed_start(call) for call in _calls_in(self._header, "range", "trange")):
            return False
        return not any(_skips_first_rounds(test, self._node.target) for test in self._tests_for(ast.Continue))

    @cached_property
    def counts_its_items(self) -> bool:
        """Whether it depends on the number of items so far, which a resumed script counts from 0."""
        if self._asks_for_steps or isinstance(self._node, ast.While):
            return False
        if self.calls("islice"):
            return True
        if ranges := _calls_in(self._header, "range", "trange"):
            return self.calls("zip") and not any(map(_has_computed_start, ranges))
        for call in _calls_in(self._header, "enumerate"):
            starts = [*call.args[1:], *(keyword.value for keyword in call.keywords)]
            if self.counter and all(isinstance(start, ast.Constant) for start in starts):
                return any(_computes_with(statement, self.counter[0]) for statement in self._node.body)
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
    def has_several_steps(self) -> bool:
        """Whether more than one statement of its body calls `run.step`."""
        callees = [[ast.unparse(call.func) for call in _calls_in(part, "step")] for part in self._node.body]
        return sum(any(callee.endswith("run.step") for callee in some) for some in callees) > 1

    @cached_property
    def prepared_variable(self) -> str:
        """One that each round gets from the round before, and the first from the same call before the loop."""
        assignments = [part for part in ast.walk(self._scope) if isinstance(part, ast.Assign)]
        calls = [part for part in assignments if isinstance(part.value, ast.Call) and _name_of(part.value) != "iter"]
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

    @cached_property
    def _asks_for_steps(self) -> bool:
        tests = [self._header, *self._tests_for(ast.Break, ast.Continue, ast.Return)]
        attributes = [part for test in tests for part in ast.walk(test) if isinstance(part, ast.Attribute)]
        return any(part.attr == "num_steps" and "run" in ast.unparse(part.value) for part in attributes)

    def _tests_for(self, *jumps: type[ast.stmt]) -> list[ast.expr]:
        return [part.test for part in self._node.body if isinstance(part, ast.If) and isinstance(part.body[-1], jumps)]

    def _is_counted_from_constant(self, name: str) -> bool:
        increments = [part for part in ast.walk(self._node) if isinstance(part, ast.AugAssign)]
        if not any(ast.unparse(part.target) == name for part in increments):
            return False
        assignments = [part for part in ast.walk(self._scope) if isinstance(part, ast.Assign)]
        values = [part.value for part in assignments if name in map(ast.unparse, part.targets)]
        return bool(values) and all(isinstance(value, ast.Constant) for value in values)


def loops_at(filename: str, line: int) -> list[SourceLoop]:
    """The loops of the innermost function that contain a line, outermost first. None are known without the source."""
    node: ast.AST | None = _parse(filename)
    scope = node
    loops: list[SourceLoop] = []
    while node is not None:
        if isinstance(node, _SCOPES):
            scope, loops = node, []
        elif isinstance(node, ast.For | ast.While):
            loops.append(_loop_of(node, scope, filename))
        node = next((part for part in _statements_of(node) if part.lineno <= line <= _last_line(part)), None)
    return loops


_loop_of = cache(SourceLoop)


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


def _name_of(call: ast.Call) -> str:
    return getattr(call.func, "id", None) or str(getattr(call.func, "attr", ""))


def _calls_in(node: ast.AST, *names: str) -> list[ast.Call]:
    return [part for part in ast.walk(node) if isinstance(part, ast.Call) and (not names or _name_of(part) in names)]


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
        case ast.JoinedStr() | ast.BinOp(op=ast.Mod()):
            return False
        case ast.Call() if _name_of(node) in _PRINTING:
            return False
        case ast.Name(id=name, ctx=ast.Load()):
            return name == index
    return any(_computes_with(child, index) for child in ast.iter_child_nodes(node))
