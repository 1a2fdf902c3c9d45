"""Counts the collectives in which hosts wait for each other, besides those of gradients and activations."""

import traceback
from contextlib import contextmanager
from unittest.mock import patch

from hpctrain.collectives.calls import RecordedCommunicator
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op


@contextmanager
def small_collectives(group=None):
    """Yields a list that gets the calling function of each, in this group or in any with several ranks."""
    callers = []

    def recorded(owner, name):
        original = getattr(owner, name)

        def call(self, *args, **kwargs):
            is_of_model = any(argument is Op.MEAN for argument in args)
            if group is None:
                is_of_model = owner is Group and any(str(getattr(x, "dtype", "")).endswith("float32") for x in args)
            if (self in (group, group.comm) if group else self.size > 1) and not is_of_model:
                callers.append(traceback.extract_stack(limit=2)[0].name)
            return original(self, *args, **kwargs)

        return call

    of_group = ("all_reduce", "all_reduce_async", "all_gather", "broadcast", "barrier")
    of_comm = ("gather_objects", "idle_barrier")
    with (
        patch.multiple(Group, **{name: recorded(Group, name) for name in of_group}),
        patch.multiple(RecordedCommunicator, **{name: recorded(RecordedCommunicator, name) for name in of_comm}),
    ):
        yield callers
