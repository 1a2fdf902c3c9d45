"""What a rank writes to a copy-on-write view is its own, and is known page by page."""

from __future__ import annotations

import mmap
import os
from itertools import pairwise

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.base.system_calls import memfd_create
from hpctrain.comm.copy_on_write import CopyOnWrite, open_pagemap, runs
from hpctrain.comm.shared_memory import map_shared


def test_a_view_shows_the_shared_pages_but_those_that_were_written_to() -> None:
    num_bytes = 5 * mmap.PAGESIZE
    descriptor, pagemap = memfd_create(), open_pagemap()
    os.posix_fallocate(descriptor, 0, num_bytes)
    shared, view = map_shared(descriptor, num_bytes), CopyOnWrite(descriptor, num_bytes)
    pages = view.array.reshape(5, -1)
    assert pages.sum() == 0  # reading copies nothing
    assert not view.written(pagemap).any()
    pages[1, 7] = 3
    view.copy(np.array([False, False, False, True, False]))
    shared[...] = 9
    assert view.written(pagemap).tolist() == [False, True, False, True, False]
    assert pages[:, 7].tolist() == [9, 3, 9, 0, 9]
    view.discard(view.written(pagemap))
    assert pages[:, 7].tolist() == [9] * 5
    assert not view.written(pagemap).any()
    os.close(descriptor)
    os.close(pagemap)


@given(st.lists(st.booleans()))
def test_runs_are_where_the_true_ones_lie(pages: list[bool]) -> None:
    found = runs(np.array(pages, bool))
    assert [place for start, stop in found for place in range(start, stop)] == [*np.flatnonzero(pages)]
    assert all(before[1] < after[0] for before, after in pairwise(found))
