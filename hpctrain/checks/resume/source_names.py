"""What the source of a module does with its variables, attributes and keys.

Each is spelled as a part of a path: `total`, `.total`, or for `["total"]` the result of `key_name`. All entries that
are set by a computed key are `total[]`.
"""

from __future__ import annotations

import ast
from collections import Counter, defaultdict
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from hpctrain.base.own_modules import file_of
from hpctrain.run.following.fingerprints import key_name
from hpctrain.run.following.source_loops import name_of_call, scope_and_loops_at
from hpctrain.run_dir.code_record import MOST_PARSED_BYTES

CLOCKS = {"time", "monotonic", "perf_counter", "process_time", "default_timer", "now", "elapsed_time"}
KEEPING_UNITS = {"min", "max", "sum", "round", "float", "int", "total_seconds"}


class SourceNames:
    """Without the source, all sets are empty.

    Attributes:
        assigned: what is set anywhere.
        setters: for each of those, and each generator that is seeded, the functions that do it; "" for none.
        carried: what some function sets after it has read it, so that a new value may depend on the old one.
        timers: what is computed from clocks.
        caches: what a data set fills when it is asked for a sample.
        loaded: the attributes that it replaces then, and never computes from their old values, such as a shard.
        set_for_samples: all attributes that it sets then, or whose entries it sets.
    """

    def __init__(self, filename: str, unused_classes: Collection[str] = ()) -> None:
        self._unused_classes = unused_classes
        self.assigned: set[str] = set()
        self.setters: defaultdict[str, set[str]] = defaultdict(set)
        self.carried: set[str] = set()
        self.timers: set[str] = set()
        self.caches: set[str] = set()
        self.loaded: set[str] = set()
        self.set_for_samples: set[str] = set()
        module, _ = scope_and_loops_at(filename, 0)
        if module:
            for _ in range(2):  # a duration may stand above the reading of the clock that it begins with
                self._visit(module, set(), "")

    def _visit(self, node: ast.AST, read: set[str], function: str) -> None:
        """In the order of evaluation. `read`: so far, in this function."""
        children = [*ast.iter_child_nodes(node)]
        match node:
            case ast.ClassDef() if node.name in self._unused_classes:
                return
            case ast.ClassDef():
                self._visit_reading(node)
            case ast.FunctionDef():
                read, function = set(), node.name
            case ast.Assign(value=value, targets=[target, *_]) | ast.AugAssign(value=value, target=target):
                children.reverse()
                if isinstance(node, ast.AugAssign):
                    self.carried.add(spelled(target))
                if self._is_time(value):
                    self.timers.add(spelled(target).removesuffix("[]"))
            case ast.Call(func=ast.Attribute(value=owner, attr="setdefault")) if function == "__getitem__":
                self.caches.add(spelled(owner))
            case ast.Call(func=ast.Attribute(value=owner, attr="clear" | "__setitem__")):
                self.assigned.add(f"{spelled(owner)}[]")
            case ast.Call(func=ast.Attribute(value=owner, attr="update"), args=[] | [ast.Dict()]):  # as in a lambda
                self.assigned.add(f"{spelled(owner)}[]")
            case ast.Call(func=ast.Attribute(value=owner, attr="append" | "add" | "update"), args=[value, *_]):
                if self._is_time(value):
                    self.timers.add(spelled(owner).removesuffix("[]"))
            case ast.Call(func=ast.Attribute(value=owner, attr="seed" | "manual_seed" | "set_state" | "setstate")):
                self.setters[spelled(owner)].add(function)
            case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()) | ast.Subscript(ctx=ast.Load()):
                read.add(spelled(node))
            case ast.Name() | ast.Attribute() | ast.Subscript():
                name = spelled(node)
                self.assigned.add(name)
                self.setters[name].add(function)
                if name.removesuffix("[]") in read:
                    self.carried.add(name)
                if function == "__getitem__" and name.endswith("[]"):
                    self.caches.add(name.removesuffix("[]"))
        for child in children:
            self._visit(child, read, function)

    def _visit_reading(self, kind: ast.ClassDef) -> None:
        methods = {method.name: method for method in kind.body if isinstance(method, ast.FunctionDef)}
        waiting = [methods.pop("__getitem__")] if "__getitem__" in methods else []
        replaced, updated = set[str](), set[str]()
        while waiting:
            for node in ast.walk(waiting.pop()):
                match node:
                    case ast.Call() if name_of_call(node) in methods:
                        waiting.append(methods.pop(name_of_call(node)))
                    case ast.Attribute(ctx=ast.Store()):
                        replaced.add(spelled(node))
                    case ast.Subscript(value=owner, ctx=ast.Store()) | ast.keyword(arg="out", value=owner):
                        self.set_for_samples.add(spelled(owner).removesuffix("[]"))
                    case ast.AugAssign(target=target):
                        updated.add(spelled(target))
                    case ast.Assign(targets=[target]) if spelled(target) in map(spelled, ast.walk(node.value)):
                        updated.add(spelled(target))
        self.loaded |= replaced - updated
        self.set_for_samples |= replaced

    def _is_time(self, node: ast.expr) -> bool:
        match node:
            case ast.BinOp(left=left, right=right):
                return self._is_time(left) or self._is_time(right)
            case ast.Call() if name_of_call(node) in KEEPING_UNITS:
                return any(map(self._is_time, [*node.args, getattr(node.func, "value", node.func)]))
            case ast.Call():
                return name_of_call(node).removesuffix("_ns") in CLOCKS
        return spelled(node) in self.timers - {""}


def without_large_packages(modules: set[str]) -> set[str]:
    """Those count as installed: the analysis of a framework that lies beside the script would take minutes."""
    sizes: Counter[str] = Counter()
    for name in modules:
        with suppress(OSError):
            sizes[name.partition(".")[0]] += Path(file_of(name)).stat().st_size
    return {name for name in modules if sizes[name.partition(".")[0]] <= MOST_PARSED_BYTES}


def spelled(node: ast.AST) -> str:
    """Return its spelling, or an empty text for any other expression."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(attr=name):
            return f".{name}"
        case ast.Subscript(slice=ast.Constant(value=str(key))):
            return key_name(key)
        case ast.Subscript(value=owner):
            return spelled(owner) + "[]"
    return ""
