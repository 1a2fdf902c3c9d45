"""`ScratchArrays`: the NumPy and CuPy arrays that a script overwrites in place before it reads them again.

A hand-written step keeps such buffers for its gradients and messages. They change in every step, but hold no state.
`LaterReads` cannot see that by names: `for g in gradients: g.fill(0)` reads both, and so does `v[:] = 0.9 * v + g`.

So this follows the source from where the script stands, and looks up what each name refers to now. An expression has
a list of *candidates*: the objects that it may be, such as all items for the variable of a loop. A computed value has
none. An object that goes to unknown code counts as read, with all that it leads to. No code of the script runs.
"""

from __future__ import annotations

import ast
from collections import ChainMap
from collections.abc import MutableMapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import zip_longest
from types import FrameType, FunctionType, ModuleType
from typing import Any

from hpctrain.base.own_modules import is_of_script
from hpctrain.base.user_objects import attributes_of, closure_of, content_of
from hpctrain.checks.resume.memory_ranges import MemoryRanges, has_memory
from hpctrain.run.following.script_stack import variables_of
from hpctrain.run.following.source_loops import name_of_call, scope_and_loops_at
from hpctrain.torch_support.reachable import MOST_NEAR, reached_from

_OUTPUT_KEYWORDS = {"out", "recvbuf"}
_OUTPUT_POSITIONS = {
    **dict.fromkeys(("copyto", "recv", "recv_async", "Recv", "Irecv"), 0),
    **dict.fromkeys(("Allreduce", "Iallreduce", "Reduce", "Allgather", "Gather", "Scatter", "Alltoall"), 1),
    **dict.fromkeys(("matmul", "dot"), 2),
}
_SENDING = {"all_reduce", "all_reduce_async", "send", "send_async", "Allreduce", "Iallreduce", "Send", "Isend"}
_LAYOUT = {"shape", "size", "dtype", "ndim", "nbytes", "itemsize"}
_READING_NO_VALUES = {"len", "hasattr", "isinstance", "zeros_like", "empty_like", "ones_like"}
_VIEWS = {"reshape", "ravel", "view", "transpose"}
_MOST_CALLS = 2000  # of the script's functions
_DEEPEST_CALL = 8
_MOST_ITEMS = 1000  # a longer container holds data, and no buffers

_Candidates = list[Any]


@dataclass(frozen=True, eq=False)
class _Part:
    """A slice of an array, or an element with a constant index."""

    array: Any


@dataclass(frozen=True, eq=False)
class _Perhaps:
    """An item that a computed index may choose, as in `history[step % 3]`. Writing to it leaves the others alone."""

    item: Any


@dataclass
class _Scope:
    """`present`: the values of the variables. `assigned`: the candidates of those that the code has set since.

    `counters`: the variables of loops over all indices of a container.
    """

    present: MutableMapping[str, Any]
    assigned: dict[str, _Candidates] = field(default_factory=dict)
    results: _Candidates = field(default_factory=list)
    counters: set[str] = field(default_factory=set)
    depth: int = 0


class ScratchArrays:
    """The source is followed only when `is_scratch` gets an array. Until then the script must not go on."""

    def __init__(self, frames: Sequence[FrameType]) -> None:
        """`frames` begin with the innermost."""
        self._frames = frames

    def is_scratch(self, value: Any) -> bool:
        """Return whether it is such an array, or a container of such arrays."""
        arrays = _items(value) if type(value) in (list, tuple, dict) else [value]
        if not arrays or not all(map(has_memory, arrays)):
            return False
        uses = self._uses
        return all(uses.ever_written.covers(array) and not uses.read_first.overlaps(array) for array in arrays)

    @cached_property
    def _uses(self) -> _ArrayUses:
        uses = _ArrayUses()
        for frame in self._frames:
            code, _ = scope_and_loops_at(frame.f_code.co_filename, frame.f_lineno)
            scope = _Scope(ChainMap(variables_of(frame), frame.f_globals))
            uses.follow_from(getattr(code, "body", []), frame.f_lineno, scope)
        return uses


