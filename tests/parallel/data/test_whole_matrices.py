"""What is made of whole matrices comes back in the parts that ranks gave, whoever updates what."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.several_nodes import SeveralNodes

from hpctrain import Group
from hpctrain.layout.parts import Part, held_shape
from hpctrain.parallel.data.weight_partition import NodeSlices, ReplicatedPartition
from hpctrain.parallel.whole_matrices import MatrixPlace, WholeMatrices
from hpctrain.sharding.partitions import NodeShards, Shards

SHAPES = {"a": (40, 30), "b": (7, 90), "c": (30, 40), "d": (3, 2), "without": (5, 5)}
GAP = 11  # between them in the bucket


def squared(matrix: np.ndarray) -> np.ndarray:
    return matrix @ matrix.T @ matrix


@pytest.mark.parametrize("kind", ["replicated", "node_shared", "by node", "sharded", "own"])
@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_ranks_get_their_parts_of_what_is_made_of_whole_matrices(group: Group, kind: str, library: str) -> None:
    nodes = Group(SeveralNodes(group.comm))
    partition = {
        "replicated": ReplicatedPartition(),
        "own": ReplicatedPartition(),
        "node_shared": NodeSlices(nodes.local_rank, nodes.local_size, nodes.nodes.num_leaders),
        "by node": NodeShards.of(nodes.rank, nodes.topology),
        "sharded": Shards(nodes.rank, nodes.size),
    }[kind]
    axes = {"data": nodes, "tensor": nodes.alone()}
    replicas = SimpleNamespace(has_replicas=kind == "own")
    plan = SimpleNamespace(axes=axes, partition=partition, weight_sync=replicas, parts={}, parts_axis="tensor")
    random, places, start = np.random.default_rng(0), {}, 0
    length = sum(rows * columns + GAP for rows, columns in SHAPES.values())
    bucket = random.normal(size=length)
    for name, shape in SHAPES.items():
        places[name] = MatrixPlace(shape, start, length, 8)
        start += shape[0] * shape[1] + GAP
    mine, given, expected = partition.owned(length, 8), {}, {}
    for name, place in places.items():
        size = place.shape[0] * place.shape[1]
        first, last = (min(max(end - place.start, 0), size) for end in (mine.start, mine.stop))
        whole = bucket[place.start : place.start + size]
        given[name] = whole[first:last] if library == "numpy" else torch.from_numpy(whole[first:last])
        expected[name] = squared(whole.reshape(place.shape)).reshape(-1)[first:last]
    del given["without"], expected["without"]
    like = bucket if library == "numpy" else torch.from_numpy(bucket)
    found = WholeMatrices(plan, places, like)(squared, given)
    assert found.keys() == expected.keys()
    for name, array in found.items():
        np.testing.assert_allclose(array, expected[name], rtol=1e-12, err_msg=name)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("is_shared", [False, True])
def test_parts_of_layers_are_brought_together_first(group: Group, is_shared: bool) -> None:
    """Also such as all ranks hold."""
    whole = np.random.default_rng(0).normal(size=(6 * group.size, 5))
    holders = group.size if is_shared else 1
    parts = {"qkv": (Part.of(6 * group.size, group.size, group.rank, 3, holders), Part.whole(5))}
    own = np.concatenate([whole[its.start : its.stop] for its in parts["qkv"][0].ranges])
    axes = {"data": group.alone(), "tensor": group}
    replicas = SimpleNamespace(has_replicas=False)
    plan = SimpleNamespace(
        axes=axes, partition=ReplicatedPartition(), weight_sync=replicas, parts=parts, parts_axis="tensor"
    )
    matrices = WholeMatrices(plan, {"qkv": MatrixPlace(held_shape(parts["qkv"]), 0, own.size, 8)}, own)
    found = matrices(squared, {"qkv": own.reshape(-1)})["qkv"].reshape(own.shape)
    made = squared(whole)
    expected = np.concatenate([made[its.start : its.stop] for its in parts["qkv"][0].ranges])
    np.testing.assert_allclose(found, expected, rtol=1e-12)
