"""`OpenContexts`: contexts that the user's code is in, which can be left for a while and entered again."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

Enter = Callable[[], AbstractContextManager[object]]


class OpenContexts:
    """Nested contexts, each with the function that creates it. False if there is none."""

    def __init__(self) -> None:
        self._open: list[tuple[Enter, ExitStack]] = []

    def __bool__(self) -> bool:
        return bool(self._open)

    @contextmanager
    def entered(self, enter: Enter) -> Iterator[None]:
        """The context `enter()`."""
        with ExitStack() as stack:
            stack.enter_context(enter())
            self._open.append((enter, stack))
            try:
                yield
            finally:
                self._open.pop()

    @contextmanager
    def left(self) -> Iterator[None]:
        """Context in which none of them is open."""
        were_open, self._open = self._open, []
        for _, stack in reversed(were_open):
            stack.close()
        try:
            yield
        finally:
            for enter, stack in were_open:
                stack.enter_context(enter())
                self._open.append((enter, stack))
