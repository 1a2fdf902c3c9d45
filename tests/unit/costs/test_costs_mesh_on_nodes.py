"""How ranks lie on nodes, against the mesh asked rank by rank."""

from __future__ import annotations

import json
from collections import Counter
from itertools import chain

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.costs.links import Link, Links
from hpctrain.costs.mesh_on_nodes import MeshOnNodes, on_one_node
from hpctrain.costs.timed_model import TimedModel
from hpctrain.costs.traffic import Allocation
from hpctrain.layout.layer_exchanges import Borders, Sum
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.schedules.cut import BlockCost

AXES = ("tensor", "domain", "data", "pipeline")


@given(st.permutations(AXES), st.lists(st.integers(1, 3), min_size=4, max_size=4), st.integers(1, 6))
def test_ranks_are_where_the_mesh_has_them(order: list[str], degrees: list[int], ranks_per_node: int) -> None:
    mesh = Mesh(dict(zip(order, degrees, strict=True)))
    found = MeshOnNodes.of(mesh, ranks_per_node)
    stages = []
    for stage in range(mesh.axes["pipeline"]):
        first = mesh.rank({**dict.fromkeys(AXES, 0), "pipeline": stage})
        stages.append([mesh.holders(rank) for rank in mesh.group("tensor", first)])
    assert found.holders.tolist() == stages
    assert found.sharing == tuple(min(on_one_node(np.array(part), ranks_per_node) for part in its) for its in stages)
    for axis in ("tensor", "domain"):
        groups = {tuple(mesh.group(axis, rank)) for rank in range(mesh.size)}
        assert found.allocations[axis] == {
            Allocation(len(ranks), on_one_node(np.array(ranks), ranks_per_node)) for ranks in groups
        }
    assert found.allocations["experts"] == {Allocation(1, 1)}
    nodes = [[rank // ranks_per_node for part in stage for rank in part] for stage in stages]
    assert found.ways(0, len(stages) - 1) == Counter(zip(nodes[0], nodes[-1], strict=True))
    ranks_of = {tuple(its.count(node) for its in nodes) for node in {*chain.from_iterable(nodes)}}
    assert {*map(tuple, found.ranks_of_stages.tolist())} == ranks_of


def test_many_ranks_take_no_time() -> None:
    found = MeshOnNodes.of(Mesh({"pipeline": 4, "data": 2**14, "tensor": 1}), 8)
    assert (found.holders.shape, found.sharing) == ((4, 1, 2**14), (8,) * 4)
    assert found.allocations["tensor"] == {Allocation(1, 1)}


def test_what_a_run_has_timed_comes_back_from_its_summary() -> None:
    sums = (Sum("tensor", 10.0), Borders("domain", 3.0))
    block = BlockCost(1.0, 2.0, 0.0, output_bytes=4.0, exchanges=(sums, ()), spread=(0.9, 1.2))
    timed = TimedModel(8, (block, block), (1, 2), Links(messages=Link(1e-6, 1e-9, (0.8, 1.1))), 0.001)
    assert TimedModel.from_json(json.loads(json.dumps(timed.to_json()))) == timed
    with pytest.raises(KeyError):
        TimedModel.from_json({"blocks": []})
