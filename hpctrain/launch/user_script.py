"""A user's script on the command line of `submit` and `study`: `-- rain.py --lr 3e-4`, or `-- -m package.module`."""

from __future__ import annotations

import ast
import re
import shutil
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from importlib.machinery import PathFinder
from importlib.util import find_spec
from itertools import chain
from pathlib import Path

from hpctrain.errors import EnvironmentProblem, InputError, SettingsError
from hpctrain.job.command_line import parse, refuse_credentials
from hpctrain.job.load import job_of, name_from
from hpctrain.job.run_settings import script_settings
from hpctrain.job.settings import Job
from hpctrain.job.source import JobSource
from hpctrain.launch.command import find_mpirun
from hpctrain.launch.environment import given_settings
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.lone_mpi import names_mpi_world
from hpctrain.launch.newest_placeholder import check_placeholders

_PYTHON = re.compile(r"python(3(\.\d+)?)?")
_OPTION = re.compile(r"-[bBOqsu]+")  # of Python, without a value
_RUN_BY_PYTHON = re.compile(rb"#!(.*\n'''exec')?.*python")  # pip writes two lines for a long path
_ENTRANCES = {"Run", "fit"}
_LAUNCHERS = {"torchrun", "accelerate", "deepspeed", "torch.distributed.run", "torch.distributed.launch"}
ADOPT = ("-m", "hpctrain.adopt")
COUNT_STEPS, WITHOUT_RUN = "--count-steps", "--without-run"  # the options of that module
_OF_LOOPS = {"init", "distribute", "compat"}
_OF_FIRST_INIT = {"tuning", "device_path", "thread_level", "comm"}  # arguments that only the first call can take
_MPI_PACKAGES = {"horovod", "petsc4py"}
BACKEND_MODULE = "hpctrain.compat.torch_distributed"
_MOST_FILES = 200  # the ranks notice an import that is missed here


