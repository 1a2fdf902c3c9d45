"""The random numbers of a task's passes. `torch.nn.Dropout` drops the same elements of a sample on every mesh.

Its key is the epoch, the layer, and how often the pass has called it. Other draws come from torch's generator, which is
seeded by the first sample of the micro-batch; in stages they are keyed as in a loop.

The `Factory` classes give the model of `model.factory` other numbers by the same rules, because its runs keep their
results: the first call of a layer has the masks of a built-in model, and dropout does not move the other draws.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

import torch

from hpctrain.model_parallel.pipeline.torch_keyed_draws import Key, KeyedDraws, PassDraws
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager

if TYPE_CHECKING:
    from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk


@dataclass
class DrawsByLayer(PassDraws):
    """Those of a pass in stages."""

    calls: Counter[object] = field(default_factory=Counter)

    @eager
    def next_key(self, layer: object = None) -> Key | None:
        """That of a dropout layer does not depend on the blocks."""
        num_keys = len(self.keys)
        key = super().next_key(layer)
        if layer is not None and len(self.keys) > num_keys:
            key = self.keys[-1] = self._of_layers[layer] = (self.key, 0, self.calls[layer])
            self.calls[layer] += 1
        return key


class KeyedByLayer(KeyedDraws):
    """For the stages of a task."""

    def __init__(self, chunks: Mapping[int, ModuleChunk], device: torch.device, draws_type: type[DrawsByLayer]) -> None:
        super().__init__(chunks, device)
        self.draws_type = draws_type
        # A block that the model repeats has called its layers in earlier chunks.
        self._earlier_calls: dict[int, Counter[object]] = {}
        for number, chunk in chunks.items():
            layers = {layer for block in chunk.own_blocks().values() for layer in block.modules()}
            earlier = (layer for block in chunk.earlier_blocks() for layer in block.modules())
            self._earlier_calls[number] = Counter(layer for layer in earlier if layer in layers)

    def _attempt(self, chunk: int, draws: PassDraws, compute: Callable[[Any], Any], inputs: Any) -> tuple[Any, bool]:
        cast(DrawsByLayer, draws).calls.update(self._earlier_calls[chunk])
        return super()._attempt(chunk, draws, compute, inputs)


@dataclass
class SeededDraws:
    """Those of a pass without stages.

    The seed of torch's generator also counts the calls of dropout layers. `torch.utils.checkpoint` saves and restores
    it, so a call that is computed again finds its key.
    """

    epoch: int
    seed: int
    _keys: list[Key] = field(default_factory=list)
    _calls: Counter[object] = field(default_factory=Counter)

    @eager
    def next_key(self, layer: object) -> Key:
        """For `KeyedDropout.follow`."""
        number = torch.initial_seed() - self.seed
        if not 0 <= number <= len(self._keys):  # a checkpoint need not restore the generator
            return self.epoch, 0, max(self._calls[layer] - 1, 0)
        if number == len(self._keys):
            self._keys.append((self.epoch, 0, self._calls[layer]))
            self._calls[layer] += 1
        self._set_seed(self.seed + number + 1)
        return self._keys[number]

    def _set_seed(self, seed: int) -> None:
        torch.default_generator.manual_seed(seed)


class FactoryDraws(SeededDraws):
    """Those of a pass of `model.factory` without stages."""

    @eager
    def next_key(self, layer: object) -> Key:
        """For `KeyedDropout.follow`."""
        return _as_built_in(super().next_key(layer))

    def _set_seed(self, seed: int) -> None:
        internals.set_initial_seed(seed)


class FactoryStageDraws(DrawsByLayer):
    """Those of a pass of `model.factory` in stages."""

    @eager
    def next_key(self, layer: object = None) -> Key | None:
        """Only the keys of dropout layers differ."""
        key = super().next_key(layer)
        return _as_built_in(key) if key and layer is not None else key


def _as_built_in(key: Key) -> Key:
    epoch, _, num_earlier_calls = key
    return key if num_earlier_calls else (epoch,)
