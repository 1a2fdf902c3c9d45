"""The temporary memory of buckets in a pass: follows the rules of `parallel/data` for GPUs, with lengths alone."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpctrain.pretrained.memory.torch_shape_trace import PassMoment


@dataclass(frozen=True, eq=False)
class BucketSize:
    """The bytes of a bucket as the model uses it, and of its gradients as they are summed: 0 for frozen weights."""

    used_bytes: int
    summed_bytes: int


def bytes_in_pass(
    moments: Sequence[PassMoment], buckets: Mapping[str, BucketSize], shard: str
) -> Iterator[tuple[int, int, int]]:
    """Yield the bytes of activations, gathered weights and gradients in transit, wherever their sum may be greatest."""
    missing = Counter(buckets[moment.name] for moment in moments if moment.gradient_bytes)
    gathers = _gathers(moments, buckets) if shard == "parameters" else {}
    queued: deque[int] = deque(maxlen={"parameters": 1, "gradients": 2}.get(shard, 0))
    opened: dict[BucketSize, int] = {}
    whole: set[BucketSize] = set()
    for number, moment in enumerate(moments):
        whole = {bucket for bucket in gathers.get(number, whole) if missing.get(bucket) != 0}
        gathered = sum(bucket.used_bytes for bucket in whole)
        if moment.gradient_bytes:
            bucket = buckets[moment.name]
            missing[bucket] -= 1
            opened[bucket] = bucket.used_bytes if queued.maxlen else 0  # permanent buffers are counted elsewhere
        yield moment.live_bytes, gathered, sum(opened.values()) + sum(queued)
        if shard != "parameters" or number in gathers or number == len(moments) - 1:
            for full in [bucket for bucket in opened if not missing[bucket]]:
                copied = full.summed_bytes if full.summed_bytes > full.used_bytes else 0
                yield moment.live_bytes - moment.gradient_bytes, gathered, sum(opened.values()) + sum(queued) + copied
                queued.append(full.summed_bytes)
                del opened[full]
        yield moment.peak_bytes, gathered, sum(opened.values()) + sum(queued)


def _gathers(moments: Sequence[PassMoment], buckets: Mapping[str, BucketSize]) -> dict[int, set[BucketSize]]:
    """For each moment with a gather: that bucket, the next, and the last trained and frozen ones."""
    newest: dict[bool, BucketSize] = {}
    whole: set[BucketSize] = set()
    gathers: dict[int, set[BucketSize]] = {}
    for number, moment in enumerate(moments):
        bucket = buckets.get(moment.name)
        if bucket and not moment.gradient_bytes and bucket not in whole:
            if gathers:
                gathers[max(gathers)].add(bucket)
            whole = {bucket, *newest.values()}
            newest[bucket.summed_bytes > 0] = bucket
            gathers[number] = whole
    return gathers
