"""Lets a torch optimizer update only the weights that this rank owns, while it appears to update all.

During `optimizer.step()` its parameters are replaced by pieces of the flat buckets, or of float32 master weights if the
model uses 16 bits. Its state is stored in one flat array for each bucket:

- in shared memory of a node, or on a rank that owns everything: `state_dict()` is then complete on every such rank,
  without communication;
- sharded, with only the own part: outside of a step the optimizer then has a `HiddenState` for each parameter.
  `state_dict()` gathers the state on every rank, so all must call it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, compress
from typing import Any, Protocol

import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.arrays.freed_memory import give_back_freed_memory
from hpctrain.collectives.group import Group
from hpctrain.errors import CommunicationError
from hpctrain.layout.blocks import merged
from hpctrain.parallel.adapters.torch_hidden_state import HiddenState, WholeOptimizerState, visible
from hpctrain.parallel.adapters.torch_movable_views import MovableViews, in_own_storage
from hpctrain.parallel.adapters.torch_parameters import (
    NUMBERS,
    Name,
    OwnedPart,
    ParameterPiece,
    ParameterPlace,
    from_host,
    options_of,
    read_into,
    take_over_changes,
)
from hpctrain.parallel.adapters.torch_whole_step import StateSlice, like_state, shown_by
from hpctrain.parallel.memory import StateMemory
from hpctrain.parallel.state import Segment, StateSource, WholeState, read_elements
from hpctrain.torch_support.torch_part import plain

Found = Mapping[Name, str]
"""The names of the arrays of an optimizer's state in a checkpoint."""
_Key = tuple[int, str, torch.dtype]  # of a flat array of state: its bucket, or -1 for single numbers, and its kind


def find_state(source: StateSource, names: Sequence[str]) -> Found:
    """The optimizer state of the parameters with these names."""
    index = {name: number for number, name in enumerate(names)}
    found = {}
    for name in source.arrays:
        section, _, its = name.partition("/")
        parameter, _, kind = its.rpartition("/")
        if section == "optimizer" and parameter in index:
            found[index[parameter], kind] = name
    return found


def state_segment(
    name: str, shape: tuple[int, ...], start: int, values: torch.Tensor, place: ParameterPlace
) -> Segment:
    """A result of `OptimizerStep.state` for the parameter at `place`."""
    return Segment(name, shape, start, values, order=() if values.shape == shape else place.order)


class OptimizerStep(Protocol):
    """Connects the parameters of the model with those that the optimizer updates.

    Attributes:
        is_repeated: after `begin`, whether the optimizer has the same tensors and state as in the last step.
    """

    is_repeated: bool

    def is_foreign(self) -> bool:
        """Whether the optimizer's state was changed from outside, for example by load_state_dict()."""

    def begin(self, gradients: Sequence[torch.Tensor], state_changed: bool) -> None:
        """Called just before a step of the optimizer, on all ranks.

        Args:
            gradients: for each bucket, the part that this rank updates, 1-D, with the dtype of the update.
            state_changed: `is_foreign` on any rank.
        """

    def begin_without_gradients(self) -> None:
        """Same as `begin`, before another method of the optimizer changes weights."""

    def take_assigned(self) -> None:
        """Copy weights into the buckets that the optimizer has assigned, as in `p.data = p.data - update`."""

    def end(self, raised: bool) -> None:
        """Called just after the step, also if it `raised` an exception."""

    def state(self) -> Iterator[StateSlice]:
        """The part of the state that is on this rank. All ranks.

        Each tensor has the dtype that the optimizer uses. It is whole, or 1-D with elements in the order of the bucket.
        """

    def load(self, source: StateSource, found: Found) -> None:
        """Set the state to the values in `source`. All ranks."""


