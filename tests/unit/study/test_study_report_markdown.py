"""A CommonMark parser finds the text that was given, and nothing else."""

from __future__ import annotations

import random
from itertools import product

import pytest
from markdown_it import MarkdownIt

from hpctrain.base.printable import one_line
from hpctrain.study.report.markdown import fenced, inline

PARSER = MarkdownIt("commonmark").enable(["table", "strikethrough"])
PIECES = [*"\\`*_[]()<>!#&;|~$-+=.: \n\t\x1b1aä", "&amp;", "&#35;", "<b>", "---", "```", "1. ", "[l](x)", "[l]: x"]


@pytest.mark.parametrize(
    ("page", "blocks"),
    [
        ("{}", ["paragraph"]),
        ("# {}", ["heading"]),
        ("- {}", ["bullet_list", "list_item", "paragraph"]),
        ("> {}", ["blockquote", "paragraph"]),
        ("| {} |\n| --- |", ["table", "thead", "tr", "th"]),
    ],
)
def test_any_text_is_shown_as_it_is(page: str, blocks: list[str]) -> None:
    longer = random.Random(0)
    for pieces in [*product(PIECES, repeat=2), *(longer.choices(PIECES, k=5) for _ in range(300))]:
        if text := "".join(pieces).strip(" "):
            tokens = PARSER.parse(page.format(inline(text)))
            assert [token.type.removesuffix("_open") for token in tokens if token.nesting == 1] == blocks, text
            (content,) = [token.children for token in tokens if token.nesting == 0]
            assert [(token.type, token.content) for token in content] == [("text", one_line(text))]


@pytest.mark.parametrize("text", ["all_reduce, Größe (µm)", "-5.2%", "+3% & more", "1.5 ms", r"C:\data", "a > b, #2"])
def test_ordinary_text_needs_no_escapes(text: str) -> None:
    assert inline(text) == text


def test_addresses_do_not_become_links_on_github() -> None:
    assert inline("https://a.org www.a.org") == r"https\://a.org www\.a.org"


def test_code_cannot_end_its_block() -> None:
    code = "train 'a\n```\n<b>\n````'"
    assert [(token.type, token.content) for token in PARSER.parse(fenced(code, "sh"))] == [("fence", f"{code}\n")]
