"""Buckets: which gradients are sent together, and where each lies in the flat array of its bucket."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

SMALLEST_BYTES = 2**18  # sending these takes 2 ms at 1 Gbit/s, longer than starting to send them
# Kernels that torch.compile writes load 16 bytes at once from parameters, without a check; cuBLAS is slower with less.
DEVICE_ALIGNMENT = 16
_SHORT_SHARE = 1 / 16  # of `bucket_bytes`: so little, such as the final norm, joins the next block


@dataclass(frozen=True)
class BucketParameter:
    """The properties of a parameter that matter for buckets."""

    name: str
    size: int  # elements
    itemsize: int  # bytes of an element
    kind: str  # dtype and device: only parameters of one kind share a bucket
    block: int | None = None  # parameters of one kind in the same block share a bucket, however large


@dataclass(frozen=True)
class Slot:
    """The position of a parameter in its bucket: elements `start` to `stop`.

    `index` is its place among all parameters.
    """

    index: int
    start: int
    stop: int


def padded(length: int, itemsize: int, alignment: int) -> int:
    """The fewest elements, at least `length`, that fill a multiple of `alignment` bytes."""
    return length + -length % max(alignment // itemsize, 1)


def cut_buckets(
    entries: Sequence[BucketParameter], bucket_bytes: int, fewest: int = 1, alignment: int = 1
) -> list[list[Slot]]:
    """Cut parameters into buckets of about `bucket_bytes`, each of one kind and with at least one parameter.

    Parameters are taken from the last to the first, because backward computes their gradients in that order: the first
    bucket is complete first. A parameter is never split, and belongs to exactly one bucket. Buckets of a small
    model are smaller, down to 256 KiB, so that there are about `fewest` of them. These are filled beyond their share
    instead of staying below it, which would leave buckets with only a bias, or a short last one. A block counts
    as one parameter.

    Slots begin at multiples of `alignment` bytes, which has no effect on which parameters share a bucket.
    """
    total = sum(entry.size * entry.itemsize for entry in entries)
    share = max(total / fewest, SMALLEST_BYTES)
    buckets: list[list[Slot]] = []
    open_buckets: dict[str, list[Slot]] = {}
    used_bytes: dict[str, int] = {}
    block_bytes: Counter[tuple[int | None, str]] = Counter()
    for entry in entries:
        block_bytes[entry.block, entry.kind] += entry.size * entry.itemsize
    for index in reversed(range(len(entries))):
        entry = entries[index]
        bucket = open_buckets.get(entry.kind)
        used = used_bytes.get(entry.kind, 0)
        if entry.block is None:
            is_full = (used >= share and entry.size > 0) or used + entry.size * entry.itemsize > bucket_bytes
        elif bucket and entries[bucket[-1].index].block == entry.block:
            is_full = False
        else:
            has_room = used + block_bytes[entry.block, entry.kind] <= bucket_bytes
            is_full = used >= share or not (has_room or used < _SHORT_SHARE * bucket_bytes)
        if bucket is None or is_full:
            bucket = open_buckets[entry.kind] = []
            buckets.append(bucket)
            used = 0
        used_bytes[entry.kind] = used + entry.size * entry.itemsize
        start = padded(bucket[-1].stop, entry.itemsize, alignment) if bucket else 0
        bucket.append(Slot(index, start, start + entry.size))
    return buckets
