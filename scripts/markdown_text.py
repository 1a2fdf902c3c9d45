"""Turns the plain text of docstrings and settings into Markdown."""

from __future__ import annotations

import re


def text(words: str) -> str:
    """Markdown that shows these words, of which those in backticks are code."""
    pieces = re.split(r"(`[^`]*`)", " ".join(words.split()))
    escaped = "".join(
        piece if piece.startswith("`") else re.sub(r"([*|\[]|__)", r"\\\1", piece).replace("<", "&lt;")
        for piece in pieces
    )
    return re.sub(r"\bdocs/([\w/]+)\.md\b", r"[\1](../\1.md)", escaped)
