"""Text in Markdown: escapes for what CommonMark and GitHub would take for markup, and as few others as possible."""

from __future__ import annotations

import re

from hpctrain.base.printable import one_line

_MARKUP = re.compile(
    r"""
    [`*\[\]|~$]                         # code, emphasis, links, cells, strikethrough, formulas
    | (?<![^\W_])_ | _(?![^\W_])        # an underscore, except within a word
    | \\(?![^\W_])                      # a backslash, except before a letter or a digit
    | &(?=\#?\w+;)                      # an entity
    | :(?=//) | (?<=www)\.              # an address, of which GitHub makes a link
    | ^> | ^\#(?=\#*(\s|$)) | \#$       # a quotation, a heading, and the end of a heading
    | ^[-+](?=[-\s]|$) | ^=(?==*$)      # a list, a rule, the line under a heading
    """,
    re.VERBOSE,
)
_NUMBERED = re.compile(r"^(\d+)([.)](\s|$))")


def inline(text: str) -> str:
    """Markdown that shows this text, in a line or a cell of its own or within one."""
    line = _MARKUP.sub(r"\\\g<0>", one_line(text).strip(" "))
    return _NUMBERED.sub(r"\1\\\2", line).replace("<", "&lt;")


def fenced(code: str, language: str) -> str:
    """A block of code whose fence is longer than any row of backticks in it."""
    fence = "`" * max([3, *(len(ticks) + 1 for ticks in re.findall("`+", code))])
    return f"{fence}{language}\n{code}\n{fence}"
