"""The random numbers of a task's passes. `torch.nn.Dropout` drops the same elements of a sample on every mesh.

Its key is the epoch, the layer, and how often the pass has called it. Other draws come from torch's generator, which is
seeded by the first sample of the micro-batch; in stages they are keyed as in a loop.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

import torch

from hpctrain.parallel.pipeline.torch_keyed_draws import Key, KeyedDraws, PassDraws
from hpctrain.torch_support.torch_autograd import eager


@dataclass
class DrawsByLayer(PassDraws):
    """Those of a pass in stages."""

    _calls: Counter[object] = field(default_factory=Counter)

    @eager
    def next_key(self, layer: object = None) -> Key | None:
        """That of a dropout layer does not depend on the blocks."""
        num_keys = len(self.keys)
        key = super().next_key(layer)
        if layer is not None and len(self.keys) > num_keys:
            key = self.keys[-1] = self._of_layers[layer] = (self.key, 0, self._calls[layer])
            self._calls[layer] += 1
        return key


class KeyedByLayer(KeyedDraws):
    """For the stages of a task."""

    draws_type = DrawsByLayer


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
        torch.default_generator.manual_seed(self.seed + number + 1)
        return self._keys[number]
