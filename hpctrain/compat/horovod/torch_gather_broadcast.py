"""allgather, broadcast and alltoall of tensors: collectives that copy numbers without arithmetic."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from math import prod

import numpy as np
import torch

from hpctrain.collectives import array_steps
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.compat.horovod.negotiation import Announcement, Operation
from hpctrain.compat.horovod.operations import all_gather_operation, broadcast_operation
from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.torch_allreduce import allreduce, copy_of, grouped_allreduce
from hpctrain.compat.horovod.torch_handles import (
    Handle,
    Tensors,
    describe,
    device_handle,
    device_of,
    host_array,
    new_tensor,
    refuse,
    synchronize,
    with_gradient,
    write_back,
)


def grouped_allgather_async(
    tensors: Tensors, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `grouped_allgather`, and return without waiting for its result.

    Args:
        tensors: a list of tensors. Only the lengths of their first axes may differ between ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns the new tensors.
    """
    name = process_set.membership.negotiation.names.full("allgather", name)
    description = ", ".join(describe(tensor, any_length=True) for tensor in tensors)
    copies = [copy_of(tensor) for tensor in tensors]
    if device_of(copies, process_set):
        return device_handle(process_set, Announcement(name, "allgather", description), copies, Group.all_gather)
    arrays = [host_array(copy) for copy in copies]

    def result(gathered: list[np.ndarray]) -> Tensors:
        return tuple(new_tensor(array, tensor) for array, tensor in zip(gathered, tensors, strict=True))

    return Handle(process_set, all_gather_operation(name, description, arrays), result)


