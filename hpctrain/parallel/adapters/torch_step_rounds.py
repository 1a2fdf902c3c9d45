"""A step of master weights in several rounds, so that only a few 16-bit gradients have a float32 copy at a time.

torch's optimizers need gradients with the dtype of the weights. Copies of all would take 4 more bytes for each weight.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence

import torch

from hpctrain.parallel.adapters.torch_fused_step import FusedStep
from hpctrain.parallel.adapters.torch_parameters import ParameterPiece, ParameterPlace
from hpctrain.parallel.wide_gradients import WideGradients

NUM_ROUNDS = 32
"""A round has about this fraction of the weights, or one bucket. Each costs the host a call of the optimizer."""


def cut_rounds(lengths: Sequence[int], bucket_bytes: int) -> list[list[int]]:
    """Return the numbers of the buckets of each round, from the number of weights that this rank updates in each."""
    most = max(sum(lengths) / NUM_ROUNDS, bucket_bytes / 2)
    rounds: list[list[int]] = []
    room = 0.0
    for bucket, length in enumerate(lengths):
        if length > room or not rounds:
            rounds.append([])
            room = most
        rounds[-1].append(bucket)
        room -= length
    return rounds


class StepRounds:
    """Makes the updates of an optimizer that treats each weight separately, while `PieceStep` has given it pieces."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        places: Sequence[ParameterPlace],
        pieces: Sequence[Sequence[ParameterPiece]],
        rounds: Sequence[Sequence[int]],
        fused: FusedStep,
    ) -> None:
        self._optimizer = optimizer
        self._rounds = rounds
        self._fused = fused
        self._pieces: dict[int, list[ParameterPiece]] = {}
        for place, of_parameter in zip(places, pieces, strict=True):
            self._pieces.setdefault(place.bucket, []).extend(of_parameter)

    def run(self, gradients: WideGradients) -> None:
        """Update all pieces. The optimizer is left without any, so the step that it has begun only runs its hooks."""
        groups = self._optimizer.param_groups
        group_of = {weights: group for group in groups for weights in group["params"]}
        # torch marks the wrapper that runs the hooks, which must see one step.
        step = inspect.unwrap(type(self._optimizer).step, stop=lambda function: not hasattr(function, "hooked"))
        self._take_pieces()
        for buckets in self._rounds:
            for bucket in buckets:
                gradient = gradients.temporary(bucket)
                for piece in self._pieces[bucket]:
                    if piece.weights in group_of:
                        piece.weights.grad = gradient[piece.start : piece.stop]
                        group_of[piece.weights]["params"].append(piece.weights)
                del gradient
            self._fused.begin()
            step(self._optimizer)
            self._fused.end()
            self._take_pieces()

    def _take_pieces(self) -> None:
        for group in self._optimizer.param_groups:
            for weights in group["params"]:
                weights.grad = None
            group["params"] = []
