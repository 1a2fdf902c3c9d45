"""Which rank has which rows of a field, and what cannot be shared out."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.errors import ModelError
from hpctrain.job.settings import Model
from hpctrain.layout.slabs import slabs
from hpctrain.models.build import check_shape


@given(st.integers(1, 9), st.integers(1, 8), st.integers(1, 20), st.integers(0, 7))
def test_slabs_begin_where_cells_begin(size: int, grain: int, cells: int, rest: int) -> None:
    height = max(cells, size) * grain + rest % grain
    rows = slabs(height, size, grain)
    assert rows[0].start == 0
    assert rows[-1].stop == height
    assert all(first.stop == second.start for first, second in pairwise(rows))
    assert all(its.start % grain == 0 for its in rows)
    lengths = [len(its) // grain for its in rows]
    assert 1 <= min(lengths) <= max(lengths) <= min(lengths) + 1


@pytest.mark.parametrize(
    ("model", "shape", "ranks", "message"),
    [
        (
            Model(kind="cnn"),
            (1, 8, 8),
            3,
            "has 8 rows, of which the model makes 2, one of 4, but each rank needs at least one",
        ),
        (
            Model(kind="cnn", channels=[3], kernel_size=7),
            (9, 9),
            4,
            "needs 3 rows of the previous rank, which only has 2",
        ),
        (Model(kind="mlp"), (8, 8), 2, "no images or sequences"),
        (
            Model(kind="transformer"),
            (8,),
            5,
            "exchange positions for attention heads, but there are only 4: use .*domain=4",
        ),
        (Model(kind="transformer"), (3,), 4, "a sequence has 3 positions, but each rank needs at least one"),
        (Model(kind="transformer", experts=2), (8,), 2, "experts needs all positions of a sequence"),
        (Model(kind="lstm"), (8,), 2, "lstm needs all positions of a sequence"),
        (Model(kind="unet", channels=[3, 4, 5]), (2, 10, 8), 1, "10 by 8 is not divisible by 4"),
        (Model(kind="unet"), (10,), 1, "the unet needs images"),
    ],
)
def test_what_cannot_be_shared_out(model: Model, shape: tuple[int, ...], ranks: int, message: str) -> None:
    with pytest.raises(ModelError, match=message):
        check_shape(model, shape, domain=ranks)
