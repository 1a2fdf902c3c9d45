"""A transport for the buckets of each model.

Operations of a transport run one after the other, so SyncBatchNorm or the user's hooks would wait behind buckets. And
after a failed pass, which leaves buckets that only some ranks have started, NCCL would combine unrelated arrays.
"""

from __future__ import annotations

from itertools import count
from typing import Any
from weakref import WeakSet

from hpctrain.collectives.group import Group


class ModelChannel:
    """A channel of a group that no other model uses. It is free again after `release`, or with this object gone."""

    def __init__(self, group: Group, like: Any) -> None:
        """`like`: an array that the group's transports carry. All ranks."""
        self._group = group
        taken = group.comm.gather_objects({other._number for other in _IN_USE if other._group is group})
        for number in (number for number in count() if not any(number in own for own in taken)):
            self._number: int = number
            self.transport = group.transport(like, f"model {number}")
            # After an error, an earlier model may have left buckets that only some ranks have started.
            if self.transport is None or all(group.all_equal(self.transport.num_collectives)):
                break
        _IN_USE.add(self)

    def release(self) -> None:
        """The model has waited for its last operation."""
        _IN_USE.discard(self)


_IN_USE: WeakSet[ModelChannel] = WeakSet()
