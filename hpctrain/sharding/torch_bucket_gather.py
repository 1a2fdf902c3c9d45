"""All-gather of a bucket of sharded weights, while the model computes."""

from __future__ import annotations

from collections.abc import Callable

import torch

from hpctrain.arrays.library import bits_of
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.sharding.shard_exchange import gather_steps
from hpctrain.sharding.torch_bucket_memory import BucketMemory


class GatheredBucket:
    """All weights of a bucket, ready on the stream that is current when this is created."""

    def __init__(self, whole: torch.Tensor, allocated_on: torch.cuda.Stream | None) -> None:
        self._whole = whole
        self._streams = [torch.cuda.current_stream(whole.device)] if whole.is_cuda else []
        if allocated_on is not None and allocated_on not in self._streams:
            whole.record_stream(self._streams[0])

    def values(self) -> torch.Tensor:
        """1-D. A branch of the model may run on another stream, which then waits, and keeps the memory from reuse."""
        if self._streams and (stream := torch.cuda.current_stream(self._whole.device)) not in self._streams:
            stream.wait_stream(self._streams[0])
            self._whole.record_stream(stream)
            self._streams.append(stream)
        return self._whole


Gathering = Callable[[], GatheredBucket]
"""Waits for a gather: with a transport the current stream, else the host. It must be called."""


class BucketGather:
    """By a transport, or in host memory by the background worker; then only one at a time."""

    def __init__(self, group: Group, shards: DisjointPartition, transport: DeviceTransport | None) -> None:
        self._group, self._shards, self._transport = group, shards, transport
        self._channel = group.nodes.channel()

    def start(self, like: torch.Tensor, own: torch.Tensor, memory: BucketMemory | None) -> Gathering:
        """`own` is copied, and rounded to the dtype of the bucket `like`: it may change at once. All ranks."""
        owned = self._shards.owned(len(like), like.itemsize)
        device = like.device if self._transport else torch.device("cpu")
        with torch.inference_mode(False):  # it may be used and changed outside of this mode
            whole = (memory or torch).empty(len(like), dtype=like.dtype, device=device)
            part = whole[owned].copy_(own)
        stream = torch.cuda.current_stream(whole.device) if whole.is_cuda else None
        if self._transport:
            wait = self._transport.all_gather(whole, part).wait
        else:
            steps = gather_steps(self._channel, self._shards, bits_of(whole).numpy())
            wait = self._group.run_in_background("gather of weights", steps).wait

        def gathered() -> GatheredBucket:
            wait()
            if whole.device == like.device:
                return GatheredBucket(whole, stream)
            with torch.inference_mode(False):
                return GatheredBucket(whole.to(like.device), stream)

        return gathered
