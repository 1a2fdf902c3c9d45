"""Writes into the state of torch's generator on the CPU. Use it through `internals`, which probes it."""

from __future__ import annotations

import ctypes

import torch


def set_initial_seed(seed: int) -> None:
    """Change what `torch.initial_seed()` returns, but not the next numbers. The state begins with that value."""
    state = torch.get_rng_state()
    ctypes.c_uint64.from_address(state.data_ptr()).value = seed  # torch.func would intercept an operator
    torch.set_rng_state(state)
