"""Which heads of attention a rank computes."""

from __future__ import annotations

from itertools import chain

from hypothesis import given
from hypothesis import strategies as st

from hpctrain.model_parallel.domain.nn_attention import heads_of_ranks


@given(st.integers(1, 6), st.integers(1, 6), st.data())
def test_each_head_has_one_rank_and_there_its_keys_and_values(each: int, kv_heads: int, data: st.DataObject) -> None:
    size = data.draw(st.integers(1, each * kv_heads))
    ranks = heads_of_ranks(each * kv_heads, kv_heads, size)
    assert len(ranks) == size
    assert sorted(chain.from_iterable(heads for heads, _ in ranks)) == [*range(each * kv_heads)]
    for heads, shared in ranks:
        assert 0 < len(heads) <= len(ranks[0][0])
        assert [its // each for its in heads] == [its for its in shared for _ in range(len(heads) // len(shared))]
