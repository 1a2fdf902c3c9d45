"""Writes the pages of docs/reference/ that follow from the code: `python scripts/make_reference.py`."""

from __future__ import annotations

import contextlib
import inspect
import io
import json
import os
import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from math import inf
from pathlib import Path
from unittest.mock import patch

from hpctrain.__main__ import _COMMANDS, module_of
from hpctrain.job import limits
from hpctrain.job.composition_table import mesh_table, table
from hpctrain.job.describe import expected, listed_fields, sections, setting_facts, written
from hpctrain.job.sections.facts import Trait
from hpctrain.torch_support import internals, patches, torch_probes

sys.path.insert(0, str(Path(__file__).parents[1]))  # Python has added only this folder

from scripts.api_page import api
from scripts.markdown_text import text

FOLDER = Path(__file__).parents[1] / "docs" / "reference"
WIDTH = 100
# The words about a setting's values that its default already shows.
TYPE_OF_DEFAULT = re.compile(r"^(true or false|text|a table, e\.g\. \{width = 64\})$|^a (whole )?number, ")


def _merged_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table in which rows that differ only in their first cell are one row."""
    names_by_cells: dict[tuple[str, ...], list[str]] = {}
    for name, *cells in rows:
        names_by_cells.setdefault(tuple(cells), []).append(name)
    lines = [header, ["---"] * len(header)]
    lines += [[", ".join(names), *cells] for cells, names in names_by_cells.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def settings() -> Iterator[str]:
    yield "# Settings"
    yield (
        "A job file has a table for each section. On the command line, write `section.key=value`. "
        "Unless its row says otherwise, a setting has the type of its default: `0` stands for a whole number, and "
        "`0.0` for a real one. Numbers have [upper limits](limits.md)."
    )
    for name, section in sections().items():
        rows = ["| setting | default | meaning |", "| --- | --- | --- |"]
        for key, field in listed_fields(name).items():
            default = written(field.get_default(call_default_factory=True))
            meaning = field.description or ""
            if allowed := TYPE_OF_DEFAULT.sub("", expected(field)):
                meaning += f" ({allowed})"
            rows.append(f"| `{name}.{key}` | `{default}` | {text(meaning)} |")
        yield from (f"## {name}", text(inspect.getdoc(section) or ""), "\n".join(rows))


def commands() -> Iterator[str]:
    yield "# Commands"
    yield (
        "`hpctrain train` is the same as `python -m hpctrain.train`, and so on. Each command prints its text with `-h` "
        "or `--help`. `JOB.toml section.key=value` stands for a job file and its [settings](settings.md)."
    )
    for command in _COMMANDS:
        shown = _help(command).partition("\n\nAll settings")[0]
        yield from (f"## {command}", f"```text\n{_shortened(shown)}\n```")
        for action in _actions(command, shown):
            if (more := _help(command, action)) not in ("", shown):
                yield from (f"### {command} {action}", f"```text\n{_shortened(more)}\n```")


def _shortened(help_text: str) -> str:
    """Leave out what the top of the page says, and the options in the usage line, which are listed below it."""
    usage, _, body = help_text.partition("\n\n")
    if "[-h]" in usage:
        usage = " ".join(usage.split()).replace("[-h]", "[options]")
        for option in re.findall(r" \[--[^\[\]]*(?:\[[^\]]*\])?\]", usage):
            if " | " not in option:  # only the usage shows which options exclude each other
                usage = usage.replace(option, "")
    body = re.sub(r"\n  -h, --help +show this help message and exit", "", body)
    body = re.sub(r"\n  JOB.toml section.key=value\s+as for python -m hpctrain.train(?=\n\n)", "", body)
    paragraphs = [part for part in body.split("\n\n") if part not in ("options:", "positional arguments:")]
    return "\n\n".join([usage, *paragraphs])


def _actions(command: str, shown: str) -> list[str]:
    """The words after a command that may have a help of their own."""
    listed = re.findall(r"^    ([a-z]+)(?:  |$)", shown, re.MULTILINE)
    return [*dict.fromkeys([*listed, *re.findall(rf"hpctrain[. ]{command} ([a-z]+)\s", shown)])]


def _help(command: str, *action: str) -> str:
    module = import_module(module_of(command))
    main = (import_module(f"{module.__name__}.__main__") if hasattr(module, "__path__") else module).main
    with (
        patch.dict(os.environ, COLUMNS=str(WIDTH), NO_COLOR="1"),
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.redirect_stderr(io.StringIO()),
        contextlib.suppress(SystemExit),
    ):
        main([*action, "--help"])
    return output.getvalue().rstrip()


def combinations() -> Iterator[str]:
    yield "# What composes with what"
    yield 'A row holds for each of its entries. A combination with "no" is refused at the start, with the reason.'
    for title, markdown in (("Strategies and options", table()), ("Meshes and models", mesh_table())):
        header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in markdown.splitlines())
        yield f"## {title}"
        yield _merged_table(header, ([f"`{name}`", *cells] for name, *cells in rows))


def architectures() -> Iterator[str]:
    outcomes = json.loads((FOLDER.parents[1] / "tests/parallel/architectures/outcomes.json").read_text())
    meshes = "replicas", "shards", "tensor", "pipeline", "domain"
    yield "# Which model works on which mesh"
    yield (
        "A tiny version of each model is passed unchanged to `distribute` on 2 ranks, with `example_inputs` and "
        'without `placements`. "yes" means that the gradient of every weight equals that of one process over three '
        "batches, in float32 on CPUs and without dropout. Later batches are longer than the example, where the model "
        'allows that. "shards" is `shard="parameters"`. A "no" is refused before training, with the message below.'
    )
    yield (
        'A "yes" does not promise a gain. Stages repeat what a model computes outside its list of layers, such as the '
        "encoder before a decoder, and `domain` gathers the inputs of operations that it cannot divide."
    )
    rows = []
    refused: dict[tuple[str, str], list[str]] = {}
    for name, row in outcomes.items():
        cells = []
        for mesh in meshes:
            outcome = row["meshes"][mesh]
            cells.append("yes" if outcome == "yes" else "**no**")
            if outcome != "yes":
                refused.setdefault((mesh, outcome), []).append(name)
        rows.append([name, row["library"], *cells])
    yield _merged_table(["models", "library", *meshes], rows)
    yield "## Refusals"
    for (mesh, message), names in refused.items():
        yield f"With `{mesh}`, for {', '.join(names)}:"
        yield f"```text\n{textwrap.fill(message, 100)}\n```"


def torch() -> Iterator[str]:
    oldest, newest = (f"{major}.{minor}" for major, minor in (internals.OLDEST, internals.NEWEST))
    yield "# Private names of torch, and changes to it"
    yield (
        f"hpctrain supports torch {oldest} to {newest}. Another version may lack a private name that hpctrain uses. A "
        "feature that needs the name is then refused when it is set up, with exit status 2. All other features go on, "
        "with one note if they use a substitute. `deferred_init` creates the whole model instead, and says so."
    )
    yield "## Changes to torch"
    yield (
        "Plain replicas in a script get only the first of these. If another library replaces a function after "
        "hpctrain has, `hpctrain.close()` leaves that library's function in place. A part of a tensor outlives "
        "`close()` if the program keeps an earlier `p.grad` or `state_dict()` of a split model, or if a rank keeps "
        "only its stage. The changes that guard parts then stay until a later `close()` finds none. The tables "
        "include libraries that build on torch."
    )
    changes = [change for change in vars(patches).values() if isinstance(change, patches.TorchPatch)]
    for undone in patches.Undone:
        rows = [[_dotted(*change.targets), change.reason, change.who] for change in changes if change.undone is undone]
        yield f"**Undone {undone.value}:**"
        yield _merged_table(["Changed", "Why", "Who gets it"], rows)
    yield "## Private names"
    yield "Each name is looked up once. It also counts as missing if it fails the probe in the last column."
    rows = []
    for entry in internals.NAMES.values():
        is_optional = entry.substitute is not None or entry.effect != internals.PrivateName.effect
        effect = entry.effect if is_optional else ""
        probe = getattr(torch_probes, entry.probe).__doc__ if entry.probe else ""
        rows.append([_dotted(entry.path), ", ".join(entry.needed_by), effect, probe])
    yield _merged_table(["Names", "Refused without one", "Other features without one", "Probe"], rows)
    yield "## Names that are not probed"
    yield "These begin with an underscore, but do not count as risky."
    rows = [f"| {_dotted(*names)} | {reason} |" for reason, names in internals.NOT_RISKY.items()]
    yield "\n".join(["| Names | Why |", "| --- | --- |", *rows])
    yield (
        "Names of operators, such as `_foreach_norm`, are also compared with those of the functions that torch passes "
        "to a part of a tensor. For a function with an unknown name the part is gathered, or the call is refused."
    )


def _dotted(*paths: str) -> str:
    return ", ".join(f"`{path.replace(':', '.').removeprefix('hpctrain.')}`" for path in paths)


PAGES: Mapping[str, Callable[[], Iterator[str]]] = {
    f"{make.__name__}.md": make for make in (settings, api, commands, combinations, architectures, torch)
}


def page(name: str) -> str:
    title, *blocks = PAGES[name]()
    return "\n\n".join([title, "<!-- Written by scripts/make_reference.py: make docs -->", *blocks]) + "\n"


def with_limits(limits_page: str) -> str:
    """The page of limits, which is written by hand, with the tables that follow from the facts of the settings."""
    columns = {
        "at most": {name: facts.limit for name, facts in setting_facts().items() if facts.limit != limits.ANY},
        "entries": {
            name: facts.max_entries for name, facts in setting_facts().items() if Trait.FACT not in facts.traits
        },
    }
    for heading, by_name in columns.items():
        rows = [f"| {heading} | settings |", "| --- | --- |"]
        for limit in sorted({limit for limit in by_name.values() if limit is not None}):
            names = ", ".join(f"`{name}`" for name in by_name if by_name[name] == limit)
            rows.append(f"| {'no limit' if limit == inf else limits.written(limit)} | {names} |")
        before, _, table_and_rest = limits_page.partition(rows[0])
        limits_page = before + "\n".join(rows) + "\n\n" + table_and_rest.partition("\n\n")[2]
    return limits_page


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    for name in PAGES:
        (FOLDER / name).write_text(page(name), encoding="utf-8")
    limits_file = FOLDER / "limits.md"
    limits_file.write_text(with_limits(limits_file.read_text(encoding="utf-8")), encoding="utf-8")
