"""`cached_without_lock`: a cached property whose first use may wait for other ranks."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    cached_without_lock = cached_property
else:

    class cached_without_lock(cached_property):
        """In Python 3.11, all instances of a class share the lock of a `cached_property`.

        If two threads make the first call of two groups, in another order on each rank, that lock is a deadlock.
        """

        def __get__(self, instance: Any, owner: type | None = None) -> Any:
            if instance is None:
                return self
            value = vars(instance)[self.attrname] = self.func(instance)
            return value
