"""`TorchTrainable`: connects a torch module and its optimizers to the strategies."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.autograd.graph import get_gradient_edge

from hpctrain.collectives.group import Group
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.layout.buckets import BucketParameter, Slot
from hpctrain.parallel.adapters.gradients.torch_gradient_graph import attach_graphs
from hpctrain.parallel.adapters.gradients.torch_gradient_hooks import GradientHooks, Terms
from hpctrain.parallel.adapters.gradients.torch_gradients import GradientsOfPasses, MissingGradients, gradients_of
from hpctrain.parallel.adapters.torch_buffers import Buffers, Statistics, statistics_of
from hpctrain.parallel.adapters.torch_custom_pieces import CustomPieceStep
from hpctrain.parallel.adapters.torch_device_buffers import DeviceBuffers, DeviceStatistics
from hpctrain.parallel.adapters.torch_fused_step import FusedStep
from hpctrain.parallel.adapters.torch_hidden_state import HiddenState, visible
from hpctrain.parallel.adapters.torch_initial_readers import readers_in_turn
from hpctrain.parallel.adapters.torch_matrices import connect_matrices, disconnect_matrices
from hpctrain.parallel.adapters.torch_parameters import (
    Name,
    OwnedPart,
    ParameterPlace,
    ParameterViews,
    channels_last_order,
    in_own_storage,
    initial_bucket,
    take_over_changes,
)
from hpctrain.parallel.adapters.torch_piece_step import OptimizerStep, PieceStep
from hpctrain.parallel.adapters.torch_precision import Untrained, convert_inputs, kept_dtypes
from hpctrain.parallel.adapters.torch_recurrent_weights import RecurrentWeights, flatten_recurrent_layers
from hpctrain.parallel.adapters.torch_state import TorchState
from hpctrain.parallel.adapters.torch_step_rounds import StepRounds, cut_rounds
from hpctrain.parallel.adapters.torch_sync_batch_norm import SyncedLayers
from hpctrain.parallel.adapters.torch_whole_step import WholeStep, load_in_full, refuse_state
from hpctrain.parallel.memory import is_standard
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import StateSource
from hpctrain.parallel.trainable import BackwardHooks, Bucket, Notes, check_cleared
from hpctrain.parallel.wide_gradients import WideGradients
from hpctrain.sharding.torch_frozen_shards import FrozenShards
from hpctrain.sharding.torch_sharded_blocks import block_numbers
from hpctrain.sharding.torch_typed_gradients import TypedGradients
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import on_plain_tensors, plain

if TYPE_CHECKING:
    from hpctrain.parallel.gradient_average import GradientAverage


class TorchTrainable:
    """Implements `Trainable` for a torch.nn.Module and its optimizers.

    Every rank starts with the weights of rank 0. They are moved into flat buckets, and the parameters become views of
    them; for parameters that are not trained see `FrozenShards`. A gradient is moved into its gradient buffer as soon
    as autograd has computed it, while it is still in the cache, and `p.grad` becomes a view as well. The model must be
    on its final device, with its final dtype: a later change would not affect the buckets.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        plan: Plan,
        warn: Callable[[str], None],
    ) -> None:
        """`warn` is called, on rank 0 only, with messages such as missing gradients, each once."""
        self._model, self._warn = model, warn
        self._group = plan.axes["data"]
        self._gradient_sync = plan.gradient_sync
        self._on_demand = plan.weight_sync.on_demand
        named = [(name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad]
        if not named and plan.placement.num_stages == 1:
            raise ModelError("no parameter of the model requires a gradient, so there is nothing to train")
        self._names = [name for name, _ in named]
        self._optimizers = optimizers
        self._parameters = [parameter for _, parameter in named]
        kept_as = kept_dtypes(model, plan.precision)
        blocks = block_numbers(model) if plan.cuts_by_block else {}
        self._frozen = FrozenShards(model, plan, kept_as, blocks)
        self._untrained = Untrained(model, plan.precision, self._group)
        entries = [
            BucketParameter(
                name,
                p.numel(),
                kept_as[p].itemsize,
                f"{kept_as[p]} on {p.device}, held by {plan.num_holders(name)}",
                blocks.get(p),
            )
            for name, p in named
        ]
        self._recurrent = RecurrentWeights(model, self._parameters, plan)
        joined = self._recurrent.cut_buckets(entries, plan)
        cuts = self._cuts = [[*self._recurrent.separate(slots)] for slots in joined]
        orders = [() if name in plan.parts else channels_last_order(p) for name, p in named]
        if any(parameter.dim() > 3 for parameter in self._parameters):
            orders = self._group.comm.gather_objects([] if self._group.rank else orders)[0]
        in_order = {
            slot.index: ParameterPlace(self._parameters[slot.index], number, slot.start, slot.stop, orders[slot.index])
            for number, slots in enumerate(cuts)
            for slot in slots
        }
        self._places = [in_order[index] for index in range(len(named))]
        self._place_of = {id(place.parameter): place for place in self._places}
        readers = readers_in_turn([[self._parameters[slot.index] for slot in slots] for slots in cuts], self._group)
        filled = [self._fill_bucket(slots, plan, kept_as, next(readers)) for slots in joined]
        self.buckets = [bucket for bucket, _ in filled]
        self._parts = [part for _, part in filled]
        self.owned = [slice(part.start, part.start + len(part.weights)) for part in self._parts]
        self._gradients = gradients_of(self._places, self.buckets, plan)
        self._typed: TypedGradients | None = None
        self._user_hooks: GradientHooks | None = None
        self._replicas: Group | None = None  # those that differentiate gradients together, if the loop may
        self._graphs: dict[torch.Tensor, torch.Tensor] = {}  # gradients of backward(create_graph=True)
        self._has_graphs = False  # whether there were any
        self._missing_gradients = MissingGradients(named, plan.gradient_sync.gather, self._group.rank, warn)
        self._steps = [self._make_step(optimizer, plan) for optimizer in optimizers]
        for optimizer, step in zip(optimizers, self._steps, strict=True):
            pieces: Sequence[Sequence[torch.Tensor]] = [[its] for its in self._parameters]
            if isinstance(step, PieceStep):
                pieces = [[piece.weights for piece in its] for its in step.pieces]
            connect_matrices(optimizer, pieces, plan, self._names, self._places, self.buckets, self._gradients.has)
        self._fused = [FusedStep(optimizer) for optimizer in optimizers]
        self._widens = any(
            bucket.gradient_buffer.dtype != part.weights.dtype
            for bucket, part in zip(self.buckets, self._parts, strict=True)
        )
        self._rounds = [self._make_rounds(number, plan) for number in range(len(optimizers))]
        self._views = ParameterViews(self._names, self._parameters)
        self._shares_buffers = plan.execution_mode.together and not plan.weight_sync.has_replicas
        self._statistics, self._buffers = self._make_buffers(plan)
        places, buckets, parts = self._frozen.after(self._places, self.buckets, self._parts)
        self.state = TorchState(
            model,
            self._names,
            places,
            buckets,
            parts,
            self._steps,
            has_all_weights=self._on_demand is None,
            loaded_part=plan.weight_sync.loaded_part,
            own=self._untrained.own,
            loaded=self._statistics.note_agreement,
        )
        if self._on_demand:
            weights, own = [bucket.weights for bucket in buckets], [part.weights for part in parts]
            self._on_demand.watch(model, places, weights, own)
        self._state_changed = [False] * len(optimizers)
        self._num_in_bucket = [len(slots) for slots in cuts]
        self._missing: list[int] = []  # for each bucket, number of gradients that the current pass has not computed yet
        self._left: set[int] = set()  # buckets that are already being summed in this pass
        # Reentrant checkpoints may compute a gradient in several parts. The first pass on a transport shows which do.
        self.learns_parts = plan.transport is not None and not plan.gradient_sync.temporary_buffers
        self._computed: set[torch.Tensor] = set()  # in that pass
        self._in_parts: set[int] = set()  # their buckets, which are sent after backward
        self._are_complete = False  # whether the gradient buffers are, for the next average
        self._nodes: list[Any] = []  # of autograd, which add to each `p.grad`
        self._dropping = threading.RLock()
        self._is_partial = False  # whether the last pass was that of a reentrant checkpoint, for some layers only
        self._pass: weakref.ref[Any] | None = None  # called by autograd at the end of a pass
        self._idle_task = -1  # a task of autograd that computes no further gradient of this model
        self._handles: list[Any] = [SyncedLayers(model, plan)]  # and hooks
        for optimizer in optimizers if plan.precision.sixteen_bits else ():
            self._handles += load_in_full(optimizer)
        for optimizer in optimizers if plan.weight_sync.has_optimizer_state else ():
            self._handles += refuse_state(optimizer)
        self._has_raised = False  # whether a pass or a step has raised, and other ranks do not know it yet
        self._note_missing_names(plan)

    def _note_missing_names(self, plan: Plan) -> None:
        for note in internals.take_notes() if plan.world.rank == 0 else ():
            self._warn(note)

    def _fill_bucket(
        self, joined: Sequence[Slot], plan: Plan, kept_as: Mapping[torch.Tensor, torch.dtype], reader: int
    ) -> tuple[Bucket, OwnedPart]:
        """Fill a bucket with the reader's weights; returns this rank's part: a view, or a copy with more bits."""
        slots = [*self._recurrent.separate(joined)]
        parameters = [self._parameters[slot.index] for slot in slots]
        places = [(slot.start, tuple(parameter.shape)) for slot, parameter in zip(slots, parameters, strict=True)]
        like = torch.empty(0, dtype=kept_as[parameters[0]], device=parameters[0].device)
        weights, seen = plan.weight_sync.allocate_weights(like, plan.bucket_length(joined, like.itemsize))
        whole = initial_bucket([self._places[slot.index] for slot in slots], len(weights), self._group, reader)
        weights.copy_(whole)  # ranks with shared weights all write them
        part = _owned_part(weights, whole, plan)
        gradients_like = part.weights if plan.gradient_sync.temporary_buffers else like
        gradient_buffer = plan.gradient_sync.allocate(gradients_like, len(weights), places)
        for slot, parameter in zip(slots, parameters, strict=True):
            view = self._places[slot.index].view(seen)
            # Weights gathered on demand free the storage of their bucket, which must be that of the parameters.
            parameter.data = view if self._on_demand else in_own_storage(view)
        self._recurrent.share_storage(joined, seen)
        if self._on_demand:  # before the next bucket gets memory
            weights.untyped_storage().resize_(0)
        names, orders = [self._names[slot.index] for slot in slots], [self._places[slot.index].order for slot in slots]
        return Bucket(weights, gradient_buffer, places, names, orders), part

    def _make_buffers(self, plan: Plan) -> tuple[Statistics, Buffers]:
        model, group, must_be_alike = self._model, self._group, plan.gradient_sync.is_reproducible
        if plan.is_on_device and len({buffer.device for buffer in statistics_of(model)}) <= 1:
            statistics: Statistics = DeviceStatistics(model, group if self._shares_buffers else None)
        else:
            statistics = Statistics(model)
        if plan.is_on_device and self._shares_buffers and not must_be_alike:
            return statistics, DeviceBuffers(model, statistics, group, plan.num_readers)
        return statistics, Buffers(model, statistics, group, plan.num_readers, must_be_alike=must_be_alike)

    def _make_step(self, optimizer: torch.optim.Optimizer, plan: Plan) -> OptimizerStep:
        if plan.partition.is_whole and (not plan.precision.sixteen_bits or not is_standard(optimizer)):
            return WholeStep(optimizer, self._places, self._parts, [bucket.weights for bucket in self.buckets])
        weights = [None if self._on_demand else bucket.weights for bucket in self.buckets]
        memory = plan.state_memory([len(bucket.weights) for bucket in self.buckets], self.owned)
        group = self._group if plan.partition.is_sharded else None
        hidden_as: Callable[[], dict[str, Any]] | None = None
        if not (memory.is_whole or plan.weight_sync.has_optimizer_state):
            hidden_as = dict if plan.loop_parts == "local" else HiddenState
        pieces = [self._parts[place.bucket].pieces(place) for place in self._places]
        step_class = PieceStep if is_standard(optimizer) or memory.is_whole else CustomPieceStep
        return step_class(
            optimizer,
            self._places,
            pieces,
            self._parts,
            weights,
            self._gradients.has,
            memory,
            group,
            hidden_as=hidden_as,
        )

    def _make_rounds(self, number: int, plan: Plan) -> StepRounds | None:
        optimizer = self._optimizers[number]
        step = self._steps[number]
        is_elementwise = is_standard(optimizer) and not hasattr(optimizer, "over_matrices")
        if not (self._widens and is_elementwise and isinstance(step, PieceStep)) or plan.gradient_sync.is_reproducible:
            return None
        rounds = cut_rounds([len(part.weights) for part in self._parts], plan.bucket_bytes)
        return StepRounds(optimizer, self._places, step.pieces, rounds, self._fused[number])

    def optimizer_state(self) -> Mapping[str, Mapping[str, torch.Tensor]]:
        """The tensors of the optimizers."""
        return {
            name: {
                kind: its
                for optimizer in self._optimizers
                for kind, its in visible(optimizer.state.get(parameter, {})).items()
                if torch.is_tensor(its)
            }
            for name, parameter in zip(self._names, self._parameters, strict=True)
        }

    def untrained(self) -> Sequence[torch.Tensor]:
        """The module's buffers, and the frozen parameters that are not sharded."""
        return [*self._model.buffers(), *(parameter.detach() for parameter in self._frozen.whole)]

    def statistics(self) -> Sequence[torch.Tensor]:
        """The running statistics of normalisation layers."""
        return self._statistics.buffers

    def agreed_buffers(self) -> AbstractContextManager[object]:
        """The buffers of all modules."""
        return self._buffers.agreed(for_good=self._shares_buffers)

    @property
    def marked(self) -> Sequence[str]:
        """All trained parameters."""
        return self._names

    def is_in_pass(self) -> bool:
        """Before the first gradient, autograd is asked whether there will be one."""
        task = internals.graph_task_id()
        if task != -1 and self._pass is not None:
            return True
        if task in (-1, self._idle_task) or (self._typed and self._typed.is_beginning):
            return False
        with suppress(RuntimeError):  # raised in torch.autograd.grad, which adds to no `p.grad`
            if any(map(internals.will_execute, self._nodes)):
                return True
        self._idle_task = task
        return False

    def before_send(self, number: int) -> bool:
        """Rounds the float32 sums of several passes."""
        if self.learns_parts or number in self._in_parts:
            return False
        if isinstance(self._gradients, GradientsOfPasses):
            self._gradients.round_sums(self._parameters[slot.index] for slot in self._cuts[number])
        return True

    @on_plain_tensors
    def complete_buffers(self) -> None:
        """Missing gradients are 0."""
        if not self._are_complete:
            self._marks, self._are_complete = self._gradients.collect(), True

    @on_plain_tensors
    def collect(self, *, adds_to_means: bool = False) -> Notes:
        """Fills in gradients that autograd did not compute.

        The notes are: for each parameter whether it has a gradient here, whether all should, 1 for this rank, whether a
        backward pass raised, whether gradients of the last step are left, whether buffers have changed, whether the
        state of each optimizer was changed from outside, and the notes of `Statistics`.
        """
        typed = self._typed
        are_left = typed.has_earlier if typed else not adds_to_means and self._gradients.are_old()
        is_partial = self._is_partial or bool(typed and typed.has_other_passes)
        self.complete_buffers()
        marks, self._are_complete = self._marks, False
        is_whole, has_changed = any(marks) and not is_partial, self._shares_buffers and self._buffers.has_news()
        flags = is_whole, 1, self._has_raised, are_left, has_changed, *[s.is_foreign() for s in self._steps]
        return np.concatenate([np.array([*marks, *flags], np.float64), self._statistics.notes(any(marks))])

    @torch.no_grad()
    @on_plain_tensors
    def hand_back(self, notes: Notes) -> None:
        """A parameter for which no rank has a gradient gets none.

        Raises CommunicationError if a pass or a step has raised on some ranks only, and ModelError for old gradients.
        """
        lengths = len(self._parameters), 1, 1, 1, 1, 1, len(self._steps)
        marks, active, ranks, raised, left, changed_buffers, foreign, statistics = np.split(notes, np.cumsum(lengths))
        mine, self._has_raised = self._has_raised, False
        if 0 < raised[0] < ranks[0]:
            raise CommunicationError(
                f"backward() or step() raised on {raised[0]:.0f} of {ranks[0]:.0f} ranks"
                f"{', here too' if mine else ''}, while the others continued: if you catch such an error, all "
                "ranks must skip the batch"
            )
        check_cleared(int(left[0]), int(ranks[0]), are_used_up=False)
        self._state_changed = (foreign > 0).tolist()
        self._missing_gradients.report(np.flatnonzero(marks < active).tolist(), self._marks)
        self._gradients.hand_back((marks > 0).tolist())
        self._statistics.take(statistics)
        if self._shares_buffers:
            self._buffers.combine(any_news=bool(changed_buffers[0]))

    def owned_buffers(self) -> Sequence[torch.Tensor]:
        """For temporary buffers only this part is kept."""
        buffers = [bucket.gradient_buffer for bucket in self.buckets]
        if self._gradient_sync.temporary_buffers:
            return buffers
        return [buffer[owned] for buffer, owned in zip(buffers, self.owned, strict=True)]

    def owned_gradients(self) -> Sequence[torch.Tensor]:
        """For 16-bit gradient buffers, float32 copies for the next step."""
        if self._widens:
            return WideGradients(self.owned_buffers(), [part.weights.dtype for part in self._parts], _converted)
        return self.owned_buffers()

    def owned_weights(self) -> Sequence[torch.Tensor]:
        """For weights that the model uses in 16 bits, the 32-bit master weights."""
        return [part.weights for part in self._parts]

    def seen_weights(self, name: str) -> torch.Tensor:
        """The parameter."""
        return self._parameters[self._names.index(name)].detach()

    @on_plain_tensors
    def restore_weights(self) -> None:
        """For the weights that optimizers update, and those of the model unless they are gathered for each use."""
        for step in self._steps:
            step.take_assigned()
        if not self._on_demand:
            self._views.restore()

    @on_plain_tensors
    def take_in_weights(self) -> None:
        """Also copies changes of 16-bit weights to the master weights that this rank updates."""
        self.restore_weights()
        for part, bucket in zip(self._parts, self.buckets, strict=True):
            if part.is_apart and not (self._on_demand or part.is_watched):
                take_over_changes(part.weights, bucket.weights[part.start : part.start + len(part.weights)])

    def take_changes(self) -> None:
        """Copies them to the gradient buffers."""
        with_graphs = self._parameters if self._has_graphs else ()
        self._graphs = {p: p.grad for p in with_graphs if p.grad is not None and p.grad.requires_grad}
        self._gradients.take_changes()
        for parameter, gradient in self._graphs.items():
            parameter.grad = gradient

    def serve_loop(
        self, model: torch.nn.Module, synchronizer: GradientAverage, *, are_whole: bool
    ) -> TypedGradients | None:
        """Unless they `are_whole`, each `p.grad` of `model` is a `GradientPart` from now on."""
        plan = synchronizer.plan
        are_averaged = plan.execution_mode.together and not plan.weight_sync.has_replicas
        terms = Terms(of_replicas=are_averaged and plan.num_readers > 1, may_be_read=are_whole)
        if (
            plan.num_replicas == plan.num_readers
            and self._group.size == plan.world.size
            and not plan.gradient_sync.temporary_buffers
        ):
            terms.warn = self._warn if plan.world.rank == 0 else lambda _: None
        self._user_hooks = GradientHooks(self._names, self._parameters, terms)
        self._handles.append(self._user_hooks)
        if plan.precision.sixteen_bits:
            self._handles += convert_inputs(model)
        if are_whole:
            if not plan.precision.sixteen_bits:
                self._replicas = self._group if are_averaged else self._group.alone()
            return None
        places: dict[torch.Tensor, tuple[str, ParameterPlace]] = {
            place.parameter: (name, place) for name, place in zip(self._names, self._places, strict=True)
        }
        self._typed = TypedGradients([*model.named_parameters()], places, self._parts, self._gradients, synchronizer)
        self._handles += self._typed.watch(self._nodes)
        typed = weakref.proxy(self._typed)  # autograd keeps the hooks
        terms.is_apart = lambda: typed.has_earlier
        self._note_missing_names(plan)
        return self._typed

    def num_gradient_changes(self) -> int:
        """The sum of torch's version counters."""
        return self._gradients.num_changes()

    def expect_passes(self, number: int) -> None:
        """For the user's hooks of parameters."""
        if self._user_hooks:
            self._user_hooks.terms.of_micro_batches = number > 1
            self._user_hooks.wrap()

    def before_step(self, number: int, gradients: Sequence[torch.Tensor]) -> None:
        """Gives the owned parts to the optimizer. Raises ModelError for a gradient without a gradient buffer."""
        if internals.graph_task_id() != -1:
            raise ModelError(
                "optimizer.step() was called during backward(), by a hook of a gradient. Gradients are averaged at "
                "the end of the pass, so call step() after backward()"
            )
        for group in self._optimizers[number].param_groups:
            for parameter in group["params"]:
                if id(parameter) not in self._place_of and parameter.grad is not None:
                    raise ModelError(_untracked(self._model, parameter))
        while self._graphs:  # they keep their graphs for optimizers such as AdaHessian, but may have been clipped
            parameter, gradient = self._graphs.popitem()
            place = self._place_of[id(parameter)]
            gradient.data.copy_(place.view(self.buckets[place.bucket].gradient_buffer))
        self._steps[number].begin(() if self._rounds[number] else gradients, self._state_changed[number])

    def begin_update(self, number: int, gradients: Sequence[torch.Tensor]) -> None:
        """Updates master weights in rounds, if the optimizer permits it."""
        if rounds := self._rounds[number]:
            assert isinstance(gradients, WideGradients)
            rounds.run(gradients)
        elif not self._gradient_sync.is_reproducible:  # it keeps the bits of the user's optimizer
            self._fused[number].begin()

    def after_step(self, number: int, raised: bool) -> None:
        """Gives the model's parameters back to the optimizer."""
        self._has_raised = self._has_raised or raised
        self._fused[number].end()
        self._steps[number].end(raised)

    @on_plain_tensors
    def forget_gradients(self) -> None:
        """Sets each `p.grad` to None."""
        self._gradients.forget()

    def use_up_gradients(self) -> None:
        """Sets each `p.grad` to None."""
        self._gradients.forget()

    def watch_backward(self, hooks: BackwardHooks) -> None:
        """Autograd reports each gradient, after all hooks of its parameter, and calls back at the end of a pass."""
        self._hooks = hooks
        self._statistics.note_agreement()  # all ranks now have those of rank 0
        with plain():
            self._buffers.note_agreement()
        # Hooks must not refer to the model: the garbage collector does not see references held by autograd.
        here = weakref.ref(self)

        def on_gradient(number: int, *_: object) -> None:
            with plain():
                if (trainable := here()) is None or (trainable._typed and trainable._typed.is_shown):
                    return
                place = trainable._places[number]
                if place.parameter.grad is not None:
                    trainable._on_gradient(place)

        with plain():  # needed for parameters whose values are not on this rank
            self._nodes = [get_gradient_edge(its).node for its in self._parameters]  # keeps autograd's nodes alive
        self._handles += [its.register_hook(partial(on_gradient, number)) for number, its in enumerate(self._nodes)]
        self._handles += self._gradients.watch(self._nodes)

    @torch.no_grad()
    def close(self, state: StateSource) -> None:
        """Converts 16-bit weights back to 32 bits if they were. Optimizers may not share parameters."""
        trained = [parameter for its in self._optimizers for group in its.param_groups for parameter in group["params"]]
        if len(set(trained)) < len(trained):
            raise ModelError(
                "close(): the optimizers of this model share parameters, and their states would have the same names"
            )
        for handle in self._handles:
            handle.remove()
        self._nodes = []
        if self._on_demand:
            self._on_demand.unwatch()
        for step, optimizer in zip(self._steps, self._optimizers, strict=True):
            disconnect_matrices(optimizer)
            numbers = self._python_state_of_all_ranks(step, optimizer)  # `state` has only tensors
            if isinstance(step, PieceStep):
                step.close()
                for (index, kind), value in numbers.items():
                    optimizer.state[self._parameters[index]][kind] = value
        places, _, parts = self._frozen.after(self._places, self.buckets, self._parts)
        for place in places:
            place.parameter.grad = None
            place.parameter.data = place.shaped(parts[place.bucket].weights.new_empty(place.stop - place.start))
        self._untrained.restore()
        steps = [WholeStep(optimizer, self._places) for optimizer in self._optimizers]
        TorchState(self._model, self._names, (), (), (), steps, has_all_weights=True).load(state)
        flatten_recurrent_layers(self._model)

    def _python_state_of_all_ranks(self, step: OptimizerStep, optimizer: torch.optim.Optimizer) -> dict[Name, Any]:
        if is_standard(optimizer):
            return {}
        local = step.python_state() if isinstance(step, CustomPieceStep) else {}
        for index, parameter in enumerate(self._parameters):
            shown = visible(optimizer.state.get(parameter, {}))
            local |= {(index, kind): value for kind, value in shown.items() if isinstance(value, int | float)}
        return {name: value for of_rank in self._group.comm.gather_objects(local) for name, value in of_rank.items()}

    def _on_gradient(self, place: ParameterPlace) -> None:
        parameter = place.parameter
        if self._pass is None:
            self._begin_pass(parameter)
        if torch.is_grad_enabled() and (gradient := parameter.grad) is not None and gradient.requires_grad:
            if self._replicas is None:
                raise ModelError(
                    "backward(create_graph=True) needs whole gradients in full precision on each rank, which these "
                    "settings do not give: use torch.autograd.grad(loss, parameters, create_graph=True)"
                )
            self._graphs[parameter] = gradient
        if place.bucket in self._left:
            parameter.grad = None
            raise ModelError(
                "backward() computes the gradient of a layer in several parts, but the first part has already been "
                "sent: if the model calls torch.utils.checkpoint, use use_reentrant=False"
            )
        if self.learns_parts:
            if parameter in self._computed:
                self._in_parts.add(place.bucket)
            self._computed.add(parameter)
        self._gradients.move(place)
        self._missing[place.bucket] -= 1
        if self._missing[place.bucket] == 0:
            self._gradients.close(place.bucket)
            if self._on_demand:
                self._on_demand.drop(place.bucket)
            if self._hooks.filled(place.bucket):
                self._left.add(place.bucket)

    def _begin_pass(self, parameter: torch.Tensor) -> None:
        """`parameter` has got the first gradient of a new pass."""
        gradient, parameter.grad = parameter.grad, None
        self._is_partial = _is_in_checkpoint()
        try:
            self._hooks.begin()
        except ModelError:
            if not self._is_partial:
                raise
            raise ModelError(
                "all layers are in torch.utils.checkpoint(use_reentrant=True), which makes a separate backward "
                "pass for each call: use use_reentrant=False"
            ) from None
        finally:
            parameter.grad = gradient
        if self._user_hooks and not self._user_hooks.terms.of_micro_batches:
            self._user_hooks.wrap(ran=parameter)
        self._missing, self._left, self._graphs = [*self._num_in_bucket], set(), {}
        self._computed.clear()
        end = partial(self._end_pass)
        self._pass = weakref.ref(end, partial(_on_dropped, weakref.ref(self)))
        internals.queue_callback(end)

    def _end_pass(self) -> None:
        self._pass, self.learns_parts = None, False
        self._idle_task = internals.graph_task_id()
        self._close_buckets()
        if self._on_demand:
            self._on_demand.end_pass()
        graphs, self._graphs = self._graphs, {}
        self._hooks.end()
        if graphs and self._replicas:
            attach_graphs(self._parameters, graphs, self._replicas)
            self._has_graphs = True

    @on_plain_tensors
    def _close_buckets(self) -> None:
        for number, missing in enumerate(self._missing):
            if missing:
                self._gradients.close(number)

    def end_failed_pass(self) -> None:
        """On a GPU, autograd's thread may discard its callback only after the exception has reached the loop."""
        if internals.graph_task_id() == -1:
            self._drop_pass(self._pass)

    def _drop_pass(self, failed: weakref.ref[Any] | None) -> None:
        """The pass raised an exception: discard its gradients, and those of earlier passes in this step. Any thread."""
        with self._dropping:
            if failed is None or failed is not self._pass:
                return
            self._pass = None
            self._has_raised = True
            self._close_buckets()
            self.forget_gradients()
            self._hooks.raised()


def _owned_part(weights: torch.Tensor, whole: torch.Tensor, plan: Plan) -> OwnedPart:
    """What this rank updates of the `weights` of a bucket; `whole` has their values before any rounding. All ranks."""
    sync, owned = plan.weight_sync, plan.partition.owned(len(weights), weights.element_size())
    if weights.dtype == whole.dtype and sync.on_demand is None:
        return OwnedPart(weights[owned], owned.start)
    shared = sync.share_masters(whole, len(whole)) if plan.partition.has_all_state else None
    own = shared[0][owned].copy_(whole[owned]) if shared else whole[owned].clone()
    is_watched = sync.watch_changes(partial(take_over_changes, own, weights[owned]))
    is_watched &= plan.verify_action != "resync"  # a repair writes to the weights themselves
    return OwnedPart(own, owned.start, is_apart=True, is_watched=is_watched, of_node=shared[1] if shared else None)


def _converted(gradient: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    with torch.inference_mode(False):  # the loop may read it in that mode, and the step changes it in place
        return gradient.to(dtype)


def _on_dropped(trainable: weakref.ref[TorchTrainable], dropped: weakref.ref[Any]) -> None:
    """Called if autograd discards the callback for the end of a pass."""
    if (alive := trainable()) is not None:
        alive._drop_pass(dropped)


def _untracked(model: torch.nn.Module, parameter: torch.Tensor) -> str:
    """Error message for a parameter that has a gradient, but no place in the gradient buffers."""
    names = [name for name, other in model.named_parameters() if other is parameter]
    return (
        f"{names[0] if names else 'a parameter of the optimizer that is not in the model'} has a gradient, but "
        "did not require one when distribute() was called, so ranks do not average it. After you unfreeze or add "
        "parameters, write on all ranks: `hpctrain.close(model)`, and then `hpctrain.distribute(model, optimizer, "
        "...)` with the same arguments as before; weights and optimizer state are kept. Or call distribute() while "
        "all of them require gradients, and freeze them afterwards with requires_grad_(False)"
    )


def _is_in_checkpoint() -> bool:
    """Whether the current backward pass is that of a reentrant checkpoint, inside the user's pass."""
    code = internals.checkpoint_code
    return any(frame.f_code is code for frame, _ in walk_stack(sys._getframe()))
