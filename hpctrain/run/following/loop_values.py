"""The values of a script's own loops, such as "fold=2", which show that it has itself skipped finished work."""

from __future__ import annotations

import ast
import inspect
from numbers import Real
from pathlib import PurePath
from traceback import walk_stack

from hpctrain.base.own_modules import is_of_script
from hpctrain.run.following.script_stack import variables_of
from hpctrain.run.following.source_loops import scope_and_loops_at


def loop_values() -> set[str]:
    """Return the numbers and names that the loops around the present call run over."""
    values = set()
    for frame, line in walk_stack(inspect.currentframe()):
        if not is_of_script(frame.f_globals.get("__name__", "")):
            continue
        for loop in scope_and_loops_at(frame.f_code.co_filename, line)[1]:
            if line < loop.body[0].lineno or line == loop.lineno:
                continue  # the call is in its header
            for name in _variables_of_loop(loop):
                value = variables_of(frame).get(name)
                if isinstance(value, Real | str | PurePath):
                    values.add(f"{name}={PurePath(str(value)).name:.60}")  # a folder may be that of one job
    return values


def _variables_of_loop(loop: ast.For | ast.While) -> set[str]:
    if isinstance(loop, ast.For):
        return {part.id for part in ast.walk(loop.target) if isinstance(part, ast.Name)} - {"_"}
    counted = {ast.unparse(part.target) for part in loop.body if isinstance(part, ast.AugAssign)}
    return counted & {part.id for part in ast.walk(loop.test) if isinstance(part, ast.Name)}
