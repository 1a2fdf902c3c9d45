"""Copies initial state from one rank to all: parameters, optimizer state, any object."""

from __future__ import annotations

import io
import pickle
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

import torch

from hpctrain.compat.horovod.process_sets import ProcessSet, global_process_set, rank
from hpctrain.compat.horovod.torch_gather_broadcast import allgather, broadcast_async_
from hpctrain.compat.horovod.torch_handles import refuse, synchronize

T = TypeVar("T")

Parameters = Mapping[str, torch.Tensor] | Iterable[torch.Tensor | tuple[str, torch.Tensor]]


def broadcast_parameters(params: Parameters, root_rank: int = 0, process_set: ProcessSet = global_process_set) -> None:
    """Copy the weights of one rank to all other ranks, in place.

    Args:
        params: a model's `state_dict()`, `named_parameters()` or `parameters()`. Anything else raises ValueError.
        root_rank: the rank that sends, by its number in the whole job.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.
    """
    if isinstance(params, (str, torch.Tensor)) or not isinstance(params, Iterable):
        raise ValueError(f"broadcast_parameters: give model.state_dict() or model.parameters(), not {type(params)}")
    pairs = (
        sorted(params.items())
        if isinstance(params, Mapping)
        else [p if isinstance(p, tuple) else (None, p) for p in params]
    )
    handles = [
        broadcast_async_(tensor, root_rank, name and f"broadcast.{name}", process_set)
        for name, tensor in pairs
        if isinstance(tensor, torch.Tensor)
    ]
    for handle in handles:
        synchronize(handle)


def broadcast_optimizer_state(optimizer: torch.optim.Optimizer, root_rank: int, model: Any = None) -> None:
    """Copy the optimizer state of one rank to all other ranks, with options such as the learning rate.

    All ranks must call this. If `root_rank` has no state yet, trained parameters without a gradient get a gradient of
    zeros, as in Horovod. The parameters of SparseAdam get none, because SparseAdam refuses such a gradient.

    Args:
        optimizer: a torch optimizer. On the ranks that receive, its state may be empty.
        root_rank: the rank that sends, by its number in the whole job.
        model: is not used.
    """
    state = broadcast_object(optimizer.state_dict(), root_rank, "optimizer_state")
    if rank() != root_rank:
        optimizer.load_state_dict(state)
    if not state["state"] and not isinstance(optimizer, torch.optim.SparseAdam):
        for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
            if parameter.requires_grad and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)


def broadcast_object(
    obj: T, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = global_process_set
) -> T:
    """Send a Python object from one rank to all ranks.

    Args:
        obj: on `root_rank`, an object that can be pickled, which a lambda cannot. The other ranks may pass None.
        root_rank: the rank that sends, by its number in the whole job.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        The object of `root_rank`.
    """
    name = name or "broadcast_object"
    words = _pickled(obj, name, process_set) if rank() == root_rank else memoryview(b"")
    joined = _joined(words, name, process_set)
    return obj if rank() == root_rank else pickle.loads(joined)


def allgather_object(obj: T, name: str | None = None, process_set: ProcessSet = global_process_set) -> list[T]:
    """Collect a Python object from each rank, on all ranks.

    Args:
        obj: an object that can be pickled.
        name: identifies the operation on all ranks, which may then submit their operations in any order.
        process_set: the ranks that take part, and that must all call this. Default: all ranks.

    Returns:
        A list of the objects, in the order of the ranks.
    """
    name = name or "allgather_object"
    stream = io.BytesIO(_joined(_pickled(obj, name, process_set), name, process_set))
    return [pickle.load(stream) for _ in process_set.ranks]


class _Pickler(pickle.Pickler):
    """Tensors on a GPU arrive on that of the receiver; torch would put them on the sender's."""

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, torch.Tensor) and obj.is_cuda and not isinstance(obj, torch.nn.Parameter):
            return _on_own_gpu, (obj.detach().cpu(), obj.requires_grad)
        return NotImplemented  # a Parameter then comes again, as a tensor


def _on_own_gpu(tensor: torch.Tensor, requires_grad: bool) -> torch.Tensor:
    device = global_process_set.membership.negotiation.gpu or "cuda"
    return tensor.to(device).requires_grad_(requires_grad)


def _pickled(obj: Any, name: str, process_set: ProcessSet) -> memoryview:
    """Raises ValueError if that is not possible, and then HorovodInternalError on the other ranks."""
    try:
        _Pickler(stream := io.BytesIO(), pickle.HIGHEST_PROTOCOL).dump(obj)  # this protocol copies no array
        return stream.getbuffer()
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        name = process_set.membership.negotiation.names.full("allgather", name)
        raise refuse(process_set, "allgather", name, str(error)) from error


def _joined(words: memoryview, name: str, process_set: ProcessSet) -> memoryview:
    own = torch.frombuffer(words, dtype=torch.uint8) if words else torch.empty(0, dtype=torch.uint8, device="cpu")
    return allgather(own, name, process_set).numpy().data
