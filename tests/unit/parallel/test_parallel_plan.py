"""What a world of some ranks can do, known before any of them is there."""

from __future__ import annotations

import pytest

from hpctrain.errors import MeshError, SettingsError
from hpctrain.job.load import load_parallel
from hpctrain.parallel.plan import Plan


def test_fewer_micro_batches_than_stages_are_refused() -> None:
    with pytest.raises(SettingsError, match=r"micro_batches=3 and 4 stages: .* Use 4 or more, or 0 for 16"):
        Plan.fit(load_parallel({"pipeline": 0, "data": 2, "micro_batches": 3}), 8)
    assert Plan.fit(load_parallel({"pipeline": 4, "micro_batches": 4}), 8).axes["data"] == 2


@pytest.mark.parametrize(
    ("nodes", "message"),
    [
        (
            [0, 0, 1, 1],
            r"ranks 0-3 compute layers together, .*: use parallel\.tensor=2; to do it anyway, set parallel\.order",
        ),
        ([0, 1, 2, 3], "use parallel.pipeline; to do it anyway"),
        ([0, 1, 0, 1, 0, 1, 0, 1], "ranks 0-3 compute layers together, but are on 2 nodes, .* consecutive ranks"),
    ],
)
def test_layers_are_shared_out_between_nodes_where_that_is_meant(nodes: list[int], message: str) -> None:
    with pytest.raises(MeshError, match=message) as refused:
        Plan.fit(load_parallel({"tensor": 4}), len(nodes), nodes)
    order = str(refused.value).partition("parallel.order=[")[2].partition("]")[0].split(",")
    assert Plan.fit(load_parallel({"tensor": 4, "order": order}), len(nodes), nodes).axes["tensor"] == 4
    assert Plan.fit(load_parallel({"tensor": 4}), 8, [0] * 4 + [1] * 4) == Plan.fit(load_parallel({"tensor": 4}), 8)
