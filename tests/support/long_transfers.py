"""Every kind of transfer, with arrays of a given number of bytes.

`test_long_transfers.py` lowers the limit of MPI and makes them short. `python -m support.long_transfers NAME...`
makes them longer than 2 GiB, for `tests/system/launch/test_over_2_gib.py`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import numpy as np

import hpctrain
from hpctrain import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError
from hpctrain.parallel.state import Segment, WholeState

NUM_MARKS = 64


def places(length: int) -> np.ndarray:
    """Evenly spread, and on both sides of each cut at a power of two."""
    cuts = [2**power + side for power in range(8, 32) for side in (-1, 0)]
    return np.unique([*np.linspace(0, length - 1, NUM_MARKS).astype(np.int64), *(cut for cut in cuts if cut < length)])


def marked(length: int, factor: int, dtype: Any = np.uint8) -> np.ndarray:
    """Zeros, which take no memory until they are written, with some numbers that tell their place."""
    array, where = np.zeros(length, dtype), places(length)
    array[where] = factor * (1 + np.arange(len(where)) % 23)
    return array


def spoilt(length: int, dtype: Any = np.uint8) -> np.ndarray:
    """To receive into: it shows every element that does not arrive."""
    return np.full(length, 255, dtype)


def check(array: Any, length: int, factor: int) -> None:
    array, where = np.asarray(array).reshape(-1), places(length)
    assert len(array) == length
    np.testing.assert_array_equal(array[where], factor * (1 + np.arange(len(where)) % 23))
    assert np.count_nonzero(array) == len(where)


def of_all(group: Group) -> int:
    """The factor of a sum."""
    return group.size * (group.size + 1) // 2


def broadcasts(group: Group, length: int) -> None:
    for broadcast in [group.broadcast, *([group.comm.native.broadcast] if group.comm.native else [])]:
        array = spoilt(length) if group.rank else marked(length, 3)
        broadcast(array, 0)
        check(array, length, 3)
        del array


def messages(group: Group, length: int) -> None:
    comm, right, left = group.comm, (group.rank + 1) % group.size, (group.rank - 1) % group.size
    for dtype, room in [(np.uint8, 0), (np.float32, 0), (np.uint8, 1000)]:  # with room: of a length that is not known
        number = length // np.dtype(dtype).itemsize
        array = spoilt(number + room, dtype)
        arrival = comm.irecv(array, left, 5, at_least=8 if room else None)
        comm.send(marked(number, group.rank + 1, dtype), right, 5)
        arrival.wait()
        check(array[:number], number, left + 1)
        assert (array[number:] == 255).all()
        del array, arrival
    departure = comm.isend(marked(length, 1), right)
    refusal = f"a message of {length} bytes from rank {left} for a buffer of"
    np.testing.assert_raises_regex(CommunicationError, refusal, comm.recv, np.empty(length + 1, np.uint8), left)
    departure.wait()
    if group.rank == 1:
        group.send(marked(length, 2), 0)
    elif group.rank == 0 and group.size > 1:
        check(group.recv(spoilt(length), 1), length, 2)


def reductions(group: Group, length: int) -> None:
    algorithms = ("auto", "ring", "naive", "recursive_doubling", "tree")
    reducers: list[Callable[[np.ndarray], object]] = [
        lambda array, name=name: group.all_reduce(array, algorithm=name) for name in algorithms
    ]
    if native := group.comm.native:
        reducers += [
            lambda array: native.all_reduce(array, Op.SUM),
            lambda array: native.all_reduce_async(array, Op.SUM).wait(),
            lambda array: native.prepared(array.nbytes, array.dtype, Op.SUM).reduce(array),
        ]
    for reduce in reducers:
        array = marked(length, group.rank + 1)
        reduce(array)
        check(array, length, of_all(group))
        del array
    block = group.reduce_scatter(marked(length, group.rank + 1))
    check(group.all_gather(block), length, of_all(group))


def gathers(group: Group, length: int) -> None:
    """The part of rank 0 is long, so those of the others have a large offset."""
    joined = group.all_gather(marked(100 if group.rank else length, group.rank + 1))
    check(joined[:length], length, 1)
    for rank, part in enumerate(joined[length:].reshape(-1, 100), 1):
        check(part, 100, rank + 1)
    del joined
    received = group.all_to_all([marked(100 if rank == group.rank else length, rank + 1) for rank in range(group.size)])
    for rank, part in enumerate(received):
        check(part, 100 if rank == group.rank else length, group.rank + 1)


def objects(group: Group, length: int) -> None:
    for lengths in ([length, *[100] * (group.size - 1)], [length // group.size + 1] * group.size):
        gathered = group.comm.gather_objects({"array": marked(lengths[group.rank], group.rank + 1)})
        for rank, value in enumerate(gathered):
            check(value["array"], lengths[rank], rank + 1)
        del gathered, value


def windows(group: Group, length: int) -> None:
    window, last = group.comm.window(length + 100), group.size - 1
    if group.rank == 0:
        window.put(marked(length, 1), last, 0)
        window.add(marked(length, 2), last, 0)
        window.add_alone(marked(length, 4), last, 0)
        window.put(marked(100, 5), last, length)
        for number, offset, factor in [(length, 0, 7), (100, length, 5)]:
            window.get(array := spoilt(number), last, offset)
            check(array, number, factor)
    group.comm.barrier()
    window.close()


def state(group: Group, length: int) -> None:
    """As `hpctrain.close` collects weights that one rank has."""
    number = length // 4
    mine = [Segment("model/w", (number,), 0, marked(number, 3, np.float32))] if group.rank == group.size - 1 else []
    check(WholeState(group, mine).read("model/w"), number, 3)


def torch_distributed(group: Group, length: int) -> None:
    import torch
    import torch.distributed as dist

    from support.process_group import process_group_of

    def own(number: int = length) -> torch.Tensor:
        return torch.from_numpy(marked(number, group.rank + 1))

    def room(number: int = length) -> torch.Tensor:
        return torch.from_numpy(spoilt(number))

    part = length // group.size + 1
    with process_group_of(group):
        dist.broadcast(tensor := own(), 0)
        check(tensor, length, 1)
        dist.all_reduce(tensor := own())
        check(tensor, length, of_all(group))
        dist.reduce(tensor := own(), 0)
        if group.rank == 0:
            check(tensor, length, of_all(group))
        dist.all_gather_into_tensor(tensor := room(part * group.size), own(part))
        check(tensor[-part:], part, group.size)
        dist.reduce_scatter_tensor(tensor := room(part), torch.cat([own(part)] * group.size))
        check(tensor, part, of_all(group))
        sent = [length if (group.rank, rank) == (0, group.size - 1) else 0 for rank in range(group.size)]
        taken = [length if (rank, group.rank) == (0, group.size - 1) else 0 for rank in range(group.size)]
        dist.all_to_all_single(tensor := room(sum(taken)), own()[: sum(sent)], taken, sent)
        if sum(taken):
            check(tensor, length, 1)
        dist.scatter(tensor := room(), [own()] * group.size if group.rank == 0 else None)
        check(tensor, length, 1)
        del tensor
        dist.gather(own(), parts := [room() for _ in range(group.size)] if group.rank == 0 else None)
        for rank in range(group.size) if parts else ():
            check(parts[rank], length, rank + 1)
        del parts
        if group.rank == 1:
            dist.isend(own(), 0).wait()
        elif group.rank == 0 and group.size > 1:
            tensor = room()
            assert dist.recv(tensor) == 1  # from any rank
            check(tensor, length, 2)


def horovod(group: Group, length: int) -> None:
    import torch

    import hpctrain.compat.horovod as hvd

    def own(number: int = length) -> torch.Tensor:
        return torch.from_numpy(marked(number, group.rank + 1))

    hvd.init(comm=group)
    check(hvd.broadcast_(own(), 0), length, 1)
    check(hvd.allreduce_(own(), op=hvd.Sum), length, of_all(group))
    check(hvd.allgather(own(100 if group.rank else length))[:length], length, 1)
    splits = [length if (group.rank, rank) == (0, group.size - 1) else 0 for rank in range(group.size)]
    rows, counts = hvd.alltoall(own()[: sum(splits)], splits)
    if group.rank == group.size - 1:
        assert counts[0] == length
        check(rows, length, 1)
    del rows
    check(hvd.broadcast_object(None if group.rank else marked(length, 3)), length, 3)
    hvd.shutdown()


TRANSFERS = (broadcasts, messages, reductions, gathers, objects, windows, state, torch_distributed, horovod)

if __name__ == "__main__":
    world = hpctrain.init()
    for transfer in TRANSFERS:
        if transfer.__name__ in sys.argv[1:]:
            transfer(world, 2**31 + 24)
            print(f"rank {world.rank}: {transfer.__name__} are right over {world.comm.library}", flush=True)
