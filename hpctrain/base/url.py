"""URLs of data: how to recognise them, and how to show them without credentials."""

from __future__ import annotations

import re

SECRET_NAME = r"token(?![a-z])|secret|passw|credential|(?:api|access|private)[_-]?key|auth(?![a-z])"
_HIDDEN = "***"
_QUERY = re.compile(r'(://[^\s"?]*\?)(?:(?!::)[^\s"])+')
# Secrets of S3 may contain slashes. The pattern only matches at the start of a word: otherwise a long word without a
# colon would be searched again from each letter.
_PASSWORD = re.compile(r'(?<![^\s/"=:@])[^\s/"=:@]*:(?:[^\s/"]*|(?!\d*(?:/|$))[^\s"@]*)@')
_TOKEN = re.compile(r'(https?://)[^\s/"@]+@')


def is_url(path: str) -> bool:
    """Whether a path names data by URL, possibly a chained one: `zip://part.csv::s3://bucket/all.zip`."""
    return "://" in path or "::" in path


def without_credentials(text: str) -> str:
    """A text in which no URL has a user and password, a token or a query, which may hold a signature."""
    text = _QUERY.sub(rf"\1{_HIDDEN}", text)
    return _TOKEN.sub(rf"\1{_HIDDEN}@", _PASSWORD.sub(f"{_HIDDEN}@", text))


def secret_words(url: str) -> tuple[str, ...]:
    """The words that `without_credentials` removes from a URL, longest first, except names of parameters.

    A library that misunderstands a URL reports any part of it, for example a password as the name of a bucket.
    """
    values = re.sub(r"[?&][^=&]*=", " ", url)
    words, shown = ({*re.findall(r"\w{3,}", text)} for text in (values, without_credentials(url)))
    return tuple(sorted(words - shown, key=len, reverse=True))


def has_hidden_credentials(text: str) -> bool:
    """Whether `without_credentials` has removed something from this URL."""
    return is_url(text) and (f"{_HIDDEN}@" in text or f"?{_HIDDEN}" in text)
