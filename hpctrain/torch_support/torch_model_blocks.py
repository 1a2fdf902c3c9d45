"""The blocks of a model, such as the layers of a transformer: the units that are recomputed, gathered and compiled."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from weakref import WeakKeyDictionary

import torch

_USES: WeakKeyDictionary[torch.nn.Module, dict[str, BlockUse]] = WeakKeyDictionary()


class BlockUse:
    """Whether any of the blocks that a setting has wrapped in these modules has run."""

    def __init__(self, setting: str, modules: Iterable[torch.nn.Module]) -> None:
        self.has_run = False
        for module in modules:
            for layer in module.modules():  # a chunk may be no part of the model, but its layers are
                _USES.setdefault(layer, {})[setting] = self


def have_blocks_run(setting: str, model: torch.nn.Module) -> bool:
    """See `BlockUse`."""
    return any(_USES[layer][setting].has_run for layer in model.modules() if setting in _USES.get(layer, ()))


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


def blocks_of(model: torch.nn.Module) -> list[torch.nn.Module]:
    """The blocks in all outermost chains of a model, each once."""
    blocks = (block for chain in outermost_chains(model) for block in blocks_in(chain))
    return [*dict.fromkeys(called_modules(blocks))]


def called_modules(modules: Iterable[torch.nn.Module]) -> Iterator[torch.nn.Module]:
    """These modules, with the children in place of each one that has no `forward`, such as a ModuleList."""
    for module in modules:
        if type(module).forward is torch.nn.Module.forward:
            yield from called_modules(module.children())
        else:
            yield module
