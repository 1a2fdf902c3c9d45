"""`Origins`: what the source computes each variable from, and so whether a resumed script may make it again.

Names are spelled as in `source_names.py`. In doubt a variable is made again: the resume will show whether it was.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection, Iterable

from hpctrain.checks.resume.source_names import spelled
from hpctrain.run.following.source_loops import name_of_call, scope_and_loops_at

_POSITION = {".num_steps", ".first_step", ".epoch", "epoch", ".index", ".load", ".loads"}
_SET_UP = {"", "main", "__init__", "model", "datasets", "callbacks"}
_LOADING = {"on_start", "load_state_dict", "set_extra_state", "_load_from_state_dict"}
_SETTING = {"seed", "manual_seed", "set_state", "setstate", "load_state_dict", "step", "copy_", "fill_"}


class Origins:
    """Those of some source files together. `accumulated`: what a statement computes from its own old value."""

    def __init__(self, filenames: Iterable[str], unused_classes: Collection[str] = ()) -> None:
        self._unused_classes = unused_classes
        self.accumulated: set[str] = set()
        self._renewed: set[str] = set()
        self._inputs: defaultdict[str, set[str]] = defaultdict(set)
        for filename in filenames:
            if module := scope_and_loops_at(filename, 0)[0]:
                self._visit(module, "", is_in_loop=False)

    def may_be_made_again(self, names: Collection[str], restored: Collection[str]) -> bool:
        """Return whether one is set anew during a training, or follows from the run's position or the `restored`."""
        reached = {*names}
        while further := {cause for name in reached for cause in self._inputs[name]} - reached:
            reached |= further
        return bool(self._renewed.intersection(names) or reached & {*_POSITION, *restored})

    def _visit(self, node: ast.AST, function: str, *, is_in_loop: bool) -> None:
        match node:
            case ast.ClassDef() if node.name in self._unused_classes:
                return
            case ast.FunctionDef(name=function):
                if function in _LOADING:
                    self._renewed |= _names_in(node)
            case ast.For(iter=ast.Call(func=ast.Name(id="range"), args=[count])):
                for name in _names_in(node):  # a loop may catch up with the steps of earlier starts
                    self._inputs[name] |= _names_in(count)
            case (
                ast.AugAssign(target=target)
                | ast.Call(func=ast.Attribute(value=target, attr="mul_" | "add_" | "lerp_"))
            ):
                self.accumulated.add(spelled(target))
            case ast.Assign(value=value) | ast.AnnAssign(value=ast.expr() as value):
                inputs = _names_in(value)
                stores = [part for part in ast.walk(node) if isinstance(getattr(part, "ctx", None), ast.Store)]
                for name in map(spelled, stores):
                    self._inputs[name] |= inputs
                    if name in _values_in(value):
                        self.accumulated.add(name)
                    elif is_in_loop or not (name.isidentifier() or function in _SET_UP):
                        self._renewed.add(name)
            case ast.Call(func=ast.Attribute(value=owner, attr="zero_" | "clear")):
                self._renewed.add(spelled(owner))
            case ast.Call(func=ast.Attribute(value=owner), args=[_, *_]) if name_of_call(node) in _SETTING:
                self._renewed |= _names_in(owner)
        for child in ast.iter_child_nodes(node):
            self._visit(child, function, is_in_loop=is_in_loop or isinstance(node, ast.For | ast.While))


def _names_in(node: ast.AST) -> set[str]:
    return {*map(spelled, ast.walk(node))} - {"", "self"}


def _values_in(node: ast.AST) -> set[str]:
    """The same without what is called: `self.cos = angles.cos()` does not use the old value."""
    called = {call.func for call in ast.walk(node) if isinstance(call, ast.Call)}
    return {spelled(part) for part in ast.walk(node) if part not in called} - {"", "self"}
