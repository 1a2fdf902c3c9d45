"""The stream on which a process set runs the collectives of tensors on GPUs, as in Horovod.

    the caller's stream   submit ─┬─ other kernels ───────────────────── synchronize ── kernels that read the result
    the set's stream              └─ (hosts negotiate) fuse, NCCL, copy back ─┘

Events connect the streams, so no host waits for its GPU. The collectives are those of `Group`, which chooses the path.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.compat.horovod.sums import ScaleFactors, Summand, in_batches
from hpctrain.compat.horovod.torch_device_reductions import fused_sum
from hpctrain.torch_support import internals

FUSION_BYTES = 25 * 2**20  # as the buckets of DistributedDataParallel

Collective = Callable[[Group, torch.Tensor], torch.Tensor]


class DeviceCall:
    """A collective of some tensors on one device, from its submission until its caller has waited.

    Attributes:
        tensors: the inputs.
        collective: returns the result for one of them.
        results: valid after `wait`.
        failure: why it could not be queued.
        ready, done: the events before and after it; None on the CPU.
    """

    def __init__(self, tensors: Sequence[torch.Tensor], collective: Collective, stream: Any) -> None:
        self.done: Any = None
        self.tensors = self.results = tensors
        self.collective = collective
        self.failure: Exception | None = None
        self.ready = None if stream is None else torch.cuda.current_stream(stream.device).record_event()
        self._stream = stream

    def wait(self) -> Sequence[torch.Tensor]:
        """Let the current stream wait for the results, once the call is queued."""
        if self.failure is not None:
            raise self.failure
        if self.done is not None:
            current = torch.cuda.current_stream(self._stream.device)
            current.wait_event(self.done)
            self.done = None
            for result, tensor in zip(self.results, self.tensors, strict=True):
                if result is not tensor:  # allocated on the other stream
                    result.record_stream(current)
        return self.results

    def __del__(self) -> None:
        """If nobody has waited, the allocator must not reuse the inputs too early."""
        if self.done is not None:
            for tensor in self.tensors:
                tensor.record_stream(self._stream)


class CollectiveStream:
    """The stream of one process set. `run` and `add_up` are called by all its ranks, under the `DeviceLock`."""

    def __init__(self, group: Group, device: torch.device | str) -> None:
        internals.require(internals.HOROVOD)
        self._group = group
        self.device = torch.device(device)
        self._stream: Any = None
        if self.device.type == "cuda":
            self._stream = torch.cuda.Stream(self.device, priority=-1)  # type: ignore[no-untyped-call]

    def call(self, tensors: Sequence[torch.Tensor], collective: Collective) -> DeviceCall:
        """A call that follows the kernels of the current stream. Tensors of another device are copied to this one."""
        # `data` has its own version, which another thread may change at any time.
        return DeviceCall([tensor.data.to(self.device) for tensor in tensors], collective, self._stream)

    def run(self, call: DeviceCall) -> None:
        """Queue its collective."""
        with self._queueing([call]):
            call.results = [call.collective(self._group, tensor) for tensor in call.tensors]

    def zeros(self, summands: Sequence[tuple[str, int]]) -> DeviceCall:
        """The call of a rank that has joined, for tensors of these dtypes and lengths."""
        with self._as_current():
            zeros = [torch.zeros(size, dtype=getattr(torch, dtype), device=self.device) for dtype, size in summands]
            return self.call(zeros, Group.all_reduce)

    def add_up(self, sums: dict[str, tuple[DeviceCall, ScaleFactors]]) -> None:
        """Queue the sums of these names, in place; small tensors are fused."""
        summands = [Summand(name, tensor, scaling) for name, (call, scaling) in sums.items() for tensor in call.tensors]
        for batch in in_batches(summands, FUSION_BYTES):
            with self._queueing(list({sums[summand.name][0] for summand in batch})):
                fused_sum(self._group, [summand.array for summand in batch], batch[0].scaling)

    @contextmanager
    def _queueing(self, calls: Sequence[DeviceCall]) -> Iterator[None]:
        """Context for the kernels of these calls, whatever the modes of this thread are."""
        is_inference = any(tensor.is_inference() for call in calls for tensor in call.tensors)
        with self._as_current(), torch.inference_mode(is_inference), internals.DisableAutocast():
            for call in calls:
                if call.ready is not None:
                    self._stream.wait_event(call.ready)
            try:
                yield
            except Exception as failure:  # raised by `wait`
                for call in calls:
                    call.failure = failure
            done = None if self._stream is None else self._stream.record_event()
            for call in calls:
                call.done = done

    @contextmanager
    def _as_current(self) -> Iterator[None]:
        if self._stream is None:
            yield
        else:
            # The device first: else leaving the stream would create a context on GPU 0.
            with torch.cuda.device(self.device), torch.cuda.stream(self._stream):
                yield
