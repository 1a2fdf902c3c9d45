"""Gives a free option from a command line the type of its argument, such as `task.options.bias=False`.

A shell removes quotes, so the word alone does not show whether False or 1e-3 is a text. Settings hold what TOML makes
of it. The word is kept beside them, also in job.json, until the user's code is imported and shows the type. Options
from job files, in quotes, or from records without such words stay as they are.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from os import PathLike
from typing import Any

from hpctrain.errors import SettingsError

FREE_OPTIONS = ("task.options.", "model.options.", "optimizer.options.")

_TEXTS = {"str", "Path", "PurePath", "PathLike"}
_NUMBERS = {"int", "float"}
_SEQUENCES = {"list", "List", "tuple", "Tuple", "Sequence"}
_KNOWN = {*_TEXTS, *_NUMBERS, *_SEQUENCES, "bool", "None"}
_SWITCHES = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_UNKNOWN = inspect.Parameter.empty


def typed_options(
    options: Mapping[str, Any], words: Mapping[str, str], arguments: inspect.Signature | object
) -> dict[str, Any]:
    """The options as the user means them. Raises SettingsError.

    `words`: by the full names of options. `arguments`: the signature that takes them, or an object whose attributes
    they replace.
    """
    typed = deepcopy(dict(options))
    for name, word in words.items():
        first, *inner = path = name.split(".")[2:]
        if isinstance(arguments, inspect.Signature):
            parameter = arguments.parameters.get(first)
            annotation, default = (parameter.annotation, parameter.default) if parameter else (_UNKNOWN, _UNKNOWN)
        else:
            annotation, default = _UNKNOWN, getattr(arguments, first, _UNKNOWN)
        for key in inner:
            annotation = _UNKNOWN
            default = default.get(key, _UNKNOWN) if isinstance(default, Mapping) else _UNKNOWN
        if (table := table_of(typed, path)) is not None:
            table[path[-1]] = _meant(name, word, table[path[-1]], annotation, default)
    return typed


def table_of(options: Any, path: list[str]) -> dict[str, Any] | None:
    """The table that has the last of these nested keys; None if there is none."""
    for key in path[:-1]:
        options = options.get(key) if isinstance(options, dict) else None
    return options if isinstance(options, dict) and path[-1] in options else None


def _meant(name: str, word: str, value: Any, annotation: Any, default: Any) -> Any:
    """`value` is the word as TOML. A default shows less than an annotation: "auto" may stand for a number."""
    declared = _declared_types(annotation)
    types = declared or _types_of_default(default)
    takes_text = bool(types & _TEXTS)
    if not isinstance(value, str):
        if declared:
            return word if takes_text and declared <= {*_TEXTS, "None"} else value
        is_text = takes_text and (isinstance(default, PathLike) or _number(default) is not None)
        return word if is_text else value

    # The word is not TOML.
    if word == "None" and (not takes_text or "None" in types or default is None):
        return None
    if word in ("True", "False") and (not takes_text or "bool" in types):
        return word == "True"
    if takes_text:
        return word
    if types and word.lower() in ("none", "null"):
        return None
    if "bool" in types and word.lower() in _SWITCHES:
        return _SWITCHES[word.lower()]
    if types & _NUMBERS and (number := _number(word)) is not None:
        return number
    if (sequence := _sequence(word, is_expected=bool(types & _SEQUENCES))) is not None:
        return sequence
    if declared and declared <= {"bool", "None", *_SEQUENCES}:
        expected = "true or false" if "bool" in declared else f"a list such as [{word:.60}]"
        raise SettingsError(f'{name} is the text "{word:.60}", but its argument takes {expected}')
    return word


def _declared_types(annotation: Any) -> set[str]:
    """The names of the types that it allows. It is read as a text, because it may name what only a type checker has."""
    if annotation is _UNKNOWN:
        return set()
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"\b(?!Optional|Union|Annotated|Literal)(\w+)\[.*\]", r"\1", text)
    text = re.sub(r"\w+\.", "", text).replace("Optional", "None").replace("NoneType", "None")
    if "Literal" in text:
        text = re.sub(r"\b(True|False)\b", "bool", re.sub(r"\b\d+\b", "int", re.sub(r"'[^']*'", "str", text)))
    names = {*re.findall(r"\w+", text)} - {"Union", "Annotated", "Literal"}
    return names if names & (_KNOWN - {"None"}) else set()


def _types_of_default(default: Any) -> set[str]:
    if isinstance(default, str | PathLike):
        return {"str"}
    return {type(default).__name__} & _KNOWN


def _number(word: Any) -> int | float | None:
    for kind in (int, float):
        with suppress(ValueError):
            return kind(word)
    return None


def _sequence(word: str, *, is_expected: bool) -> Any:
    """A list or tuple in Python's syntax. If one `is_expected`, also 3,3 and [a,b]. None for other words."""
    if is_expected or word.startswith(("[", "(")):
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            if isinstance(value := ast.literal_eval(word), list | tuple):
                return value
    if is_expected and word.startswith("[") and word.endswith("]"):
        return [entry.strip() for entry in word[1:-1].split(",")]
    return None
