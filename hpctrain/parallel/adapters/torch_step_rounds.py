"""A step of master weights in several rounds, so that only a few 16-bit gradients have a float32 copy at a time.

torch's optimizers need gradients with the dtype of the weights. Copies of all would take 4 more bytes for each weight.
On a GPU the rounds also use the memory that the activations have left, so that one round is often enough.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence

import torch

from hpctrain.parallel.adapters.torch_fused_step import FusedStep
from hpctrain.parallel.adapters.torch_parameters import OwnedPart, ParameterPiece, ParameterPlace
from hpctrain.parallel.wide_gradients import WideGradients

NUM_ROUNDS = 32
"""A round may have this fraction of the weights, or one bucket. Each costs the host a call of the optimizer."""

_BYTES_OF_WEIGHT = 12  # in a round: its float32 gradient, and two temporaries of an optimizer that is not fused


def cut_rounds(lengths: Sequence[int], most: float) -> list[list[int]]:
    """Return the numbers of the buckets of each round, from the number of weights that this rank updates in each.

    A round has one bucket, or at `most` so many weights.
    """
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
        parts: Sequence[OwnedPart],
        bucket_bytes: int,
        fused: FusedStep,
    ) -> None:
        self._optimizer = optimizer
        self._lengths = [len(part.weights) for part in parts]
        self._round_length = max(sum(self._lengths) / NUM_ROUNDS, bucket_bytes / 2)
        self._devices = {part.weights.device for part in parts}
        self._fused = fused
        self._pieces: dict[int, list[ParameterPiece]] = {}
        for place, of_parameter in zip(places, pieces, strict=True):
            self._pieces.setdefault(place.bucket, []).extend(of_parameter)

    def run(self, gradients: WideGradients, *, has_state: bool) -> None:
        """Update all pieces. The optimizer is left without any, so the step that it has begun only runs its hooks."""
        groups = self._optimizer.param_groups
        group_of = {id(weights): group for group in groups for weights in group["params"]}
        # torch marks the wrapper that runs the hooks, which must see one step.
        step = inspect.unwrap(type(self._optimizer).step, stop=lambda function: not hasattr(function, "hooked"))
        self._take_pieces()
        for buckets in cut_rounds(self._lengths, self._most_weights(has_state=has_state)):
            for bucket in buckets:
                gradient = gradients.temporary(bucket)
                for piece in self._pieces[bucket]:
                    if id(piece.weights) in group_of:
                        piece.weights.grad = gradient[piece.start : piece.stop]
                        group_of[id(piece.weights)]["params"].append(piece.weights)
                del gradient
            self._fused.begin()
            step(self._optimizer)
            self._fused.end()
            self._take_pieces()

    def _most_weights(self, *, has_state: bool) -> float:
        """Of a round. More fit if a GPU has had more memory in use than now: the update then raises no peak.

        `has_state`: whether the optimizer has allocated its state already, which would need that memory too.
        """
        is_on_gpu = all(its.type == "cuda" for its in self._devices)
        if not (is_on_gpu and has_state) or sum(self._lengths) <= self._round_length:
            return self._round_length
        spare = min(torch.cuda.max_memory_allocated(its) - torch.cuda.memory_allocated(its) for its in self._devices)
        return max(self._round_length, spare / _BYTES_OF_WEIGHT)

    def _take_pieces(self) -> None:
        for group in self._optimizer.param_groups:
            for weights in group["params"]:
                weights.grad = None
            group["params"] = []
