"""Retries of requests to a remote store, with exponential backoff."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TypeVar

from hpctrain.data.sources.transient import Transient, as_transient
from hpctrain.errors import StoreUnavailableError

T = TypeVar("T")

log = logging.getLogger("hpctrain")

FIRST_WAIT_SECONDS = 0.25
"""Before the first retry; each further wait is twice as long."""
_LONGEST_BACKOFF_SECONDS = 60.0
LONGEST_WAIT_SECONDS = 300.0
"""If a store asks for a longer wait, the job ends instead, and so frees its nodes."""
_LOOK_SECONDS = 0.1  # between two looks for a stop request


@dataclass
class Retries:
    """How the requests of a job are repeated after transient errors. Any thread may use it.

    Attributes:
        limit: retries of one request.
        timeout_seconds: silence of an HTTP or WebHDFS server after which a request has failed.
        is_asked_to_stop: if it returns True, no request is repeated.
        expect_delay: called with the seconds for which this rank may now have to wait for the store.
        limit_name: what messages call `limit`.
    """

    limit: int = 7
    timeout_seconds: float = 30.0
    is_asked_to_stop: Callable[[], bool] = lambda: False
    expect_delay: Callable[[float], None] = lambda seconds: None
    limit_name: str = "data.retries"
    _has_answered: bool = field(default=False, init=False)
    _cancelled: threading.Event = field(default_factory=threading.Event, init=False)
    # Not the module's generator, which the user's model may use and seed.
    _random: random.Random = field(default_factory=random.Random, init=False)

    @classmethod
    def current(cls) -> Retries:
        """Those of the innermost `in_use`, or the defaults."""
        return _CURRENT.get() or cls()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Context in which URLs are opened; they keep these retries afterwards."""
        token = _CURRENT.set(self)
        try:
            yield
        finally:
            _CURRENT.reset(token)

    def cancel(self) -> None:
        """Repeat no more requests, because the job ends."""
        self._cancelled.set()

    def run(self, request: Callable[[], T], shown: str, progress: Callable[[], int] = lambda: 0) -> T:
        """The result of `request`, which is called again after transient errors; it raises all others.

        `shown` is the URL without credentials. If `progress` has changed during a failed call, some of the work is
        done, and retries are counted from the start. Raises StoreUnavailableError.
        """
        num_failures, start = 0, time.monotonic()
        while True:
            before = progress()
            self.expect_delay(self.timeout_seconds)
            try:
                result = request()
            except Exception as error:
                if (transient := as_transient(error, has_answered=self._has_answered)) is None:
                    raise
            else:
                self._has_answered = True
                return result
            num_failures = num_failures + 1 if progress() == before else 1
            if why := self._wait(transient, num_failures, shown):
                requests = f"{num_failures} request{'s' if num_failures > 1 else ''}"
                raise StoreUnavailableError(
                    f"{shown} is not available: {transient.reason} ({requests} in {time.monotonic() - start:.0f} s; "
                    f"{why})"
                )

    def _wait(self, transient: Transient, num_failures: int, shown: str) -> str:
        """Wait until the next request is due; returns why there is none, or ""."""
        if num_failures > self.limit:
            return f"{self.limit_name} is {self.limit}"
        if transient.retry_after > LONGEST_WAIT_SECONDS:
            return f"its server asks to wait for {transient.retry_after:,.0f} s"
        backoff = min(FIRST_WAIT_SECONDS * 2 ** min(num_failures - 1, 30), _LONGEST_BACKOFF_SECONDS)
        # With jitter, the ranks of a job do not all come back at the same moment.
        seconds = max(transient.retry_after, backoff / 2) + self._random.uniform(0, backoff / 2)
        log.info("%s: %s; retry %d of %d in %.1f s", shown, transient.reason, num_failures, self.limit, seconds)
        self.expect_delay(seconds + self.timeout_seconds)
        end = time.monotonic() + seconds
        while not (self._cancelled.is_set() or self.is_asked_to_stop()):
            if (left := end - time.monotonic()) <= 0:
                return ""
            self._cancelled.wait(min(left, _LOOK_SECONDS))
        return "the job stops"


_CURRENT: ContextVar[Retries | None] = ContextVar("retries", default=None)
