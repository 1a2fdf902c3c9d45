"""The source of settings: the tables of a job file, changed by overrides, and the place where each was set."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Mapping, Sequence
from copy import deepcopy
from datetime import date, time
from importlib import resources
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from hpctrain.base.text import TextError, read_text
from hpctrain.errors import SettingsError
from hpctrain.job.describe import nearest, nearest_setting, sections, written
from hpctrain.job.fields import defaults_of_fields
from hpctrain.job.limits import too_large_to_show
from hpctrain.job.option_words import FREE_OPTIONS
from hpctrain.job.pretrained import defaults_of_kind
from hpctrain.job.unused import REPLACES, USED_WITH, default_of, missing_kind

Tables = dict[str, Any]

_DEFAULTS_OF_SCRIPTS = {"run.kernels": "torch"}  # the process belongs to the script
_MOST_SHOWN = 300  # characters of an override, in a message
_MOST_PARSED = 10**6  # characters, to find the line of a setting: the time grows with the square of the lines
_QUOTED_OR_BARE_POINT = re.compile(r""""(?:\\.|[^"\\])*"|'[^']*'|(?<![\w.])(\.\d+|\d+\.(?![\d.]))""")

_SOURCES = {
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "parquet",
    ".npy": "npy",
    ".npz": "npy",
    ".h5": "hdf5",
    ".txt": "text",
}


class JobSource:
    """Settings before validation.

    Attributes:
        name: the job file, as shown in messages.
        stem: its name without folder and extension.
        text: its content.
        tables: section to key to value, including overrides.
        unreadable: errors of overrides that are not settings or cannot be applied.
        inherited: values by "section.key" that come from the record of a run. Overrides take precedence.
        given: the settings that the user gave, by "section.key"; not those of the packaged job, nor tables of which
            overrides only set entries.
        words: see `option_words.py`.
        is_packaged: whether the packaged job is the start.
    """

    def __init__(
        self,
        path: Path | None,
        overrides: Sequence[str],
        inherited: Mapping[str, Any] | None = None,
        record: str = "",
        *,
        is_empty: bool = False,
        is_script: bool = False,
        text: str | None = None,
    ) -> None:
        """`record` is the file with the `inherited` settings, as shown in messages. `text` stands for the content
        of the job file.

        Without a `path` the packaged job is the start, unless this `is_empty`, or other settings name a task.
        `is_script`: the settings are those of a `Run`, which has its own defaults.
        """
        self._path, self._given_overrides, self._is_empty = path, overrides, is_empty
        self._is_script = is_script
        self.is_packaged = False
        if path is not None:
            self.name, self.stem, self.text = str(path), path.stem, _read(path) if text is None else text
        elif is_empty or any(name.lstrip().startswith("task.") for name in (*overrides, *(inherited or ()))):
            self.name, self.stem, self.text = "the settings", "run", ""
        else:
            self.name, self.stem, self.text = _packaged()
            self.is_packaged = True
        self.tables = _parse(self.name, self.text)
        own_data = dict(self.tables.get("data", {})) if path is None else {}
        self.unreadable: list[str] = []
        self._overrides: dict[str, str] = {}
        self.words: dict[str, str] = {}
        self.inherited, self._record = inherited or {}, record
        self.given = set(_names(self.tables)) if path else set()
        for name, value in self.inherited.items():
            section, _, key = name.partition(".")
            if isinstance(table := self.tables.setdefault(section, {}), dict):
                table[key] = deepcopy(value)
        for override in overrides:
            try:
                self._apply(override)
            except SettingsError as error:
                self.unreadable.append(f'override "{override}": {error}')
        data = self.tables.get("data")
        if own_data and isinstance(data, dict) and data.get("source") != own_data["source"]:
            # The scaling of the default data set does not apply to other data.
            kept = {*self._overrides, *self.inherited}
            self.tables["data"] = {key: value for key, value in data.items() if f"data.{key}" in kept}
        defaults = defaults_of_kind(self.value) | defaults_of_fields(self.value)
        if is_script:
            defaults |= _DEFAULTS_OF_SCRIPTS
        for name, value in defaults.items():
            section, _, key = name.partition(".")
            if isinstance(table := self.tables.setdefault(section, {}), dict):
                table.setdefault(key, value)
        self._leave_out_replaced()
        self.given &= set(_names(self.tables))

    def with_overrides(self, overrides: Sequence[str], *, without_file: bool = False) -> JobSource:
        """The same with further overrides. The file is not read again."""
        text = "" if without_file else self.text
        overrides = [*self._given_overrides, *overrides]
        return self._changed(overrides, self.inherited, self._record, text)

    def with_inherited(self, inherited: Mapping[str, Any], record: str) -> JobSource:
        """The same with these settings of a record. The file is not read again."""
        return self._changed(self._given_overrides, inherited, record, self.text)

    def _changed(self, overrides: Sequence[str], inherited: Mapping[str, Any], record: str, text: str) -> JobSource:
        return JobSource(
            self._path, overrides, inherited, record, is_empty=self._is_empty, is_script=self._is_script, text=text
        )

    @property
    def overridden(self) -> set[str]:
        """The settings that overrides set, wholly or in an entry."""
        return set(self._overrides)

    def value(self, name: str) -> Any:
        """The value of "section.key": as it is set, or its default; None for an unknown setting."""
        section, _, key = name.partition(".")
        if key in self._table(section):
            return self._table(section)[key]
        return default_of(name) if section in sections() and key in sections()[section].model_fields else None

    def packaged_settings(self) -> dict[str, Any]:
        """The settings that come from the packaged job, and differ from their defaults."""
        packaged = _names(_parse(self.name, self.text)) if self.is_packaged else []
        values = {name: self.value(name) for name in packaged if name not in {*self._overrides, *self.inherited}}
        return {name: value for name, value in values.items() if value != default_of(name)}

    def place(self, *keys: str) -> str:
        """Where the first of these settings "section.key" that is set was set: an override, or a line of the job
        file.
        """
        for key in keys:
            if key in self._overrides:
                override = self._overrides[key]
                return f'override "{override[:_MOST_SHOWN]}{"..." * (len(override) > _MOST_SHOWN)}"'
            if key in self.inherited:
                return self._record
            line = _line_of(self.text, key.split("."))
            if line:
                return f"{self.name}, line {line}"
        return self.name

    def _apply(self, override: str) -> None:
        name, equals, text = override.partition("=")
        path = name.strip().split(".")
        if not equals or not all(path):
            raise SettingsError("write section.key=value, e.g. training.epochs=3")
        if len(path) == 1:
            meant = nearest_setting("", path[0])
            raise SettingsError("write section.key=value" + (f"; did you mean {meant}={text}?" if meant else ""))
        table = self.tables
        for part in path[:-1]:
            inner = table.setdefault(part, {})
            if not isinstance(inner, dict):
                raise SettingsError(f"{part} is {written(inner)} in {self.name}, which is not a table")
            table = inner
        table[path[-1]] = _value(text, path)
        name = ".".join(path)
        self.words = {other: word for other, word in self.words.items() if not f"{other}.".startswith(f"{name}.")}
        is_quoted = isinstance(table[path[-1]], str) and table[path[-1]] != text
        if name.startswith(FREE_OPTIONS) and not is_quoted:
            self.words[name] = text
        self._overrides[".".join(path[:2])] = override
        self._overrides.setdefault(path[0], override)
        self.given.add(name)

    def _table(self, section: str) -> dict[str, Any]:
        found = self.tables.get(section)
        return found if isinstance(found, dict) else {}

    def _leave_out_replaced(self) -> None:
        """Omit settings of the file that an override makes obsolete, for example the channels of a cnn if it selects
        an mlp, and the number of steps if it sets epochs.
        """
        changed = {*self._overrides, *self.inherited}
        in_file = set(_names(self.tables)) - changed
        for name in filter(in_file.__contains__, {**REPLACES, **USED_WITH}):
            missing = missing_kind(name, self.value) or ("", ())
            if missing[0] in changed or REPLACES.get(name) in self._overrides:
                section, _, key = name.partition(".")
                self._table(section).pop(key, None)


