"""The options of an optimizer, of torch or of this package, such as learning rates; and how ranks compare them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from numbers import Real
from typing import Any
from zlib import crc32

# What torch's schedulers note in a parameter group. No step reads it, and a script may schedule on one rank only.
_OF_SCHEDULERS = {"initial_lr", "max_lr", "min_lr", "swa_lr", "base_momentum", "max_momentum"}


def option_groups(optimizer: Any) -> list[dict[str, Any]]:
    """The options that the user may set, also during training, for each parameter group; ours have only one group."""
    if hasattr(optimizer, "param_groups"):
        return [{name: value for name, value in group.items() if name != "params"} for group in optimizer.param_groups]
    return [{name: value for name, value in vars(optimizer).items() if isinstance(value, float)}]


def set_option_groups(optimizer: Any, groups: Sequence[dict[str, Any]]) -> None:
    """Give an optimizer the `option_groups` of another one."""
    for own, options in zip(getattr(optimizer, "param_groups", [vars(optimizer)]), groups, strict=True):
        own.update(options)


def describe_options(optimizer: Any) -> Iterator[tuple[str, str]]:
    """Names and values as text. If there are several parameter groups, names end with "in group 1" and so on."""
    groups = option_groups(optimizer)
    for number, group in enumerate(groups):
        where = f" in group {number}" if len(groups) > 1 else ""
        yield from ((name + where, as_text(value)) for name, value in group.items())


def as_text(value: Any) -> str:
    """A value as text, the same on all ranks if the value is; for other objects, their type."""
    if type(value) is float:
        return repr(value)
    if isinstance(value, (list, tuple)):
        return f"({', '.join(map(as_text, value))})"
    if (hasattr(value, "item") and value.size in (1, ())) or (hasattr(value, "numel") and value.numel() == 1):
        value = value.item()  # a number of NumPy or torch
    return repr(value) if value is None or isinstance(value, (bool, int, float, str)) else type(value).__qualname__


# `isinstance` with an abstract class makes calls of Python, for each option in each step.
_is_real: Callable[[type], bool] = cache(lambda kind: issubclass(kind, Real))


class OptionsChecksum:
    """What ranks compare in each step, with `distribute` and with Horovod's optimizer: a 16-bit hash of the options.

    One difference in 65536 is missed, until the next change. Options that are tensors are omitted, because reading one
    from a GPU takes as long as a step.
    """

    def __init__(self) -> None:
        self._values: list[Any] = []
        self._checksum = 0

    def of(self, optimizers: Sequence[Any]) -> int:
        """The checksum of their current options; it is only computed again if one has changed."""
        values = [
            float(value) if _is_real(type(value)) else value  # 0, 0.0 and NumPy's 0 are the same
            for optimizer in optimizers
            for group in option_groups(optimizer)
            for name, value in group.items()
            if name not in _OF_SCHEDULERS and (_is_real(type(value)) or not hasattr(value, "item"))
        ]
        if values != self._values:
            texts = [value if value is None or type(value) is float else as_text(value) for value in values]
            self._values, self._checksum = values, crc32(repr(texts).encode()) & 0xFFFF
        return self._checksum
