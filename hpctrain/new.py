"""`python -m hpctrain.new KIND [NAME]`: write a packaged job, site profile, example, task or loop to start from."""

from __future__ import annotations

import keyword
import re
import shutil
import sys
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import InputError
from hpctrain.job.arguments import Parser, reporting_errors
from hpctrain.job.describe import nearest

_PACKAGE = Path(__file__).parent
# setup.py puts the examples into the package. In a checkout they lie beside it.
_EXAMPLES = _PACKAGE / "examples" if (_PACKAGE / "examples").is_dir() else _PACKAGE.parent / "examples"
# Other names under which users look for the profile of a machine.
_SITE_ALIASES = {
    "bsc": "marenostrum5",
    "cineca": "leonardo",
    "clariden": "alps",
    "compute_canada": "alliance",
    "cscs": "alps",
    "della": "princeton",
    "drac": "alliance",
    "idris": "jean_zay",
    "isambard": "isambard_ai",
    "jsc": "jureca",
    "marenostrum": "marenostrum5",
    "mn5": "marenostrum5",
    "narval": "alliance",
    "nersc": "perlmutter",
    "olcf": "frontier",
    "tacc": "vista",
}


@dataclass(frozen=True)
class Templates:
    """The packaged files of one kind."""

    meaning: str
    folder: Path
    suffix: str

    def names(self) -> list[str]:
        """The names of the files, without their suffix."""
        return sorted(path.stem for path in self.folder.glob(f"*{self.suffix}"))

    def path(self, name: str) -> Path:
        """The packaged file of that name."""
        return self.folder / f"{name}{self.suffix}"


KINDS = {
    "job": Templates("a job file for hpctrain train", _PACKAGE / "job" / "examples", ".toml"),
    "site": Templates("a site profile for hpctrain submit --site", _PACKAGE / "slurm" / "sites", ".toml"),
    "example": Templates("a Python script that the documentation shows", _EXAMPLES, ".py"),
}


@dataclass(frozen=True)
class StartingPoint:
    """Packaged files that are written under a name of the user's choice."""

    meaning: str
    default_name: str
    suffixes: tuple[str, ...]
    command: str

    def files(self, name: str) -> dict[Path, bytes]:
        """With the name in place of the default, also in that of a class."""
        class_name = "".join(word[:1].upper() + word[1:] for word in name.split("_"))
        class_name = class_name.removesuffix("Task") + "Task"
        files = {}
        for suffix in self.suffixes:
            text = (_EXAMPLES / "templates" / f"{self.default_name}{suffix}").read_text(encoding="utf-8")
            files[Path(name + suffix)] = text.replace(self.default_name, name).replace("MyTask", class_name).encode()
        return files


STARTING_POINTS = {
    "task": StartingPoint(
        "your own model, data and loss, for hpctrain train",
        "my_task",
        (".py", ".toml"),
        "mpirun -n 2 python -m hpctrain.train {}.toml",
    ),
    "loop": StartingPoint("your own loop, with hpctrain.Run", "my_loop", (".py",), "mpirun -n 2 python {}.py"),
}


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Write the file, or list the names; return the exit code."""
    options = _parser().parse_args(arguments)
    if options.kind in STARTING_POINTS:
        say(_start_from(STARTING_POINTS[options.kind], options.name))
    elif options.name is None:
        say("\n\n".join(map(_listing, [options.kind] if options.kind else [*KINDS, *STARTING_POINTS])))
    else:
        say(_write(options.kind, options.name))
    return 0


def _parser() -> Parser:
    parser = Parser(
        "python -m hpctrain.new",
        description="Writes a file that comes with hpctrain to the working directory, for you to run or edit.",
        epilog="example:\n  hpctrain new job digits_cnn\n  mpirun -n 8 python -m hpctrain.train digits_cnn.toml",
    )
    kinds = KINDS | STARTING_POINTS
    meanings = "; ".join(f"{kind}: {files.meaning}" for kind, files in kinds.items())
    parser.add_argument("kind", nargs="?", choices=list(kinds), help=meanings)
    naming = "which one; without a name, they are listed. For a task or a loop: a name of your choice"
    parser.add_argument("name", nargs="?", metavar="NAME", help=naming)
    return parser


def _listing(kind: str) -> str:
    if start := STARTING_POINTS.get(kind):
        files = " and ".join(f"NAME{suffix}" for suffix in start.suffixes)
        return f"hpctrain new {kind} [NAME] writes {files}: {start.meaning}"
    templates = KINDS[kind]
    names = templates.names()
    indent = max(map(len, names), default=0) + 4
    width = max(shutil.get_terminal_size().columns, indent + 40)
    lines = [f"hpctrain new {kind} NAME writes NAME{templates.suffix}, {templates.meaning}:"]
    for name in names:
        first = f"  {name}".ljust(indent)
        lines += textwrap.wrap(
            _summary(templates.path(name)), width, initial_indent=first, subsequent_indent=" " * indent
        )
    return "\n".join(lines)


def _summary(path: Path) -> str:
    """The first sentence of the comment or docstring that the file begins with."""
    head = path.read_text(encoding="utf-8").partition("\n\n")[0]
    text = " ".join(line.strip('#" ') for line in head.splitlines())
    return text.partition(". ")[0].removesuffix(".")


def _write(kind: str, name: str) -> str:
    templates = KINDS[kind]
    name, names = name.removesuffix(templates.suffix), templates.names()
    if kind == "site":
        spelling = name.lower().replace("-", "_")
        name = spelling if spelling in names else _SITE_ALIASES.get(spelling, name)
    if name not in names:
        hint = f" (did you mean {meant}?)" if (meant := nearest(name, names)) else ""
        raise InputError(f"there is no {kind} named {name!r}{hint}; choose one of {', '.join(names)}")
    source = templates.path(name)
    return _write_all({Path(source.name): source.read_bytes()})


def _start_from(start: StartingPoint, name: str | None) -> str:
    name = start.default_name if name is None else name.removesuffix(".py").removesuffix(".toml")
    if not re.fullmatch(r"[A-Za-z]\w{0,63}", name, re.ASCII) or keyword.iskeyword(name):
        raise InputError(
            f"{name!r} cannot be the name of a Python module: use a letter and up to 63 more letters, digits and "
            f"underscores, as in {start.default_name}"
        )
    if _is_installed(name):
        raise InputError(f"{name}.py would hide the Python module {name}: choose another name, such as my_{name}")
    return f"{_write_all(start.files(name))}\nrun it with: {start.command.format(name)}"


def _is_installed(module: str) -> bool:
    """Folders without `__init__.py` and files of the working directory do not count."""
    spec = find_spec(module)
    return spec is not None and spec.origin not in (None, str(Path.cwd() / f"{module}.py"))


def _write_all(files: Mapping[Path, bytes]) -> str:
    """Writes nothing if one of them would replace a file of the user."""
    new = [path for path, content in files.items() if not (path.is_file() and path.read_bytes() == content)]
    for path in new:
        if path.exists() or path.is_symlink():
            raise InputError(f"{path} exists and differs from the packaged file: rename or remove it first")
    for path in new:
        write_whole(path, files[path])
    return "\n".join(f"wrote {path}" if path in new else f"{path} is there already" for path in files)


if __name__ == "__main__":
    sys.exit(main())
