"""The operators through which a compiled graph gets the keys of a dropout layer. Importing this module defines them.

The keys differ by layer and by pass, and the host counts the calls of a layer. As constants, they would need a new
graph each time. The hash of each element is in the graph, where the compiler fuses it with its neighbours.
"""

from __future__ import annotations

import torch

from hpctrain.arrays.host_transfers import to_device
from hpctrain.nn.dropout_handles import LAYERS_BY_HANDLE
from hpctrain.torch_support import patches


def traced_states(handle: torch.Tensor, input: torch.Tensor) -> torch.Tensor:
    """Return `KeyedDropout.next_states` of the layer with this handle, on the device of its input."""
    # The compiler merges calls that have the same arguments, but it never takes two empty tensors for the same.
    distinct = torch.empty(input.shape[0], dtype=torch.int64, device="cpu")
    states: torch.Tensor = torch.ops.hpctrain.dropout_states(handle, distinct)
    if not input.is_cpu:
        states = torch.ops.hpctrain.to_device(states, input.device)  # `to` would wait for the GPU
    return states


def _states(handle: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
    return torch.from_numpy(LAYERS_BY_HANDLE[int(handle)].next_states())


# Activation checkpointing repeats a random operator of the CPU with the same generator, by which it finds its key.
patches.define_operator(
    patches.DROPOUT_OPERATORS,
    "dropout_states(Tensor handle, Tensor distinct) -> Tensor",
    _states,
    lambda handle, distinct: torch.empty_like(distinct),
    torch.Tag.nondeterministic_seeded,
)
patches.define_operator(
    patches.DROPOUT_OPERATORS,
    "to_device(Tensor values, Device device) -> Tensor",
    to_device,
    lambda values, device: torch.empty_like(values, device=device),
)
