"""A model whose weights are more than a process may hold: a rank of jobs in test_memory.py."""

from __future__ import annotations

import resource
from math import prod
from pathlib import Path

import torch
import torch.fx.experimental.symbolic_shapes  # before the limit is set: torch 2.10 loads it for weights without memory

from hpctrain import column, row


def network(input_shape: tuple[int, ...], num_outputs: int, width: int, depth: int) -> torch.nn.Module:
    """Of `depth` large layers. From now on the process may take 1.3 times the memory of their weights."""
    for dtype in (torch.float32, torch.float64):  # a BLAS library takes its work space at the first product
        torch.ones(256, 256, dtype=dtype, device="cpu") @ torch.ones(256, 256, dtype=dtype, device="cpu")
    data_pages = int(Path("/proc/self/statm").read_text().split()[5])
    limit = data_pages * resource.getpagesize() + int(1.3 * 4 * depth * width**2)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, resource.getrlimit(resource.RLIMIT_DATA)[1]))
    large = [layer for _ in range(depth) for layer in (torch.nn.Linear(width, width), torch.nn.ReLU())]
    first, last = torch.nn.Linear(prod(input_shape), width), torch.nn.Linear(width, num_outputs)
    model = torch.nn.Sequential(torch.nn.Flatten(), first, *large, last)
    placements = {str(2 + 2 * its): row() if its % 2 else column() for its in range(depth)}
    model.tensor_placements = lambda: placements  # type: ignore[assignment]
    return model
