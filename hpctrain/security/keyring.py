"""`Keyring`: the keys with which the data of a run are opened and cached."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from hpctrain.security.cipher import SecretKey
from hpctrain.security.keys import KeySource, unwrap

_CURRENT: ContextVar[Keyring | None] = ContextVar("keyring", default=None)


@dataclass
class Keyring:
    """Only rank 0 uses `source`; it sends the others what that has unlocked.

    Attributes:
        source: of the user's key.
        is_run_encrypted: by its settings.
        data_keys: by the content of the file that wraps each.
    """

    source: KeySource = field(default_factory=KeySource)
    is_run_encrypted: bool = False
    data_keys: dict[bytes, SecretKey] = field(default_factory=dict, repr=False)

    @classmethod
    def current(cls) -> Keyring:
        """That of the innermost `in_use`, or an empty one."""
        return _CURRENT.get() or cls()

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Context in which data are opened; they keep their key afterwards."""
        outer = _CURRENT.get()
        _CURRENT.set(self)
        try:
            yield
        finally:
            _CURRENT.set(outer)  # not `reset`: the cells of a notebook may have contexts of their own

    def unlock(self, wrapped: bytes, path: object) -> SecretKey:
        """See `unwrap`."""
        if wrapped not in self.data_keys:
            self.data_keys[wrapped] = unwrap(wrapped, self.source, path)
        return self.data_keys[wrapped]

    def cache_key(self) -> SecretKey | None:
        """For what is computed from the data and shared by runs, if the data or the run are encrypted."""
        return self.source.key.derive("cache") if self.is_run_encrypted or self.data_keys else None
