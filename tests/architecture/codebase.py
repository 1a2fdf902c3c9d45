"""The source code as the rules see it: its modules, and what each of them imports."""

from __future__ import annotations

import ast
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path


@dataclass(frozen=True)
class Import:
    """One thing that a module imports.

    Attributes:
        target: "torch", "hpctrain.layout.blocks"; for `from a import b` it is "a.b", whatever b is.
        name: what the module calls it; "" where that is left to the code.
        line: where.
        lazy: inside a function, so that importing the module does not import the target.
    """

    target: str
    name: str
    line: int
    lazy: bool


@dataclass(frozen=True)
class Module:
    """One file of the package: its dotted name and its source."""

    name: str
    source: str
    is_package: bool = False

    @property
    def subpackage(self) -> str:
        """The first name under the package: "layout", "errors"; "" for the package itself."""
        return f"{self.name}.".split(".")[1]

    @property
    def folder(self) -> str:
        """Its folder in the subpackage, or the file itself; "" for the `__init__.py` of the subpackage.

        `parallel/data/` is divided like a subpackage.
        """
        _, _, folder, inner, *_ = f"{self.name}...".split(".")
        return f"data.{inner}" if self.name.startswith("hpctrain.parallel.data.") else folder

    @property
    def stem(self) -> str:
        """The last part of the name."""
        return self.name.rpartition(".")[2]

    @cached_property
    def tree(self) -> ast.Module:
        """The parsed source."""
        return ast.parse(self.source, self.name)

    @cached_property
    def nodes(self) -> list[ast.AST]:
        """All nodes of the tree. Walking it again for each rule would take most of their time."""
        return list(ast.walk(self.tree))

    @cached_property
    def imports(self) -> list[Import]:
        """The imports that happen when the code runs: those for type checkers alone do not."""
        return self._find_imports(with_types=False)

    @cached_property
    def imports_with_types(self) -> list[Import]:
        """All imports, also those for type checkers alone."""
        return self._find_imports(with_types=True)

    def _find_imports(self, *, with_types: bool) -> list[Import]:
        finder = _ImportFinder(self.name if self.is_package else self.name.rpartition(".")[0], with_types=with_types)
        finder.visit(self.tree)
        return finder.found

    @cached_property
    def names_used(self) -> set[str]:
        """The names that its code uses, but for those in annotations, which are for type checkers alone."""
        annotations = {
            id(part)
            for node in ast.walk(self.tree)
            for annotation in (getattr(node, "annotation", None), getattr(node, "returns", None))
            if annotation is not None
            for part in ast.walk(annotation)
        }
        return {node.id for node in ast.walk(self.tree) if isinstance(node, ast.Name) and id(node) not in annotations}


class Codebase:
    """All modules of the package."""

    def __init__(self, modules: list[Module]) -> None:
        self.modules = modules
        self._by_name = {module.name: module for module in modules}

    @classmethod
    def at(cls, root: Path) -> Codebase:
        """The package whose directory is `root`."""
        return cls([_read(path, root) for path in sorted(root.rglob("*.py"))])

    def module_of(self, target: str) -> Module | None:
        """The module that an import's target lies in, or None where that is outside the package."""
        while target and target not in self._by_name:
            target = target.rpartition(".")[0]
        return self._by_name.get(target)


def _read(path: Path, root: Path) -> Module:
    parts = path.relative_to(root.parent).with_suffix("").parts
    is_package = parts[-1] == "__init__"
    return Module(".".join(parts[:-1] if is_package else parts), path.read_text(encoding="utf-8"), is_package)


class _ImportFinder(ast.NodeVisitor):
    def __init__(self, package: str, *, with_types: bool) -> None:
        self._with_types = with_types
        self.found: list[Import] = []
        self._package = package
        self._functions = 0

    def visit_Import(self, node: ast.Import) -> None:
        for alias in node.names:
            self._add(alias.name, alias.asname or alias.name.partition(".")[0], node)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        origin = node.module or ""
        if node.level:
            parents = self._package.split(".")
            origin = ".".join([*parents[: len(parents) - node.level + 1], *([origin] if origin else [])])
        for alias in node.names:
            self._add(f"{origin}.{alias.name}", alias.asname or alias.name, node)

    def visit_Call(self, node: ast.Call) -> None:
        match node:
            case ast.Call(
                func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module"),
                args=[ast.Constant(value=str(target)), *_],
            ):
                self._add(target, "", node)
        self.generic_visit(node)

    def visit_If(self, node: ast.If) -> None:
        if not self._with_types and ast.unparse(node.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING"):
            for child in node.orelse:
                self.visit(child)
        else:
            self.generic_visit(node)

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) -> None:
        self._functions += 1
        self.generic_visit(node)
        self._functions -= 1

    visit_AsyncFunctionDef = visit_FunctionDef
    visit_Lambda = visit_FunctionDef

    def _add(self, target: str, name: str, node: ast.stmt | ast.expr) -> None:
        self.found.append(Import(target, name, node.lineno, lazy=self._functions > 0))