@dataclass(frozen=True)
class UserScript:
    """A script is read, but never imported or run, to check it.

    Attributes:
        target: the path of its file, or the name of its module.
        arguments: its own.
        is_module: whether Python runs it with -m.
        options: of Python, such as -u.
        needs_steps: a study and a rehearsal need a run, so they also adopt a loop that uses hpctrain without one.
    """

    target: str
    arguments: tuple[str, ...] = ()
    is_module: bool = False
    options: tuple[str, ...] = ()
    needs_steps: bool = False

    @classmethod
    def of(cls, words: Sequence[str]) -> UserScript:
        """From the arguments of Python. Raises InputError if they name no script."""
        start = next((place for place, word in enumerate(words) if not _OPTION.fullmatch(word)), len(words))
        match words[start:]:
            case ["-m", module, *arguments] if all(part.isidentifier() for part in module.split(".")):
                return cls(module, tuple(arguments), True, tuple(words[:start]))
            case [file, *arguments] if not file.startswith("-"):
                return cls(file, tuple(arguments), False, tuple(words[:start]))
        raise InputError("after -- comes a script with its arguments: -- SCRIPT.py ..., or -- -m PACKAGE.MODULE ...")

    @property
    def words(self) -> tuple[str, ...]:
        """The arguments of Python."""
        return (*self.options, *(["-m"] if self.is_module else []), self.target, *self.arguments)

    @property
    def command(self) -> list[str]:
        """As a run records it."""
        return [str(self.file or self.target), *self.arguments]

    @property
    def rank_words(self) -> tuple[str, ...]:
        """The arguments of Python in a rank."""
        before: tuple[str, ...] = ()
        if self.is_adopted:
            before = (*ADOPT, COUNT_STEPS) if self._imports_more_than_backend else ADOPT
        elif self._lacks_run and not self.needs_steps:
            before = (*ADOPT, WITHOUT_RUN)
        return (*self.options, *before, *self.words[len(self.options) :])

    @cached_property
    def is_adopted(self) -> bool:
        """Whether hpctrain opens a run for it."""
        if not self.imports_hpctrain:
            return True
        if not (self.needs_steps and self._lacks_run):
            return False
        # The ranks of an adopted script are joined before its first line.
        sets_up_world = any(map(_sets_up_world, self._calls("init")))
        return not (sets_up_world or _OF_LOOPS.isdisjoint(self._hpctrain_names))

    @property
    def imports_hpctrain(self) -> bool:
        """Whether it or a module of its own is seen to."""
        return any(names[0] == "hpctrain" for names in self._imported)

    @property
    def uses_mpi(self) -> bool:
        """Whether it or a module of its own may communicate by MPI, without hpctrain."""
        backends = (node for call in self._calls("init_process_group") for node in ast.walk(call))
        has_mpi_backend = any(isinstance(node, ast.Constant) and node.value == "mpi" for node in backends)
        return has_mpi_backend or self._has_mpi_world(self._imported)

    @property
    def always_uses_mpi(self) -> bool:
        """The same, by an import that stands in no function, condition or `try`."""
        statements = (node for syntax in self._sources.values() for node in syntax.body if not _is_lazy(node))
        imports = (_imports(node) for node in statements if isinstance(node, ast.Import | ast.ImportFrom))
        return self._has_mpi_world([names for level, names in chain.from_iterable(imports) if not level])

    def _has_mpi_world(self, imported: list[list[str]]) -> bool:
        """mpi4py may also be imported for its clock, or for the name of the host."""
        packages = {names[0] for names in imported}
        if "mpi4py" in packages and any(map(names_mpi_world, map(_names_in, self._sources.values()))):
            return True
        return not packages.isdisjoint(_MPI_PACKAGES)

    @property
    def _lacks_run(self) -> bool:
        """Whether it is a user's, and neither it nor a module of its own is seen to take `Run` or `fit`."""
        is_ours = self.is_module and self.target.partition(".")[0] == "hpctrain"
        return not is_ours and _ENTRANCES.isdisjoint(self._hpctrain_names)

    @property
    def _imports_more_than_backend(self) -> bool:
        return any(names[0] == "hpctrain" and ".".join(names) != BACKEND_MODULE for names in self._imported)

    @property
    def _hpctrain_names(self) -> set[str]:
        """The modules and other names that its files take from hpctrain."""
        modules = {name for names in self._imported if names[0] == "hpctrain" for name in names}
        return modules.union(*map(_names_from_hpctrain, self._sources.values()))

    @cached_property
    def _imported(self) -> list[list[str]]:
        """The parts of each name that its files import from outside of their packages."""
        return [names for syntax in self._sources.values() for level, names in _imports(syntax) if not level]

    @cached_property
    def _sources(self) -> dict[Path, ast.Module]:
        if self.file is None:
            return {}
        file = self.file.resolve()
        depth = self.target.count(".") + (file.stem == "__main__") if self.is_module else 0
        return _own_sources(file, file.parents[depth])

    def _calls(self, name: str) -> Iterator[ast.Call]:
        """Those of any function or method with this name, in its files."""
        for syntax in self._sources.values():
            for node in ast.walk(syntax):
                if isinstance(node, ast.Call) and name == getattr(node.func, "attr", getattr(node.func, "id", "")):
                    yield node

    @property
    def name(self) -> str:
        """For a job and its directory."""
        last = self.target.removesuffix(".__main__").rpartition(".")[2] if self.is_module else Path(self.target).stem
        return name_from(last)

    @cached_property
    def file(self) -> Path | None:
        """The file that Python will run; None if it is not found here."""
        if self.is_module:
            return _module_file(self.target, ["", *sys.path])
        return Path(self.target) if Path(self.target).is_file() else None

    @cached_property
    def entrances(self) -> set[str]:
        """Which of `Run` and `fit` its own file takes from hpctrain."""
        try:
            return {*_names_from_hpctrain(self.syntax())} & _ENTRANCES
        except InputError:
            return set()

    @property
    def is_own_loop(self) -> bool:
        """Whether it is known to use `Run` alone, which takes fewer settings than `fit`."""
        return self.entrances == {"Run"}

    def warning(self) -> str:
        """If it may not use hpctrain's runs at all; else empty."""
        if self.entrances or self.is_adopted or self.name == "hpctrain":  # such as -- hpctrain predict
            return ""
        return (
            f"{self.target} names neither hpctrain.Run nor hpctrain.fit. Unless a module that it imports does, it gets "
            "no run directory, step limit or checkpoints: see docs/own_loop.md"
        )

    def check(self, *, has_this_python: bool) -> None:
        """Raise InputError if it cannot start. `has_this_python`: whether the ranks have its version and packages."""
        refuse_credentials(self.arguments, "a batch script or the plan of a study")
        if (name := Path(self.target).name) in _LAUNCHERS:
            raise InputError(f"hpctrain starts the ranks itself: omit {name} and its options, as in -- train.py ...")
        if self.file is None:
            if has_this_python or not self.is_module:
                raise InputError(
                    f"the {'module' if self.is_module else 'script'} {self.target} is not found (in {Path.cwd()})"
                )
        elif has_this_python:
            self._check_imports(self.syntax(), "" if self.is_module else str(self.file.resolve().parent))

    def check_placeholders(self, *, fills_others: bool = False) -> None:
        """Raise InputError for a {newest:PATTERN} that is malformed, or that nothing would replace."""
        if check_placeholders(self.arguments, fills_others=fills_others) and self.imports_hpctrain:
            raise InputError(
                f"{{newest:PATTERN}} is only for scripts that do not import hpctrain, but {self.target} does: omit it, "
                "and resume with hpctrain.Run, or let the script find its newest save itself"
            )

    def syntax(self) -> ast.Module:
        """Of its file. Raises InputError."""
        try:
            with warnings.catch_warnings(action="ignore"):
                return ast.parse(self.file.read_bytes() if self.file else "")
        except OSError as error:
            raise InputError(f"{self.file} cannot be read: {error.strerror}") from None
        except (SyntaxError, ValueError) as error:
            line = f", line {error.lineno}" if isinstance(error, SyntaxError) and error.lineno else ""
            raise InputError(f"{self.file}{line}: not Python: {error.args[0]}") from None

    def _check_imports(self, syntax: ast.Module, folder: str) -> None:
        """Only those before any other statement, which may change where Python searches."""
        for node in syntax.body[ast.get_docstring(syntax) is not None :]:
            if not isinstance(node, ast.Import | ast.ImportFrom):
                return
            if isinstance(node, ast.ImportFrom) and node.level:
                return
            if _is_lazy(node):
                continue
            for module in [alias.name for alias in node.names] if isinstance(node, ast.Import) else [node.module or ""]:
                package = module.partition(".")[0]
                if PathFinder.find_spec(package, [folder]):
                    return  # the user's own, which may change it too
                if package not in sys.modules and not any(finder.find_spec(package, None) for finder in sys.meta_path):
                    raise EnvironmentProblem(
                        f"{self.file}, line {node.lineno}, imports {package}, which {sys.executable} does not find: "
                        "install it, or use the Python that has it"
                    )

    def settings(self, words: Sequence[str]) -> tuple[str, ...]:
        """The settings for it: those of HPCTRAIN_SETTINGS, then `words`. Raises SettingsError for a job file."""
        request = parse([*given_settings(), *words])
        if request.job:
            raise SettingsError(
                f"both the job file {request.job} and the script {self.target} are given: omit one of them; a script "
                "can pass a job file to hpctrain.fit"
            )
        return request.overrides

    def partial_job(self, settings: Sequence[str]) -> Job:
        """These settings, with defaults in place of the script's own, which are not known. Raises SettingsError."""
        named = [f"run.name={self.name}", *settings]
        job = job_of(JobSource(None, named, is_empty=True), is_complete=False)
        if self.is_own_loop:
            script_settings(named)
        if job.run.local_ranks or job.run.stage != "none":
            name = "run.local_ranks" if job.run.local_ranks else "run.stage"
            raise SettingsError(f"{name} only works in jobs, not for the script {self.target}: omit it")
        return job


