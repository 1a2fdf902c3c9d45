"""Torch tensors in the collectives."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hpctrain import Group
from hpctrain.errors import CommunicationError


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.bool]
)
def test_all_reduce_in_place(group: Group, dtype: torch.dtype) -> None:
    tensor = torch.arange(6).reshape(2, 3).to(dtype)
    assert group.all_reduce(tensor) is tensor
    assert tensor.dtype == dtype
    expected = torch.arange(6).reshape(2, 3) * group.size
    torch.testing.assert_close(tensor, expected.bool() if dtype == torch.bool else expected.to(dtype))


def test_bfloat16_sums_in_single(group: Group) -> None:
    tensor = torch.full((1,), 256.0 if group.rank == 0 else 0.5, dtype=torch.bfloat16)  # 256 + 0.5 is 256 in bfloat16
    group.all_reduce(tensor)
    assert tensor.item() == torch.tensor(256 + 0.5 * (group.size - 1)).to(torch.bfloat16).item()


def test_strided_tensors_and_ones_that_need_a_gradient(group: Group) -> None:
    tensor = torch.ones(4, 3).T
    group.all_reduce(tensor)
    assert tensor.eq(group.size).all()
    parameter = torch.nn.Parameter(torch.ones(3))
    group.all_reduce(parameter)
    assert parameter.detach().eq(group.size).all()
    assert parameter.requires_grad


def test_the_other_collectives(group: Group) -> None:
    assert torch.equal(group.all_gather(torch.full((1, 2), group.rank))[:, 0], torch.arange(group.size))
    assert group.reduce_scatter(torch.ones(group.size, dtype=torch.bfloat16)).tolist() == [group.size]
    assert group.broadcast(torch.full((2,), float(group.rank)), root=group.size - 1).tolist() == [group.size - 1] * 2
    received = group.all_to_all([torch.tensor([group.rank])] * group.size)
    assert [tensor.item() for tensor in received] == list(range(group.size))
    assert group.all_reduce_async(torch.ones(2, dtype=torch.float16)).wait().tolist() == [group.size] * 2
    halves = torch.nn.Parameter(torch.full((3, 2), group.rank + 0.5, dtype=torch.bfloat16))
    every = group.all_gather(halves.T)
    assert (every.dtype, every.shape) == (torch.bfloat16, (2 * group.size, 3))
    assert every[::2, 0].tolist() == [rank + 0.5 for rank in range(group.size)]
    assert group.broadcast(halves) is halves
    assert halves.detach().eq(0.5).all()
    assert [its.dtype for its in group.all_to_all([halves] * group.size)] == [torch.bfloat16] * group.size
    out = np.empty(2, np.float32)
    group.all_reduce(np.ones(2, np.float32), out=out)
    assert out.tolist() == [group.size] * 2


@pytest.mark.mpi(min_size=2)
def test_a_broadcast_to_other_numbers_of_16_bits_is_refused(group: Group) -> None:
    array = torch.ones(8, dtype=torch.bfloat16 if group.rank else torch.float16)
    for broadcast in (group.broadcast, lambda tensor: group.broadcast_async(tensor).wait()):
        with pytest.raises(CommunicationError, match="with arrays of different size or type"):
            broadcast(array)


@pytest.mark.mpi(min_size=2)
def test_an_array_of_the_node_is_not_added_to_itself(group: Group) -> None:
    """Whichever group made it; where no two ranks share it, each has numbers of its own."""
    part = group.split(0)
    for maker, user in ((group, part), (part, group), (group, group)):
        of_node = maker.shared_array((4, 3), np.float64, per="node")
        user.all_reduce(np.ones((4, 3)))  # of a kind that then has a plan
        for array in (of_node, of_node[1:], of_node[:, 1], of_node[0, 0, ...], torch.from_numpy(of_node)):
            for call in (user.all_reduce, user.all_reduce_async):
                with pytest.raises(CommunicationError, match="in place of an array that all ranks of a node share"):
                    call(array)
        user.barrier()
        user.all_reduce(np.full((4, 3), user.rank + 1.0), out=of_node)
        np.testing.assert_array_equal(of_node, sum(range(user.size + 1)))
        mine = user.shared_array((4, 3), np.float64)
        mine[...] = 1
        user.all_reduce(mine, out=of_node)
        np.testing.assert_array_equal(of_node, user.size)
        user.barrier()
    once = group.shared_array(2, np.float64, per="node")
    leader = group.split(group.rank)
    if group.rank == 0:
        once[:] = 1
        leader.all_reduce(once)
    group.barrier()
    np.testing.assert_array_equal(once, 1)
    leader.close()
    part.close()


def test_a_backward_pass_does_not_take_what_ranks_have_written_for_activations(group: Group) -> None:
    weights = torch.ones(3, requires_grad=True)
    for name in ("all_reduce", "broadcast", "all_reduce_async", "broadcast_async"):
        activations = torch.sigmoid(weights)
        result = getattr(group, name)(activations)
        if name.endswith("async"):
            result.wait()
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            activations.sum().backward()
