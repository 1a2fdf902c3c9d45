"""`same_samples` for a torch module: compares its inputs, and gives the ranks the same random numbers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from zlib import crc32

import torch

from hpctrain.collectives.group import Group
from hpctrain.nn.torch_autograd import eager
from hpctrain.parallel.checks.same_samples import check_same_samples
from hpctrain.tracing.torch_pytree import tensors_in


def checksum(samples: Any) -> int:
    """A checksum of all inputs of a module."""
    found = 0
    for tensor in tensors_in(samples):
        tensor = torch.func.debug_unwrap(tensor)  # under `vmap`, all samples
        found = crc32(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data, found)
    return found


@eager
def agree_on(model: torch.nn.Module, axes: Sequence[Group], *given: Any) -> None:
    """Check that the ranks on these axes have the same samples, and give them the same random numbers. All of them.

    Raises ModelError, on all of them, if samples differ.
    """
    device = next(model.parameters()).device
    with torch._C._DisableFuncTorch():  # inside a transform, tensors have no memory to read
        samples = checksum(given)
        random = random_state(device)
        drawn = crc32(random.numpy().data) if model.training else 0
        if not check_same_samples(axes[0], samples, drawn, axes[1:]):
            for axis in axes:
                random = axis.broadcast(random)
            set_random_state(device, random)


def random_state(device: torch.device) -> torch.Tensor:
    """The state of torch's random number generator on a device."""
    return torch.cuda.get_rng_state(device) if device.type == "cuda" else torch.get_rng_state()


def set_random_state(device: torch.device, state: torch.Tensor) -> None:
    """The inverse of `random_state`."""
    if device.type == "cuda":
        torch.cuda.set_rng_state(state, device)
    else:
        torch.set_rng_state(state)
