"""Find tests that cannot notice a wrong result: they assert nothing, or what is always true."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from pathlib import Path

EXPECTATIONS = {"raises", "warns", "deprecated_call"}  # of pytest
COMPARISONS = {"allclose", "isclose", "array_equal", "equal", "approx"}  # these only return their answer


class Suite:
    """The files of tests/, by their path in it."""

    def __init__(self, sources: Mapping[Path, str]) -> None:
        self._modules = {path: ast.parse(source) for path, source in sources.items()}

    def tests_without_assertion(self) -> Iterator[str]:
        """Those that reach no assertion, neither themselves nor through helpers and the fixtures that they call."""
        for path, module in self._modules.items():
            classes = (node.body for node in module.body if isinstance(node, ast.ClassDef))
            for node in (node for body in (module.body, *classes) for node in body):
                is_test = isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
                if is_test and not self._reaches_assertion(node, path, set()):
                    yield f"{path}:{node.lineno}: {node.name}"

    def checks_that_cannot_fail(self) -> Iterator[str]:
        """Assertions that hold whatever the code does, and comparisons whose answer is dropped."""
        for path, module in self._modules.items():
            for node in _statements(module):
                if _cannot_fail(node):
                    yield f"{path}:{node.lineno}: {ast.unparse(node)}"

    def _reaches_assertion(self, code: ast.stmt, path: Path, seen: set[ast.stmt]) -> bool:
        seen.add(code)
        if any(map(_is_assertion, ast.walk(code))):
            return True
        names = {node.id for node in ast.walk(code) if isinstance(node, ast.Name)}
        homes = (path, path.with_name("conftest.py"))
        used = (found for name in names for home in homes for found in self._definitions(name, home))
        return any(node not in seen and self._reaches_assertion(node, home, seen) for node, home in used)

    def _definitions(self, name: str, path: Path) -> Iterator[tuple[ast.stmt, Path]]:
        """What a global name of a file stands for, and where that is written."""
        for node in self._modules[path].body if path in self._modules else ():
            match node:
                case ast.FunctionDef(defined) | ast.Assign([ast.Name(defined)]) if defined == name:
                    yield node, path
                case ast.ImportFrom(str(module), aliases):
                    file = module.replace(".", "/") + ".py"
                    for alias in aliases:
                        if (alias.asname or alias.name) == name:
                            yield from self._definitions(alias.name, Path(file))
                            yield from self._definitions(alias.name, path.parent / file)


def _statements(node: ast.AST) -> Iterator[ast.stmt]:
    """Faster than `ast.walk`, which visits every expression."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        if not isinstance(child, ast.expr):
            yield from _statements(child)


def _is_assertion(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return _called(node) in EXPECTATIONS or _called(node).startswith("assert_")
    return isinstance(node, ast.Assert)


def _cannot_fail(statement: ast.stmt) -> bool:
    match statement:
        case ast.Assert(test):
            return _is_always_true(test)
        case ast.Expr(ast.Call() as call):
            name = _called(call)
            lacks_with = name in EXPECTATIONS and len(call.args) < 2
            return name in COMPARISONS or lacks_with or (name.startswith("assert_") and _compares_with_itself(call))
    return False


def _is_always_true(test: ast.expr) -> bool:
    match test:
        case ast.Constant(value):
            return bool(value)
        case ast.Tuple([_, *_]) | ast.List([_, *_]) | ast.GeneratorExp() | ast.Lambda() | ast.JoinedStr():
            return True
        case ast.ListComp():  # true unless it is empty, whatever its elements are
            return True
        case ast.BoolOp(ast.Or(), values):
            return any(map(_is_always_true, values))
        case ast.Compare(ast.Call(ast.Name("len" | "abs")), [ast.GtE()], [ast.Constant(0)]):
            return True
        case ast.Compare(left, [ast.Eq() | ast.Is() | ast.LtE() | ast.GtE()], [right]):
            return _is_same_value(left, right)
        case ast.Call():
            return _called(test) in COMPARISONS and _compares_with_itself(test)
    return False


def _compares_with_itself(call: ast.Call) -> bool:
    return len(call.args) >= 2 and _is_same_value(*call.args[:2])


def _is_same_value(left: ast.expr, right: ast.expr) -> bool:
    """Two calls may give two answers: to compare them is a test of determinism."""
    return ast.dump(left) == ast.dump(right) and not any(isinstance(node, ast.Call) for node in ast.walk(left))


def _called(call: ast.Call) -> str:
    return getattr(call.func, "attr", None) or getattr(call.func, "id", "")
