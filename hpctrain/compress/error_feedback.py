"""Error feedback: the compression error of one step is added to the gradient of the next.

    corrected = gradient + residual
    send compress(corrected)
    residual  = corrected - what that says

No part of a gradient is lost, it is only delayed, so training with compression converges like training without.

Seide et al. 2014, "1-bit stochastic gradient descent"; Karimireddy et al. 2019, "Error feedback fixes SignSGD and other
gradient compression schemes".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from hpctrain.arrays.library import library_of, namespace_of, on_host
from hpctrain.arrays.portable import zeros
from hpctrain.compress.compressor import Collectives, Compressor, Numbers, Payload, Steps
from hpctrain.errors import CheckpointMismatchError

_ADVICE = "To continue without the errors of earlier steps, use parallel.error_feedback=reset"


class ErrorFeedback:
    """A compressor that keeps its compression error: one for each bucket, on each rank.

    Gradients are 1-D and contiguous, with length and dtype of the bucket. It holds two arrays of this size. A step with
    a gradient that is not finite leaves the residual unchanged: such a step is skipped or ends the run, and must not
    affect later steps.
    """

    def __init__(self, compressor: Compressor, length: int, dtype: Any, like: Any = None) -> None:
        """For a bucket of `length` numbers of `dtype`, float32 or float64, on the device of `like` or in NumPy."""
        like = np.empty(0) if like is None else like
        self.compressor = compressor
        self._residual = zeros(like, length, dtype)
        self._corrected = zeros(like, length, dtype)
        self._has_moved = False  # whether the last step changed the residual: then `_corrected` is the previous one

    def average(self, gradient: Numbers, ranks: Collectives) -> Steps:
        """The steps that replace the gradients of all ranks by their compressed mean, with the same bits. All ranks."""
        self._correct(gradient)
        yield from _quiet(self.compressor.average(self._corrected, gradient, ranks))
        self._keep(gradient)

    def encode(self, gradient: Numbers) -> Payload:
        """The payload of a gradient, 1-D uint8, for a caller that passes it to `compressor.add`. Not collective."""
        self._correct(gradient)
        with _quietly():
            payload = self.compressor.take(self._corrected)
        self._keep(gradient)
        return payload

    def skip_step(self) -> None:
        """Called if no step is made with the last gradient: restores the previous residual."""
        if self._has_moved:
            self._exchange()
        self._has_moved = False

    def skip_step_unless(self, is_made: Any) -> None:
        """`skip_step`, unless a 0-D boolean array is true; on a device, without reading it."""
        if isinstance(self._residual, np.ndarray):
            if not is_made:
                self.skip_step()
        elif self._has_moved:
            self._residual[...] = namespace_of(self._residual).where(is_made, self._residual, self._corrected)

    def rescale(self, factor: float) -> None:
        """Multiply the residual by this factor, because future gradients are scaled by it."""
        self._residual *= factor
        if self._has_moved:
            self._corrected *= factor

    def state(self) -> dict[str, np.ndarray]:
        """Everything that a resumed run needs, by name. Arrays on the host are not copied."""
        return {name: on_host(array) for name, array in self._arrays().items()}

    def _arrays(self) -> dict[str, Any]:
        return {"residual": self._residual, **self.compressor.state()}

    def load_state(self, state: Mapping[str, np.ndarray]) -> None:
        """Copy the values of a `state`.

        Raises CheckpointError, with nothing changed, if names, shapes or dtypes differ.
        """
        own = self.state()
        if state.keys() != own.keys():
            raise CheckpointMismatchError(
                f"the state does not fit the compression {type(self.compressor).__name__}: "
                f"missing {sorted(own.keys() - state.keys())}, unknown {sorted(state.keys() - own.keys())}. {_ADVICE}"
            )
        for name, array in own.items():
            found = state[name]
            if (found.shape, found.dtype) != (array.shape, array.dtype):
                raise CheckpointMismatchError(
                    f"the compression's state {name} is {found.dtype} {found.shape}, "
                    f"but must be {array.dtype} {array.shape}: were buckets or parameters changed? {_ADVICE}"
                )
        for name, array in self._arrays().items():
            library_of(array).from_host(np.array(state[name]), array)
        self._has_moved = False

    def _correct(self, gradient: Numbers) -> None:
        """The sum of gradient and residual."""
        with _quietly():
            namespace_of(gradient).add(gradient, self._residual, out=self._corrected)

    def _keep(self, gradient: Numbers) -> None:
        """Keep the rest of that array as the next residual, unless `gradient`, that of this rank or the mean, is not
        finite.
        """
        self._exchange()
        self._has_moved = True
        self.skip_step_unless(namespace_of(gradient).isfinite(gradient).all())

    def _exchange(self) -> None:
        self._residual, self._corrected = self._corrected, self._residual


def _quietly() -> np.errstate:
    """Context without warnings about numbers that are not finite, because they are passed on."""
    return np.errstate(over="ignore", invalid="ignore")


def _quiet(steps: Steps) -> Steps:
    """The same steps without such warnings; other code of the thread between them is not affected."""
    ended = object()
    while True:
        with _quietly():
            awaited = next(steps, ended)
        if awaited is ended:
            return
        yield awaited