def _names(tables: Tables) -> list[str]:
    return [f"{section}.{key}" for section, table in tables.items() if isinstance(table, dict) for key in table]


def _packaged() -> tuple[str, str, str]:
    """The default job."""
    file = resources.files("hpctrain.job") / "examples" / "digits_cnn.toml"
    return "the built-in job digits_cnn", "digits_cnn", file.read_text(encoding="utf-8")


def _read(path: Path) -> str:
    try:
        return read_text(path)
    except FileNotFoundError:
        raise SettingsError(f"job file {path} not found (in {Path.cwd()}){_others(path)}") from None
    except TextError as error:
        raise SettingsError(_other_kind(str(path)) or f"job file {path}, {error}") from None
    except OSError as error:
        raise SettingsError(f"job file {path} cannot be read: {error.strerror}") from None


def _others(path: Path) -> str:
    """Job files that may have been intended."""
    folders = dict.fromkeys([path.parent, Path(), Path("jobs")])
    found = [str(file) for folder in folders for file in sorted(folder.glob("*.toml"))]
    meant = nearest(path.name, [Path(name).name for name in found])
    if meant:
        return "; did you mean " + next(name for name in found if Path(name).name == meant) + "?"
    if path.name in (file.name for file in (resources.files("hpctrain.job") / "examples").iterdir()):
        return f"; `hpctrain new job {path.stem}` writes it to the working directory"
    return f"; available: {', '.join(found[:5])}" if found else ""


