"""`predict` for torch modules: their whole outputs, on any mesh."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from numbers import Number
from typing import Any

import torch

from hpctrain.arrays.nest import map_arrays
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.model_parallel.forward_backward.torch_forward_backward import run_passes
from hpctrain.parallel.adapters.torch_sync_batch_norm import without_samples
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

_Piece = tuple[list[int], Any]
"""The numbers of some samples, and their outputs."""


@torch.no_grad()
def torch_predict(model: torch.nn.Module, inputs: Any) -> Any:
    """See `hpctrain.predict`."""
    synchronizer = synchronizer_of(model, "predict()")
    axes, device = synchronizer.plan.axes, next(model.parameters()).device
    num_samples = max((len(tensor) for tensor in tensors_in(inputs) if tensor.dim()), default=0)
    pieces: list[_Piece] = []

    def keep(outputs: Any, numbers: torch.Tensor) -> torch.Tensor:
        if len(numbers):
            pieces.append((numbers.tolist(), each_tensor(outputs, lambda x: with_all_classes(x, axes["tensor"]))))
        return torch.zeros(())

    if not num_samples:  # only a pass shows the shapes of the outputs
        inputs = each_tensor(inputs, lambda x: x.new_zeros((2, *x.shape[1:])) if x.dim() else x)
    numbers = torch.arange(num_samples or 2)
    with nullcontext() if num_samples else without_samples(model):
        run_passes(synchronizer, model, keep, inputs, numbers, is_loss=False)
    if axes["domain"].size * axes["pipeline"].size == 1 and num_samples:
        return pieces[0][1]
    for axis in ("domain", "pipeline"):
        pieces = _gather(axes[axis], pieces, device)
    return _join(sorted(pieces, key=lambda piece: piece[0]), is_empty=not num_samples)


def with_all_classes(output: torch.Tensor, group: Group) -> torch.Tensor:
    """Gather logits whose classes are split among the ranks of `group`, which all call this."""
    if type(output) is torch.Tensor:
        return output
    from hpctrain.model_parallel.tensor.torch_split_classes import SplitLogits

    if not isinstance(output, SplitLogits):
        return output
    classes_first: torch.Tensor = group.all_gather(output.plain().movedim(-1, 0).contiguous())
    return classes_first.movedim(0, -1).contiguous()


def _gather(group: Group, pieces: Sequence[_Piece], device: torch.device) -> list[_Piece]:
    """The pieces of all ranks of the group, which all call this."""
    shapes = map_arrays(pieces, _without_values, lambda value: not isinstance(value, (tuple, list, Mapping)))
    gathered: list[_Piece] = []
    for rank, of_rank in enumerate(group.comm.gather_objects(shapes)):
        own = tensors_in(pieces)

        def receive(like: torch.Tensor, rank: int = rank, own: Any = own) -> torch.Tensor:
            values = next(own).contiguous() if rank == group.rank else torch.empty_like(like, device=device)
            group.broadcast(values.view(-1).view(torch.uint8), rank)
            return values

        gathered += each_tensor(of_rank, receive)
    return gathered


def _without_values(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return torch.empty(value.shape, dtype=value.dtype, device="meta")
    return value if isinstance(value, (Number, str)) else None


def _join(pieces: Sequence[_Piece], *, is_empty: bool) -> Any:
    """The outputs of all samples, or of none."""
    lengths = [len(numbers) for numbers, _ in pieces]
    joined = []
    for parts in zip(*(tensors_in(outputs) for _, outputs in pieces), strict=True):
        dim = _dim_of_samples(parts, lengths)
        joined.append(parts[0].narrow(dim, 0, 0) if is_empty else torch.cat(parts, dim))
    if not joined:
        raise ModelError("predict() needs a model that returns tensors, or a tuple, list or dict of them")
    left = iter(joined)
    return each_tensor(pieces[0][1], lambda _: next(left))


def _dim_of_samples(parts: Sequence[torch.Tensor], lengths: Sequence[int]) -> int:
    """The first or second one, or the first with the same number of positions for each sample."""
    shapes = [(part.shape, length) for part, length in zip(parts, lengths, strict=True)]
    for dim in (0, 1):
        if all(shape[dim : dim + 1] == (length,) for shape, length in shapes):
            return dim
    positions = {shape[0] / length if shape else 0.5 for shape, length in shapes}
    if len(positions) == 1 and positions.pop().is_integer():
        return 0
    raise ModelError(
        f"predict() joins the outputs of micro-batches, but the model returned one of shape {tuple(parts[0].shape)} "
        f"for {lengths[0]} samples: return tensors with the samples on the first axis, and compute means afterwards"
    )
