"""All-gather of buckets of which each rank has written its own part, by a transport or over MPI."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hpctrain.arrays.library import bits_of, host_buffer
from hpctrain.collectives.agreement import fingerprint
from hpctrain.collectives.calls import NOTHING
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import run
from hpctrain.parallel.data.shard_exchange import gather_steps
from hpctrain.parallel.data.weight_partition import DisjointPartition


def gather_buckets(
    group: Group, shards: DisjointPartition, buckets: Sequence[Any], transport: DeviceTransport | None = None
) -> None:
    """Fill in the parts of the other ranks, as bits without arithmetic. `buckets` are 1-D. All ranks."""
    if transport is None:
        for bucket in buckets:
            with group.traffic.timed(), host_buffer(bits_of(bucket)) as buffer:
                run(gather_steps(group.comm, shards, buffer))
        return
    require_same_gather(group, buckets)
    works = [transport.all_gather(bucket, bucket[shards.owned(len(bucket), bucket.itemsize)]) for bucket in buckets]
    for work in works:
        work.wait()


def require_same_gather(group: Group, buckets: Sequence[Any]) -> None:
    """Raise DifferentCallsError unless all hosts are about to gather such buckets: NCCL would not notice."""
    name = "all_gather of shards"
    with group.calls.collective(name, NOTHING):
        group.nodes.group_barrier(fingerprint(name, *(bucket.nbytes for bucket in buckets)))
