"""What a loop sees as `p.grad` if no rank has the whole mean: with stages, split layers, shards, read_gradients=False.

    the loop        backward()     clip_grad_norm_()     backward()          step()
    p.grad          GradientPart ──────────────────────────────────────────────────────>
    this rank has   its own sums   a piece of the mean   that, and new sums  a piece of the mean of all

Only autograd and the optimizer see the tensors in the gradient buffers. Gradients are averaged as late as possible, and
only to the ranks that update them. No pass can add to these pieces, so they are set aside, and added to the next mean.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import partial
from math import nan
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts, num_holders, whole_shape
from hpctrain.parallel.adapters.torch_buckets import TorchBuckets
from hpctrain.parallel.adapters.torch_parameters import OwnedPart, ParameterPlace
from hpctrain.parallel.meetings import Meetings
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import STEP
from hpctrain.sharding.torch_gradient_part import GradientLayout, GradientPart, GradientValues
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_bypasses import watch_constructors
from hpctrain.torch_support.torch_grad_dtype import assign_gradients
from hpctrain.torch_support.torch_grad_scaler import create_scales_on_demand
from hpctrain.torch_support.torch_lost_hooks import guard_prehooks
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.torch_paused_hooks import PausedHooks

if TYPE_CHECKING:
    from hpctrain.parallel.gradient_average import GradientAverage

_OF_SERVERS = (
    "with read_gradients=False only the parameter servers get the mean gradient, so the loop cannot use p.grad, or add "
    "to it: omit read_gradients=False. Or make accumulate_batches passes in each step, call zero_grad() after it, and "
    "clip with distribute(..., clip_norm=...)"
)
_BATCH = "calls forward_backward()"
_MOST_CHARACTERS = 120  # of an action in a message


class _Entry:
    """A trained parameter of the whole model.

    Attributes:
        shown: the values of the `GradientPart` that the loop got; it frees them with zero_grad().
        earlier: this rank's piece of the means of earlier passes.
        has_gradient: whether one process would have one, as far as this rank knows.
        hidden: the `p.grad` that is not in use: that of autograd while the loop runs, and the reverse.
    """

    def __init__(self, parameter: torch.Tensor, layout: GradientLayout, *, is_here: bool) -> None:
        self.parameter, self.layout, self.is_here = parameter, layout, is_here
        self.shown: weakref.ref[GradientValues] | None = None
        self.earlier: torch.Tensor | None = None
        self.has_gradient = False
        self.hidden: torch.Tensor | None = None

    def kept(self, gradient: torch.Tensor | None) -> GradientValues | None:
        """Its values, if this is still the gradient that the loop got."""
        if type(gradient) is GradientPart and self.shown is not None and gradient.source is self.shown():
            return gradient.source
        return None

    def is_changed(self, gradient: torch.Tensor | None) -> bool:
        """Whether the loop has cleared or replaced it."""
        if (source := self.kept(gradient)) is not None:
            return source.is_zero
        return gradient is not None or self.shown is not None


def _let_go(entries: Iterable[_Entry]) -> None:
    """The gradients that the loop got are no longer `p.grad`: those that the loop has kept keep their values."""
    for entry in entries:
        source, entry.shown = entry.shown() if entry.shown else None, None
        if source is not None and source.means is not None:
            source.own, source.means = source.piece.clone(), None


class TypedGradients:
    """Implements `TorchLoopGradients` and `GradientRanks`."""

    def __init__(self, model: torch.nn.Module, weights: TorchBuckets, synchronizer: GradientAverage) -> None:
        """`model` has the parameters of all stages; `weights` those that this rank trains. All ranks."""
        named, parts = [*model.named_parameters()], weights.parts
        places: dict[torch.Tensor, tuple[str, ParameterPlace]] = {
            place.parameter: (name, place) for name, place in zip(weights.names, weights.places, strict=True)
        }
        plan = self._plan = synchronizer.plan
        self._synchronizer, self._gradients = synchronizer, weights.gradients
        self._is_on_servers = plan.weight_sync.has_optimizer_state
        self._in_stages = plan.placement.num_stages > 1
        self._has_replicas = plan.num_readers > 1 and not plan.weight_sync.has_replicas
        self._ranks = _ranks_of_model(plan)
        self.meetings = Meetings(self._ranks) if self._in_stages else None
        with plain():
            self._entries = [*_entries_of(named, places, parts, plan, synchronizer.division.counted_elsewhere)]
        self._entry_of = {entry.parameter: entry for entry in self._entries}
        self._trained = [self._entry_of[parameter] for parameter in places]
        tied_elsewhere = synchronizer.division.tied_elsewhere
        self._tied = {self._entry_of[p] for p, (name, _) in places.items() if name in tied_elsewhere}
        are_added = any(num_holders(split) > 1 for split in plan.parts.values())
        # whether a tensor that the loop sets as `p.grad` can be averaged like the result of a pass
        self._takes_any = not (plan.gradient_sync.temporary_buffers or self._in_stages or are_added)
        self._self: weakref.ref[Any] = weakref.ref(self)
        self._means: Sequence[torch.Tensor] | None = None
        self._computed: set[_Entry] = set()  # in passes since gradients were last shown
        self._is_in_batch = self._more_passes_follow = False
        self._handles: list[Any] = []  # of the hooks that notice the loop's own passes
        self._paused = PausedHooks()  # those hooks, during `forward_backward`
        self._is_closed = False
        self.is_shown = True
        self.is_beginning = False
        self.steps_next = self.is_unsettled = False
        self._average_is_meeting = (
            self._ranks is plan.axes["data"] is plan.world and plan.num_replicas == plan.world.size
        )
        plan.world.calls.recorder.divides_model = True  # ranks that wait for each other end the job
        watch_constructors()
        patches.add_type(patches.CLIPPING_TYPES, internals.types_of_clipping, GradientPart)
        if self._in_stages:
            create_scales_on_demand()

    def watch(self, nodes: Sequence[Any]) -> Sequence[Any]:
        """Register hooks that run before autograd adds to each `p.grad`. Returns their handles."""
        here = self._self  # autograd never releases its hooks

        def before(number: int, gradients: tuple[torch.Tensor | None]) -> tuple[torch.Tensor] | None:
            if (typed := here()) is None or gradients[0] is None:
                return None
            entry = typed._trained[number]
            if typed.is_shown:
                typed.is_beginning = True
                try:
                    typed._begin_pass()
                finally:
                    typed.is_beginning = False
            typed._computed.add(entry)
            # Every stage that has a tied weight computes the whole gradient of a penalty on it.
            return (torch.zeros_like(gradients[0]),) if entry in typed._tied else None

        self._handles = [node.register_prehook(partial(before, number)) for number, node in enumerate(nodes)]
        return self._handles + guard_prehooks(nodes, "a sharded or split model, or read_gradients=False,")

    @property
    def has_earlier(self) -> bool:
        """Whether means of earlier passes will be added to the next ones."""
        return bool([entry for entry in self._trained if entry.earlier is not None])

    @property
    def has_other_passes(self) -> bool:
        """Whether the step has other passes than those that are averaged now, which may compute other gradients."""
        return self._more_passes_follow or any(map(attrgetter("has_gradient"), self._trained))

    # What the loop does

    def average(self) -> None:
        """See `GradientRanks`. All ranks."""
        if self._is_on_servers:
            raise ModelError(_OF_SERVERS)
        if self._is_closed or not self.is_shown:
            return  # the values that are needed say what is wrong
        if self._synchronizer.has_passes:
            try:
                with torch.inference_mode(False):  # the step changes the means in place
                    self._complete()
            except DifferentCallsError:
                raise ModelError(_not_all_ranks("uses p.grad")) from None

    def meet(self, action: str) -> Group:
        """See `GradientRanks`. In stages it also averages gradients, if only some have made a pass."""
        if self._is_closed:
            raise ModelError("this gradient is of a model that was closed: keep p.grad.clone() instead of p.grad")
        while self._agree(action):
            self._average()
        return self._ranks

    def _agree(self, action: str) -> bool:
        """Whether some stage has gradients to average; if none has, all ranks must have come for this action."""
        own, any_passes = fingerprint(action), False
        try:
            if self.meetings:
                is_same, any_passes = self.meetings.meet(action, self._synchronizer.has_passes)
            else:  # a length that tells it from other comparisons
                largest, inverted, _ = self._ranks.all_reduce(np.array([own, ~own, 0]), Op.MAX).tolist()
                is_same = largest == ~inverted
        except DifferentCallsError:
            raise ModelError(_not_all_ranks(action)) from None
        if not (any_passes or is_same):
            raise ModelError(_not_all_ranks(action))
        return any_passes

    def _complete(self) -> None:
        """Average the gradients of passes that this rank has made; other stages notice it in `meet`."""
        if self._in_stages:
            self._agree("averages gradients")
        self._average()

    def _complete_early(self) -> None:
        self._more_passes_follow = True
        try:
            self._complete()
        finally:
            self._more_passes_follow = False

    def _average(self) -> None:
        """Give the gradients that the loop sees their values: the mean of all passes since it has cleared them."""
        if not self._synchronizer.has_passes:
            self._set_aside()
        self._swap()
        try:
            self._take_means()
        finally:
            self._swap()
        self._drop_unused()

    def _take_means(self) -> None:
        """Average what autograd has computed, and add the earlier means. While gradients are not shown."""
        with plain():
            means = self._means = self._synchronizer.means()
            marks = self._gradients.have([entry.parameter for entry in self._trained])
            for entry, mark in zip(self._trained, marks, strict=True):
                entry.has_gradient = entry.has_gradient or mark
                entry.parameter.grad = None
        if not self.is_unsettled and (marks := self._marks()):
            self._take_marks(self._ranks.all_reduce(np.array(marks, np.int32), Op.MAX).tolist())
        for entry in self._entries:
            if entry.earlier is not None:
                entry.layout.in_means(means).add_(entry.earlier)
                entry.earlier = None
            if entry.shown is not None and (source := entry.shown()) is not None:
                source.means = means

    def _marks(self) -> list[bool]:
        """Which parameters have a gradient here, if other stages need to know."""
        return [entry.has_gradient and entry.is_here for entry in self._entries if self._in_stages]

    def _take_marks(self, of_all_ranks: Sequence[float]) -> None:
        for entry, mark in zip(self._entries, of_all_ranks, strict=False):
            entry.has_gradient = bool(mark)

    def _drop_unused(self) -> None:
        """Set gradients to None that were shown because another rank might have had them, and show missing ones."""
        with plain():
            for entry in self._entries:
                if not entry.has_gradient and (source := entry.kept(entry.parameter.grad)):
                    # The loop may have listed it on some ranks only, so operations on it must not need the others.
                    source.whole = entry.layout.no_elements.new_zeros(entry.layout.shape, dtype=entry.layout.dtype)
                    entry.parameter.grad = None
                    _let_go([entry])
            lacking = [entry for entry in self._entries if entry.has_gradient and entry.shown is None]
            self._show([entry for entry in lacking if entry.parameter.grad is None])

    def _show(self, entries: Sequence[_Entry]) -> None:
        """Make a new `GradientPart` the `p.grad` of each. In `plain()`."""
        assign_gradients(zip([entry.parameter for entry in entries], self._new(entries), strict=True))

    def _new(self, entries: Sequence[_Entry]) -> list[GradientPart]:
        sources = [GradientValues(entry.layout, self._self) for entry in entries]
        for entry, source in zip(entries, sources, strict=True):
            source.means, entry.shown = self._means, weakref.ref(source)
        return [*map(GradientPart.of, sources)]

    def _swap(self) -> None:
        """Exchange the gradients that the loop sees and those of autograd."""
        changes = []
        with plain():
            for entry in self._entries:
                gradient, entry.hidden = entry.hidden, entry.parameter.grad
                if gradient is not entry.hidden:
                    changes.append((entry.parameter, gradient))
            if changes:
                assign_gradients(changes)
        self.is_shown = not self.is_shown

    def _seen(self) -> list[tuple[_Entry, torch.Tensor | None]]:
        with plain():
            return [(entry, entry.parameter.grad) for entry in self._entries]

    def _pieces_of_others(self, seen: Iterable[tuple[_Entry, torch.Tensor | None]]) -> dict[_Entry, torch.Tensor]:
        """New tensors with this rank's pieces of the gradients that the loop has set. All ranks."""
        pieces = {}
        for entry, gradient in seen:
            if gradient is None or entry.kept(gradient):
                continue
            if self._is_on_servers:
                raise ModelError(_OF_SERVERS)
            layout = entry.layout
            if isinstance(gradient, GradientPart):
                is_aligned = gradient.source.layout is layout and gradient.source.whole is None
                piece = gradient.source.piece if is_aligned else layout.piece_of(gradient.clone())
            elif not entry.is_here:
                piece = layout.no_elements
            else:
                with plain():
                    held = layout.in_order(gradient.detach().to_dense()).reshape(-1)
                    held = held.to(layout.no_elements.dtype, copy=True)
                # Replicas may have computed it from their own samples.
                if self._has_replicas:
                    self._plan.axes["data"].all_reduce(held, Op.MEAN, STABLE)
                piece = held[layout.elements]
            pieces[entry] = piece.to(layout.no_elements.dtype, copy=True)
        return pieces

    def _set_aside(self) -> None:
        """Keep the means as the loop has left them, and empty the buffers for further passes."""
        seen = self._seen()
        present = [(entry, gradient) for entry, gradient in seen if gradient is not None]
        own = {entry for entry, gradient in present if self._takes_any and not isinstance(gradient, GradientPart)}
        others = self._pieces_of_others([(entry, gradient) for entry, gradient in present if entry not in own])
        is_used, let_go = bool(own or others), []
        with plain():
            for entry, gradient in seen:
                entry.hidden = gradient if entry in own else None
                entry.has_gradient = gradient is not None
                if gradient is None or (source := entry.kept(gradient)) is None:
                    let_go.append(entry)
                    entry.earlier = others.get(entry)
                    entry.parameter.grad = None
                elif source.is_zero:
                    entry.earlier, source.is_zero, source.means = None, False, None
                else:
                    if self._is_on_servers:
                        raise ModelError(_OF_SERVERS)
                    if source.means is not None:
                        source.release_whole()
                        entry.earlier, source.means = source.piece.clone(), None
                    is_used = True
            _let_go(let_go)
        self._means = None
        self._swap()
        with plain():
            kept = [(entry.parameter, entry.parameter.grad) for entry in own]
            self._gradients.forget()
            for parameter, gradient in kept:
                parameter.grad = gradient
        self._swap()
        self._synchronizer.restart(is_used=is_used)

    # Passes

    def _begin_pass(self) -> None:
        """Called before the first gradient of a backward pass of the loop."""
        synchronizer = self._synchronizer
        self.steps_next = False
        if not synchronizer.has_passes:
            self._set_aside()
        elif synchronizer.is_sending or any(entry.is_changed(gradient) for entry, gradient in self._seen()):
            self._complete_early()
            if not self._in_stages:
                self._agree("makes another backward pass")
            self._set_aside()
        self._swap()

    def end_pass(self) -> None:
        """Called after a backward pass."""
        if self._is_in_batch or self.is_shown:
            return
        self._swap()
        # Until the average, a rank does not know which gradients the others have.
        are_known = not (self._has_replicas or self._in_stages)
        with plain():
            lacking = []
            for entry in self._entries:
                is_possible = entry in self._computed if are_known else entry.parameter.requires_grad
                if entry.shown is None and (entry.has_gradient or is_possible):
                    lacking.append(entry)
            self._show(lacking)
        self._computed.clear()

    def before_batch(self) -> None:
        """See `LoopGradients`."""
        if self._synchronizer.has_passes:
            self._complete_early()
        if not self._plan.is_plain:  # else a rank that uses p.grad alone meets the others in their next all-reduce
            self.meet(_BATCH)

    def begin_batch(self) -> None:
        """See `LoopGradients`."""
        self._set_aside()
        self._swap()
        self._is_in_batch = True
        self._paused.pause(self._handles)

    def end_batch(self, *, steps_next: bool, settles: bool) -> None:
        """See `LoopGradients`."""
        self._is_in_batch = False
        self._paused.resume()
        self.is_unsettled = settles and self._ranks is self._plan.world and not self._plan.is_plain
        self.steps_next = steps_next and (self._average_is_meeting or self.is_unsettled)
        try:
            self._take_means()
        except DifferentCallsError:
            raise ModelError(_not_all_ranks(_BATCH)) from None
        finally:
            self._swap()
        if not self.is_unsettled:
            self._drop_unused()

    def flags(self) -> list[bool]:
        """See `LoopGradients`."""
        return [not self.steps_next, *self._marks()] if self.is_unsettled else []

    def settle(self, sums: Sequence[float]) -> None:
        """See `LoopGradients`."""
        if self.is_unsettled:
            self.is_unsettled, self.steps_next = False, not sums[0]
            self._take_marks(sums[1:])
            self._drop_unused()

    def forget(self) -> None:
        """See `LoopGradients`."""
        with plain():
            for entry in self._entries:
                entry.parameter.grad = entry.hidden = entry.earlier = None
                entry.has_gradient = False
            _let_go(self._entries)
            self._gradients.forget()
        self._computed.clear()
        self._paused.resume()
        self._means, self._is_in_batch, self.is_shown, self.is_unsettled = None, False, True, False

    # Steps

    def means(self, action: str, are_new: Callable[[], bool]) -> Sequence[torch.Tensor]:
        """See `LoopGradients`."""
        if not self.is_shown:
            raise ModelError(
                f"the loop {action} during backward(), by a hook. Gradients are complete at the end of the pass, so "
                "call step() after backward()"
            )
        if self.steps_next and self._means is not None and are_new():  # no code of the user has seen them
            return self._means
        self._average_and_meet(action, are_new)
        if not are_new():
            self._average()
        means, seen = self._means, self._seen()
        assert means is not None
        others = self._pieces_of_others(seen)
        for entry, gradient in seen:
            if (source := entry.kept(gradient)) is not None:
                if source.is_zero or source.whole is not None:
                    source.release_whole()
                    _ = source.piece
            elif entry.has_gradient or gradient is not None:
                if self._is_on_servers:
                    raise ModelError(_OF_SERVERS)
                _let_go([entry])
                entry.layout.in_means(means)[...] = others.get(entry, 0)
                entry.has_gradient = gradient is not None
        return means

    def _average_and_meet(self, action: str, are_new: Callable[[], bool]) -> None:
        """Ranks need no meeting if their average has shown that all are in the step."""
        is_pending = self._synchronizer.has_passes or not are_new()
        self.steps_next = is_pending and action == STEP and self._average_is_meeting
        try:
            if self._synchronizer.has_passes:
                self._complete()
            if not self._in_stages and not are_new():
                self._average()
            if not self.steps_next:
                self.meet(action)
        finally:
            self.steps_next = False

    def begin_step(self) -> None:
        """See `LoopGradients`."""
        self._swap()
        lacking = [entry for entry in self._entries if entry.shown is None and entry.has_gradient]
        if lacking:
            for entry, gradient in zip(lacking, self._new(lacking), strict=True):
                entry.hidden = gradient
        with plain():
            self._gradients.hand_back([entry.has_gradient for entry in self._trained])

    def end_step(self, *, is_last: bool) -> None:
        """See `LoopGradients`."""
        with plain():
            self._gradients.forget()
        self._swap()
        if is_last:
            self._means, self.steps_next = None, False

    def close(self) -> None:
        """See `LoopGradients`."""
        self.forget()
        self._is_closed = True
        if all(self._ranks is not group for group in (self._plan.world, *self._plan.axes.values())):
            self._ranks.close()


