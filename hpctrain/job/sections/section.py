"""Base of all sections of a job file: tables that refuse unknown keys, and types used in several of them."""

from __future__ import annotations

from dataclasses import dataclass
from os.path import expanduser
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, PrivateAttr

from hpctrain.job.option_words import typed_options


@dataclass(frozen=True)
class Words:
    """A readable description that replaces a technical constraint. `choices`: words that a typo may have meant."""

    text: str
    choices: tuple[str, ...] = ()


CODE_PATH = r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*"
"""The pattern of "package.module:function"."""


def built_in_or_own(names: tuple[str, ...], own: str) -> tuple[Any, Words]:
    """The annotations of a text that is one of these names, or a user's code. `own`: such as "module:function"."""
    quoted = ", ".join(f'"{name}"' for name in names)
    return Field(pattern=f"^({'|'.join(names)}|{CODE_PATH})$"), Words(f'one of {quoted}, or "{own}"', names)


FilePath = Annotated[str, AfterValidator(expanduser)]
Width = Annotated[int, Field(ge=1)]


class Section(BaseModel):
    """One table of a job file. Unknown keys are refused; a validated section never changes."""

    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True, allow_inf_nan=False)


class SectionWithOptions(Section):
    """It has the setting `options`, whose entries are arguments of code that is not imported yet."""

    _words: dict[str, str] = PrivateAttr(default_factory=dict)

    def words(self) -> dict[str, str]:
        """The options as they were on the command line, by their full names; see `option_words.py`."""
        return self._words

    def options_for(self, arguments: object) -> dict[str, Any]:
        """The options with the types that a signature takes, or that the attributes of a config have."""
        return typed_options(vars(self)["options"], self._words, arguments)
