"""The public surface of hpctrain: names, signatures, settings, flags, environment variables, jobs and site profiles.

    python public_surface.py record CHECKOUT    print that of the hpctrain in a checkout, which is first on the path
    python public_surface.py check FILE...      print what the installed hpctrain lacks of recorded ones
    python public_surface.py defaults FILE      print the defaults of that surface's arguments, flags and packaged job

Public are the names of `hpctrain` and of its `compat` modules, and all that README, docs and examples import.
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import io
import json
import re
import runpy
import sys
import tempfile
import warnings
from collections.abc import Iterator
from enum import Enum, EnumType
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import hpctrain
from hpctrain.job.describe import settings

COMMANDS = (
    *("bench collectives", "checkpoint", "checkpoint list", "checkpoint verify", "checkpoint show"),
    *("checkpoint export", "doctor", "flight", "local", "plan", "submit", "train", "watch"),
    *("study", "study continue", "study forecast", "study grade", "study report", "study request"),
    *("checkpoint prune", "checkpoint restore", "encrypt", "key", "key new", "key rotate", "new", "supervise"),
    *("signature", "signature keygen", "signature sign", "signature verify"),
)
ALSO_DOCUMENTED = (  # named in the text of the docs, or results of public functions
    "hpctrain.study.grade:grade",
    "hpctrain.study.simulate:replay",
    "hpctrain.study.links:LINKS",
    "hpctrain.study.forecast:world_sizes",
    "hpctrain.study.forecast:Forecast",
    "hpctrain.study.forecast:Point",
    "hpctrain.study.forecast:ForecastPoint",
    "hpctrain.study.fit:Fit",
    "hpctrain.study.traffic:Machine",
    "hpctrain.costs.traffic:Machine",
    "hpctrain.costs.simulate:replay",
    "hpctrain.optim.learning_rate:learning_rate",
    "hpctrain.train.trained_model:TrainedModel",
)
NEED_TENSORFLOW = ("hpctrain.compat.horovod.keras", "hpctrain.compat.horovod.tensorflow")
OTHER_SIGNATURES = {
    "hpctrain:Plan": "its components are internal: programs call Plan.build",
    "hpctrain.study.strategy:Strategy": "accepts both orders of arguments; see test_public_surface.py",
}
OTHER_DEFAULTS = {"supervise --min-ranks": "0 stands for 1, except for unchanged scripts, which 0.1.0 lacked"}


def record(checkout: Path) -> dict[str, Any]:
    """The surface of the imported hpctrain, whose docs are in `checkout`."""
    pages = [checkout / "README.md", *checkout.glob("docs/**/*.md"), *checkout.glob("examples/**/*.py")]
    text = "\n".join(page.read_text() for page in pages)
    modules = sorted({*re.findall(r"import (hpctrain\.[\w.]*\w)", text)})
    entries = {f"hpctrain:{name}" for name in hpctrain.__all__} | {*ALSO_DOCUMENTED}
    for module, names in re.findall(r"from (hpctrain[\w.]*) import ([\w, ]+)", text):
        entries |= {f"{module}:{name.split()[0]}" for name in names.split(",")}
    for module in {*modules} - {*NEED_TENSORFLOW}:
        entries |= {f"{module}:{name}" for name in getattr(import_module(module), "__all__", ())}
    names = {}
    for entry in sorted(entries):
        with contextlib.suppress(ImportError, AttributeError):  # of another release
            names.update(described(entry))
    source = "\n".join(path.read_text() for path in checkout.glob("hpctrain/**/*.py"))
    return {
        "modules": modules,
        "names": names,
        "attributes of init()": sorted(name for name in vars(hpctrain.init()) if name[0] != "_"),
        "settings": described_settings(),
        "commands": {command: flags for command in COMMANDS if (flags := flags_of(command)) is not None},
        "variables": sorted({*re.findall(r"HPCTRAIN_[A-Z_]*[A-Z]\b", source)}),
        "jobs": {path.name: without_comments(path) for path in sorted(checkout.glob("jobs/*.toml"))},
        "sites": {path.name: without_comments(path) for path in sorted(checkout.glob("slurm/sites/*.toml"))},
    }


def without_comments(path: Path) -> str:
    return "\n".join(filter(None, (re.sub(r"(^|\s+)#.*", "", line) for line in path.read_text().splitlines())))


def described(entry: str) -> dict[str, str | None]:
    """The parameters of "module:name", and of the public members of a class; None for what cannot be called."""
    module, _, name = entry.partition(":")
    value = getattr(import_module(module), name)
    found = {entry: parameters(value)}
    if inspect.isclass(value):
        ours = [base for base in value.__mro__ if base.__module__.startswith("hpctrain")]
        members = {name for base in ours for name in (*vars(base), *inspect.get_annotations(base))}
        for member in sorted(members):
            if not member.startswith(("_", "model_")):
                found[f"{entry}.{member}"] = parameters(getattr(value, member, None))
        found |= {f"{entry} is a {base.__name__}": None for base in ours[1:] if issubclass(base, BaseException)}
    return found


def parameters(value: Any) -> str | None:
    """As in a definition, with "=" after those that have a default, and "old|new" for those that were renamed."""
    if not callable(value) or not getattr(value, "__module__", "").startswith("hpctrain"):
        return None
    if isinstance(value, EnumType):  # those of `Enum.__init__`, which newer Pythons lack
        return "self *args **kwds"
    function = value.__init__ if inspect.isclass(value) else value
    if not inspect.isroutine(value) and not inspect.isfunction(function):
        return None
    old_names = {new: f"{old}|" for old, new in getattr(function, "new_names", {}).items()}
    marks = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**", "KEYWORD_ONLY": "."}
    return " ".join(
        f"{marks.get(found.kind.name, '')}{old_names.get(name, '')}{name}{'=' * (found.default is not found.empty)}"
        for name, found in inspect.signature(function).parameters.items()
    )


def accepts(now: str, then: str) -> bool:
    """Whether every call that fits the parameters `then` fits those `now`."""

    def names_in(word: str) -> set[str]:
        return {*word.strip(".=").split("|")}

    new = [(names_in(word), word) for word in now.split()]
    for place, word in enumerate(then.split()):
        found = next((number for number, (names, _) in enumerate(new) if names_in(word) <= names), None)
        if found is None or (word.endswith("=") and not new[found][1].endswith("=")):
            return False
        if word[0] not in ".*" and (found != place or new[found][1][0] == "."):
            return False
    old = {name for word in then.split() for name in names_in(word)}
    return all(names & old or word.endswith("=") or word[0] == "*" for names, word in new)


def described_settings() -> dict[str, list[Any]]:
    """For each setting its default, and then the values that it lists."""

    def choices(kind: Any) -> list[Any]:
        return [kind] if isinstance(kind, str | bool) else [one for part in get_args(kind) for one in choices(part)]

    return {f"{section}.{key}": [field.default, *choices(field.annotation)] for section, key, field in settings()}


def flags_of(command: str) -> list[str] | None:
    """The flags and listed values in the help of a command; None if there is no such command."""
    module, *words = command.split()
    output, sys.argv = io.StringIO(), [module, *words, "--help"]
    try:
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()):
            name = f"hpctrain.{module}"
            main = runpy.run_module(f"{name}.__main__" if find_spec(name).submodule_search_locations else name)["main"]  # type: ignore[union-attr]
            code = main()
    except (ImportError, AttributeError):
        return None
    except SystemExit as end:
        code = end.code
    usage = output.getvalue().partition("\n\n")[0]
    if code or not all(word in usage for word in words):
        return None
    values = [value for listed in re.findall(r"\{([\w,]+)\}", usage) for value in listed.split(",")]
    return sorted({*re.findall(r"(?<![\w-])--?[a-z][\w-]*", usage), *values})


def defaults(surface: dict[str, Any]) -> dict[str, str]:
    """Those of the imported hpctrain, as texts, for the names and commands of a surface."""
    found = {}
    for section, table in hpctrain.load_job().model_dump().items():
        found |= {f"without a file {section}.{key}": repr(value) for key, value in table.items()}
    for entry in filter(re.compile(r"[\w.]+:[\w.]+").fullmatch, surface["names"]):
        with contextlib.suppress(ImportError, AttributeError, TypeError, ValueError):
            module, _, path = entry.partition(":")
            value = attrgetter(path)(import_module(module))
            if parameters(value) and not isinstance(value, EnumType):
                for name, parameter in inspect.signature(value).parameters.items():
                    if is_plain(parameter.default):
                        found[f"{entry}({name})"] = repr(parameter.default)
    parsers: list[argparse.ArgumentParser] = []
    for command in surface["commands"]:
        parsers.clear()
        with mock.patch.object(argparse.ArgumentParser, "print_help", lambda parser: parsers.append(parser)):
            flags_of(command)
        for action in parsers[0]._actions if parsers else ():
            if is_plain(action.default) and action.default not in (argparse.SUPPRESS, sys.executable):
                found |= {f"{command} {flag}": repr(action.default) for flag in action.option_strings}
    return found


def is_plain(value: Any) -> bool:
    """Whether its `repr` is the same in each process."""
    return value is None or isinstance(value, int | float | str | tuple | list | Path | Enum)


def kept_defaults(surface: dict[str, Any]) -> dict[str, str]:
    """For defaults.json: without those that follow from the settings in the surface."""
    of_settings = defaults_of_settings(surface)
    return {name: text for name, text in defaults(surface).items() if of_settings.get(name) != text}


def defaults_of_settings(surface: dict[str, Any]) -> dict[str, str]:
    return {f"without a file {name}": repr(default) for name, (default, *_) in surface["settings"].items()}


def changed_defaults(surface: dict[str, Any], kept: dict[str, str], present: dict[str, str]) -> Iterator[str]:
    """`kept`: of the release that has this surface."""
    for name, text in (defaults_of_settings(surface) | kept).items():
        if present.get(name, text) != text and name not in OTHER_DEFAULTS:
            yield f"default of {name} was {text}, and is {present[name]}"


def lacking(recorded: dict[str, Any], is_newest: bool) -> Iterator[str]:
    """What the imported hpctrain lacks. Defaults of settings must be those of the newest release."""
    yield from (f"module {name}" for name in recorded["modules"] if not find_spec(name))
    names: dict[str, str | None] = {}
    for entry in recorded["names"]:
        if re.fullmatch(r"[\w.]+:\w+", entry):
            with contextlib.suppress(ImportError, AttributeError):
                names.update(described(entry))
    for entry, then in recorded["names"].items():
        if entry not in names:
            yield entry
        elif then and entry not in OTHER_SIGNATURES and not accepts(names[entry] or "", then):
            yield f"{entry}({then}), which is now ({names[entry]})"
    yield from (f"init().{name}" for name in recorded["attributes of init()"] if not hasattr(hpctrain.init(), name))
    now = described_settings()
    for name, (default, *choices) in recorded["settings"].items():
        if name not in now or not {*choices} <= {*now[name][1:]} or (is_newest and default != now[name][0]):
            yield f"setting {name} with default and values {[default, *choices]}"
    for command, flags in recorded["commands"].items():
        if (found := flags_of(command)) is None or not {*flags} <= {*found}:
            yield f"command {command} {' '.join(sorted({*flags} - {*(found or ())}))}"
    source = "\n".join(path.read_text() for path in Path(hpctrain.__file__).parent.rglob("*.py"))
    yield from (f"variable {name}" for name in recorded["variables"] if name not in source)
    from hpctrain.slurm.site import load_site  # not at the top: `record` also runs on releases without this module

    for kind, load in ("jobs", hpctrain.load_job), ("sites", load_site):
        for name, text in recorded[kind].items():
            with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
                Path(name).write_text(text)
                for path in re.findall(r'^path = "(.*)"', text, re.MULTILINE):  # a template names its user's data
                    Path(path).touch()
                try:
                    load(f"{folder}/{name}")
                except hpctrain.InputError as error:
                    yield f"{name}: {error}"


def written(surface: dict[str, Any]) -> str:
    """JSON with a line for each entry."""

    def part(value: Any) -> str:
        if not isinstance(value, dict):
            return json.dumps(value)
        return "{\n" + ",\n".join(f"  {json.dumps(key)}: {json.dumps(entry)}" for key, entry in value.items()) + "\n }"

    return "{\n" + ",\n".join(f' "{name}": {part(value)}' for name, value in surface.items()) + "\n}"


def check(paths: list[Path]) -> None:
    """Print what is lacking or changed. The last path is that of the newest release."""
    present = defaults(json.loads(paths[-1].read_text()))
    for path in paths:
        surface, kept = json.loads(path.read_text()), path.with_name("defaults.json")
        lines = [*lacking(surface, is_newest=path == paths[-1])]
        if kept.exists():
            lines += changed_defaults(surface, json.loads(kept.read_text()), present)
        for line in lines:
            print(f"{path.parent.name}: {line}")


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    task, *paths = sys.argv[1:]
    if task == "record":
        print(written(record(Path(paths[0]))))
    if task == "defaults":
        print(json.dumps(kept_defaults(json.loads(Path(paths[0]).read_text())), indent=0))
    if task == "check":
        check([*map(Path, paths)])
