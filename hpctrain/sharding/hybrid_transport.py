"""Hybrid sharding on devices: a reduce-scatter within a shard group, then an all-reduce with the other groups."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from hpctrain.arrays.side_stream import SideStream
from hpctrain.collectives.device.transport import DeviceTransport, DeviceWork
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Parallel
from hpctrain.parallel.model_channels import ModelChannel
from hpctrain.sharding.partitions import NodeShards


class HybridTransport:
    """Implements `ShardGroups`: the transports of one model.

    Attributes:
        shards: the partition.
        group, transport, rank, size: of this rank's shard group.
    """

    def __init__(self, data: Group, size: int, like: Any) -> None:
        """For groups of `size` ranks of `data`, which has a transport for `like`. All ranks."""
        self.shards = NodeShards.in_groups(data.rank, data.topology, size)
        number, self.rank = divmod(self.shards.node, size)
        self.size = size
        self.group = data.cached_split(f"groups of {size}", number, self.rank)
        replicas = data.cached_split(f"across groups of {size}", self.rank, number)
        self._channels = ModelChannel(self.group, like), ModelChannel(replicas, like)
        within, across = (channel.transport for channel in self._channels)
        if within is None or across is None:
            raise SettingsError("parallel.shard_group: NCCL works for all ranks, but not for these groups: omit it")
        self.transport: DeviceTransport = within
        self._across: DeviceTransport = across
        self._stream = SideStream(like)

    @classmethod
    def of(cls, world: Group, data: Group, settings: Parallel, like: Any) -> HybridTransport | None:
        """None if all ranks are one group, or without `like`, which the transport of `data` carries. All ranks.

        Raises SettingsError on all of them for nodes of different sizes.
        """
        fewest = data.nodes.num_leaders

        def check() -> None:
            if like is not None and settings.shard_group == "node" and fewest * data.num_nodes != data.size:
                raise SettingsError(
                    f"parallel.shard_group=node: shards on GPUs must be equal, but {data.num_nodes} nodes have "
                    f"{data.size} replicas, and one only {fewest}: start as many ranks on each node, or set "
                    f"shard_group to a divisor of {data.size}"
                )

        world.rank_group.each(check)
        size = settings.num_shards(data.size, fewest)
        return cls(data, size, like) if like is not None and size < data.size else None

    def reduce_scatter(self, part: Any, whole: Any, op: Op) -> DeviceWork:
        """As that of `DeviceTransport`, over all groups. Backward goes on while another stream waits between both."""
        within, traffic = self.transport.reduce_scatter(part, whole, op), self.group.traffic
        timed, traffic.device_wait = traffic.device_wait, nullcontext
        try:
            with self._stream.fork():
                within.wait()
                across = self._across.all_reduce(part, op)
        finally:
            traffic.device_wait = timed
        return DeviceWork(wait=across.wait, arrays=whole)

    def release(self) -> None:
        """The model has waited for its last operation."""
        for channel in self._channels:
            channel.release()
