"""The fsspec file system of a URL, and its errors without credentials. It loads no NumPy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from hpctrain.base.signatures import signature_of
from hpctrain.base.url import secret_words, without_credentials
from hpctrain.data.sources.retries import Retries
from hpctrain.data.sources.transient import as_transient, hdfs_exception, is_transient_status
from hpctrain.errors import EnvironmentProblem, HpctrainError

T = TypeVar("T")

NO_RANGES = "its server does not support HTTP range requests: copy the file, or use another server"


class StoreClient:
    """The fsspec file system of a URL, which is replaced after a failure. Any thread may use it.

    A file system keeps the credentials that it first read, and some never open a lost connection again.

    Attributes:
        system: the present file system.
        path: that of the URL in it.
    """

    def __init__(self, url: str, retries: Retries) -> None:
        """Raises EnvironmentProblem if a package is missing, and OSError for an unknown protocol."""
        self._url, self._retries = url, retries
        self._has_worked = self._has_failed = False
        self.system, self.path = _connect(url, retries)

    def request(self, call: Callable[[], T], shown: str, progress: Callable[[], int] = lambda: 0) -> T:
        """See `Retries.run` and `as_os_error`. `call` must look up `system` each time."""
        with as_os_error(secret_words(self._url)):
            try:
                return self._retries.run(partial(self._attempt, call), shown, progress)
            except (FileNotFoundError, HpctrainError):
                raise
            except Exception:
                if not self._has_worked:
                    raise
            # An expired key or session may look like any permanent error, so a new file system gets one chance.
            return self._retries.run(partial(self._attempt, call), shown, progress)

    def _attempt(self, call: Callable[[], T]) -> T:
        if self._has_failed:
            _forget_instances(self._url)
            self.system, _ = _file_system(self._url, self._retries.timeout_seconds)
            self._has_failed = False
        try:
            result = call()
        except Exception as error:
            if not isinstance(error, FileNotFoundError) or as_transient(error, has_answered=True):
                self._has_failed = True
            raise
        self._has_worked = True
        return result


def _forget_instances(url: str) -> None:
    """Make fsspec create new file systems for the protocols of a URL: it would return those that it has cached."""
    import fsspec

    for part in url.split("::"):
        if kind := fsspec.registry.get(part.partition("://")[0]):
            kind.clear_instance_cache()


def _connect(url: str, retries: Retries) -> tuple[Any, str]:
    shown = without_credentials(url)
    try:
        with as_os_error(secret_words(url)):
            attempt = partial(_file_system, url, retries.timeout_seconds)
            # These are opened with a request: for the directory of an archive, or to log in.
            makes_request = "::" in url or url.startswith(("ftp:", "sftp:", "ssh:", "smb:"))
            return retries.run(attempt, shown) if makes_request else attempt()
    except ImportError as error:
        missing = error.__cause__ if isinstance(error.__cause__, ImportError) else error
        package = (missing.name or "").partition(".")[0] or "fsspec"
        raise EnvironmentProblem(
            f"{shown} needs the package {package}, which cannot be imported; install it with: pip install {package}"
        ) from None


def _file_system(url: str, timeout_seconds: float) -> tuple[Any, str]:
    """Clients of stores other than HTTP and WebHDFS have timeouts of their own."""
    import fsspec

    store = url.rpartition("::")[2]
    _forget_instances(store)  # an earlier run of this process may have left one with an expired key
    protocol = store.partition("://")[0]
    options: dict[str, dict[str, Any]] = {}
    if protocol in ("http", "https"):
        kind = fsspec.get_filesystem_class(protocol)  # names a missing package
        import aiohttp

        # By default aiohttp ends every request after 5 minutes, however well it goes.
        timeout = aiohttp.ClientTimeout(sock_connect=timeout_seconds, sock_read=timeout_seconds)
        options[protocol] = {"timeout": timeout}
        # Its own retries would multiply those of `Retries`, and it logs the URL of each with the credentials.
        if "retries" in signature_of(kind.__init__).parameters:
            options[protocol]["retries"] = 0
    elif protocol.lower() == "webhdfs":
        session = fsspec.url_to_fs(store)[0].session  # fsspec uses this instance again, also in a chain
        session.request = partial(type(session).request, session, timeout=timeout_seconds)
        if _check_webhdfs not in session.hooks["response"]:
            session.hooks["response"].append(_check_webhdfs)
    system, path = fsspec.url_to_fs(url, **options)
    return system, path


def _check_webhdfs(response: Any, **_: Any) -> None:
    """Raise for errors that fsspec reports without their status; that of a data node it would return as data."""
    if "op=OPEN" in response.url or is_transient_status(response.status_code) or hdfs_exception(response):
        response.raise_for_status()


@contextmanager
def as_os_error(hidden: tuple[str, ...]) -> Iterator[None]:
    """Context for fsspec, whose file systems raise errors of their own libraries, including the original URLs, or
    `hidden` words of them.
    """
    try:
        yield
    except (ImportError, HpctrainError):
        raise
    except Exception as error:
        reason = without_credentials(" ".join(str(error).split()) or type(error).__name__)
        for word in hidden:
            reason = reason.replace(word, "***")
        if "range requests" in reason:  # fsspec continues with advice for its own API
            reason = NO_RANGES
        raise (FileNotFoundError if isinstance(error, FileNotFoundError) else OSError)(reason) from None
