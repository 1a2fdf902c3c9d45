"""`Influence`: whether the value of a variable can reach anything but the terminal and the logs, by the source.

Names are spelled as in `source_names.py`. Each has its effects: the names that are set from it or under its condition,
`f()` for a call, and `x[]` for a change in place. A call or a change that the source does not account for may do
anything. `f:x` is a variable that only `f` sees, `:x` any other, and `x` all of that name, which may share an object.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection, Iterable

from hpctrain.checks.resume.source_names import CLOCKS, KEEPING_UNITS, spelled
from hpctrain.run.following.source_loops import name_of_call, scope_and_loops_at

_ANYTHING = "<anything>()"
_REPORTING = {
    *("print", "say", "info", "debug", "warning", "warn", "set_postfix", "set_postfix_str", "set_description"),
    *("log", "log_dict", "log_metrics", "add_scalar", "add_histogram", "write", "flush", "plot"),
    *("writerow", "writerows", "writelines", "add_scalars", "add_image", "add_text", "log_metric"),
}
_PURE = {
    *("len", "format", "str", "join", "list", "tuple", "dict", "sorted", "zip", "enumerate", "items", "values", "keys"),
    *("get", "item", "tolist", "detach", "cpu", "numpy", "size", "numel", "array", "tensor", "stack", "cat", "dumps"),
    *("abs", "mean", "fmean", "median", "std", "var", "norm", "sqrt", "exp", "getattr", *CLOCKS, *KEEPING_UNITS),
}
_IN_PLACE = {"append", "extend", "add", "update", "setdefault", "pop", "popleft", "clear", "reset"}
_OTHER_SCOPES = ast.FunctionDef, ast.Lambda, ast.arguments, ast.ListComp, ast.GeneratorExp, ast.DictComp, ast.SetComp


class Influence:
    """That of the variables of some source files together."""

    def __init__(self, filenames: Iterable[str]) -> None:
        self._effects: defaultdict[str, set[str]] = defaultdict(set)
        self._known = {f"{name}()" for name in _IN_PLACE | _REPORTING | _PURE}
        self._class = ""  # whose body is being visited
        self._classes: set[str] = set()
        self._locals: dict[str, set[str]] = {"": set()}  # by function
        for filename in filenames:
            if module := scope_and_loops_at(filename, 0)[0]:
                self._visit(module, set(), "")

    def is_only_reported(self, name: str, classes: Collection[str] = (), function: str = "") -> bool:
        """Return whether nothing but reports depends on it. `classes`: those of the owner of an attribute."""
        unrelated = {other + name for other in self._classes if classes and other not in classes}
        reached = {name}
        if name.isidentifier():
            reached = {f"{function}:{name}" if f"{function}:{name}" in self._effects[name] else f":{name}"}
        while further := {effect for cause in reached for effect in self._effects[cause]} - reached - unrelated:
            reached |= further
        return not any(effect.endswith(("()", "[]")) for effect in reached - self._known - {f"{name}[]"})

    def _visit(self, node: ast.AST, effects: set[str], function: str) -> None:
        """`effects`: those of a value that is read here."""
        match node:
            case ast.ClassDef():
                for method in node.body:  # Python, or the library of a base class, may use its result
                    name = getattr(method, "name", "")
                    if name and (node.bases or name.startswith("__")) and name not in ("__str__", "__repr__"):
                        self._effects[f"{name} result"].add(_ANYTHING)
                outer, self._class = self._class, node.name
                self._classes.add(node.name)
                for part in ast.iter_child_nodes(node):
                    self._visit(part, effects, function)
                self._class = outer
                return
            case ast.FunctionDef(name=function):
                self._locals[function] = _locals_of(node)
                effects = {f"{function}()"}
                self._known |= effects
                self._effects[f"{function}()"] |= _all_effects(node, function)
                self._effects[f"{function} result"] |= {function, f".{function}"}  # as an argument, or a property
            case ast.If() | ast.While() | ast.For():
                effects = _all_effects(node, function)
            case ast.IfExp() | ast.BoolOp() | ast.ListComp() | ast.GeneratorExp() | ast.DictComp() | ast.SetComp():
                effects = effects | _all_effects(node, function)
            case ast.stmt():
                effects = _own_effects(node, function)
                if isinstance(node, ast.Assign | ast.AnnAssign) and node.value and not _may_be_alias(node.value):
                    self._known |= {f"{name}[]" for name in effects if f"{name}[]" not in effects}  # it is no alias
            case ast.Call(func=ast.Name(id="getattr"), args=[_, ast.Constant(value=str(name)), *_]):
                self._effects[f".{name}"] |= effects
            case ast.Call():
                self._effects[f"{name_of_call(node)} result"] |= effects
                # Not the name of the function: x.sum() does not read the attribute "sum" of a meter.
                for part in (*ast.iter_child_nodes(node.func), *node.args, *node.keywords):
                    self._visit(part, effects | _own_effects(node, function), function)
                return
            case ast.Attribute(value=ast.Name(id="self"), ctx=ast.Load()):
                self._effects[spelled(node)].add(self._class + spelled(node))
                self._effects[self._class + spelled(node)] |= self._scoped(effects, function)
            case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()):
                (scoped,) = self._scoped({spelled(node)}, function)
                self._effects[spelled(node)].add(scoped)
                self._effects[scoped] |= self._scoped(effects, function)
            case _:
                effects = effects | _own_effects(node, function)
        for child in ast.iter_child_nodes(node):
            self._visit(child, effects, function)

    def _scoped(self, names: set[str], function: str) -> set[str]:
        plain = {name for name in names if name.isidentifier() and f"{name}[]" not in names}
        return (names - plain) | {f"{function if name in self._locals[function] else ''}:{name}" for name in plain}


def _may_be_alias(value: ast.expr) -> bool:
    """Whether a change of it in place may change another variable, as that of a view of the weights does."""
    match value:
        case ast.Call(func=ast.Attribute(value=owner, attr="reshape" | "ravel")):
            return _may_be_alias(owner)
        case ast.Tuple(elts=parts):
            return any(_may_be_alias(part) for part in parts if isinstance(part, ast.Call | ast.Subscript))
    return bool(spelled(value))


def _locals_of(function: ast.FunctionDef) -> set[str]:
    own, shared = set[str](), set[str]()
    for node in ast.walk(function):
        match node:
            case ast.arg(arg=name) | ast.Name(id=name, ctx=ast.Store()):
                own.add(name)
            case ast.Global(names=names) | ast.Nonlocal(names=names):
                shared.update(names)
            case _ if node is not function and isinstance(node, _OTHER_SCOPES):
                shared.update(map(spelled, ast.walk(node)))
    return own - shared


def _all_effects(node: ast.AST, function: str) -> set[str]:
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and name_of_call(node.value) in _REPORTING:
        return set()
    return _own_effects(node, function).union(*(_all_effects(child, function) for child in ast.iter_child_nodes(node)))


def _own_effects(node: ast.AST, function: str) -> set[str]:
    match node:
        case ast.Assign(targets=targets) | ast.Delete(targets=targets):
            return set().union(*map(_set_by, targets))
        case ast.AnnAssign(target=target) | ast.NamedExpr(target=target):
            return _set_by(target)
        case ast.AugAssign(target=target):
            return _changed_in_place(target)
        case ast.Call(func=ast.Attribute(value=ast.Name(id="run"), attr="step")):
            return set()
        case ast.Call(func=ast.Attribute(value=owner, attr=name)) if name in _IN_PLACE:
            return {f"{name}()", *_changed_in_place(owner)}
        case ast.Call() if name_of_call(node) in _REPORTING or name_of_call(node) in _PURE:
            return {f"{node.func.id}()"} if isinstance(node.func, ast.Name) else set()  # the user may have defined it
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(value=ast.Name(id="self"), attr=name)):
            return {f"{name}()"}
        case ast.Return(value=None):
            return {f"{function}()"}
        case ast.Return():
            return {f"{function}()", f"{function} result"}
        case ast.Call() | ast.Break() | ast.Continue() | ast.Raise() | ast.Yield() | ast.YieldFrom() | ast.Match():
            return {_ANYTHING}
    return set()


def _set_by(target: ast.expr) -> set[str]:
    match target:
        case ast.Name() | ast.Attribute(value=ast.Name(id="self")):
            return {spelled(target)}
        case ast.Tuple(elts=parts) | ast.List(elts=parts):
            return set().union(*map(_set_by, parts))
    return _changed_in_place(target)


def _changed_in_place(target: ast.expr) -> set[str]:
    while isinstance(target, ast.Subscript):
        target = target.value
    return {spelled(target), f"{spelled(target)}[]"}
