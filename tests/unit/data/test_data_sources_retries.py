"""Backoff, Retry-After, and which errors are transient."""

from __future__ import annotations

import errno
import socket
import ssl
from types import SimpleNamespace

import pytest

from hpctrain.data.sources.retries import Retries
from hpctrain.data.sources.transient import as_transient, retry_after
from hpctrain.errors import StoreUnavailableError


class AnswerError(Exception):
    """As aiohttp raises it."""

    def __init__(self, status: int, **headers: str) -> None:
        self.status, self.headers = status, {name.replace("_", "-"): value for name, value in headers.items()}


def waits_after(monkeypatch: pytest.MonkeyPatch, error: Exception) -> list[float]:
    """The seconds between the requests that fail with this error, by a clock that only moves in waits."""
    retries, clock, moments = Retries(), SimpleNamespace(now=0.0), []

    def wait(seconds: float) -> None:
        clock.now += seconds + 1e-9

    def request() -> None:
        moments.append(clock.now)
        raise error

    monkeypatch.setattr("hpctrain.data.sources.retries.time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(retries._cancelled, "wait", wait)
    with pytest.raises(StoreUnavailableError, match=r"data\.retries is 7"):
        retries.run(request, "s3://bucket")
    return [later - earlier for earlier, later in zip(moments, moments[1:], strict=False)]  # noqa: RUF007


def test_waits_double_with_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = waits_after(monkeypatch, AnswerError(503))
    assert len(waits) == 7
    assert all(0.125 * 2**number <= wait < 0.25001 * 2**number for number, wait in enumerate(waits))
    assert waits != waits_after(monkeypatch, AnswerError(503))


def test_no_request_comes_before_retry_after(monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(20 <= wait < 28.1 for wait in waits_after(monkeypatch, AnswerError(429, Retry_After="20")))


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("120", 120),
        ("1.5", 1.5),
        ("Sun, 06 Nov 1994 08:50:07 GMT", 30),
        ("Sunday, 06-Nov-94 08:50:07 GMT", 30),
        ("Sun Nov  6 08:50:07 1994", 30),
        ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
        *[(invalid, 0) for invalid in ("", "-3", "soon", "nan", "inf", "²")],
    ],
)
def test_retry_after_is_seconds_or_a_date_by_the_clock_of_the_server(value: str, seconds: float) -> None:
    assert retry_after({"retry-after": value, "date": "Sun, 06 Nov 1994 08:49:37 GMT"}) == seconds


def test_a_stop_request_ends_the_wait() -> None:
    def request() -> None:
        raise AnswerError(503, Retry_After="200")

    with pytest.raises(StoreUnavailableError, match=r"1 request in .* the job stops"):
        Retries(is_asked_to_stop=lambda: True).run(request, "s3://bucket")


def s3_error(status: int, code: str) -> OSError:
    """As s3fs raises it."""
    cause, error = Exception(), OSError(errno.EIO, code)
    cause.response = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status, "HTTPHeaders": {}}}
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "is_transient"),
    [
        (s3_error(503, "SlowDown"), True),
        (s3_error(400, "RequestTimeout"), True),
        (s3_error(400, "ExpiredToken"), False),
        (s3_error(403, "AccessDenied"), False),
        (OSError(errno.EHOSTUNREACH, ""), True),
        (ConnectionRefusedError(), True),
        (socket.gaierror(socket.EAI_AGAIN, ""), True),
        (socket.gaierror(socket.EAI_NONAME, ""), False),
        (ssl.SSLCertVerificationError(), False),
        (PermissionError(), False),
        (ValueError(), False),
    ],
)
def test_which_errors_are_transient(error: Exception, is_transient: bool) -> None:
    assert (as_transient(error, has_answered=False) is not None) == is_transient


def test_a_host_that_has_answered_will_be_found_again() -> None:
    assert as_transient(socket.gaierror(socket.EAI_NONAME, ""), has_answered=True)
