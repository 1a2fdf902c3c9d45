"""`CustomPieceStep`: steps on pieces of the weights, for an optimizer that is known only by a trial."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from hpctrain.parallel.adapters.torch_hidden_state import WholeOptimizerState, visible
from hpctrain.parallel.adapters.torch_parameters import NUMBERS, Name, ParameterPiece
from hpctrain.parallel.adapters.torch_piece_step import PieceStep
from hpctrain.parallel.adapters.torch_whole_step import StateSlice


class CustomPieceStep(PieceStep):
    """Its state is not moved to flat arrays, because any step may add or replace tensors, or count in Python numbers.

    So ranks never share the memory of this state.
    """

    def take_assigned(self) -> None:
        """Afterwards the pieces are views of the buckets again."""
        for place, pieces in zip(self._places, self.pieces, strict=True):
            for piece in pieces:
                in_bucket = self._parts[place.bucket].weights[piece.start : piece.stop]
                if piece.weights.data_ptr() != in_bucket.data_ptr():
                    piece.weights.data = in_bucket.copy_(piece.weights.detach())
        self._addresses = []  # it may have assigned gradients too

    def _situation_of(self, groups: Sequence[Mapping[str, Any]]) -> object:
        return None

    def _keep_new(self, raised: bool) -> bool:
        return True

    def _lay(
        self, likes: Mapping[Name, torch.Tensor], value_of: Callable[[int, str, ParameterPiece], torch.Tensor]
    ) -> None:
        for (index, kind), like in likes.items():
            for piece in self.pieces[index]:
                self._piece_state[piece.weights][kind] = value_of(index, kind, piece).to(like, copy=True)

    def _entries(self) -> Iterator[tuple[Name, int, Any]]:
        """Yield the name, the first element and the value of each state of each piece."""
        for index, pieces in enumerate(self.pieces):
            for piece in pieces:
                for kind, value in self._piece_state[piece.weights].items():
                    yield (index, kind), piece.elements[0].start, value

    def state(self) -> Iterator[StateSlice]:
        """The tensors of this rank's pieces; a count comes from the rank with the first element."""
        if self.is_foreign_anywhere():
            self.take_over()
        for (index, kind), start, value in self._entries():
            if torch.is_tensor(value) and kind not in NUMBERS:
                yield (index, kind), self._places[index].shape, start, value
            elif torch.is_tensor(value) and start == 0:
                yield (index, kind), (), 0, value

    def python_state(self) -> dict[Name, Any]:
        """The state of this rank's pieces that is no tensor."""
        return {name: value for name, _, value in self._entries() if not torch.is_tensor(value)}

    def take_over(self) -> None:
        """Each piece gets the Python numbers of its parameter."""
        states = [visible(self._optimizer.state.get(place.parameter, {})) for place in self._places]
        super().take_over()
        for state, pieces in zip(states, self.pieces, strict=True):
            for piece in pieces:
                self._piece_state[piece.weights] |= {kind: x for kind, x in state.items() if not torch.is_tensor(x)}
        self._show_hidden()

    def _before_state_dict(self, optimizer: torch.optim.Optimizer) -> None:
        super()._before_state_dict(optimizer)
        if self._group is None or isinstance(optimizer.state, WholeOptimizerState):
            return
        for of_rank in self._group.comm.gather_objects(self.python_state()):
            for (index, kind), value in of_rank.items():
                self._optimizer.state[self._places[index].parameter][kind] = value
