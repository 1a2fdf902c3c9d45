"""`training.deterministic`: kernels whose sums have the same order in every call."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module

from hpctrain.errors import SettingsError
from hpctrain.launch.environment import fix_cublas_workspace

_REFUSAL = re.compile(r"(\w[\w ]*) does not have a deterministic implementation")


@contextmanager
def deterministic_algorithms() -> Iterator[None]:
    """Context in which torch uses only such kernels. Raises SettingsError if an operator has none."""
    import torch

    fix_cublas_workspace()
    flags = [
        (torch.backends.cudnn, "benchmark", False),  # it would choose among kernels by their times
        (torch.backends.cudnn, "deterministic", True),
        (import_module("torch.utils.deterministic"), "fill_uninitialized_memory", False),  # a kernel for each `empty`
    ]
    was_on, warned = torch.are_deterministic_algorithms_enabled(), torch.is_deterministic_algorithms_warn_only_enabled()
    with ExitStack() as undo:
        for owner, name, value in flags:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        undo.callback(torch.use_deterministic_algorithms, was_on, warn_only=warned)
        torch.use_deterministic_algorithms(True)
        try:
            yield
        except Exception as error:  # the trial of a task wraps torch's error in one of its own
            if refusal := _REFUSAL.search(f"{error.__cause__}: {error}"):
                raise SettingsError(
                    f'training.deterministic is true, but torch has no deterministic form of "{refusal[1]}" on this '
                    "device: replace the layer or the loss that uses it, or omit the setting"
                ) from None
            raise