def _not_all_ranks(action: str) -> str:
    shown = action if len(action) <= _MOST_CHARACTERS else f'{action[:_MOST_CHARACTERS]}..."'
    return (
        f"this rank {shown}, but another rank does something else. Each has only a part of the gradients, so all must "
        "do the same with p.grad of the same model.parameters(), also ranks without samples. To print a result on one "
        "rank, compute it on all: norm = hpctrain.gradient_norm(model); if world.rank == 0: print(norm)"
    )


def _ranks_of_model(plan: Plan) -> Group:
    """The ranks that have parts of the same gradient. All ranks."""
    if plan.execution_mode.together and not (plan.weight_sync.has_replicas or plan.weight_sync.has_optimizer_state):
        return plan.world
    stages, layers = plan.axes["pipeline"], plan.axes["tensor"]
    if min(stages.size, layers.size) > 1:
        return plan.world.split(plan.axes["data"].rank, plan.world.rank)
    return max(stages, layers, key=lambda group: group.size)


def _entries_of(
    named: Sequence[tuple[str, torch.Tensor]],
    places: Mapping[torch.Tensor, tuple[str, ParameterPlace]],
    parts: Sequence[OwnedPart],
    plan: Plan,
    counted_elsewhere: Set[str],
) -> Iterable[_Entry]:
    """The parameters that any stage trains. All ranks."""
    data, owned = plan.axes["data"], [(part.start, len(part.weights)) for part in parts]
    has_own = plan.weight_sync.has_replicas or not plan.execution_mode.together
    earlier = [] if has_own else data.comm.gather_objects(owned)[: data.rank]
    is_first = [all(other[number] != own for other in earlier) for number, own in enumerate(owned)]
    kinds = {}
    for number, (_, parameter) in enumerate(named):
        if parameter in places:
            name, place = places[parameter]
            shape = whole_shape(plan.parts[name]) if name in plan.parts else tuple(parameter.shape)
            kinds[number] = shape, parameter.dtype, parts[place.bucket].weights.dtype
    for of_stage in plan.axes["pipeline"].comm.gather_objects(kinds):
        kinds = {**of_stage, **kinds}
    for number, (shape, dtype, stored) in sorted(kinds.items()):
        name, parameter = named[number]
        split: Parts = ()
        order: tuple[int, ...] = ()
        elements, bucket, start, is_counted = slice(0, 0), 0, 0, False
        if parameter in places:
            own_name, place = places[parameter]
            part = parts[place.bucket]
            within, split = part.within(place), plan.parts.get(own_name, ())
            elements = slice(within.start - place.start, within.stop - place.start)
            bucket, start, order = place.bucket, within.start - part.start, place.order
            is_counted = is_first[bucket] and own_name not in counted_elsewhere
        elif parameter.dtype != dtype:  # clip_grad_norm_() groups gradients by their dtypes, which all ranks must share
            parameter.grad_dtype = None
        blank = torch.full((), nan, dtype=dtype, device=parameter.device).expand(parameter.shape)
        shown = stored if dtype == torch.float16 else dtype  # GradScaler does not unscale float16
        no_elements = torch.empty(0, dtype=stored, device=parameter.device)
        layout = GradientLayout(
            name, torch.Size(shape), shown, blank, no_elements, split, elements, bucket, start, is_counted, order
        )
        yield _Entry(parameter, layout, is_here=parameter in places)