class _ArrayUses:
    """Follows statements in the order in which they run.

    Attributes:
        read_first: the arrays whose present values may be read.
        ever_written: those that are overwritten on some path.
    """

    def __init__(self) -> None:
        self.read_first = MemoryRanges()
        self.ever_written = MemoryRanges()
        self._written: list[Any] = []  # the arrays that are overwritten on all paths to here
        self._partly_written: dict[int, Any] = {}  # in this step, by their ids
        self._reached: dict[int, tuple[Any, list[Any]]] = {}  # by id: an object, which keeps that id, and its arrays
        self._num_calls = 0

    # Statements

    def follow_from(self, block: list[ast.stmt], line: int, scope: _Scope) -> None:
        """Follow what comes after a line: the rest of its block, a further round of its loop, and so on outwards."""
        for place, statement in reversed([*enumerate(block)]):  # of several on one line, it is taken to be in the last
            if not statement.lineno <= line <= (statement.end_lineno or 0):
                continue
            for name in ("body", "orelse", "finalbody"):
                self.follow_from(getattr(statement, name, []), line, scope)
            if isinstance(statement, ast.For):
                self._follow_loop(statement, scope, is_within_step=False)
            elif isinstance(statement, ast.While):
                self._follow_statement(statement, scope)
            self._follow(block[place + 1 :], scope)
            return

    def _follow(self, block: list[ast.stmt], scope: _Scope) -> None:
        for place, statement in enumerate(block):
            if isinstance(statement, ast.If) and isinstance(statement.body[-1], ast.Return | ast.Continue | ast.Break):
                self._follow_branches(statement.test, statement.body, statement.orelse + block[place + 1 :], scope)
                return
            self._follow_statement(statement, scope)

    def _follow_statement(self, statement: ast.AST, scope: _Scope) -> None:
        match statement:
            case ast.Assign(targets=targets, value=value):
                candidates = self._candidates(value, scope)
                for target in targets:
                    self._assign(target, candidates, scope)
            case ast.AugAssign(target=target, op=ast.Mult(), value=ast.Constant(value=0)):
                self._write(self._candidates(target, scope))
            case ast.For():
                self._follow_loop(statement, scope, is_within_step=True)
            case ast.While(test=test, body=body):
                self._follow_branches(test, body, [], scope)
            case ast.ExceptHandler(body=body):
                self._follow_branches(ast.Constant(True), body, [], scope)
            case ast.If(test=ast.Call(func=ast.Name(id="hasattr" | "isinstance")), orelse=[]):
                self._follow(statement.body, scope)  # it only picks the layers that have gradients
            case ast.If():
                self._follow_branches(statement.test, statement.body, statement.orelse, scope)
            case ast.Return(value=ast.expr() as value):
                scope.results += self._candidates(value, scope)
            case ast.Expr(value=value):
                self._candidates(value, scope)
            case ast.FunctionDef() | ast.ClassDef():
                pass
            case ast.expr():
                self._read(self._candidates(statement, scope))
            case _:
                for part in ast.iter_child_nodes(statement):
                    self._follow_statement(part, scope)

    def _follow_loop(self, loop: ast.For, scope: _Scope, *, is_within_step: bool) -> None:
        """What it writes is written for later code only if it goes over a whole container: others may have no round."""
        items = self._candidates_of_items(loop.iter, scope)
        self._assign(loop.target, items, scope)
        names = {node.id for node in ast.walk(loop.target) if isinstance(node, ast.Name)}
        indices = (node.slice for node in ast.walk(loop) if isinstance(node, ast.Subscript))
        if not items and not any(isinstance(index, ast.Name) and index.id in names for index in indices):
            self._follow_branches(ast.Constant(True), loop.body, [], scope)
            return
        if is_within_step:
            scope.counters |= names
        self._follow(loop.body, scope)

    def _follow_branches(self, test: ast.expr, first: list[ast.stmt], second: list[ast.stmt], scope: _Scope) -> None:
        self._read(self._candidates(test, scope))
        before = self._written
        written = []
        for branch in (first, second):
            self._written = [*before]
            self._follow(branch, scope)
            written.append(self._written)
        # One branch may write a flat buffer, and the other its views.
        in_first, in_second = map(MemoryRanges, written)
        self._written = [*filter(in_second.covers, written[0]), *filter(in_first.covers, written[1][len(before) :])]

    def _assign(self, target: ast.expr, candidates: _Candidates, scope: _Scope) -> None:
        match target:
            case ast.Name(id=name):
                scope.assigned[name] = candidates
                scope.counters.discard(name)
            case ast.Tuple(elts=parts) | ast.List(elts=parts):
                rows = [row for row in candidates if type(row) in (list, tuple) and len(row) == len(parts)]
                self._read([other for other in candidates if not any(other is row for row in rows)])
                for place, part in enumerate(parts):
                    self._assign(part, [row[place] for row in rows], scope)
            case ast.Subscript(value=owner, slice=index):
                self._read(candidates + self._candidates(index, scope))
                arrays = [thing for thing in self._candidates(owner, scope) if has_memory(thing)]
                self._write(arrays if _is_whole(index) else [_Part(array) for array in arrays if _is_part(index)])
            case _:
                self._read(candidates)

    # Expressions

    def _candidates(self, node: ast.AST, scope: _Scope) -> _Candidates:
        """Follow an expression, and return the objects that it may be, which are not read yet."""
        match node:
            case ast.Name(id=name):
                return scope.assigned.get(name, [scope.present.get(name)])
            case ast.Attribute(value=owner, attr=name):
                return [self._attribute(thing, name) for thing in self._candidates(owner, scope)]
            case ast.Subscript(value=owner, slice=index):
                self._read(self._candidates(index, scope))
                return [item for thing in self._candidates(owner, scope) for item in self._indexed(thing, index, scope)]
            case ast.Tuple(elts=parts) | ast.List(elts=parts):
                return [*zip_longest(*(self._candidates(part, scope) for part in parts))]
            case ast.Starred(value=value):
                return self._candidates_of_items(value, scope)
            case ast.ListComp(elt=item, generators=loops) | ast.GeneratorExp(elt=item, generators=loops):
                for loop in loops:
                    self._assign(loop.target, self._candidates_of_items(loop.iter, scope), scope)
                    for condition in loop.ifs:
                        self._read(self._candidates(condition, scope))
                return [self._candidates(item, scope)]
            case ast.Call():
                return self._call(node, scope)
        for part in ast.iter_child_nodes(node):
            self._read(self._candidates(part, scope))
        return []

    def _candidates_of_items(self, iterable: ast.expr, scope: _Scope) -> _Candidates:
        match iterable:
            case ast.Call(func=ast.Name(id="zip"), args=parts):
                return [*zip_longest(*(self._candidates_of_items(part, scope) for part in parts))]
            case ast.Call(func=ast.Name(id="reversed" | "list" | "sorted"), args=[inner]):
                return self._candidates_of_items(inner, scope)
            case ast.Call(func=ast.Name(id="enumerate"), args=[inner, *_]):
                return [(None, item) for item in self._candidates_of_items(inner, scope)]
            case ast.Call(func=ast.Attribute(value=owner, attr="values" | "items" | "keys" as method), args=[]):
                values = self._items_of(self._candidates(owner, scope))
                return {"values": values, "items": [(None, value) for value in values], "keys": []}[method]
        containers = self._candidates(iterable, scope)
        return self._items_of([thing for thing in containers if not issubclass(type(thing), dict)])  # not its keys

    def _items_of(self, candidates: _Candidates) -> _Candidates:
        items: _Candidates = []
        for thing in candidates:
            content = _items(thing)
            if not content or len(items) + len(content) > _MOST_ITEMS:
                self._read([thing])
            else:
                items += content
        return items

    def _indexed(self, thing: Any, index: ast.expr, scope: _Scope) -> _Candidates:
        if has_memory(thing) and _is_whole(index):
            return [thing]
        if has_memory(thing) and _is_part(index):
            return [_Part(thing)]
        if type(thing) in (list, tuple) and isinstance(index, ast.Slice):
            return [thing]
        if type(thing) is dict and isinstance(index, ast.Constant):
            return [thing.get(index.value)]
        if type(thing) in (list, tuple) and isinstance(index, ast.Constant) and isinstance(index.value, int):
            return [*thing[index.value : index.value + 1]]
        items = self._items_of([thing])
        return items if isinstance(index, ast.Name) and index.id in scope.counters else [*map(_Perhaps, items)]

    def _attribute(self, thing: Any, name: str) -> Any:
        if has_memory(thing) or type(thing) is _Part:
            if name == "T":
                return thing
            if name not in _LAYOUT:
                self._read([thing])
            return None
        attributes = attributes_of(thing)
        if name not in attributes and any(name in vars(base) for base in type(thing).__mro__):
            self._read([thing])  # a property, or a method that is passed on
        return attributes.get(name)

    def _call(self, call: ast.Call, scope: _Scope) -> _Candidates:
        name = name_of_call(call)
        if name == "super":
            self._read([thing for candidates in scope.assigned.values() for thing in candidates])
        is_method = isinstance(call.func, ast.Attribute)
        owners = self._candidates(call.func.value if isinstance(call.func, ast.Attribute) else call.func, scope)
        arguments: dict[int | str | None, _Candidates] = {}
        for place, argument in enumerate(call.args):
            arguments[place] = self._candidates(argument, scope)
        for keyword in call.keywords:
            arguments[keyword.arg] = self._candidates(keyword.value, scope)
        if name == "step":  # a history gets one part in each step
            self._partly_written = {}

        results: _Candidates = []
        for owner in owners or [None]:
            is_array = has_memory(owner) or type(owner) is _Part
            function, bound = _own_function(owner, name if is_method else "")
            if function and scope.depth < _DEEPEST_CALL and self._num_calls < _MOST_CALLS:
                results += self._follow_function(function, bound, arguments, scope.depth + 1)
            elif is_array and name == "fill":
                self._write([owner])
            elif is_array and name in _VIEWS:
                results.append(owner)
            elif name not in _READING_NO_VALUES:
                self._read([owner])
                results += self._call_library(name, call, arguments)
        return results

    def _call_library(self, name: str, call: ast.Call, arguments: dict[int | str | None, _Candidates]) -> _Candidates:
        """It reads all arguments but its output, which it overwrites and returns."""
        if name in _SENDING:  # a step that fills a buffer in parts and sends it has packed it: `flat[:n] = a; ...`
            sent = MemoryRanges(array for its in arguments.values() for one in its for array in self._arrays_in(one))
            self._write([*filter(sent.covers, self._partly_written.values())])
        outputs = {*_OUTPUT_KEYWORDS, _OUTPUT_POSITIONS.get(name, -1)}
        is_in_place = any(getattr(argument, "attr", "") == "IN_PLACE" for argument in call.args)
        if is_in_place or "where" in arguments:
            outputs = set()
        written: _Candidates = []
        for key, candidates in arguments.items():
            if key in outputs:
                written += candidates
            else:
                self._read(candidates)
        self._write(written + [item for thing in written for item in _items(thing)])  # mpi4py takes [buffer, datatype]
        return written

    def _follow_function(
        self, function: FunctionType, bound: _Candidates, arguments: dict[int | str | None, _Candidates], depth: int
    ) -> _Candidates:
        """`bound`: the instance, for a method."""
        self._num_calls += 1
        definition = _definition_of(function)
        scope = _Scope(ChainMap(closure_of(function), function.__globals__), depth=depth)
        scope.assigned = {name: [] for name in function.__code__.co_varnames}
        parameters = function.__code__.co_varnames[: function.__code__.co_argcount]
        defaults = zip(reversed(parameters), reversed(function.__defaults__ or ()), strict=False)
        scope.assigned |= {name: [value] for name, value in (*defaults, *(function.__kwdefaults__ or {}).items())}
        if bound and parameters:
            scope.assigned[parameters[0]] = bound
        names = dict(enumerate(parameters[len(bound) :]))
        for key, candidates in arguments.items():
            name = names.get(key) if isinstance(key, int) else key
            if definition and name in scope.assigned:
                scope.assigned[name] = candidates
            else:
                self._read(candidates)
        if definition:
            self._follow(definition.body, scope)
        else:
            self._read([function, *bound])
        return scope.results

    # Uses of arrays

    def _read(self, candidates: _Candidates) -> None:
        arrays = [array for thing in candidates for array in self._arrays_in(thing)]
        written = MemoryRanges(self._written if arrays else ())
        for array in arrays:
            if not written.covers(array):
                self.read_first.add(array)

    def _arrays_in(self, thing: Any) -> list[Any]:
        if id(thing) not in self._reached:
            reached = reached_from([thing], most=MOST_NEAR)
            wholes = [other.array if type(other) is _Part else other for other in reached]
            wholes += [array for other in reached if type(other) is _Perhaps for array in self._arrays_in(other.item)]
            self._reached[id(thing)] = thing, [*filter(has_memory, wholes)]
        return self._reached[id(thing)][1]

    def _write(self, candidates: _Candidates) -> None:
        for thing in candidates:
            if type(thing) is _Part:
                self._partly_written[id(thing.array)] = thing.array
            elif has_memory(thing):
                self._written.append(thing)
                self.ever_written.add(thing)


