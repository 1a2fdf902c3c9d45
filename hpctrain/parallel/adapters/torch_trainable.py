"""`TorchTrainable`: connects a torch module and its optimizers to the strategies."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from hpctrain.base.notes import warn_caller, warning
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.parallel.adapters.gradients.torch_gradient_hooks import GradientHooks, Terms
from hpctrain.parallel.adapters.gradients.torch_gradients import GradientsOfPasses, MissingGradients
from hpctrain.parallel.adapters.torch_backward import BackwardPasses, TorchLoopGradients
from hpctrain.parallel.adapters.torch_buckets import TorchBuckets
from hpctrain.parallel.adapters.torch_buffers import Buffers, Statistics, statistics_of
from hpctrain.parallel.adapters.torch_custom_pieces import CustomPieceStep
from hpctrain.parallel.adapters.torch_device_buffers import DeviceBuffers, DeviceStatistics
from hpctrain.parallel.adapters.torch_fused_step import FusedStep
from hpctrain.parallel.adapters.torch_hidden_state import visible
from hpctrain.parallel.adapters.torch_matrices import connect_matrices, disconnect_matrices
from hpctrain.parallel.adapters.torch_parameters import Name, ParameterViews, take_over_changes
from hpctrain.parallel.adapters.torch_piece_step import OptimizerStep, PieceStep
from hpctrain.parallel.adapters.torch_precision import convert_inputs
from hpctrain.parallel.adapters.torch_recurrent_weights import flatten_recurrent_layers
from hpctrain.parallel.adapters.torch_state import TorchState
from hpctrain.parallel.adapters.torch_step_rounds import StepRounds
from hpctrain.parallel.adapters.torch_whole_step import WholeStep, load_in_full, refuse_state
from hpctrain.parallel.memory import is_standard
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import StateSource
from hpctrain.parallel.trainable import BackwardHooks, Notes, check_cleared
from hpctrain.parallel.wide_gradients import WideGradients
from hpctrain.torch_support import internals, kernels
from hpctrain.torch_support.torch_part import on_plain_tensors, plain

if TYPE_CHECKING:
    from hpctrain.parallel.gradient_average import GradientAverage


LoopGradientsFactory = Callable[[torch.nn.Module, TorchBuckets, "GradientAverage"], TorchLoopGradients]

_NUM_FLAGS = 6  # among the notes of `collect`, before those of the optimizers
_REPLACED_LATE = "this step ignores optimizer state that was replaced or deleted after backward(): do that before it"


class TorchTrainable:
    """Implements `Trainable` for a torch.nn.Module and its optimizers.

    `TorchBuckets` holds weights and gradients, and `BackwardPasses` fills the gradient buffers. This class takes the
    gradients through the average, and gives each optimizer the part that this rank updates.

    Attributes:
        handles: of hooks and other changes to the model and its optimizers; `close` removes them.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        weights: TorchBuckets,
        plan: Plan,
        warn: Callable[[str], None],
        typed_gradients: LoopGradientsFactory,
    ) -> None:
        """`warn` is called, on rank 0 only, with messages such as missing gradients, each once.

        `typed_gradients` creates what a loop sees as `p.grad` if no rank has the whole mean.
        """
        self._model, self._optimizers, self._warn = model, optimizers, warn
        self._typed_gradients = typed_gradients
        self._group = plan.axes["data"]
        self._gradient_sync = plan.gradient_sync
        self._on_demand = plan.weight_sync.on_demand

        # Weights and gradients.
        self._weights = weights
        self._names, self._parameters, self._places = weights.names, weights.parameters, weights.places
        self.buckets, self._parts, self._gradients = weights.buckets, weights.parts, weights.gradients
        self._place_of = {id(place.parameter): place for place in self._places}
        self.owned = [slice(part.start, part.start + len(part.weights)) for part in self._parts]
        self._owned_buffers = [bucket.gradient_buffer for bucket in self.buckets]
        if not self._gradient_sync.temporary_buffers:
            self._owned_buffers = [buffer[owned] for buffer, owned in zip(self._owned_buffers, self.owned, strict=True)]
        self._passes = BackwardPasses(weights, plan)
        self.is_in_pass, self.end_failed_pass = self._passes.is_in_pass, self._passes.end_failed_pass
        # Temporary buffers, float32 sums of 16-bit gradients and reproducible sums take the gradients of each pass.
        self._adds_in_buffers = not (
            plan.gradient_sync.temporary_buffers or plan.precision.sixteen_bits or plan.gradient_sync.is_reproducible
        )
        self._serves_loop = False
        self._has_buffers = False  # whether the model had any at the last `collect`, which ranks must combine
        self._are_complete = False  # whether the gradient buffers are, for the next average
        named = [*zip(self._names, self._parameters, strict=True)]
        self._missing_gradients = MissingGradients(named, plan.gradient_sync.gather, self._group.rank, warn)

        # The update of each optimizer.
        self._steps = [self._make_step(optimizer, plan) for optimizer in optimizers]
        for optimizer, step in zip(optimizers, self._steps, strict=True):
            pieces: Sequence[Sequence[torch.Tensor]] = [[its] for its in self._parameters]
            if isinstance(step, PieceStep):
                pieces = [[piece.weights for piece in its] for its in step.pieces]
            connect_matrices(optimizer, pieces, plan, self._names, self._places, self.buckets, self._gradients.have)
        self._fused = [FusedStep(optimizer) for optimizer in optimizers]
        self._widens = any(
            bucket.gradient_buffer.dtype != part.weights.dtype
            for bucket, part in zip(self.buckets, self._parts, strict=True)
        )
        self._rounds = [self._make_rounds(number, plan) for number in range(len(optimizers))]
        self._state_changed = [False] * len(optimizers)

        # The state of the model: its buffers, and what checkpoints hold.
        self._views = ParameterViews(self._names, self._places, weights.seen)
        self._shares_buffers = plan.execution_mode.together and not plan.weight_sync.has_replicas
        self._statistics, self._buffers = self._make_buffers(plan)
        places, buckets, parts = self._weights.with_frozen()
        self.state = TorchState(
            model,
            self._names,
            places,
            buckets,
            parts,
            self._steps,
            has_all_weights=self._on_demand is None,
            loaded_part=plan.weight_sync.loaded_part,
            own=self._weights.untrained.own,
            loaded=self._statistics.note_agreement,
        )
        if self._on_demand:
            whole, own = [bucket.weights for bucket in buckets], [part.weights for part in parts]
            self._on_demand.watch(model, places, whole, own)

        self.handles: list[Any] = []
        for optimizer in optimizers if plan.precision.sixteen_bits else ():
            self.handles += load_in_full(optimizer)
        for optimizer in optimizers if plan.weight_sync.has_optimizer_state else ():
            self.handles += refuse_state(optimizer)
        self._note_missing_names(plan)
        kernels.add_model(model.parameters())

    def _note_missing_names(self, plan: Plan) -> None:
        for note in internals.take_notes() if plan.world.rank == 0 else ():
            self._warn(note)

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
        is_hidden = not (memory.is_whole or plan.weight_sync.has_optimizer_state)
        pieces = [self._parts[place.bucket].pieces(place) for place in self._places]
        step_class = PieceStep if is_standard(optimizer) or memory.is_whole else CustomPieceStep
        return step_class(
            optimizer,
            self._places,
            pieces,
            self._parts,
            weights,
            self._gradients.have,
            memory,
            group,
            is_hidden=is_hidden,
        )

    def _make_rounds(self, number: int, plan: Plan) -> StepRounds | None:
        optimizer = self._optimizers[number]
        step = self._steps[number]
        is_elementwise = is_standard(optimizer) and not hasattr(optimizer, "over_matrices")
        if not (self._widens and is_elementwise and isinstance(step, PieceStep)) or plan.gradient_sync.is_reproducible:
            return None
        return StepRounds(optimizer, self._places, step.pieces, self._parts, plan.bucket_bytes, self._fused[number])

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
        return [*self._model.buffers(), *(parameter.detach() for parameter in self._weights.frozen)]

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

    @property
    def learns_parts(self) -> bool:
        """True until the end of the first pass on a transport."""
        return self._passes.learns_parts

    def middle_pass(self) -> AbstractContextManager[object]:
        """Pauses the hooks of parameters if autograd sums the passes in the gradient buffers."""
        return self._passes if self._adds_in_buffers else nullcontext()

    def before_send(self, number: int) -> bool:
        """Rounds the float32 sums of several passes."""
        if self._passes.learns_parts or number in self._passes.in_parts:
            return False
        if isinstance(self._gradients, GradientsOfPasses):
            self._gradients.round_sums(self._parameters[slot.index] for slot in self._weights.cuts[number])
        return True

    def complete_buffers(self) -> None:
        """Missing gradients are 0."""
        if not self._are_complete:
            with plain():
                self._marks, self._are_complete = self._gradients.collect(), True

    def collect(self, *, adds_to_means: bool = False) -> Notes:
        """Fills in gradients that autograd did not compute.

        The notes are: for each parameter whether it has a gradient here, whether all should, 1 for this rank, whether a
        backward pass raised, whether gradients of the last step are left, whether buffers have changed, whether the
        loop may use gradients before the step, whether the state of each optimizer was changed from outside, and the
        notes of `Statistics`.
        """
        typed = self._passes.typed
        with plain():
            are_left = typed.has_earlier if typed else not adds_to_means and self._gradients.are_old()
            is_partial = self._passes.is_partial or bool(typed and typed.has_other_passes)
            self.complete_buffers()
            marks, self._are_complete = self._marks, False
            self._has_buffers = self._shares_buffers and self._buffers.has_any
            is_whole, has_changed = any(marks) and not is_partial, self._has_buffers and self._buffers.has_news()
            flags = [is_whole, 1, self._passes.has_raised, are_left, has_changed, not (typed and typed.steps_next)]
            flags += [step.is_foreign() for step in self._steps]
            notes = np.array([*marks, *flags], np.float64)
            if self._statistics.buffers:
                notes = np.concatenate([notes, self._statistics.notes(any(marks))])
        return notes

    def hand_back(self, notes: Notes) -> None:
        """A parameter for which no rank has a gradient gets none.

        Raises CommunicationError if a pass or a step has raised on some ranks only, and ModelError for old gradients.
        """
        num_marks = len(self._parameters)
        statistics_start = num_marks + _NUM_FLAGS + len(self._steps)
        marks, flags = notes[:num_marks].tolist(), notes[num_marks:statistics_start].tolist()
        active, ranks, raised, left, changed_buffers, may_use, *foreign = flags
        if may_use and self._passes.typed:
            self._passes.typed.steps_next = False
        mine, self._passes.has_raised = self._passes.has_raised, False
        if 0 < raised < ranks:
            raise CommunicationError(
                f"backward() or step() raised on {raised:.0f} of {ranks:.0f} ranks"
                f"{', here too' if mine else ''}, while the others continued: if you catch such an error, all "
                "ranks must skip the batch"
            )
        if left:
            check_cleared(int(left), int(ranks), are_used_up=False)
        self._state_changed = [count > 0 for count in foreign]
        with plain():
            if lacking := [index for index, count in enumerate(marks) if count < active]:
                self._missing_gradients.report(lacking, self._marks)
            self._gradients.hand_back([count > 0 for count in marks])
            if self._statistics.buffers:
                with torch.no_grad():
                    self._statistics.take(notes[statistics_start:])
            if self._has_buffers or changed_buffers:
                with torch.no_grad():
                    self._buffers.combine(any_news=bool(changed_buffers))

    def owned_buffers(self) -> Sequence[torch.Tensor]:
        """For temporary buffers only this part is kept."""
        return [*self._owned_buffers]

    def owned_gradients(self) -> Sequence[torch.Tensor]:
        """For 16-bit gradient buffers, float32 copies for the next step."""
        if self._widens:
            return WideGradients(self._owned_buffers, [part.weights.dtype for part in self._parts], _converted)
        return [*self._owned_buffers]

    def owned_weights(self) -> Sequence[torch.Tensor]:
        """For weights that the model uses in 16 bits, the 32-bit master weights."""
        return [part.weights for part in self._parts]

    def seen_weights(self, name: str) -> torch.Tensor:
        """The parameter."""
        return self._parameters[self._names.index(name)].detach()

    def restore_weights(self) -> None:
        """For the weights that optimizers update, and those of the model unless they are gathered for each use."""
        with plain():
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
        with_graphs = self._parameters if self._passes.has_graphs else ()
        self._passes.graphs = {p: p.grad for p in with_graphs if p.grad is not None and p.grad.requires_grad}
        self._gradients.take_changes()
        for parameter, gradient in self._passes.graphs.items():
            parameter.grad = gradient

    def serve_loop(
        self, model: torch.nn.Module, synchronizer: GradientAverage, *, are_whole: bool
    ) -> TorchLoopGradients | None:
        """Unless they `are_whole`, each `p.grad` of `model` is a `GradientPart` from now on."""
        plan, self._serves_loop = synchronizer.plan, True
        are_averaged = plan.execution_mode.together and not plan.weight_sync.has_replicas
        terms = Terms(of_replicas=are_averaged and plan.num_readers > 1, may_be_read=are_whole)
        if (
            plan.num_replicas == plan.num_readers
            and self._group.size == plan.world.size
            and not plan.gradient_sync.temporary_buffers
        ):
            # The collector cannot see through autograd's hooks, so they must not lead back to the run and its model.
            trainable = weakref.proxy(self)
            terms.warn = (lambda text: trainable._warn(text)) if plan.world.rank == 0 else lambda _: None
        self._passes.user_hooks = GradientHooks(self._names, self._parameters, terms)
        self.handles.append(self._passes.user_hooks)
        if plan.precision.sixteen_bits:
            self.handles += convert_inputs(model)
        if are_whole:
            if not plan.precision.sixteen_bits:
                self._passes.replicas = self._group if are_averaged else self._group.alone()
            return None
        typed = self._passes.typed = self._typed_gradients(model, self._weights, synchronizer)
        self.handles += typed.watch(self._passes.nodes)
        proxy = weakref.proxy(typed)  # autograd keeps the hooks
        terms.is_apart = lambda: proxy.has_earlier
        self._note_missing_names(plan)
        return typed

    def num_gradient_changes(self) -> int:
        """The sum of torch's version counters."""
        return self._gradients.num_changes()

    def expect_passes(self, number: int) -> None:
        """For the user's hooks of parameters."""
        if self._passes.user_hooks:
            self._passes.user_hooks.terms.of_micro_batches = number > 1
            self._passes.user_hooks.wrap()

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
        # They keep their graphs for optimizers such as AdaHessian, but may have been clipped.
        while self._passes.graphs:
            parameter, gradient = self._passes.graphs.popitem()
            place = self._place_of[id(parameter)]
            gradient.data.copy_(place.view(self.buckets[place.bucket].gradient_buffer))
        step, state_changed = self._steps[number], self._state_changed[number]
        if self._serves_loop and not state_changed and step.is_foreign():  # ranks have agreed on that in the average
            warn_caller(warning("optimizer-state-late", _REPLACED_LATE))
        step.begin(() if self._rounds[number] else gradients, state_changed)

    def begin_update(self, number: int, gradients: Sequence[torch.Tensor]) -> None:
        """Updates master weights in rounds, if the optimizer permits it."""
        if rounds := self._rounds[number]:
            assert isinstance(gradients, WideGradients)
            rounds.run(gradients, has_state=self._steps[number].is_repeated)
        elif not self._gradient_sync.is_reproducible:  # it keeps the bits of the user's optimizer
            self._fused[number].begin(is_repeated=self._steps[number].is_repeated)

    def after_step(self, number: int, raised: bool) -> None:
        """Gives the model's parameters back to the optimizer."""
        self._passes.has_raised = self._passes.has_raised or raised
        if self._fused[number].groups:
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
        self._statistics.note_agreement()  # all ranks now have those of rank 0
        with plain():
            self._buffers.note_agreement()
        self.handles += self._passes.watch(hooks)

    @torch.no_grad()
    def close(self, state: StateSource) -> None:
        """Converts 16-bit weights back to 32 bits if they were. Optimizers may not share parameters."""
        trained = [parameter for its in self._optimizers for group in its.param_groups for parameter in group["params"]]
        if len(set(trained)) < len(trained):
            raise ModelError(
                "close(): the optimizers of this model share parameters, and their states would have the same names"
            )
        for handle in self.handles:
            handle.remove()
        self._passes.nodes = []
        if self._on_demand:
            self._on_demand.unwatch()
        for step, optimizer in zip(self._steps, self._optimizers, strict=True):
            disconnect_matrices(optimizer)
            numbers = self._python_state_of_all_ranks(step, optimizer)  # `state` has only tensors
            if isinstance(step, PieceStep):
                step.close()
                for (index, kind), value in numbers.items():
                    optimizer.state[self._parameters[index]][kind] = value
        places, _, parts = self._weights.with_frozen()
        for place in places:
            place.parameter.grad = None
            place.parameter.data = place.shaped(parts[place.bucket].weights.new_empty(place.stop - place.start))
        self._weights.untrained.restore()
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


def _converted(gradient: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    with torch.inference_mode(False):  # the loop may read it in that mode, and the step changes it in place
        return gradient.to(dtype)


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
