"""Checks that ranks which compute samples together, on the tensor or the domain axis, have the same ones."""

from __future__ import annotations

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError


def check_same_samples(group: Group, samples: int, random: int = 0) -> bool:
    """Compare checksums of the model's inputs, and of the state of random numbers. All ranks of the tensor axis.

    Returns whether the random numbers agree. Raises ModelError, on all of them, if samples differ.
    """
    same_samples, same_random = group.all_equal(samples, random)
    if not same_samples:
        raise ModelError(
            "the ranks of a replica got different samples, but must compute the same: select them with number, "
            "count = hpctrain.replica(model), as inputs[number::count]"
        )
    return same_random
