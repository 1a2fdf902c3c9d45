"""Buckets take turns in one region, and other large arrays in a gap of the heap."""

import platform
import random
import subprocess
import sys
from functools import partial

import pytest
import torch

from hpctrain.sharding.torch_bucket_memory import BucketMemory, affordable_capacity

CPU = torch.device("cpu")


def test_buckets_are_aligned_and_never_overlap_even_if_they_do_not_fit():
    memory, draw, buckets = BucketMemory(2000), random.Random(0), {}
    for number in range(250):
        length, dtype = draw.choice([0, 1, 16, 33, 100, 600]), draw.choice([torch.bfloat16, torch.float64])
        bucket = buckets[number] = memory.empty(length, dtype=dtype, device=CPU).fill_(number)
        assert (len(bucket), bucket.dtype, bucket.data_ptr() % 64) == (length, dtype, 0)
        assert all((other == value).all() for value, other in buckets.items())
        if len(buckets) > 5:
            del buckets[draw.choice(list(buckets))]


@pytest.mark.parametrize("view_of", [torch.Tensor.detach, torch.Tensor.numpy, torch.Tensor.untyped_storage])
def test_a_place_is_free_when_its_last_view_is(view_of):
    empty = partial(BucketMemory(2000).empty, dtype=torch.float32, device=CPU)
    address = empty(100).data_ptr()
    view = view_of(empty(100)[50:])
    assert empty(10).data_ptr() != address
    del view
    assert empty(200).data_ptr() == address


FAULTS = """
import resource
from hpctrain.arrays.freed_memory import keep_freed_memory, make_room_in_heap, return_freed_memory_for

return_freed_memory_for(resource)
keep_freed_memory()
make_room_in_heap(2**23)
for num_bytes in 2**22, 2**24:
    bytearray(num_bytes)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(5):
        bytearray(num_bytes)
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_only_arrays_that_exceed_the_room_in_the_heap_get_new_pages():
    fitting, larger = map(int, subprocess.check_output([sys.executable, "-c", FAULTS]).split())
    assert fitting < 10 < larger


@pytest.mark.parametrize(("free_bytes", "expected"), [(300, 0), (400, 0), (1400, 50), (float("inf"), 1800)])
def test_the_region_takes_only_of_what_the_shard_and_its_state_leave(free_bytes, expected):
    assert affordable_capacity(model_bytes=600, shard_bytes=100, free_bytes=free_bytes) == expected
