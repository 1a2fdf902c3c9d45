"""The blocks of a model, such as the layers of a transformer: the units that are recomputed, gathered and compiled."""

from __future__ import annotations

from collections.abc import Iterator

import torch


def outermost_chains(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Each Sequential and ModuleList in `module` that is not inside another one."""
    if isinstance(module, torch.nn.Sequential | torch.nn.ModuleList):
        yield module
        return
    for child in module.children():
        yield from outermost_chains(child)


def blocks_in(chain: torch.nn.Module) -> list[torch.nn.Module]:
    """The children of a chain that have layers of their own."""
    return [child for child in chain.children() if next(child.children(), None) is not None]
