"""The `loss_fn` of `forward_backward`: it is called once for each sample, and must be a sum over samples.

Each call is recorded. A loss with new operations is tested by replays of the recording, which the user's code does not
notice. Only if these fail, or cannot be trusted, is `loss_fn` itself called for the test: so a replay refuses nothing.

This is a test, not a proof: a number computed outside of `loss_fn` looks like a constant. Simpler ways fail. A
contrastive loss also has a value for each sample, and is 0 for a sample alone. One call for the global batch takes the
memory that 1F1B saves. The autograd graph does not show which constants count samples, and an evaluation has none.
"""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.base.notes import warn_caller, warning
from hpctrain.collectives.bounded_cache import BoundedCache
from hpctrain.errors import ModelError
from hpctrain.model_parallel.checks.late_reads import LateReads
from hpctrain.model_parallel.forward_backward.torch_additivity import AdditivityResult, check_additivity
from hpctrain.model_parallel.forward_backward.torch_recorded_loss import LossRecorder, RecordedLoss
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

LossFunction = Callable[[Any, Any], torch.Tensor]
"""From outputs (n, ...) and targets (n, ...) to the loss of each sample, (n,), or to their sum."""

_MOST_KNOWN = 256
_NO_SUM = (
    "loss_fn returned {}: it must return the loss of each sample, or their sum, not the mean. Use for example "
    'partial(cross_entropy, reduction="sum"), applied to the outputs, not to a loss computed by the model; for a mean '
    "over real tokens, return their sum and pass weights=mask; for a penalty on weights, call its backward() "
    "afterwards. A loss that compares samples, such as a contrastive one, cannot be divided among micro-batches and "
    "replicas: compute it from model(inputs), and call backward() yourself"
)


