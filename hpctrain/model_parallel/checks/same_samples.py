"""Checks that ranks which compute samples together, on the tensor or the domain axis, have the same ones."""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError


def check_same_samples(group: Group, samples: int, random: int = 0, across: Sequence[Group] = ()) -> bool:
    """Compare checksums of the model's inputs, and of the state of random numbers. All ranks of the group.

    `across`: further axes, whose ranks must agree with these too.

    Returns whether the random numbers agree. Raises ModelError, on all of them, if samples differ.
    """
    same_samples, same_random = group.all_equal(samples, random)
    for axis in across:  # a rank that has seen a difference gives a number that no other one has
        same = axis.all_equal(samples if same_samples else ~axis.rank, random if same_random else ~axis.rank)
        same_samples, same_random = same_samples and same[0], same_random and same[1]
    if not same_samples:
        raise ModelError(
            "the ranks of a replica got different samples, but must compute the same: select them with number, "
            "count = hpctrain.replica(model), as inputs[number::count]"
        )
    return same_random