def mpirun_for(script: UserScript | None, interpreter: Interpreter) -> str | None:
    """The launcher that takes the place of local ranks for a script that uses MPI itself, if MPI is installed."""
    if not (script and interpreter.is_this_one and find_spec("mpi4py")):
        return None
    # A rank that imports hpctrain notices a later import of mpi4py itself.
    needs_mpi = script.always_uses_mpi if script.imports_hpctrain else script.uses_mpi
    return find_mpirun() if needs_mpi else None


def split_script(arguments: Sequence[str], *, fills_others: bool = False) -> tuple[list[str], UserScript | None]:
    """The arguments of the command itself, and the script after `--`, if there is one. Raises InputError.

    A job file and settings may follow `--` too. `fills_others`: whether the command has placeholders, as a study.
    """
    own, script = _split(arguments)
    if script:
        script.check_placeholders(fills_others=fills_others or any(word.startswith("--over") for word in own))
    return own, script


def _split(arguments: Sequence[str]) -> tuple[list[str], UserScript | None]:
    words = list(arguments)
    end = words.index("--") if "--" in words else len(words)
    own, rest = words[:end], words[end + 1 :]
    if rest and (_PYTHON.fullmatch(rest[0]) or rest[0].startswith("-") or _is_python_file(rest[0])):
        return own, UserScript.of(rest[bool(_PYTHON.fullmatch(rest[0])) :])
    if rest[:1] == ["hpctrain"]:  # the ranks' Python may not be the one that has installed this command
        return own, UserScript("hpctrain", tuple(rest[1:]), is_module=True)
    if rest and (program := _console_script(rest[0])):
        return own, UserScript(program, tuple(rest[1:]))
    if misplaced := next(filter(_is_python_file, own), None):
        raise InputError(f"a script and its arguments come last, after two dashes: ... -- {misplaced} ...")
    return words, None