def grouped_allgather(
    tensors: Tensors, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Tensors:
    """Concatenate each of several tensors with those of all other ranks, as `allgather` does.

    Gradients flow back: each rank gets the mean over the ranks for its own rows.

    Args:
        tensors: a list of tensors. Only the lengths of their first axes may differ between ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        The new tensors.
    """

    def compute(*tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(synchronize(grouped_allgather_async(tensors, name, process_set)))

    def gradient(*gradients: torch.Tensor) -> Tensors:
        lengths = torch.tensor([[tensor.shape[0] if tensor.dim() else 1 for tensor in tensors]], device="cpu")
        of_ranks = allgather(lengths, process_set=process_set)
        starts = of_ranks[: process_set.rank()].sum(0).tolist()
        means = grouped_allreduce(gradients, process_set=process_set)
        return [
            mean[start : start + length].reshape(tensor.shape)
            for mean, start, length, tensor in zip(means, starts, lengths[0].tolist(), tensors, strict=True)
        ]

    return tuple(with_gradient(compute, gradient, *tensors))


def allgather_async(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `allgather`, and return without waiting for its result.

    Args:
        tensor: the rows of this rank. Only the length of the first axis may differ between ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns the new tensor.
    """
    return grouped_allgather_async([tensor], name, process_set).then(lambda tensors: tensors[0])


def allgather(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> torch.Tensor:
    """Concatenate the tensors of all ranks along the first axis, in the order of the ranks.

    Gradients flow back: each rank gets the mean over the ranks for its own rows.

    Args:
        tensor: the rows of this rank. Only the length of the first axis may differ between ranks.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A new tensor.
    """
    return grouped_allgather([tensor], name, process_set)[0]


def broadcast_async_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start to overwrite the tensor of every rank with the tensor of one rank.

    Args:
        tensor: on `root_rank`, the numbers to send. On the other ranks, a tensor of the same shape and dtype.
        root_rank: the rank that sends, by its number in the whole job.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns `tensor`.
    """
    name = process_set.membership.negotiation.names.full("broadcast", name)
    if root_rank not in process_set.ranks:
        raise refuse(process_set, "broadcast", name, f"root_rank={root_rank} is not in {process_set}")
    if device_of([tensor], process_set):
        said = Announcement(name, "broadcast", f"{describe(tensor)}, root_rank={root_rank}")
        collective = partial(Group.broadcast, root=process_set.ranks.index(root_rank))
        return device_handle(process_set, said, [tensor], collective, in_place=True).then(lambda _: tensor)
    target = tensor.detach()
    array = host_array(target)

    def result(_: None) -> torch.Tensor:
        write_back(array, target)
        return tensor

    return Handle(process_set, broadcast_operation(name, describe(tensor), [array], root_rank, process_set), result)


def broadcast_async(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start to give every rank a copy of the tensor of one rank.

    Args:
        tensor: on `root_rank`, the numbers to send. On the other ranks, a tensor of the same shape and dtype.
        root_rank: the rank that sends, by its number in the whole job.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns a new tensor.
    """
    return broadcast_async_(copy_of(tensor), root_rank, name, process_set)


def broadcast_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> torch.Tensor:
    """Overwrite the tensor of every rank with the tensor of one rank.

    Args:
        tensor: on `root_rank`, the numbers to send. On the other ranks, a tensor of the same shape and dtype.
        root_rank: the rank that sends, by its number in the whole job.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        The same tensor.
    """
    done: torch.Tensor = synchronize(broadcast_async_(tensor, root_rank, name, process_set))
    return done


def broadcast(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> torch.Tensor:
    """Give every rank a copy of the tensor of one rank.

    Gradients flow back: `root_rank` gets the mean of the gradients of all ranks, and the other ranks get zeros.

    Args:
        tensor: on `root_rank`, the numbers to send. On the other ranks, a tensor of the same shape and dtype.
        root_rank: the rank that sends, by its number in the whole job.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A new tensor.
    """

    def compute(tensor: torch.Tensor) -> torch.Tensor:
        done: torch.Tensor = synchronize(broadcast_async(tensor, root_rank, name, process_set))
        return done

    def gradient(of_result: torch.Tensor) -> Tensors:
        mean = allreduce(of_result, process_set=process_set)
        return [mean if process_set.rank() == process_set.ranks.index(root_rank) else torch.zeros_like(mean)]

    result: torch.Tensor = with_gradient(compute, gradient, tensor)
    return result


def alltoall_async(
    tensor: torch.Tensor,
    splits: torch.Tensor | Sequence[int] | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start `alltoall`, and return without waiting for its result.

    Args:
        tensor: the rows to send. The first `splits[0]` rows go to the first rank of the set, and so on.
        splits: the number of rows for each rank. By default, each rank gets the same number.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns a pair: the received rows, and the number of rows from each
        rank.

    Raises ValueError on this rank if `splits` does not fit the tensor. The other ranks then raise HorovodInternalError.
    """
    name = process_set.membership.negotiation.names.full("alltoall", name)
    num_rows, *rest = tuple(tensor.shape) or (0,)
    num_ranks = process_set.membership.group.size
    if splits is None and num_rows % num_ranks:
        problem = f"{num_rows} rows cannot be divided evenly among {num_ranks} ranks: use splits"
        raise refuse(process_set, "alltoall", name, problem)
    sent = torch.as_tensor([num_rows // num_ranks] * num_ranks if splits is None else splits, device="cpu")
    if sent.is_floating_point() or sent.shape != (num_ranks,) or int(sent.min()) < 0 or int(sent.sum()) > num_rows:
        problem = f"splits={sent.tolist()} must be {num_ranks} whole numbers, at most {num_rows} together"
        raise refuse(process_set, "alltoall", name, problem)
    said = Announcement(name, "alltoall", describe(tensor, any_length=True))
    cuts = [slice(start, stop) for start, stop in pairwise([0, *sent.cumsum(0).tolist()])]
    lengths: list[int] = []  # of what has arrived from each rank

    def result(flat: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        counts = [length // max(prod(rest), 1) for length in lengths]
        received = torch.tensor(counts, dtype=torch.int32 if max(counts) < 2**31 else torch.int64, device="cpu")
        if isinstance(splits, torch.Tensor):
            received = received.to(splits.device, splits.dtype if received.dtype == torch.int32 else None)
        return flat.view(sum(counts), *rest).data, received  # autograd forbids changing a view in place

    def on_device(group: Group, rows: torch.Tensor) -> torch.Tensor:
        incoming = group.all_to_all([rows[cut] for cut in cuts])
        lengths.extend(map(len, incoming))
        return torch.cat(incoming)

    if device_of([tensor], process_set):
        return device_handle(process_set, said, [copy_of(tensor)], on_device).then(lambda flats: result(*flats))
    array = host_array(copy_of(tensor))
    outgoing = [array[cut] for cut in cuts]

    def steps(comm: Communicator) -> Steps[list[np.ndarray]]:
        return array_steps.all_to_all(comm, outgoing).steps

    def joined(incoming: list[np.ndarray]) -> torch.Tensor:
        lengths.extend(part.size for part in incoming)
        return new_tensor(np.concatenate(incoming), tensor)

    return Handle(process_set, Operation(said, steps), joined).then(result)


def alltoall(
    tensor: torch.Tensor,
    splits: torch.Tensor | Sequence[int] | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor | tuple[torch.Tensor, torch.Tensor]:
    """Send some rows of a tensor to each rank, and receive rows from each rank.

    Gradients flow back to the ranks that the rows came from.

    Args:
        tensor: the rows to send. The first `splits[0]` rows go to the first rank of the set, and so on.
        splits: the number of rows for each rank. By default, each rank gets the same number.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        The rows that this rank has received, in the order of the ranks. With `splits`, a pair: these rows, and the
        number of rows from each rank.

    Raises ValueError on this rank if `splits` does not fit the tensor. The other ranks then raise HorovodInternalError.
    """
    counts: list[torch.Tensor] = []

    def compute(tensor: torch.Tensor) -> torch.Tensor:
        rows, received = synchronize(alltoall_async(tensor, splits, name, process_set))
        counts.append(received)
        return rows  # type: ignore[no-any-return]

    def gradient(of_rows: torch.Tensor) -> Tensors:
        back = alltoall(of_rows, counts[0], process_set=process_set)[0]
        unsent = tensor.new_zeros((tensor.shape[0] - back.shape[0], *tensor.shape[1:]))
        return [torch.cat([back, unsent])]

    rows: torch.Tensor = with_gradient(compute, gradient, tensor)
    return rows if splits is None else (rows, counts[0])
