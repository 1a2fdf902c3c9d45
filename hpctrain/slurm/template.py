"""Fills the templates of batch scripts, and quotes words for them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from importlib import resources
from textwrap import indent

from hpctrain.base.printable import shell_line


def filled(name: str, blocks: Mapping[str, Iterable[str]], words: Mapping[str, str]) -> str:
    """The template of this name. A line @NAME@ of `blocks` becomes these lines, and @NAME@ of `words` that text.

    Placeholders are replaced once, not recursively.
    """

    def replacement(found: re.Match[str]) -> str:
        if found["word"]:
            return words[found["word"]]
        return "".join(f"{indent(line, found['indent'])}\n" for line in blocks[found["block"]])

    text = (resources.files(__package__) / name).read_text(encoding="utf-8")
    pattern = rf"^(?P<indent> *)@(?P<block>{'|'.join(blocks)})@\n|@(?P<word>[A-Z_]+)@"
    return re.sub(pattern, replacement, text, flags=re.MULTILINE)


def quoted(*words: str) -> str:
    """These words, quoted for the shell. On one line, because sbatch searches the beginning of lines for directives."""
    return shell_line(words).replace("\n", "'$'\\n''")
