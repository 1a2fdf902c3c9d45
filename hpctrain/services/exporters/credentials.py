"""Settings and errors without credentials, for services that get the metrics of a run."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from hpctrain.base.url import SECRET_NAME

_SECRET = re.compile(SECRET_NAME, re.IGNORECASE)
_USER = re.compile(r"(?<=://)[^/@\s]*@")
_QUERY = re.compile(r"(://[^?\s]*)\?\S*")  # may have a signature or a token


def public_settings(settings: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """The settings by "section.key", for another service.

    Options whose names suggest a secret are omitted, and so are user, password and query of an address.
    """
    for section, table in settings.items():
        for key, value in table.items():
            yield f"{section}.{key}", _without_secrets(value)


def _without_secrets(value: Any) -> Any:
    if isinstance(value, str):
        return _QUERY.sub(r"\1", _USER.sub("", value))
    if isinstance(value, Mapping):
        return {key: _without_secrets(part) for key, part in value.items() if not _SECRET.search(str(key))}
    return [_without_secrets(part) for part in value] if isinstance(value, list) else value


def in_a_line(error: Exception) -> str:
    """The error as one short line, without the password of an address."""
    text = _USER.sub("", f"{type(error).__name__}: {error}".splitlines()[0])
    return text if len(text) <= 200 else f"{text[:200]}..."
