"""Hooks of MkDocs."""

import re


def on_page_markdown(markdown: str, **_: object) -> str:
    """Words after the language of a block, such as "runnable", are for tests. MkDocs would not see a block."""
    return re.sub(r"^( *```\w+) .*$", r"\1", markdown, flags=re.MULTILINE)