def _console_script(name: str) -> str | None:
    """The path of the command of this name, if Python runs it."""
    if path := shutil.which(name, path=Path(sys.executable).parent) or shutil.which(name):
        with suppress(OSError), open(path, "rb") as file:
            if _RUN_BY_PYTHON.match(file.read(4096)):
                return path
    return None


def _is_python_file(word: str) -> bool:
    name, equals, _ = word.partition("=")
    return word.endswith(".py") and not word.startswith("-") and (not equals or "/" in name)


def _module_file(name: str, folders: Sequence[str]) -> Path | None:
    """As `python -m` finds it, but without importing the packages above it."""
    parts = name.split(".")
    spec = PathFinder.find_spec(parts[0], folders) or next(
        filter(None, (finder.find_spec(parts[0], None) for finder in sys.meta_path)), None
    )
    for part in (*parts[1:], "__main__"):
        if spec is None or (part == "__main__" and spec.submodule_search_locations is None):
            break
        spec = PathFinder.find_spec(part, [*(spec.submodule_search_locations or ())])
    return Path(spec.origin) if spec and spec.origin else None


def _names_from_hpctrain(syntax: ast.Module) -> Iterator[str]:
    nodes = [*ast.walk(syntax)]
    imported = (alias for node in nodes if isinstance(node, ast.Import) for alias in node.names)
    aliases = {"hpctrain", *(alias.asname for alias in imported if alias.name == "hpctrain")}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "hpctrain":
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in aliases:
            yield node.attr


def _is_lazy(statement: ast.stmt) -> bool:
    """Whether it is a `lazy import` of Python 3.15, which loads its module only if the name is used."""
    return bool(getattr(statement, "is_lazy", False))


def _names_in(syntax: ast.Module) -> str:
    """Its variables, attributes, imported names and strings. The recursion of `ast.dump` fails on a long expression."""
    fields = (getattr(node, key, None) for node in ast.walk(syntax) for key in ("id", "attr", "name", "value"))
    return " ".join(field for field in fields if isinstance(field, str))


def _sets_up_world(call: ast.Call) -> bool:
    """Whether this call of an `init` may have arguments that choose or connect the ranks."""
    return bool(call.args) or any(keyword.arg in _OF_FIRST_INIT for keyword in call.keywords)


def _own_sources(script: Path, root: Path) -> dict[Path, ast.Module]:
    """The syntax of a script and of the modules beside it that it imports, found by reading them.

    `root`: the folder in which Python looks for the script's own modules.
    """
    files, sources = [script], {}
    for file in files:
        try:
            with warnings.catch_warnings(action="ignore"):
                sources[file] = ast.parse(file.read_bytes())
        except (OSError, SyntaxError, ValueError):
            continue
        for level, names in _imports(sources[file]):
            if not level and names[0] == "hpctrain":  # it may lie beside the script
                continue
            folder = file.parents[:level][-1] if level else root
            for name in names:
                folder = folder / name
                for module in (folder / "__init__.py", folder.with_suffix(".py")):
                    if len(files) < _MOST_FILES and module not in files and module.is_file():
                        files.append(module)
    return sources


def _imports(syntax: ast.AST) -> Iterator[tuple[int, list[str]]]:
    """The parts of each imported name, after the number of its leading dots."""
    for node in ast.walk(syntax):
        if isinstance(node, ast.Import):
            yield from ((0, alias.name.split(".")) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            package = node.module.split(".") if node.module else []
            yield from ((node.level, [*package, alias.name]) for alias in node.names)
