"""`StepGraph`: trials, canaries and evaluations of `Task.step` keep no activations, unless it takes derivatives.

They run with gradients on, because a step may differentiate its model. But no backward pass follows, and a model's
own activation checkpointing is usually off in evaluation mode, so the graph would need more memory than training.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar

import torch

from hpctrain.arrays.global_generators import global_generators
from hpctrain.torch_support.torch_autograd import refuses_saving_hooks
from hpctrain.train.tasks.torch_batch_copy import copied

T = TypeVar("T")


class _GraphNeeded(BaseException):
    """It must pass an `except Exception` in the user's step."""


@dataclass
class _SavedTensors:
    """Hooks that drop what autograd saves, once `free_bytes` are used up."""

    free_bytes: int
    refuse: Callable[[], NoReturn]
    were_used: bool = False
    _counted: set[tuple[int, int]] = field(default_factory=set)

    def pack(self, tensor: torch.Tensor) -> torch.Tensor | None:
        if self.free_bytes > 0 and tensor.layout == torch.strided:  # the shape of a sparse one says nothing
            address, num_bytes = tensor.data_ptr(), tensor.numel() * tensor.element_size()
            if (address, num_bytes) not in self._counted:  # a loop saves the same weights many times
                self._counted.add((address, num_bytes))
                self.free_bytes -= num_bytes
        return tensor.detach() if self.free_bytes > 0 else None

    def unpack(self, tensor: torch.Tensor | None) -> torch.Tensor:
        if tensor is None:
            self.refuse()
        self.were_used = True
        return tensor


@dataclass
class StepGraph:
    """`is_needed`: whether a call has taken a derivative."""

    is_needed: bool = False
    _is_evaluating: bool = False

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Context in which no backward pass follows a `step`."""
        self._is_evaluating = True
        try:
            yield
        finally:
            self._is_evaluating = False

    def step(self, task: object, step: Callable[[Any], T], batch: Any) -> T:
        """Return `step(batch)`."""
        if self.is_needed or not self._is_evaluating:
            return step(batch)
        batches = iter([batch, copied(batch)])  # the first attempt may change its own
        return self.call(lambda: step(next(batches)), counters_undone_on_error(task))

    def call(
        self, compute: Callable[[], T], attempt: AbstractContextManager[Any] | None = None, kept_bytes: int = 0
    ) -> T:
        """The first call that takes a derivative ends there, with an exception in `attempt`, and begins again.

        It goes on if the first `kept_bytes` of its activations are enough for the derivative.
        """
        if not self.is_needed:
            saved = _SavedTensors(kept_bytes, self.refuse)
            try:
                with attempt or nullcontext(), torch.autograd.graph.saved_tensors_hooks(saved.pack, saved.unpack):
                    result = compute()
                if not self.is_needed:  # else the user's code has caught the error
                    self.is_needed = saved.were_used
                    return result
            except _GraphNeeded:
                pass
            except Exception as error:
                if not (self.is_needed or refuses_saving_hooks(error)):
                    raise
            self.is_needed = True
        return compute()

    def refuse(self) -> NoReturn:
        """End the attempt without activations."""
        self.is_needed = True
        raise _GraphNeeded("this evaluation has kept no activations, because no earlier one took a derivative")


@contextmanager
def counters_undone_on_error(task: object) -> Iterator[None]:
    """Context for an attempt. It keeps the global generators and the task's attributes, but not their contents."""
    attributes = {**vars(task)}
    generators = [(generator, generator.get()) for generator in global_generators().values()]
    try:
        yield
    except BaseException:
        vars(task).update(attributes)
        for generator, state in generators:
            generator.set(state)
        raise
