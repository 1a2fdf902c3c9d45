"""Horovod's collectives on NumPy arrays, to which the tensors of torch and TensorFlow are converted.

A function `..._operation` returns what a rank submits, with a full `name` and the `description` of what must be the
same on all ranks. The others also wait for the result.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.collectives import array_steps
from hpctrain.collectives.broadcast import broadcast_steps
from hpctrain.collectives.messages import sendable
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.compat.horovod.negotiation import Announcement, Operation
from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.reduce_op import Reduction

Arrays = Sequence[np.ndarray]


def all_reduce_operation(name: str, description: str, arrays: Arrays, reduction: Reduction) -> Operation:
    """The operation that combines arrays of all ranks in place."""

    def steps(comm: Communicator) -> Steps[None]:
        return reduction.steps(comm, arrays)

    summands = [(array.dtype.str, array.size) for array in arrays] if reduction.op.is_sum else []
    said = Announcement(name, "allreduce", f"{description}, {reduction}", summands, reduction.scaling)
    return Operation(said, steps, arrays)


def all_gather_operation(name: str, description: str, arrays: Arrays) -> Operation:
    """The operation that returns, for each array, those of all ranks, joined along the first axis of any length."""

    def steps(comm: Communicator) -> Steps[list[np.ndarray]]:
        gathered = []
        for array in arrays:
            gathered.append((yield from array_steps.all_gather(comm, array).steps))
        return gathered

    return Operation(Announcement(name, "allgather", description), steps)


def broadcast_operation(
    name: str, description: str, arrays: Arrays, root_rank: int, process_set: ProcessSet
) -> Operation:
    """The operation that copies each array of `root_rank`, a rank of the job, to all ranks of the set."""

    def steps(comm: Communicator) -> Steps[None]:
        for array in arrays:
            yield from broadcast_steps(comm, sendable(array), process_set.ranks.index(root_rank))

    return Operation(Announcement(name, "broadcast", f"{description}, root_rank={root_rank}"), steps)


def all_reduce(arrays: Arrays, reduction: Reduction, name: str | None, process_set: ProcessSet) -> None:
    """Combine each array over the ranks, in place. Ranks may call this for several names in any order.

    Raises HorovodInternalError, on all ranks, if shapes, dtypes or operations differ.
    """
    negotiation = process_set.membership.negotiation
    negotiation.run(
        all_reduce_operation(negotiation.names.full("allreduce", name), _describe(arrays), arrays, reduction)
    )


def all_gather(arrays: Arrays, name: str | None, process_set: ProcessSet) -> list[np.ndarray]:
    """The result of `all_gather_operation`."""
    negotiation = process_set.membership.negotiation
    name = negotiation.names.full("allgather", name)
    gathered: list[np.ndarray] = negotiation.run(all_gather_operation(name, _describe(arrays, any_length=True), arrays))
    return gathered


def broadcast(arrays: Arrays, root_rank: int, name: str | None, process_set: ProcessSet) -> None:
    """Run `broadcast_operation`. Raises ValueError if `root_rank` is not in the set."""
    if root_rank not in process_set.ranks:
        raise ValueError(f"broadcast: root_rank={root_rank} is not in {process_set}")
    negotiation = process_set.membership.negotiation
    name = negotiation.names.full("broadcast", name)
    negotiation.run(broadcast_operation(name, _describe(arrays), arrays, root_rank, process_set))


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Wait until all ranks of the process set have called this function.

    Args:
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
    """
    negotiation = process_set.membership.negotiation
    negotiation.meet(negotiation.names.full("barrier", None))


def join(device: int = -1) -> int:
    """Declare that this rank has no more batches, and wait until all ranks have declared that.

    While this rank waits, it contributes zeros to each allreduce of the other ranks that is a sum or an average. An
    average is still divided by the number of all ranks. Other collectives fail on the ranks that call them.

    Args:
        device: the GPU for those zeros, if this rank has not yet submitted a tensor on a GPU.

    Returns:
        The rank that was the last to call `join`.
    """
    negotiation = global_process_set.membership.negotiation
    negotiation.gpu_of_join = device
    last: int = negotiation.run(Operation(Announcement("join", "join")))
    negotiation.names.restart()
    return last


def _describe(arrays: Arrays, any_length: bool = False) -> str:
    """The properties that must be the same on all ranks, without the length of first axes if that may differ."""
    shapes = (["any", *array.shape[1:]] if any_length and array.ndim else array.shape for array in arrays)
    return ", ".join(
        f"{array.dtype} ({', '.join(map(str, shape))})" for array, shape in zip(arrays, shapes, strict=True)
    )
