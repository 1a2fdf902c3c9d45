"""Complete matrices for a torch optimizer that only gets parts of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import compress

import torch

from hpctrain.parallel.adapters.torch_parameters import ParameterPlace
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Bucket
from hpctrain.parallel.whole_matrices import MatrixPlace, WholeMatrices


def connect_matrices(
    optimizer: torch.optim.Optimizer,
    pieces: Sequence[Sequence[torch.Tensor]],
    plan: Plan,
    names: Sequence[str],
    places: Sequence[ParameterPlace],
    buckets: Sequence[Bucket],
    have_gradients: Callable[[Iterable[torch.Tensor]], list[bool]],
) -> None:
    """Give an optimizer that needs complete matrices access to them. All ranks.

    `pieces`: for each parameter, the tensors passed to the optimizer; `have_gradients`: see `PieceStep`.
    """
    if not hasattr(optimizer, "over_matrices"):
        return
    wanted = {its for group in optimizer.param_groups if group["of_matrices"] for its in group["params"]}
    found = {name: number for number, name in enumerate(names) if places[number].parameter in wanted}
    in_buckets = {}
    for name, number in found.items():
        place = places[number]
        weights = buckets[place.bucket].weights
        shape = tuple(place.parameter.shape)
        in_buckets[name] = MatrixPlace(shape, place.start, len(weights), weights.element_size())
    if not found:
        return
    like = buckets[places[min(found.values())].bucket].weights.new_empty(0)
    like = like.float() if like.itemsize == 2 else like  # the optimizer updates master weights with more bits
    optimizer.over_matrices = TorchMatrices(
        WholeMatrices(plan, in_buckets, like),
        {name: places[number].parameter for name, number in found.items()},
        {piece: name for name, number in found.items() for piece in pieces[number]},
        have_gradients,
        like,
    )


def disconnect_matrices(optimizer: torch.optim.Optimizer) -> None:
    """Let the optimizer compute alone again, with the method of its class."""
    vars(optimizer).pop("over_matrices", None)


class TorchMatrices:
    """Takes the place of `over_matrices` of `optim.torch_muon.Muon`."""

    def __init__(
        self,
        matrices: WholeMatrices,
        parameters: Mapping[str, torch.Tensor],
        pieces: Mapping[torch.Tensor, str],
        have_gradients: Callable[[Iterable[torch.Tensor]], list[bool]],
        like: torch.Tensor,
    ) -> None:
        """`parameters`: the matrices by name; `pieces`: the 1-D part or the whole of each, as the optimizer gets it."""
        self._matrices = matrices
        self._parameters = parameters
        self._pieces = pieces
        self._have_gradients = have_gradients
        self._nothing = like.new_empty(0)

    def __call__(
        self,
        function: Callable[[torch.Tensor], torch.Tensor],
        parameters: Sequence[torch.Tensor],
        tensors: Sequence[torch.Tensor],
    ) -> Sequence[torch.Tensor]:
        """All ranks must call, including those without any part."""
        updated = compress(self._parameters, self._have_gradients(self._parameters.values()))
        own: dict[str, list[torch.Tensor]] = {name: [self._nothing] for name in updated}
        names = [self._pieces[its] for its in parameters]
        for name, tensor in zip(names, tensors, strict=True):
            own[name].append(tensor.reshape(-1))
        found = self._matrices(function, {name: torch.cat(its) for name, its in own.items()})
        cut = {name: iter(found[name].split([len(its) for its in own[name]][1:])) for name in own}
        return [next(cut[name]).view_as(tensor) for name, tensor in zip(names, tensors, strict=True)]
