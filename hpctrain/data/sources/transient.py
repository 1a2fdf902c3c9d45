"""Transient errors: which errors of a remote store may be gone at the next request.

Each store has a client library with its own exceptions, and most of them are not installed. So an error is recognised
by the attributes and class names that these libraries have, in it and in its causes.
"""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Any

_ERRNOS = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ETIMEDOUT}
_TIMEOUT, _CUT_SHORT, _NO_CONNECTION = "no answer in time", "an answer was cut short", "the connection failed"
_CLASS_NAMES = {
    "TimeoutError": _TIMEOUT,  # also asyncio's and urllib3's
    "Timeout": _TIMEOUT,  # requests
    "ConnectTimeoutError": _TIMEOUT,  # botocore
    "ReadTimeoutError": _TIMEOUT,
    "CutShortError": _CUT_SHORT,
    "ClientPayloadError": _CUT_SHORT,  # aiohttp
    "ChunkedEncodingError": _CUT_SHORT,  # requests
    "IncompleteRead": _CUT_SHORT,  # http.client, urllib3
    "IncompleteReadError": _CUT_SHORT,  # botocore, azure
    "ResponseStreamingError": _CUT_SHORT,  # botocore
    "ConnectionRefusedError": "the connection was refused",
    "ConnectionResetError": "the connection was reset",
    "ConnectionError": _NO_CONNECTION,  # also that of requests and of botocore
    "ClientConnectionError": _NO_CONNECTION,  # aiohttp
    "ConnectionClosedError": _NO_CONNECTION,  # botocore
    "ServiceRequestError": _NO_CONNECTION,  # azure
    "ServiceResponseError": _NO_CONNECTION,
}
_S3_CODES = ("RequestTimeout", "Throttling", "ThrottlingException")  # with status 400
_S3_EXPIRED = ("ExpiredToken", "TokenRefreshRequired")  # with status 400
_HDFS_EXCEPTIONS = ("RetriableException", "StandbyException", "SafeModeException")  # with status 403


class CutShortError(OSError):
    """A store has sent fewer bytes than the file has."""


@dataclass(frozen=True)
class Transient:
    """An error after which a request is worth repeating.

    Attributes:
        reason: for messages. It has no word of the error's own text, which may contain credentials.
        retry_after: seconds that the store asks to wait; 0: it does not say.
    """

    reason: str
    retry_after: float = 0.0


def as_transient(error: BaseException, *, has_answered: bool) -> Transient | None:
    """Why an error may pass; None if another request would fail in the same way.

    `has_answered`: whether the store has answered before. Until then, an unknown host is a mistake in the URL.
    """
    import ssl  # slow to import, and only remote files need these two
    from http.client import responses

    causes = [*_causes(error)]
    for cause in causes:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return None
        if isinstance(cause, ssl.SSLError) and getattr(cause, "reason", None) == "WRONG_VERSION_NUMBER":
            return None  # https to a server of http
        if isinstance(cause, socket.gaierror):
            return Transient("its host name is not found") if has_answered or cause.errno == socket.EAI_AGAIN else None
        status, headers, code = _answer(cause)
        if code in _S3_EXPIRED and has_answered:  # the next request reads the credentials again
            return Transient("the credentials have expired")
        if status >= 400:
            if not is_transient_status(status) and code not in (*_S3_CODES, *_HDFS_EXCEPTIONS):
                return None
            reason = f"HTTP {status} {code or responses.get(status, '')}".rstrip()
            return Transient(reason, retry_after({name.lower(): value for name, value in headers.items()}))
    names = {kind.__name__ for cause in causes for kind in type(cause).__mro__}
    for name, reason in _CLASS_NAMES.items():
        if name in names:
            return Transient(reason)
    if any(isinstance(cause, OSError) and cause.errno in _ERRNOS for cause in causes):
        return Transient(_NO_CONNECTION)
    return None


def is_transient_status(status: int) -> bool:
    """Whether an HTTP status says "not now". 501 and 505 say that the server will never understand the request."""
    return status in (408, 425, 429) or (status >= 500 and status not in (501, 505))


def hdfs_exception(response: Any) -> str:
    """The exception in a `requests` response of a name node that is starting or failing over; else ""."""
    with suppress(ValueError, LookupError, TypeError, AttributeError):
        if response.status_code == 403:
            name: str = response.json()["RemoteException"]["exception"]
            return name if name in _HDFS_EXCEPTIONS else ""
    return ""


def retry_after(headers: Mapping[str, str]) -> float:
    """The seconds of Retry-After (RFC 9110, 10.2.3) in headers with names in lower case; 0 if it is not valid."""
    value = headers.get("retry-after", "").strip()
    if value.isascii() and value.replace(".", "", 1).isdigit():
        return float(value)
    if (moment := _moment(value)) is None:
        return 0.0
    return max(moment - (_moment(headers.get("date", "")) or time.time()), 0.0)  # the two clocks may differ


def _moment(date: str) -> float | None:
    try:
        parsed = parsedate_to_datetime(date)
        return parsed.replace(tzinfo=parsed.tzinfo or UTC).timestamp()
    except (ValueError, OverflowError):
        return None


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """An error and those that led to it: fsspec's HTTP client reports every failed request as FileNotFoundError."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _answer(error: BaseException) -> tuple[int, Mapping[str, str], str]:
    """Status, headers and the store's own transient code of the HTTP answer in an error; status 0: there is none."""
    response = getattr(error, "response", None)
    if isinstance(response, Mapping):  # botocore
        metadata, code = response.get("ResponseMetadata", {}), response.get("Error", {}).get("Code")
        known_code = code if code in (*_S3_CODES, *_S3_EXPIRED) else ""
        return metadata.get("HTTPStatusCode", 0), metadata.get("HTTPHeaders", {}), known_code
    if response is not None and isinstance(status := getattr(response, "status_code", None), int):  # requests, azure
        return status, response.headers, hdfs_exception(response)
    # gcsfs; aiohttp, whose parser also has errors with a `code`, such as 400 for a body that is cut short
    status = getattr(error, "code" if type(error).__name__ == "HttpError" else "status", None)
    return (status, getattr(error, "headers", None) or {}, "") if isinstance(status, int) else (0, {}, "")
