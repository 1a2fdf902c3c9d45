import pytest

from hpctrain.layout.schedules.instructions import Activation, Gradient
from hpctrain.layout.schedules.placement import Placement


@pytest.mark.parametrize(
    ("placement", "chunks"),
    [
        (Placement.loop(3), [(0,), (1,), (2,)]),
        (Placement.loop(3, chunks=2), [(0, 3), (1, 4), (2, 5)]),
        (Placement.v(3), [(0, 5), (1, 4), (2, 3)]),
    ],
)
def test_stages_hold_their_chunks(placement: Placement, chunks: list[tuple[int, ...]]) -> None:
    assert [placement.chunks_of(stage) for stage in range(placement.num_stages)] == chunks
    assert all(placement.stages[chunk] == stage for stage, held in enumerate(chunks) for chunk in held)
    assert placement.num_chunks == sum(map(len, chunks))


def test_gradients_go_the_way_of_activations_back() -> None:
    placement = Placement.loop(3, chunks=2)
    assert placement.way_of(Activation(2, micro_batch=0)) == (2, 0)
    assert placement.way_of(Gradient(2, micro_batch=0)) == (0, 2)
