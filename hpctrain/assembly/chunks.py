"""`Chunks`: what the passes of a step need of a model, in any library."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from hpctrain.data.batch import Batch


class Pass(Protocol):
    """One forward pass of a chunk, with everything that its loss and backward pass need. Several may be in progress."""

    @property
    def outputs(self) -> Any:
        """The input of the next chunk, until `loss` is called: an array of the model's library, on its device."""


class Chunks(Protocol):
    """Forward pass, loss and backward pass of the chunks of a model that this rank computes.

    Chunks are consecutive blocks, numbered from 0 in the whole model. Without a cut everything is chunk 0.
    """

    metrics: Sequence[str]
    """Names of the sums that `loss` returns, "loss" first."""

    joins_samples: bool
    """Whether activations have one row, with all samples end to end."""

    def forward(self, batch: Batch, chunk: int = 0, inputs: Any = None) -> Pass:
        """Compute the outputs of a chunk for a micro-batch with at least one sample.

        Args:
            batch: the micro-batch; chunk 0 takes its inputs.
            chunk: number of the chunk.
            inputs: for any other chunk, the outputs of the previous one. They must not change until both halves of the
                backward pass are done.
        """

    def unobserved(self) -> AbstractContextManager[object]:
        """Context in which passes do not change running statistics, because their samples are placeholders."""

    def loss(self, forward_pass: Any) -> Sequence[Any]:
        """Compute the loss from the outputs of the last chunk.

        Returns for each of `metrics` the sum over samples: a number, or an array with one element on the device, which
        may still be computing, so `float()` waits for it.
        """

    def backward(self, forward_pass: Any, gradient: Any, is_last: bool = True) -> Any:
        """Add to the gradients of the weights. Once for each pass, in any order.

        Args:
            forward_pass: the result of `forward`.
            gradient: of the loss with respect to the outputs, an array like them; after `loss` a number, which scales
                the summed loss. None if the next chunk has returned a `NoGradient`.
            is_last: whether gradients are used after this pass, and not only added to.

        Returns:
            The gradient with respect to the inputs, an array like them (0 if those are not real numbers); None for
            chunk 0. In a user's loop, a `NoGradient` if the loss does not depend on them.
        """

    def backward_input(self, forward_pass: Any, gradient: Any) -> Any:
        """The first half of `backward`, with the same arguments and result, but without gradients of weights.

        An array `gradient` must not change until `backward_weight` is done.
        """

    def backward_weight(self, forward_pass: Any, is_last: bool = True) -> None:
        """The second half, which counts as the backward pass. Once for each pass, in any order."""

    def empty(self, shape: tuple[int, ...], dtype: str) -> Any:
        """A new array of the model's library, on its device."""
