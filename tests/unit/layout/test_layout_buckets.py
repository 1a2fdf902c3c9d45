import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.arrays.packing import Packing
from hpctrain.layout.buckets import BucketParameter, cut_buckets

entries = st.lists(
    st.builds(
        BucketParameter,
        name=st.just("w"),
        size=st.integers(0, 100),
        itemsize=st.just(4),
        kind=st.sampled_from(["float32", "float64"]),
    ),
    min_size=1,
    max_size=20,
)


@given(entries, st.integers(1, 500))
def test_every_parameter_lies_once_in_a_bucket_of_its_kind(
    parameters: list[BucketParameter], bucket_bytes: int
) -> None:
    buckets = cut_buckets(parameters, bucket_bytes)
    assert sorted(slot.index for bucket in buckets for slot in bucket) == list(range(len(parameters)))
    for bucket in buckets:
        assert len({parameters[slot.index].kind for slot in bucket}) == 1
        stop = 0
        for slot in bucket:
            assert (slot.start, slot.stop) == (stop, stop + parameters[slot.index].size)
            stop = slot.stop
        assert len(bucket) == 1 or stop * 4 <= bucket_bytes


def test_the_last_parameters_come_first_because_backward_makes_their_gradients_first() -> None:
    parameters = [BucketParameter(str(index), 10, 4, "float32") for index in range(5)]
    assert [[slot.index for slot in bucket] for bucket in cut_buckets(parameters, 80)] == [[4, 3], [2, 1], [0]]


def test_gradients_of_a_small_model_are_sent_in_several_parts_during_backward() -> None:
    parameters = [BucketParameter(str(index), 2**16, 4, "float32") for index in range(16)]  # 256 KiB each
    assert len(cut_buckets(parameters, 2**22)) == 1
    assert len(cut_buckets(parameters, 2**22, fewest=16)) == 16
    assert len(cut_buckets(parameters[:1] * 64, 2**22, fewest=16)) == 16  # not more of a larger model
    assert len(cut_buckets(parameters, 2**19, fewest=16)) == 16


def test_a_small_model_has_no_bucket_with_only_a_bias_and_no_more_than_it_asks_for() -> None:
    sizes = [50_000, *[150_000, 800] * 6]  # an embedding, and layers with weights and a bias
    parameters = [BucketParameter(str(index), size, 4, "float32") for index, size in enumerate(sizes)]
    assert [bucket[-1].stop for bucket in cut_buckets(parameters, 2**22, fewest=16)] == [*[150_800] * 6, 50_000]
    assert len(cut_buckets(parameters[1:-2], 2**22, fewest=2)) == 2
    assert len(cut_buckets([BucketParameter("empty", 0, 4, "float32"), *parameters], 2**22)) == 1


@given(entries, st.integers(1, 500))
def test_aligned_buckets_pack_to_those_of_the_host(parameters: list[BucketParameter], bucket_bytes: int) -> None:
    both = cut_buckets(parameters, bucket_bytes, alignment=16), cut_buckets(parameters, bucket_bytes)
    for aligned, packed in zip(*both, strict=True):
        assert all(slot.start % 4 == 0 for slot in aligned)
        padded, restored = np.zeros((2, aligned[-1].stop))
        for there, here in zip(aligned, packed, strict=True):
            padded[there.start : there.stop] = np.arange(here.start, here.stop)
        packing = Packing([(slot.start, (slot.stop - slot.start,)) for slot in aligned])
        assert packing.pack(padded).tolist() == [*range(packed[-1].stop)]
        packing.unpack(packing.pack(padded), restored)
        assert restored.tolist() == padded.tolist()


def test_blocks_are_not_cut_and_small_ones_share_a_bucket() -> None:
    sizes_and_blocks = [(500, None), (40, 0), (40, 1), (300, 2), (300, 2), (300, 3), (300, 3), (2, None), (500, None)]
    parameters = [BucketParameter("w", size, 1, "int8", block) for size, block in sizes_and_blocks]
    buckets = [[slot.index for slot in slots] for slots in cut_buckets(parameters, 100)]
    assert buckets == [[8], [7, 6, 5], [4, 3], [2, 1], [0]]
