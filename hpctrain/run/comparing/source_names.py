"""What the source of a module does with its variables, attributes and keys.

Each is spelled as a part of a path: `total`, `.total`, or for `["total"]` the result of `key_name`. All entries that
are set by a computed key are `total[]`.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection
from zlib import crc32

from hpctrain.run.following.source_loops import name_of_call, scope_and_loops_at

_CLOCKS = {"time", "monotonic", "perf_counter", "process_time", "default_timer", "now", "elapsed_time"}
_PRINTING = {"print", "say", "info", "debug", "set_postfix", "set_postfix_str", "set_description"}
_TERMINAL, _ANYTHING = "<terminal>", "<anything>"
_KEEPING_UNITS = {"min", "max", "sum", "round", "float", "int", "total_seconds"}


def key_name(key: str) -> str:
    """Return the spelling of a key. It may be a sample, such as a word, so it is not kept."""
    return f"[{crc32(ascii(key).encode()) % 2**16}]"


class SourceNames:
    """Without the source, all sets are empty.

    Attributes:
        assigned: what is set anywhere.
        setters: for each of those, and each generator that is seeded, the functions that do it; "" for none.
        carried: what some function sets after it has read it, so that a new value may depend on the old one.
        timers: what is computed from clocks.
        caches: what a data set fills when it is asked for a sample.
        only_printed: the variables whose values lead to nothing but the terminal, such as a running loss.
    """

    def __init__(self, filename: str, unused_classes: Collection[str] = ()) -> None:
        self._unused_classes = unused_classes
        self.assigned: set[str] = set()
        self.setters: defaultdict[str, set[str]] = defaultdict(set)
        self.carried: set[str] = set()
        self.timers: set[str] = set()
        self.caches: set[str] = set()
        module, _ = scope_and_loops_at(filename, 0)
        self.only_printed = _only_printed(module) if module else set()
        if module:
            for _ in range(2):  # a duration may stand above the reading of the clock that it begins with
                self._visit(module, set(), "")

    def _visit(self, node: ast.AST, read: set[str], function: str) -> None:
        """In the order of evaluation. `read`: so far, in this function."""
        children = [*ast.iter_child_nodes(node)]
        match node:
            case ast.ClassDef() if node.name in self._unused_classes:
                return
            case ast.FunctionDef():
                read, function = set(), node.name
            case ast.Assign(value=value, targets=[target, *_]) | ast.AugAssign(value=value, target=target):
                children.reverse()
                if isinstance(node, ast.AugAssign):
                    self.carried.add(_spelled(target))
                if self._is_time(value):
                    self.timers.add(_spelled(target).removesuffix("[]"))
            case ast.Call(func=ast.Attribute(value=owner, attr="append" | "add" | "update"), args=[value, *_]):
                if self._is_time(value):
                    self.timers.add(_spelled(owner).removesuffix("[]"))
            case ast.Call(func=ast.Attribute(value=owner, attr="seed" | "manual_seed" | "set_state" | "setstate")):
                self.setters[_spelled(owner)].add(function)
            case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()) | ast.Subscript(ctx=ast.Load()):
                read.add(_spelled(node))
            case ast.Name() | ast.Attribute() | ast.Subscript():
                name = _spelled(node)
                self.assigned.add(name)
                self.setters[name].add(function)
                if name.removesuffix("[]") in read:
                    self.carried.add(name)
                if function == "__getitem__" and name.endswith("[]"):
                    self.caches.add(name.removesuffix("[]"))
        for child in children:
            self._visit(child, read, function)

    def _is_time(self, node: ast.expr) -> bool:
        match node:
            case ast.BinOp(left=left, right=right):
                return self._is_time(left) or self._is_time(right)
            case ast.Call() if name_of_call(node) in _KEEPING_UNITS:
                return any(map(self._is_time, [*node.args, getattr(node.func, "value", node.func)]))
            case ast.Call():
                return name_of_call(node).removesuffix("_ns") in _CLOCKS
        return _spelled(node) in self.timers - {""}


def _only_printed(module: ast.AST) -> set[str]:
    uses: defaultdict[str, set[str]] = defaultdict(set)  # for each variable, those that are computed from it

    def visit(node: ast.AST, use: str) -> None:
        match node:
            case ast.Expr(value=ast.Call() as call) if name_of_call(call) in _PRINTING:
                node, use = call, _TERMINAL
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AugAssign(target=ast.Name(id=name)):
                use = name
            case ast.Call() if name_of_call(node) in (*_KEEPING_UNITS, "item", "len", "format", "str"):
                pass
            case ast.Call() | ast.stmt() | ast.NamedExpr():
                use = _ANYTHING
            case ast.Name(ctx=ast.Load()):
                uses[node.id].add(use)
        for child in ast.iter_child_nodes(node):
            visit(child, use)

    visit(module, _ANYTHING)
    printed = {*uses}
    while others := {name for name in printed if not uses[name] <= {_TERMINAL, *printed}}:
        printed -= others
    return printed - {node.attr for node in ast.walk(module) if isinstance(node, ast.Attribute)}  # of a class, say


def _spelled(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name):
            return f".{name}"
        case ast.Subscript(slice=ast.Constant(value=str(key))):
            return key_name(key)
        case ast.Subscript(value=owner):
            return _spelled(owner) + "[]"
    return ""
