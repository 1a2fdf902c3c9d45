"""What `internals` gives in place of a missing private name of torch. Some rely on a related private name."""

from __future__ import annotations

from collections.abc import Sequence
from math import nan
from typing import Any


def do_nothing(*_: Any) -> None:
    """Stands for a function that only prepares something."""


def unknown_count(_: Any) -> float:
    """A count that equals no other, so callers assume that somebody else still uses the memory."""
    return nan


def graph_task_id() -> int:
    """Returns -1 outside a backward pass. It cannot tell passes apart."""
    import torch

    return -1 if torch._C._current_autograd_node() is None else 0


def without_subclasses() -> Any:
    """A context that disables `__torch_function__` of subclasses."""
    import torch

    return torch._C.DisableTorchFunctionSubclass()


def without_overrides() -> Any:
    """A context that disables `__torch_function__` of subclasses and of modes."""
    import torch

    return torch._C.DisableTorchFunction()


def are_subclasses_asked() -> bool:
    """Whether torch calls `__torch_function__` at present."""
    import torch

    return torch.overrides.has_torch_function((torch.nn.UninitializedBuffer(),))


def is_compiling() -> bool:
    """Whether torch.compile is at work."""
    import torch

    return torch.compiler.is_compiling()


def is_alias_of(first: Any, second: Any) -> bool:
    """Whether two tensors have the same storage."""
    return first.layout == second.layout and first.untyped_storage() is second.untyped_storage()


def copy_each(targets: Sequence[Any], sources: Sequence[Any]) -> None:
    """Copy tensors, with one kernel for each."""
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source)


def norm_of_each(tensors: Sequence[Any], order: float, dtype: Any = None) -> list[Any]:
    """The norms of tensors, with one kernel for each."""
    import torch

    return [torch.linalg.vector_norm(tensor, order, dtype=dtype) for tensor in tensors]


def has_interpreter() -> bool:
    """Whether a transform of `torch.func` is running."""
    import torch

    return torch._C._functorch.peek_interpreter_stack() is not None


def reseed(seed: int) -> None:
    """Seed the generator of the CPU."""
    import torch

    torch.default_generator.manual_seed(seed)
