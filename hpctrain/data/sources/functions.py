"""The functions of Python's standard library as syntax trees, with the label whether each always returns explicitly.

A sample is a function. Its target is computed from the tree: 1 if every path through the function ends with a `return`
or `raise`, 0 if one may reach its end.
"""

from __future__ import annotations

import ast
import sysconfig
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from hpctrain.data.order import Indices, SampleOrder
from hpctrain.data.rows import Rows
from hpctrain.data.sources.source import Source, SourceOptions, without_names
from hpctrain.data.sources.stdlib import held_out_files, library_files
from hpctrain.errors import DataError

_SECOND_PLACES = {"orelse", "finalbody"}
"""Fields whose statements run after, or instead of, the `body` of the same node."""
_SYNTAX = ast.stmt, ast.expr, ast.excepthandler
_NODES = sorted(name for name, its in vars(ast).items() if isinstance(its, type) and issubclass(its, _SYNTAX))
_LOOPS_AND_SCOPES = ast.While, ast.For, ast.AsyncFor, ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef


class Functions(Source):
    """Inputs (n, context, 2) int64: for each node of a tree its kind, from 1 to 255, and the position of its parent.

    Parents come before their children, and a root is its own parent. After the last node all entries are 0. Functions
    with more than `context` nodes are omitted, and nested functions belong to the enclosing one.
    """

    is_tokens = True

    def __init__(self, folder: Path, context: int) -> None:
        self.input_shape = (context, 2)
        self.labels = np.arange(2)
        self._names = library_files(folder)
        trees: list[np.ndarray] = []
        targets, lengths = [], []
        for name in self._names:
            before = len(trees)
            for function in _functions(folder / name):
                tree = _encode(function, context)
                if tree is not None:
                    trees.append(tree)
                    targets.append(not _may_pass(function.body))
            lengths.append(len(trees) - before)
        if not trees:
            raise DataError(f"{folder} contains no functions with at most {context} nodes: increase data.context")
        self.name = "functions of Python's library"
        self._trees, self._targets, self._lengths = trees, np.array(targets, np.int64), np.array(lengths)

    def __len__(self) -> int:
        return len(self._trees)

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these rows."""
        padded = np.zeros((len(rows), *self.input_shape), np.int64)
        for sample, row in zip(padded, rows.tolist(), strict=True):
            sample[: len(self._trees[row])] = self._trees[row]
        return padded, self._targets[rows]

    def split(self, rows: Rows, fraction: float, seed: int, order: SampleOrder = "auto") -> tuple[Rows, Rows]:
        """Holds out complete files, like the text of the library."""
        rows = rows[:]
        is_held_out = held_out_files(self._names, self._lengths, fraction, seed)[rows]
        return rows[~is_held_out], rows[is_held_out]


def open_source(options: SourceOptions) -> Functions:
    """The library of the running Python.

    Raises DataError if a path or names are given, or if it has no source files.
    """
    if options.path:
        raise DataError(f'data.source="functions" reads Python\'s standard library: omit data.path="{options.path}"')
    without_names(options, "functions")
    return Functions(Path(sysconfig.get_path("stdlib")), options.context)


def _functions(file: Path) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """The functions of a module and of its classes."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about escapes in old modules
        module = ast.parse(file.read_bytes())
    for node in module.body:
        for its in node.body if isinstance(node, ast.ClassDef) else [node]:
            if isinstance(its, ast.FunctionDef | ast.AsyncFunctionDef):
                yield its


def _encode(function: ast.AST, context: int) -> np.ndarray | None:
    """(nodes, 2) int64; None if the tree has more nodes than `context`."""
    tree = []
    waiting, size = [(function, 0, False)], 0
    while waiting:
        node, parent, is_second = waiting.pop()
        if size == context:
            return None
        tree.append((1 + _NODES.index(type(node).__name__) + is_second * len(_NODES), parent))
        children = [
            (child, size, field in _SECOND_PLACES)
            for field, value in ast.iter_fields(node)
            for child in (value if isinstance(value, list) else [value])
            if type(child).__name__ in _NODES
        ]
        waiting += reversed(children)
        size += 1
    return np.array(tree, np.int64)


def _may_pass(statements: Sequence[ast.stmt]) -> bool:
    """Whether execution may reach the end of these statements, for any values of their conditions."""
    return all(map(_may_go_on, statements))


def _may_go_on(statement: ast.stmt) -> bool:
    """Whether the code after a statement can be reached."""
    match statement:
        case ast.Return() | ast.Raise() | ast.Break() | ast.Continue():
            return False
        case ast.If(body=body, orelse=orelse):
            return _may_pass(body) or _may_pass(orelse)
        case ast.While(test=ast.Constant(value=value), body=body) if value:
            return _has_break(body)
        case ast.With(body=body) | ast.AsyncWith(body=body):
            return _may_pass(body)
        case ast.Try(body=body, handlers=handlers, orelse=orelse, finalbody=last):
            passes = _may_pass([*body, *orelse]) or any(_may_pass(handler.body) for handler in handlers)
            return passes and _may_pass(last)
    return True


def _has_break(statements: Sequence[ast.stmt]) -> bool:
    """Whether a loop with this body contains its own break."""
    return any(
        isinstance(its, ast.Break) or (not isinstance(its, _LOOPS_AND_SCOPES) and _has_break(_own(its)))
        for its in statements
    )


def _own(statement: ast.stmt) -> list[ast.stmt]:
    """The statements directly inside a statement, including those of its handlers and cases."""
    parts = [statement, *getattr(statement, "handlers", []), *getattr(statement, "cases", [])]
    return [child for part in parts for child in ast.iter_child_nodes(part) if isinstance(child, ast.stmt)]
