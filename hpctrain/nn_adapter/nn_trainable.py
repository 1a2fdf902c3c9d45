"""`NnTrainable`: connects a model of `hpctrain.nn` and its optimizer to the strategies, on NumPy or CuPy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.freed_memory import give_back_freed_memory
from hpctrain.base.composing import idle
from hpctrain.base.notes import warn_caller
from hpctrain.collectives.broadcast.hierarchical import from_first_node
from hpctrain.errors import ModelError
from hpctrain.layout.buckets import BucketParameter, Slot
from hpctrain.nn.module import Module
from hpctrain.nn.own_model import first_mistake
from hpctrain.nn.ties import reached_parameters, shared_memory
from hpctrain.nn_adapter.nn_batch_norm import NormReplicas, shares_statistics
from hpctrain.nn_adapter.nn_buffers import NnBuffers
from hpctrain.nn_adapter.nn_parameters import ABSENT, NnPlace
from hpctrain.nn_adapter.nn_state import NnState
from hpctrain.optim.muon import Muon
from hpctrain.parallel.data.gradient_sync.gradient_sync import TemporaryBuffers
from hpctrain.parallel.data.weight_sync.weight_sync import WeightsOnDemand
from hpctrain.parallel.memory import StateMemory, private
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import StateSource
from hpctrain.parallel.trainable import BackwardHooks, Bucket, Notes, check_cleared
from hpctrain.parallel.whole_matrices import MatrixPlace, WholeMatrices


class NnTrainable:
    """Implements `Trainable`: weights, gradients and state are moved into flat arrays once, and not copied again.

    Attributes:
        mistake: in a user's own layer, found before that move; else empty.
        norm_replicas: if BatchNorm layers use the samples of all replicas.
    """

    def __init__(self, model: Any, optimizers: Sequence[Any], plan: Plan, warn: Callable[[str], None]) -> None:
        """Raises ModelError for more than one optimizer, and for parameters that share memory."""
        if len(optimizers) > 1:
            raise ModelError(
                f"a model of hpctrain.nn can only have one optimizer, but distribute() got {len(optimizers)}"
            )
        updated = {name for name, _ in optimizers[0].parameters}
        if optimizers[0].slots and (left := [name for name, _ in model.named_parameters() if name not in updated]):
            raise ModelError(
                f'the optimizer lacks the parameter "{left[0]}": give it model.named_parameters(). To keep some '
                'weights as they are, set optimizer.lr_factors = {"NAME": 0.0}'
            )
        optimizers[0].check_update()
        if isinstance(model, Module) and (shared := shared_memory(model)):
            raise ModelError(shared)
        self._model = model
        is_whole = isinstance(model, Module) and not plan.messages  # a pipeline has checked it before the cut
        self.mistake = first_mistake(model) if is_whole else ""
        self._optimizer = optimizer = optimizers[0]
        self._group = plan.axes["data"]
        self._buffers = NnBuffers(model, self._group)
        self._shares_buffers = plan.execution_mode.together and not plan.weight_sync.has_replicas
        self._sends_buffers = self._shares_buffers and bool(self._buffers.named)
        for array in self._buffers.named.values():
            array[...] = self._group.broadcast(array.reshape(-1).copy()).reshape(array.shape)
        self._buffers.note_agreement()
        self._named = model.named_parameters()
        self._parameters = [parameter for _, parameter in self._named]
        entries = [
            BucketParameter(
                name,
                p.value.size,
                p.value.dtype.itemsize,
                f"{p.value.dtype}, held by {plan.num_holders(name)}",
            )
            for name, p in self._named
        ]
        self._cuts = plan.cut_buckets(entries)
        self._weights: list[tuple[Any, Any, Any]] = []  # a parameter, its value as the model sees it, and its own array
        self._in_pass = False  # whether a backward pass is running
        self._are_means = False  # whether gradients were averaged, and no pass came since
        self._uses_up = False  # whether they are used up in each step
        self._stop: list[Callable[[], object]] = []  # each removes a callback
        self.norm_replicas: NormReplicas | None = None
        if shares_statistics(plan):
            self.norm_replicas = NormReplicas(model, self._group, warn)
            self._stop.append(self.norm_replicas.remove)
        self._transient: TransientBuffers | None = None
        if temporary_buffers := plan.gradient_sync.temporary_buffers:
            self._transient = TransientBuffers(model, self._cuts, self._parameters, temporary_buffers)
        self._full: FullBuckets | None = None
        if plan.transport and plan.gradient_sync.overlaps_backward and not self._transient:
            self._full = FullBuckets(model, self._cuts, self._parameters)
            self._stop += self._full.stop
        self._gradients: dict[int, Any] = {}  # for each parameter, its view of a gradient buffer
        self.buckets = [self._fill_bucket(slots, plan) for slots in self._cuts]
        self.owned = [plan.partition.owned(len(b.weights), b.weights.itemsize) for b in self.buckets]
        self._owned_buffers = [bucket.gradient_buffer for bucket in self.buckets]
        if not self._transient:
            self._owned_buffers = [buffer[owned] for buffer, owned in zip(self._owned_buffers, self.owned, strict=True)]
        shapes = {name: parameter.value.shape for name, parameter in self._named}
        memory = plan.state_memory([len(bucket.weights) for bucket in self.buckets], self.owned)
        keeps_state = memory.is_whole or plan.partition.is_sharded  # otherwise the ranks that update keep it
        for number, (slots, owned) in enumerate(zip(self._cuts, self.owned, strict=True)):
            for slot in slots:
                self._own(number, slot, owned)
            for kind in optimizer.slots if keeps_state else ():
                self._move_state(number, kind, memory)
        self._own_weights = [bucket.weights[owned] for bucket, owned in zip(self.buckets, self.owned, strict=True)]
        if on_demand := plan.weight_sync.on_demand:
            self._keep_own_weights(on_demand)
        if isinstance(optimizer, Muon):
            optimizer.over_matrices = self._whole_matrices(optimizer, plan)
        values = {parameter: value for parameter, _, value in self._weights}
        loaded = {
            self._named[slot.index][0]: _owned_part(slot, plan.weight_sync.loaded_part(bucket.weights))
            for slots, bucket in zip(self._cuts, self.buckets, strict=True)
            for slot in slots
        }
        self.state = NnState(
            {name: values[parameter] for name, parameter in self._named},
            shapes,
            optimizer,
            self._buffers,
            updates=any(owned.start < owned.stop for owned in self.owned),
            loaded=None if on_demand else loaded,
        )
        give_back_freed_memory()  # the previous memory of the state, which has the same size

    def _fill_bucket(self, slots: Sequence[Slot], plan: Plan) -> Bucket:
        like = self._parameters[slots[0].index].value
        weights, seen = plan.weight_sync.allocate_weights(like, plan.bucket_length(slots, like.itemsize))
        places = [(slot.start, self._parameters[slot.index].value.shape) for slot in slots]
        gradient_buffer = plan.gradient_sync.allocate(like, len(weights), places)
        for slot in slots if self._group.rank == 0 else ():
            _moved(self._parameters[slot.index].value, weights, slot.start)
        if weights is seen:
            self._group.broadcast(weights)
        else:
            from_first_node(self._group.nodes, weights)
        for slot in slots:
            parameter = self._parameters[slot.index]
            value = weights[slot.start : slot.stop].reshape(parameter.value.shape)
            parameter.value = seen[slot.start : slot.stop].reshape(value.shape)
            self._weights.append((parameter, parameter.value, value))
            if self._transient:
                parameter.gradient = None
            else:
                parameter.gradient = self._gradients[slot.index] = _moved(
                    parameter.gradient, gradient_buffer, slot.start
                )
        return Bucket(
            weights, gradient_buffer, places, [self._named[slot.index][0] for slot in slots], [()] * len(slots)
        )

    def _keep_own_weights(self, on_demand: WeightsOnDemand) -> None:
        """Free the buckets, except for the part that this rank updates: the model has its weights only while it
        computes.
        """
        self._own_weights = [own.copy() for own in self._own_weights]
        parts, places = {}, []
        for number, (slots, owned, own) in enumerate(zip(self._cuts, self.owned, self._own_weights, strict=True)):
            for slot in slots:
                parameter, part = self._parameters[slot.index], _owned_part(slot, owned)
                first = slot.start + part.start - owned.start
                parts[parameter] = own[first : first + part.stop - part.start]
                places.append(NnPlace(parameter, number, slot.start, parameter.value.shape))
        self.buckets = [replace(its, weights=_without_values(its.weights)) for its in self.buckets]
        on_demand.watch(self._model, places, [its.weights for its in self.buckets], self._own_weights)
        self._weights = [(parameter, ABSENT, part) for parameter, part in parts.items()]

    def _whole_matrices(self, optimizer: Muon, plan: Plan) -> WholeMatrices:
        places = {}
        for bucket, slots in zip(self.buckets, self._cuts, strict=True):
            for slot in slots:
                if (name := self._named[slot.index][0]) in optimizer.matrices:
                    shape, weights = optimizer.matrices[name], bucket.weights
                    places[name] = MatrixPlace(shape, slot.start, weights.size, weights.itemsize)
        return WholeMatrices(plan, places, self.buckets[0].weights)

    def _own(self, number: int, slot: Slot, owned: slice) -> None:
        """Make the optimizer update the owned part of a parameter."""
        name = self._named[slot.index][0]
        part = _owned_part(slot, owned)
        self._optimizer.parts[name] = part
        if self._transient:
            first = slot.start + part.start - owned.start
            stop = first + part.stop - part.start
            self._optimizer.gradients[name] = self.buckets[number].gradient_buffer[first:stop]

    def _move_state(self, number: int, kind: str, memory: StateMemory) -> None:
        """Move the optimizer state of a bucket to `memory`."""
        slots, kept = self._cuts[number], memory.kept[number]
        (flat,) = memory.allocate(self._parameters[slots[0].index].value, [kept.stop - kept.start])
        for slot in slots:
            part = _owned_part(slot, kept)
            move = partial(_moved, flat=flat, start=slot.start + part.start - kept.start, part=part)
            self._optimizer.move_state(f"{self._named[slot.index][0]}.{kind}", move)

    def optimizer_state(self) -> Mapping[str, Mapping[str, Any]]:
        """The arrays of the optimizer."""
        state = self._optimizer.state_dict()
        kinds = self._optimizer.slots
        return {name: {kind: state[f"{name}.{kind}"] for kind in kinds} for name, _ in self._named}

    def untrained(self) -> Sequence[Any]:
        """None: buffers may have any layout, so they are broadcast as copies when this object is made."""
        return []

    def statistics(self) -> Sequence[Any]:
        """All buffers, since nobody knows which of them depend on the samples."""
        return [*self._buffers.named.values()]

    def agreed_buffers(self) -> AbstractContextManager[object]:
        """See `NnBuffers.agreed`."""
        return self._buffers.agreed(for_good=self._shares_buffers) if self._buffers.named else nullcontext()

    @property
    def marked(self) -> Sequence[str]:
        """None: all parameters always have a gradient."""
        return []

    @property
    def learns_parts(self) -> bool:
        """False: each layer reports its gradients once."""
        return False

    def is_in_pass(self) -> bool:
        """False: all ranks compute all gradients in the same order."""
        return False

    def middle_pass(self) -> AbstractContextManager[object]:
        """Like any other pass."""
        return nullcontext()

    def before_send(self, number: int) -> bool:
        """Unless the loop has replaced the view of a gradient."""
        return self._transient is not None or all(
            self._parameters[slot.index].gradient is self._gradients[slot.index] for slot in self._cuts[number]
        )

    def complete_buffers(self) -> None:
        """Does nothing: layers add to them."""

    @idle
    def end_failed_pass(self) -> None:
        """Does nothing: the next pass notices it, in the same thread."""

    def collect(self, *, adds_to_means: bool = False) -> Notes:
        """The notes are whether gradients of the last step are left, 1 for this rank, and those of the buffers.

        Every layer of such a model takes part in each pass.
        """
        self.take_changes()
        are_old = self._are_means and not adds_to_means and any(bool(view.any()) for view in self._gradients.values())
        notes = np.array([are_old or self._optimizer.are_used_up, 1.0])
        return np.concatenate([notes, self._buffers.notes()]) if self._sends_buffers else notes

    def hand_back(self, notes: Notes) -> None:
        """Gradients are views of the gradient buffers. Raises ModelError if the loop has not cleared them."""
        num_left, num_ranks = notes[:2].tolist()
        if num_left:
            check_cleared(int(num_left), int(num_ranks), self._uses_up)
        self._are_means = True
        if self._sends_buffers:
            self._buffers.take(notes[2:])

    def take_changes(self) -> None:
        """Also copies arrays that have replaced the views."""
        changed = [
            (self._parameters[index], view)
            for index, view in self._gradients.items()
            if self._parameters[index].gradient is not view
        ]
        values = [parameter.gradient.copy() for parameter, _ in changed]  # some may have been swapped
        for (parameter, view), value in zip(changed, values, strict=True):
            view[...] = value
            parameter.gradient = view

    def serve_loop(self, model: Any, synchronizer: Any, *, are_whole: bool) -> None:
        """Gradients are plain arrays. Unless they `are_whole`, they may be changed until the step sends them."""
        if self.mistake and not self._group.rank:
            warn_caller(self.mistake)
        if self._full and not are_whole:
            self._full.hold_all()

    def num_gradient_changes(self) -> int:
        """0: arrays do not count changes."""
        return 0

    def expect_passes(self, number: int) -> None:
        """Does nothing: parameters have no hooks."""

    def owned_buffers(self) -> Sequence[Any]:
        """For temporary buffers only this part is kept."""
        return [*self._owned_buffers]

    def owned_gradients(self) -> Sequence[Any]:
        """The owned parts of the buffers, which have the dtype of the weights."""
        return [*self._owned_buffers]

    def owned_weights(self) -> Sequence[Any]:
        """Views of the buckets, or the only parts that are kept."""
        return self._own_weights

    def seen_weights(self, name: str) -> Any:
        """The value of the parameter."""
        return dict(self._named)[name].value

    def restore_weights(self) -> None:
        """Needed after statements such as `parameter.value = parameter.value * 0.99`, which create a new array."""
        changed = [(parameter, seen) for parameter, seen, _ in self._weights if parameter.value is not seen]
        values = [parameter.value.copy() for parameter, _ in changed]  # some may have been swapped
        for (parameter, seen), value in zip(changed, values, strict=True):
            seen[...] = value
            parameter.value = seen

    def take_in_weights(self) -> None:
        """Same as `restore_weights`."""
        self.restore_weights()

    def before_step(self, number: int, gradients: Sequence[Any]) -> None:
        """Does little: the optimizer knows its parts, reads the gradient buffers, and updates the weights that all
        ranks see.
        """
        for parameter, _, value in self._weights:
            parameter.value = value

    @idle
    def begin_update(self, number: int, gradients: Sequence[Any]) -> None:
        """Does nothing: the optimizer makes the whole update."""

    def after_step(self, number: int, raised: bool) -> None:
        """Nothing to undo: the state is in memory that all ranks see."""
        for parameter, seen, _ in self._weights:
            parameter.value = seen

    def forget_gradients(self) -> None:
        """The loop sets gradients to 0 before each step, but a transport may have written to them afterwards."""
        for bucket in self.buckets if self._full else ():
            bucket.gradient_buffer[...] = 0

    def use_up_gradients(self) -> None:
        """The optimizer remembers whether zero_grad() is called."""
        self._uses_up = self._optimizer.are_used_up = True

    def watch_backward(self, hooks: BackwardHooks) -> None:
        """The model calls back at the end of a pass; transient buffers also report complete buckets."""
        self._hooks = hooks
        self._stop.append(self._model.before_backward(self._begin_pass))
        if self._transient:
            self._transient.watch(hooks.filled)
        self._stop.append(self._model.after_backward(self._end_pass))

    def close(self, state: StateSource) -> None:
        """The optimizer updates all weights again, and gradients are 0."""
        for remove in [*self._stop, *(self._transient.stop if self._transient else ())]:
            remove()
        self._optimizer.gradients.clear()
        self._optimizer.forget_views()
        if isinstance(self._optimizer, Muon):
            self._optimizer.over_matrices = self._optimizer.alone
        for bucket, own, slots in zip(self.buckets, self._own_weights, self._cuts, strict=True):
            for slot, (_, shape) in zip(slots, bucket.places, strict=True):
                name, parameter = self._named[slot.index]
                size = slot.stop - slot.start
                parameter.value = private(own, size).reshape(shape)
                parameter.gradient = private(own, size).reshape(shape)
                self._optimizer.parts[name] = slice(0, size)
                for kind in self._optimizer.slots:
                    zeros = private(own, size).reshape(shape)
                    self._optimizer.move_state(f"{name}.{kind}", partial(_replaced, by=zeros))
        values = {name: its.value for name, its in self._named}
        shapes = {name: value.shape for name, value in values.items()}
        NnState(values, shapes, self._optimizer, self._buffers, updates=True).load(state)

    def _begin_pass(self) -> None:
        if self._in_pass:  # the last pass has not ended
            self._close_pass()
            self._hooks.raised()
        self._hooks.begin()
        self._are_means = False
        self._in_pass = True
        if self._full:
            self._full.begin(self._hooks.filled)

    def _end_pass(self) -> None:
        self._close_pass()
        if self._full:
            self._full.end()
        self._hooks.end()

    def _close_pass(self) -> None:
        self._in_pass = False
        if self._transient:
            self._transient.end()


class TransientBuffers:
    """Opens the gradient buffer of a bucket before the first layer adds to it, and reports when the last one has."""

    def __init__(
        self, model: Any, cuts: Sequence[Sequence[Slot]], parameters: Sequence[Any], buffers: TemporaryBuffers
    ) -> None:
        self._cuts = cuts
        self._parameters = parameters
        self._buffers = buffers
        self._open: set[int] = set()
        self._uses = [0] * len(cuts)  # for each bucket, the number of uses by layers, each of which adds to a gradient
        self._filled: Callable[[int], object]
        self.stop: list[Callable[[], object]] = []  # each removes a callback
        for layer, times, numbers in _layers(model, cuts, parameters):
            for number in numbers:
                self._uses[number] += times
            self.stop.append(layer.before_backward(partial(self._before, numbers)))
            self.stop.append(layer.after_backward(partial(self._after, numbers)))
        self._left = [*self._uses]  # remaining uses in this pass

    def watch(self, filled: Callable[[int], object]) -> None:
        """Call `filled(number)` when all gradients of a bucket are complete."""
        self._filled = filled

    def end(self) -> None:
        """End the backward pass."""
        for number in tuple(self._open):
            self._close(number)
        self._left = [*self._uses]

    def _before(self, numbers: Sequence[int]) -> None:
        for number in set(numbers) - self._open:
            if not self._left[number]:
                raise ModelError(
                    "a layer adds to a gradient that has already been summed over ranks, because it is called more "
                    "often than it is listed in the model's modules(): use parallel.shard=optimizer"
                )
            slots = self._cuts[number]
            gradient_buffer = self._buffers.open(number, self._parameters[slots[0].index].value)
            self._open.add(number)
            for slot in slots:
                parameter = self._parameters[slot.index]
                parameter.gradient = gradient_buffer[slot.start : slot.stop].reshape(parameter.value.shape)

    def _after(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._left[number] -= 1
            if self._left[number] == 0:
                self._close(number)
                self._filled(number)

    def _close(self, number: int) -> None:
        self._open.discard(number)
        for slot in self._cuts[number]:
            self._parameters[slot.index].gradient = None


class FullBuckets:
    """Reports when the last layer has added to a permanent gradient buffer, from the second pass on.

    The first pass shows which layers are called more often than the model lists them. Their buckets are not reported,
    nor any of a model with a user's own classes, which may add to gradients at any time.
    """

    def __init__(self, model: Any, cuts: Sequence[Sequence[Slot]], parameters: Sequence[Any]) -> None:
        layers = [*_layers(model, cuts, parameters)]
        self._uses = Counter(number for _, times, numbers in layers for number in numbers * times)
        self._left: Counter[int] = Counter()  # remaining uses in this pass
        self._is_first = True
        self.stop = [layer.after_backward(partial(self._after, numbers)) for layer, _, numbers in layers]
        in_layers = {parameter for layer, _, _ in layers for _, parameter in layer.named_parameters()}
        self._held = {
            number
            for number, slots in enumerate(cuts)
            if any(parameters[slot.index] not in in_layers for slot in slots)
        }
        if not all(type(module).__module__.startswith("hpctrain.") for module in model.modules()):
            self.hold_all()

    def hold_all(self) -> None:
        """Report no bucket."""
        self._held.update(self._uses)

    def begin(self, filled: Callable[[int], object]) -> None:
        """Begin a pass, in which `filled(number)` is called."""
        self._filled, self._left = filled, self._uses.copy()

    def end(self) -> None:
        """The pass has ended without an exception."""
        self._held.update(-self._left)
        self._left, self._is_first = Counter(), False

    def _after(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._left[number] -= 1
            if not (self._left[number] or self._is_first or number in self._held):
                self._filled(number)


def _layers(
    model: Any, cuts: Sequence[Sequence[Slot]], parameters: Sequence[Any]
) -> Iterator[tuple[Any, int, list[int]]]:
    """Each module that adds to gradients, how often the model lists it, and the bucket of each of its parameters.

    These are the innermost modules with parameters, and a user's own ones, which may have some beside their layers.
    """
    buckets = {parameters[slot.index]: number for number, slots in enumerate(cuts) for slot in slots}
    modules = {id(module): module for module in model.modules()}  # a dataclass has no hash
    for key, times in Counter(map(id, model.modules())).items():
        module = modules[key]
        is_innermost_or_own = len(list(module.modules())) == 1 or getattr(module, "own_passes", None)
        reached = reached_parameters(module) if is_innermost_or_own else []
        if numbers := [buckets[parameter] for parameter in reached if parameter in buckets]:
            yield module, times, numbers


def _without_values(array: Any) -> Any:
    """An array of the same shape and dtype, without memory."""
    return np.broadcast_to(np.zeros_like(array, shape=1), array.shape)


def _owned_part(slot: Slot, owned: slice) -> slice:
    """The owned elements of a parameter."""
    start, stop = max(slot.start, owned.start), min(slot.stop, owned.stop)
    start = min(start, slot.stop)
    return slice(start - slot.start, max(start, stop) - slot.start)


def _moved(array: Any, flat: Any, start: int, part: slice = slice(None)) -> Any:
    """A view of 1-D `flat` from `start` on, filled with the elements of `array`; with its shape if all elements fit."""
    own = array.reshape(-1)[part]
    view = flat[start : start + own.size]
    view[...] = own
    return view.reshape(array.shape) if own.size == array.size else view


def _replaced(array: Any, by: Any) -> Any:
    """Returns `by`: the array is replaced."""
    return by
