"""`python -m hpctrain.new KIND [NAME]`: write a packaged job, site profile or example to the working directory."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.arguments import Parser
from hpctrain.job.describe import nearest
from hpctrain.printable import say
from hpctrain.whole_file import write_whole

_PACKAGE = Path(__file__).parent
# setup.py puts the examples into the package. In a checkout they lie beside it.
_EXAMPLES = _PACKAGE / "examples" if (_PACKAGE / "examples").is_dir() else _PACKAGE.parent / "examples"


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
    "site": Templates("a site profile for hpctrain submit --site", _PACKAGE / "launch" / "slurm" / "sites", ".toml"),
    "example": Templates("a Python script that the documentation shows", _EXAMPLES, ".py"),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the file, or list the names; return the exit code."""
    try:
        options = _parser().parse_args(arguments)
        if options.name is None:
            say("\n\n".join(_listing(kind) for kind in ([options.kind] if options.kind else KINDS)))
        else:
            say(_write(options.kind, options.name))
    except HpctrainError as error:
        say(f"hpctrain: {error}", file=sys.stderr)
        return error.exit_code
    return 0


def _parser() -> Parser:
    parser = Parser(
        "python -m hpctrain.new",
        description="Writes a file that comes with hpctrain to the working directory, for you to run or edit.",
        epilog="example:\n  hpctrain new job digits_cnn\n  mpirun -n 8 python -m hpctrain.train digits_cnn.toml",
    )
    meanings = "; ".join(f"{kind}: {templates.meaning}" for kind, templates in KINDS.items())
    parser.add_argument("kind", nargs="?", choices=list(KINDS), help=meanings)
    parser.add_argument("name", nargs="?", metavar="NAME", help="which one; without a name, they are listed")
    return parser


def _listing(kind: str) -> str:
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
    if name not in names:
        hint = f" (did you mean {meant}?)" if (meant := nearest(name, names)) else ""
        raise InputError(f"there is no {kind} named {name!r}{hint}; choose one of {', '.join(names)}")
    source = templates.path(name)
    target, content = Path(source.name), source.read_bytes()
    if target.is_file() and target.read_bytes() == content:
        return f"{target} is there already"
    if target.exists() or target.is_symlink():
        raise InputError(f"{target} exists and differs from the packaged {kind}: rename or remove it first")
    write_whole(target, content)
    return f"wrote {target}"


if __name__ == "__main__":
    sys.exit(main())
