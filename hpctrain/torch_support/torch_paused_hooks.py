"""`PausedHooks`: takes hooks of autograd's nodes out for a while.

Removing a hook and registering it again costs more than calling it, and would move it behind the user's hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from torch.utils.hooks import RemovableHandle


class PausedHooks:
    """Hooks that autograd does not call between `pause` and `resume`."""

    def __init__(self) -> None:
        self._paused: list[tuple[RemovableHandle, Callable[..., Any]]] = []

    def pause(self, handles: Iterable[RemovableHandle]) -> None:
        """Take out the hooks of these handles. Those that are already paused or removed stay so."""
        for handle in handles:
            hooks = handle.hooks_dict_ref()
            if hooks and handle.id in hooks:
                self._paused.append((handle, hooks.pop(handle.id)))

    def resume(self) -> None:
        """Put each paused hook back in its place among the other hooks of its node."""
        paused, self._paused = self._paused, []
        for handle, hook in paused:
            hooks = handle.hooks_dict_ref()
            if hooks is None:  # torch has deleted them; see `torch_lost_hooks`
                continue
            hooks[handle.id] = hook
            if len(hooks) > 1:  # torch calls hooks in the order of insertion, and numbers them in that of registration
                for number in sorted(hooks):
                    hooks[number] = hooks.pop(number)
