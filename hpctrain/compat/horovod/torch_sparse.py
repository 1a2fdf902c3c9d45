"""allreduce of sparse tensors: ranks gather the elements of all ranks."""

from __future__ import annotations

import torch

from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set
from hpctrain.compat.horovod.reduce_op import ReduceOp
from hpctrain.compat.horovod.torch_gather_broadcast import grouped_allgather_async
from hpctrain.compat.horovod.torch_handles import Handle


def sparse_allreduce_async(
    tensor: torch.Tensor, name: str, op: ReduceOp, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start to combine a sparse tensor over all ranks.

    Args:
        tensor: a sparse tensor with the same shape on all ranks. Ranks may store different elements, and different
            numbers of elements.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        op: Sum or Average. Another operation raises ValueError.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A handle for `poll` and `synchronize`, which returns a new sparse tensor.
    """
    if not op.is_sum:
        raise ValueError(f"sparse tensors cannot be reduced with op={op.name}: use Sum or Average, or sparse_as_dense")
    own = tensor.detach().coalesce()

    def result(gathered: list[torch.Tensor]) -> torch.Tensor:
        indices, values = gathered
        if op is ReduceOp.Average:
            values = values / len(process_set.ranks)
        return torch.sparse_coo_tensor(indices.t(), values, tensor.shape, check_invariants=False).coalesce()

    return grouped_allgather_async([own.indices().t(), own.values()], name, process_set).then(result)