def _other_kind(name: str) -> str:
    """What to do with a file that is no TOML, by its suffix; empty if that says nothing."""
    suffix = Path(name.removesuffix(".gz")).suffix.lower()
    if suffix == ".py":
        return f"{name} is a script, and no job file: start it with `mpirun -n 2 python {name}`, or submit it after --"
    if suffix in (".yaml", ".yml", ".json"):
        return f"{name} is no TOML, which job files are: `hpctrain new job digits_cnn` writes one to start from"
    if source := _SOURCES.get(suffix):
        return f"{name} has data, and is no job file: write data.source={source} data.path={name}; see docs/data.md"
    return ""


def _parse(name: str, text: str) -> Tables:
    try:
        tables = tomllib.loads(text)
    except RecursionError:
        raise SettingsError(f"{name}: brackets are nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        if advice := _other_kind(name):
            raise SettingsError(advice) from None
        reason, _, at = str(error).partition(" (at ")
        found = re.match(r"line (\d+), column (\d+)", at)
        lines = text.rstrip().split("\n")
        line, column = (int(found[1]), int(found[2])) if found else (len(lines), len(lines[-1]) + 1)
        shown = lines[min(line, len(lines)) - 1].strip()
        hint = '; text must be in quotes: key = "text"' if reason == "Invalid value" else ""
        if not _toml(shown) and _toml(_with_zeros(shown)):
            hint = f"; a number needs digits on both sides of its point: {_with_zeros(shown)}"
        if pasted := re.search(
            "[\u00a0\u200b\u2013\u2018\u2019\u201c-\u201e\u2212]", lines[min(line, len(lines)) - 1][column - 1 : column]
        ):
            hint = f"; it has a {unicodedata.name(pasted[0]).lower()}, as from a web page: type the line again"
        raise SettingsError(f"{name}, line {line}, column {column}: not TOML: {reason}: {shown}{hint}") from None
    except ValueError:
        raise SettingsError(f"{name}: a number has thousands of digits (see docs/reference/limits.md)") from None
    if problem := too_large_to_show(tables):
        raise SettingsError(f"{name}: {problem}")
    return tables


def _value(text: str, path: Sequence[str]) -> Any:
    """The value of an override: TOML, or plain text if it is not TOML or the setting is a text."""
    kind = _kind(path)
    table = _toml(f"value = {text}") or _toml(f"value = {_with_zeros(text)}")
    value = table["value"] if table.keys() == {"value"} and not too_large_to_show(table) else text
    is_text = kind in (str, str | list[str]) or (get_origin(kind) is Literal and text in get_args(kind))
    if is_text and not isinstance(value, str):
        return text
    if isinstance(value, date | time):  # job.json could not hold it
        return text
    if (
        not is_text
        and _is_list_of_texts(kind)
        and not (isinstance(value, list) and all(isinstance(its, str) for its in value))
    ):
        listed = re.fullmatch(r"\[(.*)\]", text.strip())
        return [its.strip().strip("\"'") for its in listed[1].split(",") if its.strip()] if listed else value
    return value


def _toml(text: str) -> Tables:
    """The tables of a text; none if it is not TOML, or has a number with more digits than Python reads."""
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError):
        return {}


def _with_zeros(text: str) -> str:
    """The text with 0.03 for .03, and 1.0e-3 for 1.e-3, as TOML wants them."""

    def completed(match: re.Match[str]) -> str:
        if not match[1]:
            return match[0]
        return f"0{match[1]}" if match[1].startswith(".") else f"{match[1]}0"

    return _QUOTED_OR_BARE_POINT.sub(completed, text)


def _kind(path: Sequence[str]) -> Any:
    """The type of a setting; None for an unknown one."""
    section = sections().get(path[0])
    field = section.model_fields.get(path[1]) if section and len(path) == 2 else None
    return field.annotation if field else None


def _is_list_of_texts(kind: Any) -> bool:
    """Whether entries need no quotes, because a shell removes them: data.features=["a","b"] arrives as [a,b]."""
    if list[str] in get_args(kind):  # one of the types of a union
        return True
    inner = get_args(kind)[0] if get_origin(kind) is list else None
    return inner is str or all(isinstance(choice, str) for choice in get_args(inner) or [None])


def _line_of(text: str, path: Sequence[str]) -> int | None:
    """The line (from 1) that sets the key at `path`, None if there is none.

    The statement ends at the first line up to which the file has the key, and begins after the last earlier line up to
    which it can be parsed. So this needs no second TOML parser, and also works for values with several lines.
    """
    lines = text.split("\n")
    begin, parsed = 1, 0
    for end in range(1, len(lines) + 1):
        start = "\n".join(lines[:end])
        if (parsed := parsed + len(start)) > _MOST_PARSED:
            return None
        try:
            table: Any = tomllib.loads(start)
        except tomllib.TOMLDecodeError:
            continue
        for part in path:
            table = table.get(part) if isinstance(table, dict) else None
        if table is not None:
            return begin
        begin = end + 1
    return None
