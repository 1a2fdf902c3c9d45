"""`same_samples` for a torch module: compares its inputs, and gives the ranks the same random numbers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from zlib import crc32

import numpy as np
import torch

from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.model_parallel.checks.late_reads import LateReads
from hpctrain.model_parallel.checks.same_samples import check_same_samples
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_checksums import checksum, device_checksum
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

_CPU = torch.device("cpu")
_FIRST_CALLS = 2


class SampleCheck:
    """Compares the samples of the ranks on some axes. Each method needs all, and raises ModelError on all.

    After the first passes, samples on GPUs stay there. With gradients, their values are then compared in a later call,
    when all checksums have reached the hosts.
    """

    def __init__(self, axes: Sequence[Group]) -> None:
        self._axes = axes
        self._num_calls = 0
        self._gpu: torch.device | None = None
        self._checksums = LateReads()

    @eager
    def agree(self, model: torch.nn.Module, *given: Any) -> None:
        """Check the samples, and give the ranks the same random numbers, on the CPU and on the model's GPU."""
        with internals.DisableFuncTorch():  # inside a transform, tensors have no memory to read
            states = {device: random_state(device) for device in (_CPU, next(model.parameters()).device)}
            drawn = crc32(b"".join(state.numpy().data for state in states.values())) if model.training else 0
            if not self.check(given, drawn):
                for device, state in states.items():
                    for axis in self._axes:
                        axis.broadcast(state.numpy())
                    set_random_state(device, state)

    def check(self, samples: Any, random: int = 0) -> bool:
        """Returns whether all ranks have the same number `random`."""
        own = self._late_checksum(samples, self._gpu) if self._gpu else checksum(samples)
        is_same = check_same_samples(self._axes[0], own, random, self._axes[1:])
        self._num_calls += 1
        if self._num_calls == _FIRST_CALLS:
            gpu = next((tensor.device for tensor in tensors_in(samples) if tensor.is_cuda), None)
            self._gpu = gpu if self._least(gpu is not None) else None
        return is_same

    def _late_checksum(self, samples: Any, gpu: torch.device) -> int:
        """Of the shapes of these samples, and of the values that all ranks know."""
        checksums = self._checksums
        checksums.add(device_checksum(samples, gpu))
        known = checksums.take(self._least(checksums.num_arrived() if torch.is_grad_enabled() else len(checksums)))
        return hash((*known, *(tuple(tensor.shape) for tensor in tensors_in(samples))))

    def _least(self, number: int) -> int:
        least = np.array([number], np.int32)
        for axis in self._axes:
            axis.all_reduce(least, Op.MIN)
        return int(least[0])


def random_state(device: torch.device) -> torch.Tensor:
    """The state of torch's random number generator on a device."""
    return torch.cuda.get_rng_state(device) if device.type == "cuda" else torch.get_rng_state()


def set_random_state(device: torch.device, state: torch.Tensor) -> None:
    """The inverse of `random_state`."""
    if device.type == "cuda":
        torch.cuda.set_rng_state(state, device)
    else:
        torch.set_rng_state(state)
