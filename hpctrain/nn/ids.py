"""Which models get integers from a job, such as the numbers of words or of species, in place of real numbers."""

from __future__ import annotations

from hpctrain.nn.embedding import Embedding
from hpctrain.nn.module import Module
from hpctrain.nn.own_passes import is_own
from hpctrain.nn.reshape import Flatten
from hpctrain.nn.sequential import Sequential


def takes_ids(model: Module) -> bool:
    """The attribute `takes_ids` of the model. Without it, whether the model begins with an `Embedding`."""
    if hasattr(model, "takes_ids"):
        return bool(model.takes_ids)
    if isinstance(model, Sequential):
        layers = [layer for layer in model.layers if type(layer) is not Flatten]
        return bool(layers) and takes_ids(layers[0])
    return isinstance(model, Embedding) and not is_own(type(model), "_forward")  # which may quantise real numbers