class UserLoss:
    """The function of a `Loss` that calls the `loss_fn` of the current step.

    Attributes:
        refusal: the message for all ranks, if this step has shown here that it returns no sum over samples.
    """

    def __init__(self, *, is_divided: bool = True) -> None:
        """`is_divided`: whether it gets only a part of each batch."""
        self.refusal, self._is_divided = "", is_divided
        self._function: LossFunction | None = None
        self._checks = True
        self._replayed = BoundedCache[Hashable, bool](_MOST_KNOWN)  # by signature: whether it needs no further test
        self._called = BoundedCache[Hashable, bool](_MOST_KNOWN)  # tested by calls: whether replays agree with them
        self._paddings, self._signatures = LateReads(), deque[Hashable]()  # of calls on a GPU
        self._untested: set[Hashable] = set()

    @contextmanager
    def calling(self, function: LossFunction, *, checks: bool = True) -> Iterator[None]:
        """Context of a step. `checks`: False for a function that is known to return a sum."""
        self._function, self._checks, self.refusal = function, checks, ""
        try:
            yield
        finally:
            self._function = None  # it may hold large tensors

    def __call__(self, outputs: Any, targets: Any) -> tuple[torch.Tensor]:
        """Raises ModelError if the loss is not a tensor."""
        num_samples = len(next(tensors_in(targets)))
        if self.refusal or not self._checks or not num_samples:
            return (self._compute(outputs, targets).sum(),)
        with LossRecorder((outputs, targets), num_samples) as recorder:
            loss = self._compute(outputs, targets)
        if loss.numel() != 1 and loss.shape != (num_samples,):
            self.refusal = (
                f"loss_fn returned a tensor of shape {tuple(loss.shape)}, but must return the loss of each sample, "
                f"({num_samples},), or one number, their sum: add the losses of a sample with .flatten(1).sum(1)"
            )
        else:
            self._check((outputs, targets), num_samples, recorder, loss)
        return (loss.sum() if loss.dim() else loss,)

    def _compute(self, outputs: Any, targets: Any) -> torch.Tensor:
        assert self._function is not None
        loss = self._function(outputs, targets)
        if not isinstance(loss, torch.Tensor):
            raise ModelError(
                f"loss_fn returned a {type(loss).__name__}, but must return a tensor with the loss of each sample, or "
                "with one number, the sum over samples"
            )
        return loss

    def _check(self, arguments: tuple[Any, Any], num_samples: int, recorder: LossRecorder, loss: torch.Tensor) -> None:
        recording = recorder.recording_of(loss)
        signature = recording.signature
        if self._replayed.get(signature):
            return
        padding = _padding(arguments[1])
        if self._may_skip(signature, padding):
            return
        with_padding = signature, tuple(read_scalars(padding))
        if with_padding in self._replayed:
            return
        # In an evaluation the result itself may be a number that Python has counted.
        numbers = recording.unexplained if loss.requires_grad else ()
        kind = getattr(self._function, "__code__", None), recording.functions, numbers
        if self._called.get(kind) is False:
            return
        num_outputs, num_given = (len([*tensors_in(nest)]) for nest in (arguments[0], arguments))
        test = partial(check_additivity, targets=range(num_outputs, num_given), num_samples=num_samples)
        found = test(recording.replay, _used(recorder, recording))
        has_passed = found is not None and not found.mismatch
        if has_passed and (not recording.unexplained or kind in self._called):
            assert found
            self._replayed[signature] = found.is_linear and found.is_conclusive
            if found.is_conclusive:
                self._replayed[with_padding] = True
            return
        found = test(partial(self._call_again, arguments), recorder.given[:num_given])
        self._conclude(found, kind, replays_agree=has_passed)

    def _may_skip(self, signature: Hashable, padding: Sequence[torch.Tensor]) -> bool:
        """On a GPU padding is read later, unless an earlier call had one that no test has seen."""
        if signature not in self._replayed or not padding or not all(number.is_cuda for number in padding):
            return False
        self._untested |= {(self._signatures.popleft(), tuple(found)) for found in self._paddings.take()}
        self._untested = {key for key in self._untested if key not in self._replayed}
        if self._untested:
            return False
        self._signatures.append(signature)
        self._paddings.add(torch.stack([number.double() for number in padding]))
        return True

    def _call_again(self, arguments: Any, tensors: Sequence[torch.Tensor], _: int) -> tuple[torch.Tensor, list[Any]]:
        left = iter(tensors)
        with CountedSamples(count=False):
            loss = self._compute(*each_tensor(arguments, lambda _: next(left)))
        return loss, [loss]

    def _conclude(self, found: AdditivityResult | None, kind: Hashable, *, replays_agree: bool) -> None:
        if found is None:
            self._called[kind] = False
            warn_caller(
                warning(
                    "loss-not-checked",
                    "forward_backward() cannot check that loss_fn returns a sum over samples, because it raises an "
                    "exception for a part of them: a mean would give wrong losses and gradients",
                ),
                stacklevel=2,
            )
        elif found.grows_with_samples and not self._is_divided:  # the result is right as long as this stays so
            self._called[kind] = False
            warnings.warn(
                f"several ranks or micro-batches will refuse this: {_NO_SUM.format(found.mismatch)}", stacklevel=2
            )
        elif found.mismatch:
            self.refusal = _NO_SUM.format(found.mismatch)
        elif found.is_conclusive:
            self._called[kind] = replays_agree


def _padding(targets: Any) -> list[torch.Tensor]:
    """Scalars that change when targets begin to have padding, which is their lowest or highest integer, 0 or NaN."""
    pairs = (
        (x.eq(0).any(), x.isnan().any()) if x.is_floating_point() or x.is_complex() else (x.min(), x.max())
        for x in tensors_in(targets)
        if x.numel()
    )
    return [number for pair in pairs for number in pair]


def _used(recorder: LossRecorder, recording: RecordedLoss) -> list[torch.Tensor | None]:
    return [tensor if number in recording.used else None for number, tensor in enumerate(recorder.given)]
