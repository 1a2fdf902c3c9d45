"""`help()` explains every public function and method with its arguments, and shows the names of the reference."""

from __future__ import annotations

import inspect
import re
import textwrap
from dataclasses import is_dataclass
from enum import EnumType
from pathlib import Path
from typing import Any, Protocol

import hpctrain
from hpctrain import nn, optim
from scripts.api_page import called_function, errors, internal_in_help, members, sections

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "api.md").read_text()
TOP_LEVEL = {name: value for entries in sections().values() for name, value in entries.items()} | errors()
MEMBERS = {f"{name}.{key}": member for name, value in TOP_LEVEL.items() for key, member in members(value).items()}
ENTRIES = TOP_LEVEL | MEMBERS


def items_of(section: str, value: Any) -> set[str]:
    """The names that a section of its docstring explains, such as `Args`."""
    found = re.search(rf"^{section}:\n((?: .*\n?)*)", inspect.getdoc(value) or "", re.MULTILINE)
    names = re.findall(r"^(\w[\w, ]*): \S", textwrap.dedent(found[1]) if found else "", re.MULTILINE)
    return set(re.findall(r"\w+", " ".join(names)))


def shown_by_help(cls: type) -> set[str]:
    """Without the names that come from other libraries, such as pydantic's `model_dump`."""
    return {
        attribute.name
        for attribute in inspect.classify_class_attrs(cls)
        if not attribute.name.startswith("_") and attribute.defining_class.__module__.startswith("hpctrain.")
    }


def shown_by_reference(cls: type) -> set[str]:
    """Its methods and attributes, and those of its base classes."""
    names = set()
    for base in cls.__mro__:
        if base in TOP_LEVEL.values():
            names |= items_of("Attributes", base)
            if is_dataclass(base):
                names |= items_of("Args", base)
            names.update(re.findall(rf"^#### {base.__name__}\.(\w+)$", PAGE, re.MULTILINE))
    if isinstance(cls, EnumType):
        names.update(re.findall(r"\b[A-Z]+\b", cls.__doc__))
    return names


def test_everything_has_a_docstring_of_its_own() -> None:
    assert [name for name, value in ENTRIES.items() if not value.__doc__] == []


def test_the_reference_has_no_internal_name() -> None:
    assert [name for name, value in ENTRIES.items() if value.__doc__.startswith("Internal")] == []


def test_docstrings_explain_exactly_the_arguments() -> None:
    wrong = {}
    for name, value in ENTRIES.items():
        if function := called_function(name, value):
            arguments = inspect.signature(function).parameters.keys() - {"self"}
            if difference := arguments ^ items_of("Args", value):
                wrong[name] = difference
    assert wrong == {}


def test_help_marks_each_method_that_the_reference_lacks_as_internal() -> None:
    """`Plan` and `Job` say so once, for all their methods."""
    lacking = {}
    classes = {name: value for name, value in TOP_LEVEL.items() if isinstance(value, type)}
    for name, cls in classes.items():
        others = shown_by_help(cls) - shown_by_reference(cls) - internal_in_help(cls)
        others -= {key for base in cls.__mro__ for key in inspect.get_annotations(base)}  # defaults of attributes
        others = {key for key in others if not isinstance(getattr(cls, key), bool | str)}
        unmarked = {key for key in others if not (getattr(cls, key).__doc__ or "").startswith("Internal")}
        if unmarked and cls not in (hpctrain.Plan, hpctrain.Job):
            lacking[name] = unmarked
    assert lacking == {}


def test_a_subclass_may_have_a_base_with_another_metaclass() -> None:
    class HasName(Protocol):
        def name(self) -> str: ...

    for base in hpctrain.Run, hpctrain.Group, hpctrain.Plan, nn.Linear, optim.Sgd:

        class Own(base, HasName): ...

        assert issubclass(Own, base)