def _items(thing: Any) -> list[Any]:
    """Return the items of a list or tuple, the values of a dict, and nothing for other objects or very long ones."""
    if not issubclass(type(thing), list | tuple | dict):
        return []
    items = content_of(thing, _MOST_ITEMS + 1)
    if issubclass(type(thing), dict):
        items = items[1::2]
    return items if len(items) <= _MOST_ITEMS else []


def _is_whole(index: ast.expr) -> bool:
    """Whether an index is `...`, `:`, or several of these."""
    if isinstance(index, ast.Tuple):
        return all(map(_is_whole, index.elts))
    if isinstance(index, ast.Slice):
        return not (index.lower or index.upper or index.step)
    return isinstance(index, ast.Constant) and index.value is ...


def _is_part(index: ast.expr) -> bool:
    """Whether an index is a slice or a constant. A computed one, as in `losses[step]`, leaves the rest as it was."""
    if isinstance(index, ast.Tuple):
        return all(map(_is_part, index.elts))
    return isinstance(index.operand if isinstance(index, ast.UnaryOp) else index, ast.Slice | ast.Constant)


def _own_function(owner: Any, method: str) -> tuple[FunctionType | None, _Candidates]:
    """Return the script's function for `owner.method()`, or without a method for `owner()`; and its instance."""
    bound: _Candidates = []
    if type(owner) is ModuleType:
        function = vars(owner).get(method)
    elif type(owner) is FunctionType:
        function = None if method else owner
    else:
        name = method or "__call__"
        function = next((vars(base)[name] for base in type(owner).__mro__ if name in vars(base)), None)
        bound = [owner]
    if type(function) is FunctionType and is_of_script(str(function.__globals__.get("__name__"))):
        return function, bound
    return None, []


def _definition_of(function: FunctionType) -> ast.FunctionDef | None:
    """None for a lambda, and without the source."""
    code = function.__code__
    last_line = max(line for _, _, line in code.co_lines() if line)
    for line in (code.co_firstlineno, last_line):  # the first may be that of a decorator
        definition, _ = scope_and_loops_at(code.co_filename, line)
        if isinstance(definition, ast.FunctionDef) and definition.name == code.co_name:
            return definition
    return None