class PieceStep:
    """Implements `OptimizerStep`: replaces parameters by pieces during each step of `optimizer`."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        places: Sequence[ParameterPlace],
        pieces: Sequence[Sequence[ParameterPiece]],
        parts: Sequence[OwnedPart],
        weights: Sequence[torch.Tensor | None],
        have_gradients: Callable[[Iterable[torch.Tensor]], list[bool]],
        memory: StateMemory,
        group: Group | None,
        *,
        is_hidden: bool = False,
    ) -> None:
        """Args:
        optimizer: whose steps these are.
        places: of all trained parameters.
        pieces: of each parameter, in `parts`.
        parts: for each bucket, the part that this rank updates.
        weights: for each bucket, 1-D, the weights that the model uses; None if they are gathered for each use.
        have_gradients: returns for each parameter whether any rank has a gradient in this step.
        memory: where the state is stored.
        group: the ranks that together have the state, each a part; None if some rank has all of it.
        is_hidden: whether the loop must not use the state on this rank, and sees an empty `HiddenState` instead.
        """
        self._optimizer = optimizer
        self._places = places
        self._parts = parts
        self._copies = [
            (part, its) for part, its in zip(parts, weights, strict=True) if part.is_apart and its is not None
        ]
        self._have_gradients = have_gradients
        self._memory = memory
        self._num_edits = memory.views.num_edits
        self._group, self._is_hidden = group, is_hidden
        self.is_sharded = group is not None
        self._index: dict[torch.Tensor, int] = {place.parameter: index for index, place in enumerate(places)}
        self.pieces = pieces
        self._pieces_by_id = {id(place.parameter): own for place, own in zip(places, pieces, strict=True)}
        self._piece_state: defaultdict[torch.Tensor, dict[str, Any]] = defaultdict(dict)
        self._flat: dict[_Key, torch.Tensor] = {}  # kept also while unused
        self._kept: set[Name] = set()  # states stored there
        self._shown: dict[Name, torch.Tensor] = {}  # states shown in the optimizer outside of steps
        self._movable = MovableViews()
        self._hidden: dict[torch.Tensor, dict[str, Any]] = {}  # what is shown if not all of the state is here
        self._known: set[object] = set()  # situations in which the resulting state is known
        self._updated: list[list[int]] = []  # in the last step, the ids of the updated parameters of each group
        self._given: list[list[torch.Tensor]] = []  # their pieces
        self._is_settled = False  # whether that step has found all its state, and left it in place
        self.is_repeated = False
        self._addresses = [0] * len(parts)  # addresses of the pieces' gradients
        self._handles: list[RemovableHandle] = []
        if group is not None:
            self._handles.append(optimizer.register_state_dict_pre_hook(self._before_state_dict))
            self._handles.append(optimizer.register_state_dict_post_hook(self._after_state_dict))
        if is_hidden:
            self._handles.append(optimizer.register_load_state_dict_pre_hook(_without_hidden))

    def is_foreign(self) -> bool:
        """Whether the optimizer's state was changed from outside, for example by load_state_dict()."""
        # Hashing a tensor is a call of Python.
        by_id = {id(parameter): values for parameter, values in self._optimizer.state.items()}
        states = [by_id.get(id(place.parameter), {}) for place in self._places]
        try:
            if sum(map(dict.__len__, states)) != len(self._shown):
                return True
        except TypeError:  # as after `state[parameter] = 0`
            return True
        replaced = [hidden for parameter, hidden in self._hidden.items() if by_id.get(id(parameter)) is not hidden]
        changed = [kind for (index, kind), value in self._shown.items() if states[index].get(kind) is not value]
        return bool(replaced or changed)

    def begin(self, gradients: Sequence[torch.Tensor], state_changed: bool) -> None:
        """Replace the optimizer's parameters by the pieces of those with a gradient, including changes that the loop
        made to copies. Without `gradients`, `StepRounds` gives them.
        """
        if gradients and [gradient.data_ptr() for gradient in gradients] != self._addresses:
            self._give_gradients(gradients)
        self._swap_in(self._have_gradients, state_changed)

    def begin_without_gradients(self) -> None:
        """Replace the optimizer's parameters by the pieces of all trained ones."""
        self._swap_in(lambda parameters: [its in self._index for its in parameters], self.is_foreign_anywhere())

    def is_foreign_anywhere(self) -> bool:
        """Whether sharded state `is_foreign` on some rank. All ranks."""
        return self._group is not None and any(self._group.comm.gather_objects(self.is_foreign()))

    def _swap_in(self, are_updated: Callable[[Iterable[torch.Tensor]], list[bool]], state_changed: bool) -> None:
        # After an edit in place, pieces still have their own copies of single numbers, such as the count of steps.
        if state_changed or self._num_edits != self._memory.views.num_edits:
            self._num_edits = self._memory.views.num_edits
            self.take_over()
        for part, weights in self._copies:
            if not part.is_watched:
                take_over_changes(part.weights, weights[part.start : part.start + len(part.weights)])
        groups = self._optimizer.param_groups
        self._outside = [group["params"] for group in groups], self._optimizer.state
        self._situation = self._situation_of(groups)
        updated = [[*map(id, compress(group["params"], are_updated(group["params"])))] for group in groups]
        is_same, is_known = updated == self._updated, self._situation in self._known
        self.is_repeated, self._is_settled = is_same and is_known and self._is_settled, is_known
        if not is_same:
            self._updated = updated
            self._given = [[piece.weights for its in ids for piece in self._pieces_by_id[its]] for ids in updated]
        for group, pieces in zip(groups, self._given, strict=True):
            group["params"] = [*pieces]
        self._optimizer.state = self._piece_state

    def take_assigned(self) -> None:
        """The optimizers of torch update in place, so only the shown state can have left its memory."""
        self._movable.move_back()

    def end(self, raised: bool) -> None:
        """Restore the model's parameters in the optimizer, show the new state, and update copies of weights."""
        self._swap_out()
        if self._copies or self._situation not in self._known:
            self._keep_results(raised)

    @torch.no_grad()
    def _keep_results(self, raised: bool) -> None:
        if self._situation not in self._known and self._keep_new(raised):
            self._known.add(self._situation)
            self._show_hidden()
        for part, weights in self._copies:
            weights[part.start : part.start + len(part.weights)] = part.weights
        if self._copies:  # their gradients are copies too
            self._addresses = []
            for piece in chain.from_iterable(self.pieces):
                piece.weights.grad = None

    def close(self) -> None:
        """Release the optimizer, with the model's parameters and no state; also after a step that raised."""
        for handle in self._handles:
            handle.remove()
        if self._optimizer.state is self._piece_state:
            self._swap_out()
        self._forget()

    def _swap_out(self) -> None:
        parameters, self._optimizer.state = self._outside
        for group, outside in zip(self._optimizer.param_groups, parameters, strict=True):
            group["params"] = outside

    def state(self) -> Iterator[StateSlice]:
        """The state of all parameters, or of this rank's pieces; single numbers come from the rank with the first
        element.
        """
        if self._memory.is_whole:
            yield from shown_by(self._optimizer, self._places)
            return
        if self.is_foreign_anywhere():
            self.take_over()
        for index, kind in sorted(self._kept):
            pieces, shape = self.pieces[index], self._places[index].shape
            value = self._piece_state[pieces[0].weights][kind]
            if kind in NUMBERS:
                if pieces[0].elements[0].start == 0:
                    yield (index, kind), (), 0, value
                continue
            flat, offset = self._room(index, kind, value)
            elements = merged(chain.from_iterable(piece.elements for piece in pieces))
            own = flat[offset + pieces[0].start : offset + pieces[-1].stop]
            for its, values in zip(elements, torch.split(own, [its.stop - its.start for its in elements]), strict=True):
                yield (index, kind), shape, its.start, values

    def load(self, source: StateSource, found: Found) -> None:
        """Each rank reads its own part, straight into its place."""
        options = options_of(self._optimizer)

        def read(index: int, kind: str, piece: ParameterPiece) -> torch.Tensor:
            name, order = found[index, kind], self._places[index].order
            if kind in NUMBERS:
                return from_host(source.read(name), likes[index, kind])
            if self._key(index, kind, likes[index, kind]) not in self._flat:  # see `CustomPieceStep`
                return from_host(read_elements(source, name, piece.elements, order), likes[index, kind])
            flat, offset = self._room(index, kind, likes[index, kind])
            target = flat[offset + piece.start : offset + piece.stop]
            read_into(target, partial(read_elements, source, name, piece.elements, order))
            return target

        likes = {
            (index, kind): like_state(source, name, self._parts[self._places[index].bucket].weights, options[parameter])
            for (index, kind), name in found.items()
            if (parameter := self._places[index].parameter) in options
        }
        self._forget()
        self._lay(likes, read)
        if likes:
            self._show_hidden()

    def _give_gradients(self, gradients: Sequence[torch.Tensor]) -> None:
        """Gradients are views of the gradient buffers; 16-bit gradients are copied in each step."""
        for place, pieces in zip(self._places, self.pieces, strict=True):
            for piece in pieces:
                piece.weights.grad = gradients[place.bucket][piece.start : piece.stop]
        self._addresses = [gradient.data_ptr() for gradient in gradients]

    def _situation_of(self, groups: Sequence[Mapping[str, Any]]) -> object:
        """Everything that determines which state a step creates: which parameters have a gradient, and which options
        are on.
        """
        situation = []
        for group in groups:
            options = [group[name] for name in sorted(group) if name != "params"]
            are_on = [getattr(value, "is_cuda", False) or bool(value) for value in options]  # no wait
            situation.append((bytes(self._have_gradients(group["params"])), *are_on))
        return tuple(situation)

    def _keep_new(self, raised: bool) -> bool:
        """Move state that the last step created to its permanent memory. All ranks that see that memory.

        Returns whether this is complete, because the step `raised` on none of them.
        """
        made = {
            (index, kind): (value.dtype, str(value.device))
            for index, pieces in enumerate(self.pieces)
            for piece in pieces
            for kind, value in self._piece_state[piece.weights].items()
            if (index, kind) not in self._kept
        }
        gathered = self._memory.gather((made, raised))
        everywhere = {
            name: torch.empty(0, dtype=dtype, device=device)
            for others, _ in gathered
            for name, (dtype, device) in others.items()
        }

        def value_of(index: int, kind: str, piece: ParameterPiece) -> torch.Tensor:
            missing = everywhere[index, kind].new_zeros(())  # the step has failed before
            value: torch.Tensor = self._piece_state[piece.weights].get(kind, missing)
            return value

        self._lay(everywhere, value_of)
        if everywhere:
            give_back_freed_memory()  # the optimizer's original memory, which has the same size
        return not any(raised for _, raised in gathered)

    def take_over(self) -> None:
        """Continue with the state in the optimizer. All ranks that see its memory, or have it together."""
        found: dict[Name, torch.Tensor] = {}
        likes: dict[Name, torch.Tensor] = {}
        for parameter, values in self._optimizer.state.items():
            if (index := self._index.get(parameter)) is not None:
                place = self._places[index]
                own = self._parts[place.bucket].weights  # a server's may be on the CPU, although the model is not
                for kind, value in visible(values).items():
                    if not torch.is_tensor(value):  # see `CustomPieceStep`
                        continue
                    if kind in NUMBERS:  # a copy, because a faster rank of the node goes on to count its step
                        found[index, kind] = likes[index, kind] = (value.cpu() if own.is_cpu else value).clone()
                    else:  # only this rank's pieces go to the device, and get the dtype of the update
                        found[index, kind], likes[index, kind] = place.flattened(value), own
        unchanged = {self._index[p] for p, hidden in self._hidden.items() if self._optimizer.state.get(p) is hidden}
        names = sorted(found), sorted(unchanged)
        gathered = self._group.comm.gather_objects(names) if self._group else self._memory.gather(names)
        if any(its != names for its in gathered):
            raise CommunicationError(
                "the optimizer's state was changed on some ranks only: load the same state_dict() on all of them"
            )

        def shown(index: int, kind: str, piece: ParameterPiece) -> torch.Tensor:
            return found[index, kind] if kind in NUMBERS else piece.of(found[index, kind])

        self._forget(unchanged)
        self._lay(likes, shown)
        if found or unchanged:
            self._show_hidden()

    def _forget(self, keep: Collection[int] = ()) -> None:
        """Delete the state, except that of the parameters with these numbers."""
        self._hide_state()
        self._is_settled = False
        for its in (self._shown, self._movable, self._hidden, self._known):
            its.clear()
        self._kept = {name for name in self._kept if name[0] in keep}
        for piece in (piece for index, pieces in enumerate(self.pieces) if index not in keep for piece in pieces):
            self._piece_state.pop(piece.weights, None)

    def _show_hidden(self) -> None:
        if self._is_hidden:
            own = filter(self._index.__contains__, options_of(self._optimizer))
            self._hidden = {parameter: HiddenState() for parameter in own}
            self._optimizer.state.update(self._hidden)

    def _lay(
        self, likes: Mapping[Name, torch.Tensor], value_of: Callable[[int, str, ParameterPiece], torch.Tensor]
    ) -> None:
        """Allocate the state of pieces in its permanent memory, and show it in the optimizer if all of it is there.

        `likes`: for each state, a tensor with the same dtype and device. All ranks that see that memory, with equal
        arguments.
        """
        likes = {name: likes[name] for name in sorted(likes) if self.pieces[name[0]] or self._memory.is_whole}
        new_memory = self._allocate(likes)
        for (index, kind), like in likes.items():
            place, pieces, is_number = self._places[index], self.pieces[index], kind in NUMBERS
            self._kept.add((index, kind))
            if (key := self._key(index, kind, like)) not in self._flat:
                self._flat[key] = next(new_memory[kind, like.dtype, like.device])
            flat, offset = self._room(index, kind, like)
            if self._memory.is_whole:
                seen = self._memory.views.view_of(flat)
                view = seen[index] if is_number else place.view(seen)
                self._optimizer.state[place.parameter][kind] = self._shown[index, kind] = in_own_storage(view)
                self._movable.add(self._shown[index, kind], view)
            for piece in pieces:
                value = value_of(index, kind, piece)
                if not is_number:
                    target = flat[offset + piece.start : offset + piece.stop]
                elif self._memory.is_whole and piece.elements[0].start == 0:
                    target = flat[index]
                else:
                    target = value.clone()
                self._piece_state[piece.weights][kind] = target.copy_(value)

    def _key(self, index: int, kind: str, like: torch.Tensor) -> _Key:
        """Each bucket has its own place; single numbers of all parameters are together."""
        return -1 if kind in NUMBERS else self._places[index].bucket, kind, like.dtype

    def _allocate(self, likes: Mapping[Name, torch.Tensor]) -> dict[object, Iterator[torch.Tensor]]:
        """The flat arrays that these states still lack, in their order, for each kind, dtype and device."""
        lacking: defaultdict[tuple[str, torch.dtype, torch.device], dict[int, int]] = defaultdict(dict)
        for (index, kind), like in likes.items():
            bucket, *_ = key = self._key(index, kind, like)
            if key not in self._flat:
                kept = slice(0, len(self._places)) if bucket < 0 else self._memory.kept[bucket]
                lacking[kind, like.dtype, like.device][bucket] = kept.stop - kept.start
        return {
            (kind, dtype, device): self._memory.allocate(
                torch.empty(0, dtype=dtype, device=device), [*lengths.values()]
            )
            for (kind, dtype, device), lengths in lacking.items()
        }

    def _room(self, index: int, kind: str, like: torch.Tensor) -> tuple[torch.Tensor, int]:
        """The memory of a state, and the first element of this rank's part."""
        bucket, *_ = key = self._key(index, kind, like)
        return self._flat[key], 0 if bucket < 0 else self._parts[bucket].start - self._memory.kept[bucket].start

    def _before_state_dict(self, _: torch.optim.Optimizer) -> None:
        """Show the complete state of all ranks in the optimizer, in host memory. All ranks."""
        if isinstance(self._optimizer.state, WholeOptimizerState):
            return
        assert self._group is not None
        with plain():
            slices = [*self.state()]
        segments = [
            state_segment(f"{index}/{kind}", shape, start, values, self._places[index])
            for (index, kind), shape, start, values in slices
        ]
        self._hide_state()
        for name, array in WholeState(self._group, segments).values.items():
            number, kind = name.split("/", 1)
            place, value = self._places[int(number)], torch.from_numpy(array)
            if kind not in NUMBERS:
                value = value.to(self._parts[place.bucket].weights.dtype)
            self._optimizer.state[place.parameter][kind] = value

    def _after_state_dict(self, *_: Any) -> None:
        if isinstance(self._optimizer.state, WholeOptimizerState):
            return
        self._hide_state()
        self._optimizer.state.update(self._hidden)

    def _hide_state(self) -> None:
        for place in self._places:
            self._optimizer.state.pop(place.parameter, None)


def _without_hidden(_: torch.optim.Optimizer, saved: dict[str, Any]) -> dict[str, Any]:
    """For a state dict of a rank that has no state."""
    return {**saved, "state": {key: visible(values) for key, values in saved["state"].items()}}
