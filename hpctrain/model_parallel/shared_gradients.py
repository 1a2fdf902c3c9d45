"""Gradients of ranks that compute layers together.

The gradient of a parameter depends on which ranks hold it:

    one rank         the gradient is complete
    several, a part  each rank has computed a part of the sum, e.g. for keys with its own queries: these are summed
    all, whole       the gradient is the same on every rank, except for the last bits, which can depend on memory
                     addresses. Weights would drift apart, so the gradient of the first rank is used. Ranks that divide
                     experts have different samples, so their gradients are summed
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Any

from hpctrain.collectives.agreement import fingerprint
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.errors import SettingsError
from hpctrain.layout.parts import num_holders
from hpctrain.parallel.partial_state import PartsByName
from hpctrain.parallel.trainable import Trainable


class TensorGradients:
    """Combines gradients over the ranks that compute layers together.

    Attributes:
        counted_elsewhere: names of parameters that an earlier rank has too; norms and sums include them there.
    """

    def __init__(self, group: Group, trainable: Trainable, parts: PartsByName, axis: str = "tensor") -> None:
        """`group`: the ranks on `axis`, which is "tensor" or "experts".

        Raises SettingsError, on all of them, if they own different parts of a parameter that several of them have.
        """
        self._group = group
        self._make_alike = partial(group.all_reduce, algorithm=STABLE) if axis == "experts" else group.broadcast
        holders = [num_holders(parts.get(its.names[0], ())) or group.size for its in trainable.buckets]
        shared = [number for number, its in enumerate(holders) if its > 1]
        self.counted_elsewhere = {
            *chain(*(trainable.buckets[its].names for its in shared if group.rank % holders[its]))
        }
        is_whole = {number: trainable.buckets[number].names[0] not in parts for number in shared}
        self._alike = [number for number in shared if is_whole[number] and parts]
        self._added = {number: holders[number] for number in shared if not is_whole[number]}
        owned = [(trainable.owned[number].start, trainable.owned[number].stop) for number in shared if parts]
        if not all(group.all_equal(fingerprint("owned", *chain(*owned)))):
            raise SettingsError(
                f"parallel.{axis}={group.size}: the replicas are distributed differently over the nodes: use a "
                f"parallel.{axis} that divides the number of ranks on each node"
            )

    def complete(self, gradients: Sequence[Any]) -> None:
        """Complete, for each bucket, the gradients with which this rank's optimizer updates. All ranks of the axis."""
        for number in self._alike:
            if len(gradients[number]):
                self._make_alike(gradients[number])
        for number, holders in self._added.items():
            if len(gradients[number]):
                self._add_up(gradients[number], holders)

    def _add_up(self, gradient: Any, holders: int) -> None:
        """Sum over the ranks with the same part, in order: all get the same bits."""
        first = self._group.rank - self._group.rank % holders
        to_each = [gradient if first <= rank < first + holders else gradient[:0] for rank in range(self._group.size)]
        own, *others = self._group.all_to_all(to_each)[first : first + holders]
        gradient[...] = sum(others, own)
