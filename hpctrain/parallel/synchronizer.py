"""`Synchronizer`: applies a plan to a model. Connects strategies with the hooks of a training loop.

Parameters are views of flat buckets. A step passes through these methods:

1. `_fill`, during `backward()`: a bucket has all its gradients, and strategies that overlap start to send it.
2. `_end_pass`: gradients are averaged. With `read_gradients=False` this is completed at their first use.
3. `_before_step`: the loop's changes to gradients and weights are taken over, gradients are clipped, and the optimizer
   gets the parts that this rank updates.
4. `_after_step`: every rank gets the weights that the others have updated.

The `Plan` decides what replicas send each other. If ranks also divide the model, a `Division` adds what that needs.
Most of their methods have no work for a given model, so a step calls only those in its `OptionalWork`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.errors import HpctrainError, ModelError, SettingsError
from hpctrain.layout.schedules.instructions import Reduce
from hpctrain.parallel.adapters import trainable_of
from hpctrain.parallel.checks.agreement import OptionAgreement
from hpctrain.parallel.checks.verify import Verification
from hpctrain.parallel.distributed_state import DistributedState
from hpctrain.parallel.division import Division
from hpctrain.parallel.gradient_norm import Number
from hpctrain.parallel.memory import why_not_standard
from hpctrain.parallel.metric_sums import CarriedSums
from hpctrain.parallel.optimizers.divisions import warn_of_model_use
from hpctrain.parallel.optimizers.modes import ModeHooks, has_modes
from hpctrain.parallel.optimizers.replicas_only import (
    closure_error,
    mean_loss,
    refuse_required_closures,
    refuse_wrappers,
    wrapped_optimizers,
)
from hpctrain.parallel.optional_work import OptionalWork
from hpctrain.parallel.partial_state import by_every_name
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.step_hooks import Closure, JoinHooks, StepHooks, record_phase
from hpctrain.parallel.step_norm import StepNorm
from hpctrain.parallel.trainable import (
    STEP,
    BackwardHooks,
    Bucket,
    FrozenParameters,
    LoopGradients,
    LoopState,
    Notes,
    PrivatePasses,
    Trainable,
    one_or_more,
    refuse_pass,
)

if TYPE_CHECKING:
    from hpctrain.comm.flight_recorder import Call
    from hpctrain.job.settings import Parallel

_NO_CONTEXT = nullcontext()


class Synchronizer:
    """A plan applied to a model and its optimizers: what happens in backward passes and around an optimizer's step.

    Gradients are averaged at the end of a backward pass, or just before they are needed. Then each optimizer makes a
    step with them.

    Attributes:
        plan: the components of the strategy.
        optimizers: of the model.
        division: how ranks divide the model, beyond its replicas.
        parts: this rank's part of each divided tensor, by name.
        state: what can be done with the model between steps.
        norm: measures and clips the gradient of each step.
        num_steps: steps made by the first optimizer.
        settings: from which the plan was built; None for a plan of the user.
        privacy: makes the passes of a step instead of the schedule, in a differentially private run.
        phases: see `StepCounter`.
        serves_loop: whether a user's code has the model; see `serve_loop`. The remaining attributes are for such code.
        join_hooks: which ranks have a batch, if some may have none.
        unfreezing: of a torch module with frozen parameters.
        after_first_step: checks what the loop has done with the model since `distribute`.
        chunks: kept for `forward_backward`, from its first call on.
        has_filler: whether the loop's batch only fills in for a rank without samples; see `note_filler`.
        is_filler: asks the run the same about an input, which may be of a batch that was read ahead.
    """

    def __init__(
        self,
        plan: Plan,
        model: Any,
        optimizer: Any,
        *,
        read_gradients: bool,
        clip_norm: float,
        warn: Callable[[str], None],
        division: type[Division] = Division,
    ) -> None:
        """See `distribute`. `warn` is called on rank 0 with messages for the user. All ranks."""
        # Refuse what the plan cannot do, before the model is changed.
        if read_gradients and plan.gradient_sync.temporary_buffers:
            raise SettingsError(
                "with parallel.shard=gradients or parameters no rank has all gradients after backward(): use "
                "distribute(..., read_gradients=False), and clip_norm=... to clip them; or use shard=optimizer"
            )
        self.plan, self.optimizers = plan, one_or_more(optimizer)
        self._read_gradients = plan.gradient_sync.read_gradients = read_gradients
        if not plan.makes_whole_steps:
            refuse_wrappers(self.optimizers)
        if plan.precision.sixteen_bits and plan.world.rank == 0:
            warn_of_model_use(model, self.optimizers, warn)
        temporary = plan.gradient_sync.temporary_buffers
        self._has_temporary_buffers = temporary is not None
        self._sends_each_pass = bool(temporary and not temporary.last_for_step)
        self._allows_closures = plan.makes_whole_steps and read_gradients
        if not self._allows_closures:
            refuse_required_closures(self.optimizers)

        # What callers set later.
        self.settings: Parallel | None = None
        self.privacy: PrivatePasses | None = None
        self.serves_loop = False
        self.join_hooks: JoinHooks | None = None
        self._loop_state: LoopState | None = None
        self.unfreezing: FrozenParameters | None = None
        self.after_first_step: Callable[[Synchronizer], None] | None = None
        self.chunks: object = None
        self.has_filler = False
        self.is_filler: Callable[[Any], bool] | None = None
        self._loop_gradients: LoopGradients | None = None

        # Where the current step is.
        self.num_steps = 0
        self.phases: dict[str, Callable[[int], Call]] | None = {}
        self._passes = 0  # number of backward passes since the last step
        self._is_in_batch = False  # whether `forward_backward` is making its passes
        self._started = False  # whether some gradient buffer is being averaged
        self._has_raised = False  # whether a backward pass has raised, and its gradients are not discarded yet
        self._notes: Notes | None = None  # notes received with averages that the model does not have yet
        self._carried: CarriedSums | None = None
        self._to_step: set[int] = set()  # optimizers that have not used the current averages yet
        self._gradients: Sequence[Any] = ()  # this rank's part of the averages, ready for the optimizers
        self._is_rescaled = False  # whether they are divided by the loss scale, and clipped
        self.expect_schedule(plan)

        # Move the parameters into buckets.
        self._may_assign = bool(why_not_standard(model, optimizer))  # whether a step may set `p.data`
        self._trainable = trainable = trainable_of(model, self.optimizers, plan, warn)
        self._options = OptionAgreement(self.optimizers, plan, trainable, self)
        self.parts = by_every_name(model, plan.parts)
        self.division = division(plan, model, trainable)
        self.state = DistributedState(self)
        self.norm = StepNorm(plan, trainable, self.division, clip_norm, read_gradients=read_gradients)
        self._verification = Verification(plan, trainable, warn)
        plan.accumulation.check(trainable, read_gradients)

        # All ranks begin with the same model.
        for array in trainable.untrained():
            plan.axes["data"].broadcast(array)
        self.division.check_weights()
        plan.weight_sync.attach(trainable.buckets)

        # Follow backward passes and steps.
        self._compose()
        trainable.watch_backward(BackwardHooks(self._begin_pass, self._fill, self._end_pass, self.drop_pass))
        if queue := plan.gradient_sync.device_queue:
            in_step = [group for axis, group in plan.axes.items() if axis != "data"]
            queue.open(len(trainable.buckets), self._is_in_sending_pass, in_step, learns_first=trainable.learns_parts)
        self._handles: list[Any] = []  # hooks
        self._step_hooks: list[StepHooks] = []
        for number in range(len(self.optimizers)):
            self._hook_optimizer(number)

    def _compose(self) -> None:
        """Choose the optional parts of a step; again whenever a caller adds a component."""
        self._work = OptionalWork.compose(
            self.plan,
            self._trainable,
            self.division,
            self._options,
            self._verification,
            self._loop_state,
            serves_loop=self.serves_loop,
        )

    def expect_schedule(self, plan: Plan) -> None:
        """Say which passes the next steps make: those of its own plan, or of `Plan.with_micro_batches`."""
        self._passes_of_step = plan.num_passes
        # Without a pipeline, gradients are sent during the last backward pass or in the step, depending on the
        # strategy.
        self._last_reduced: int | None = None
        if plan.placement.num_stages > 1:
            for instruction in plan.schedule:
                if isinstance(instruction, Reduce):
                    self._last_reduced = instruction.chunk

    def _hook_optimizer(self, number: int) -> None:
        optimizer = self.optimizers[number]
        before, after = partial(self._before_step, number), partial(self._after_step, number)
        wrapped = wrapped_optimizers(optimizer, self.optimizers)
        closure = partial(self._common_closure, optimizer)
        updates_inside = self._work.begin_update or self.plan.precision.sixteen_bits
        inside = partial(self._begin_update, number) if updates_inside else None
        around = self._stepping if self._work.stepping else None
        steps = StepHooks(optimizer, before, inside, after, around, closure, wrapped)
        self._handles.append(steps)
        self._step_hooks.append(steps)
        if has_modes(optimizer) and not self.plan.updates_whole_parameters:
            self._handles.append(ModeHooks(optimizer, steps.is_in_step, partial(self.state.updating, number)))

    def _common_closure(self, optimizer: Any, closure: Closure) -> Closure:
        """Return a closure with the same loss on all ranks; its backward pass averages the gradients."""
        if not self._allows_closures or self.privacy or self.join_hooks:
            raise closure_error(optimizer)
        return lambda *args, **kwargs: mean_loss(self.plan.world, closure(*args, **kwargs))

    def serve_loop(self, model: Any) -> None:
        """A user's loop trains `model`, of which this rank may have a stage, and may use its gradients. All ranks."""
        self.serves_loop, self.phases = True, None
        self._loop_gradients = self._trainable.serve_loop(model, self, are_whole=self._read_gradients)
        if self._loop_gradients:
            self.division.serve_loop(self._loop_gradients.meetings)
        self._compose()

    # Between steps

    @property
    def trainable(self) -> Trainable:
        """The model and its optimizers on this rank."""
        return self._trainable

    @property
    def loop_state(self) -> LoopState | None:
        """Of a torch module that a user's code has."""
        return self._loop_state

    @loop_state.setter
    def loop_state(self, loop_state: LoopState | None) -> None:
        self._loop_state = loop_state
        self._compose()

    @property
    def gradient_norm(self) -> float:
        """Of the whole model in the last step, before clipping; nan if it was not needed. May wait for a GPU."""
        return self.norm.last

    @property
    def strategy(self) -> str:
        """The value of `parallel.strategy`."""
        return self.settings.strategy if self.settings else self.plan.gradient_sync.description

    @property
    def trained(self) -> Sequence[str]:
        """Names of the trained parameters of which this rank has some elements."""
        return [name for bucket in self._trainable.buckets for name in bucket.names]

    @property
    def num_passes(self) -> int:
        """Number of backward passes since the last step."""
        return self._passes

    @property
    def has_passes(self) -> bool:
        """Whether this rank has computed gradients that are not averaged yet."""
        return self._passes > 0 and not self._to_step and not self._has_raised

    @property
    def has_unused_gradients(self) -> bool:
        """Whether a backward pass has been made since the last step."""
        return self.has_passes or self._has_unused_means

    @property
    def _has_unused_means(self) -> bool:
        return len(self._to_step) == len(self.optimizers)

    @property
    def is_sending(self) -> bool:
        """Whether their average has begun, so that no pass can add to them."""
        return self._started

    def meet(self, action: str) -> None:
        """In stages, raise ModelError unless all ranks have come for this action, after the same refusals."""
        self._trainable.end_failed_pass()
        self.division.meet(action)

    def note_filler(self, *, is_filler: bool) -> None:
        """Say whether the next passes are of a filler."""
        if is_filler != self.has_filler and self.loop_state:
            self.loop_state.count_samples(counts=not is_filler)
        self.has_filler = is_filler

    # 1. Backward passes

    def before_batch(self) -> None:
        """Called before `forward_backward` compares its arguments, and before the passes of a task. All ranks."""
        self._trainable.end_failed_pass()
        self.division.before_batch()
        if self._loop_gradients:
            self._loop_gradients.before_batch()

    @contextmanager
    def batch(self, *, steps_next: bool = False) -> Iterator[None]:
        """Context in which `forward_backward` makes the passes of the schedule, and learns that all ranks have.

        `steps_next`: whether the caller then makes the step, without running code of the user in between. It must
        `settle` the batch before, which spares the ranks their meetings.
        """
        loop_gradients = self._loop_gradients
        with self.division.batch():
            if loop_gradients:
                loop_gradients.begin_batch()
            self._is_in_batch = True
            self._trainable.expect_passes(self.plan.accumulation.num_micro_batches)
            try:
                yield
            except BaseException:
                self._trainable.end_failed_pass()
                if loop_gradients:
                    self._has_raised = self._has_raised or self._passes > 0 or self._started
                    loop_gradients.forget()
                raise
            finally:
                self._is_in_batch = False
                self._trainable.expect_passes(1)
            if loop_gradients:
                loop_gradients.end_batch(steps_next=steps_next and not self._has_user_hooks(), settles=steps_next)

    def flags(self) -> list[bool]:
        """After `batch`: numbers for a sum over all ranks that the caller makes anyway, and passes to `settle`."""
        return self._loop_gradients.flags() if self._loop_gradients else []

    def settle(self, sums: Sequence[float], *, adds_passes: bool) -> None:
        """See `flags`. `adds_passes`: whether some ranks make a further backward pass before the step."""
        if self._loop_gradients:
            self._loop_gradients.settle(sums)
            self._loop_gradients.steps_next &= not adds_passes

    def _has_user_hooks(self) -> bool:
        """Whether code of the user may run between the average and the step of the last optimizer."""
        return any(hooks.has_user_code(also_after=hooks is not self._step_hooks[-1]) for hooks in self._step_hooks)

    def restart(self, *, is_used: bool) -> None:
        """Begin another average. `is_used`: whether the loop has kept the last one, to which it will be added."""
        if self.plan.weight_sync.has_replicas:
            self._check_turns()
        elif self._has_unused_means and self.plan.execution_mode.together:
            self.plan.axes["data"].barrier()  # ranks of a node may still be reading the gradient buffers of this one
        if self._has_unused_means and not is_used and not self._has_raised:
            self.plan.gradient_sync.skip_step()
            self.plan.weight_sync.skip_step()
        self._to_step.clear()
        self._gradients = ()
        self.norm.measured = None
        if not self._has_raised:
            self._passes = 0

    def scheduled_pass(self) -> AbstractContextManager[object]:
        """Context of one backward pass of the schedule. Those between the first and the last only add to gradients."""
        if self._passes and self.has_passes and not self._started and not self._is_last_pass(self._passes):
            return self._trainable.middle_pass()
        return _NO_CONTEXT

    def _begin_pass(self) -> None:
        if self._has_raised:
            self._clear_up()
        if self._to_step:
            self._check_turns()
        if self._started:
            can_read = not (self.plan.parts or self.plan.gradient_sync.temporary_buffers)
            refuse_pass(self._passes + 1, self._passes_of_step, can_read=can_read)

    def _is_last_pass(self, num_earlier: int) -> bool:
        """Whether a pass after so many others completes the gradients for an average."""
        if self._read_gradients:
            return True
        if not self._is_in_batch and self._loop_gradients and self.plan.placement.num_stages > 1:
            return False  # other stages may not make this pass
        return num_earlier == self._passes_of_step - 1

    def _is_in_sending_pass(self) -> bool:
        """Whether this thread is in a backward pass that sends buckets, also before its first gradient."""
        if self._has_raised or not self._trainable.is_in_pass():
            return False
        if self._sends_each_pass:
            return True
        will_restart = self._loop_gradients is not None and not self.has_passes
        return self._is_last_pass(0 if will_restart else self._passes)

    def _fill(self, number: int) -> bool:
        """Buckets are sent in the last pass of a step, when gradients are complete; temporary buffers in every pass."""
        self._started = self._started or self._is_last_pass(self._passes)
        if not (self._started or self._sends_each_pass):
            return False
        sync = self.plan.gradient_sync
        if sync.overlaps_backward:
            if self.join_hooks:
                self.join_hooks.before_send()
            if not self._trainable.before_send(number):
                return False
        if start_bucket := self._work.start_bucket:
            start_bucket(number)
        return sync.overlaps_backward

    def _end_pass(self) -> None:
        self._passes += 1
        if self._work.waits_after_pass:
            self._send_pass()
        if self._loop_gradients:
            self._loop_gradients.end_pass()

    @record_phase("backward()")
    def _send_pass(self) -> None:
        work = self._work
        if work.end_round:
            work.end_round()
        if work.accumulate:
            work.accumulate(self._trainable)
        if self._read_gradients:
            self._average()
            if work.keep_state_finite:
                work.keep_state_finite([bucket.gradient_buffer for bucket in self._trainable.buckets])
        elif self._loop_gradients and self._passes == self._passes_of_step:
            self._start_the_rest()

    def _start_the_rest(self) -> None:
        """After the last pass, start the buckets that it has not filled, although the loop averages later.

        Other ranks may have started them. Their hosts would hang in any call that waits for the whole GPU, such as
        cudaFree, if this one first waited for them.
        """
        plan, sync = self.plan, self.plan.gradient_sync
        if sync.device_queue and not sync.temporary_buffers and plan.placement.num_stages == 1 and not self._has_raised:
            if self.join_hooks:
                self.join_hooks.before_send()
            self._trainable.complete_buffers()
            self._started = True
            sync.device_queue.start_all()

    def drop_pass(self) -> None:
        """A pass raised an exception on this rank.

        It must not wait for other ranks now, so that the exception reaches the loop.
        """
        self._has_raised = True
        self.division.note_failed_pass()
        if self._loop_gradients and not self._is_in_batch:
            self._loop_gradients.forget()

    def _clear_up(self) -> None:
        """Discard everything that a failed pass has left. All ranks whose pass raised."""
        if self._has_raised:
            if self.plan.gradient_sync.overlaps_backward:
                self._average(adds_stages=False)  # completes the running averages; other stages may have none
                self._trainable.forget_gradients()
            self._has_raised = self._started = False
            self._to_step.clear()
            self._passes = 0

    def _check_turns(self) -> None:
        # Each optimizer may have to use the averages in one step, after which ranks may mix their weights.
        steps_in_turn = not self._read_gradients or self.plan.weight_sync.has_replicas
        if 0 < len(self._to_step) < len(self.optimizers) and steps_in_turn:
            raise ModelError(
                "one of several optimizers made a second step, or backward() ran again, before all optimizers had "
                "made their first step: make one step with each of them per average, or omit read_gradients=False "
                "and use a strategy in which ranks share one model, such as all_reduce"
            )

    def reduce(self, chunk: int) -> None:
        """The gradients of a chunk are complete: average all gradients of this rank after its last chunk.

        So stages that finish early average while others still compute. All ranks of the data axis.
        """
        if chunk == self._last_reduced:
            self._average()
            self._passes = self._passes_of_step  # also without samples for some: no later pass is the last one

    def skip_passes(self, number: int) -> None:
        """Take part in the communication at the end of `number` backward passes for which this rank has no samples.

        All ranks, if they wait for each other after backward passes and before the optimizer's step.
        """
        if number or self._has_temporary_buffers:
            self._make_up_for_passes(number)

    @record_phase("backward()")
    def _make_up_for_passes(self, number: int) -> None:
        if self._read_gradients:
            for num_earlier in range(self._passes_of_step - number, self._passes_of_step):
                self._average(adds_to_means=num_earlier > 0 or self._has_unused_means)
        elif self._has_temporary_buffers:
            for _ in range(self._passes, self._passes_of_step):
                self.plan.gradient_sync.end_round()
            self._passes = self._passes_of_step
        elif self._loop_gradients:
            self._start_the_rest()

    # 2. The average

    def carrying(self, local: Callable[[], np.ndarray]) -> AbstractContextManager[CarriedSums]:
        """Context in which averages also sum these numbers over all ranks, if `Plan.carries_sums`."""
        return _Carrying(self, CarriedSums(local))

    def _average(self, adds_to_means: bool = False, *, adds_stages: bool = True) -> None:
        """Give the model the mean gradients, which all optimizers then have to use. All ranks."""
        if self._to_step:
            self._check_turns()
        notes = self._notes  # `average` may have exchanged the gradients already
        if notes is None:
            notes = self._exchange(adds_to_means)
        self._notes = None
        if adds_stages and self._work.add_stages:
            self._work.add_stages(notes)

        # The last notes are about the optimizers; the others tell which parameters have a gradient on some rank.
        self._trainable.hand_back(notes[: -self._options.num_notes])
        if self._read_gradients and self.join_hooks:
            self.join_hooks.correct(bucket.gradient_buffer for bucket in self._trainable.buckets)
        self._to_step.update(range(len(self.optimizers)))
        self._gradients, self._started, self._is_rescaled = (), False, False
        self._options.check(notes[-self._options.num_notes :])

    def _exchange(self, adds_to_means: bool = False) -> Notes:
        join_hooks = self.join_hooks
        if join_hooks:
            join_hooks.begin_average()
        self.norm.measured = None
        if self._has_raised:
            self.plan.gradient_sync.wait_for_started()
        of_model = self._trainable.collect(adds_to_means=adds_to_means)
        notes = np.concatenate([of_model, self._options.notes(not join_hooks or join_hooks.has_batch)])
        num_notes = len(notes)
        if self._carried:
            notes = np.concatenate([notes, self._carried.local()])
        if self._read_gradients:
            self.plan.gradient_sync.finish_everywhere(notes)
        elif not self._passes and not self._has_raised and self.plan.weight_sync.passes_are_collective:
            raise ModelError(
                "no backward pass since the last step(), but with shard=parameters other ranks need the weights on "
                "this one in each pass: if it has no samples, let it compute any, with a loss of 0"
            )
        else:
            self._finish(notes)
        if self._carried:
            self._carried.total = notes[num_notes:]
        return notes[:num_notes]

    def _finish(self, notes: Notes) -> None:
        """Also makes up for passes that a rank without samples has not made."""
        if end_round := self._work.end_round:
            for _ in range(self._passes, self._passes_of_step):
                end_round()
        self.plan.gradient_sync.finish(notes)

    @record_phase("the average of gradients")
    def _average_now(self) -> None:
        if self._has_raised:
            self._clear_up()
        self._average()

    def means(self) -> Sequence[Any]:
        """For each bucket, the mean gradient of what this rank updates, averaged now if need be: 1-D. All ranks."""
        if not self._to_step:
            self._average_now()
        if not self._gradients:
            work = self._work
            reduced = self._gradients = self._trainable.owned_gradients()
            if work.reduced_gradients:
                reduced = work.reduced_gradients(reduced)
            if self.join_hooks and not self._read_gradients:
                self.join_hooks.correct(reduced)
            if work.complete_gradients:
                work.complete_gradients(reduced)
        return self._gradients

    @record_phase("optimizer.step()")
    def average(self) -> Number:
        """Average gradients before ranks decide whether to use them: next must be a step, or `drop_step`.

        Returns a number that is finite if this rank's part of the mean is finite. All ranks that step together.
        """
        if self._loop_gradients and not (self._loop_gradients.steps_next or self._loop_gradients.is_unsettled):
            self._loop_gradients.means(STEP, lambda: bool(self._to_step))
        elif not self._to_step:
            self._notes, self._passes = self._exchange(), 0
        return self.norm.measure(self._trainable.owned_buffers(), is_final=not self._may_change_means())

    def _may_change_means(self) -> bool:
        """Whether anything may change the averaged gradients before the step clips them."""
        work = self._work
        if self._read_gradients or self.join_hooks or work.add_stages or work.complete_gradients:
            return True
        return self.serves_loop and not (self._loop_gradients and self._loop_gradients.steps_next)

    def norm_for_step(self) -> Number | None:
        """After `average`, the norm that the step needs on the host, if it is on a device; see `StepNorm.for_host`."""
        norm = self.norm
        if norm.stays_on_device and (norm.is_wanted or self.plan.precision.scales):
            return self._norm_for_host()
        return None

    @record_phase("optimizer.step()")
    def _norm_for_host(self) -> Number:
        return self.norm.for_host(self.means())

    def current_gradient_norm(self) -> float:
        """See `hpctrain.gradient_norm`."""
        self._trainable.end_failed_pass()
        is_after_step = not self._passes and not self._has_unused_means
        if is_after_step and not self.norm.is_put_off:
            return self.norm.last if self.num_steps else 0.0
        self.norm.require_means()
        action = "calls gradient_norm()"
        if is_after_step:
            if self._loop_gradients:
                self._loop_gradients.meet(action)
            return self.norm.of_last_step()

        # Before the step, the loop may have changed the gradients.
        means: Sequence[Any] = ()
        if self._read_gradients:
            self._trainable.take_changes()
        else:
            if self._loop_gradients:
                self._loop_gradients.means(action, lambda: bool(self._to_step))
            means = self.means()
        return float(self.norm.of(means)) / self.plan.precision.loss_scale

    # 3. The update

    def step_without_batch(self) -> None:
        """Make a step with the gradients of the other ranks. All ranks; the others make an ordinary step."""
        for optimizer in self.optimizers:
            optimizer.zero_grad()
            optimizer.step()

    def drop_step(self) -> None:
        """Discard the gradients of the last backward passes without a step. All ranks."""
        self._trainable.end_failed_pass()
        if not self._to_step and self._notes is None:
            self.plan.gradient_sync.wait_for_started()
            self._finish(np.append(self._trainable.collect(), self._options.notes()))
        self.plan.gradient_sync.skip_step()
        self.plan.weight_sync.skip_step()
        if self._loop_gradients:
            self._loop_gradients.steps_next = False
        if self._to_step and not self.serves_loop:
            self._trainable.forget_gradients()
        self._to_step.clear()
        self._started, self._passes, self._notes, self.norm.known = False, 0, None, None
        self.norm.measured = None

    def _stepping(self) -> AbstractContextManager[object]:
        """A rank that has missed a backward pass would not update its part of the layers."""
        self._trainable.end_failed_pass()
        action = f"optimizer.step() after {0 if self._has_raised else self._passes} backward passes"
        return self.division.stepping(action)

    @record_phase("optimizer.step()")
    def _before_step(self, number: int) -> None:
        # Complete the average. A rank with an empty batch has made no backward pass, and contributes zeros here.
        if self._work.end_failed_pass:
            self._work.end_failed_pass()
        if self._has_raised:
            self._clear_up()
        loop_gradients = self._loop_gradients
        if loop_gradients:
            if not loop_gradients.steps_next:
                self.norm.measured = None  # the loop may have changed the gradients
            loop_gradients.means(STEP, lambda: number in self._to_step)
        elif number not in self._to_step:
            self._average()
        self._passes = 0

        # Take over what the loop has done with the gradients since.
        readable: Sequence[Bucket] = ()
        if self._read_gradients:
            self._trainable.take_changes()
            self._gradients, self._is_rescaled, readable = (), False, self._trainable.buckets
        if self.join_hooks:
            self.join_hooks.begin_step(self.optimizers[number], readable)
        gradients = self.means()

        # Hide them from the loop while the optimizer has them.
        if loop_gradients:
            loop_gradients.begin_step()
        try:
            self._prepare_step(number, gradients)
        except BaseException:
            if loop_gradients:
                loop_gradients.end_step(is_last=False)
            raise

    def _prepare_step(self, number: int, gradients: Sequence[Any]) -> None:
        work, is_first = self._work, len(self._to_step) == len(self.optimizers)

        # Unscale and clip once for all optimizers.
        if not self._is_rescaled:
            self._is_rescaled = True
            optimizer = self.optimizers[number]
            if not self.norm.rescale(gradients, optimizer, is_first=is_first, serves_loop=self.serves_loop):
                self.plan.gradient_sync.skip_step()
                self._trainable.forget_gradients()

        # Take over what the loop has done with the weights.
        if work.sample_weights:
            work.sample_weights()
        self._trainable.restore_weights()
        if work.before_update and (is_first or not self.plan.weight_sync.has_replicas):
            work.before_update()

        # Leave the optimizer only what this rank updates.
        if work.begin_loop_step:
            work.begin_loop_step(number)
        try:
            self._trainable.before_step(number, gradients)
        except HpctrainError as error:
            self.division.announce_refusal(str(error))  # other stages may find nothing wrong with their parameters
            if work.end_loop_step:
                work.end_loop_step(number)
            raise

    def _begin_update(self, number: int) -> None:
        if self._work.begin_update:
            self._work.begin_update(number, self._gradients)
        if self.plan.precision.sixteen_bits:
            self.norm.show_clipping()

    # 4. The new weights

    @record_phase("end of optimizer.step()")
    def _after_step(self, number: int, raised: bool) -> None:
        work = self._work

        # The updated weights go into the buckets, from which other ranks get them.
        if self._may_assign:
            self._trainable.restore_weights()
        if work.copy_updated:
            work.copy_updated()
        self._trainable.after_step(number, raised)
        self._to_step.discard(number)
        is_last = not self._to_step
        if self._loop_gradients:
            self._loop_gradients.end_step(is_last=is_last)
        if work.share_weights and (is_last or not self.plan.weight_sync.has_replicas):
            work.share_weights()
        try:
            if work.verify:
                work.verify()
        finally:
            if work.end_loop_step:
                work.end_loop_step(number)

        # The gradients have served all optimizers.
        if is_last:
            self._gradients = ()
            if not self._read_gradients and not self._loop_gradients:
                self._trainable.use_up_gradients()
        if number == 0:
            self.num_steps += 1
            if self.num_steps == 1 and self.after_first_step:
                self.after_first_step(self)
        if work.note_new_weights:
            work.note_new_weights("ends optimizer.step()")

    # Closing

    def remove_on_close(self, handle: Any) -> None:
        """Let `close` call `handle.remove()`."""
        self._handles.append(handle)

    def close(self) -> None:
        """See `hpctrain.close`; also closes the plan. All ranks."""
        self._trainable.end_failed_pass()
        self.division.stop_meeting()
        with self.division.stepping("hpctrain.close()"):
            self._drop_gradients()
            self._give_back_model()
            self.plan.close()
        self.division.close()

    def _drop_gradients(self) -> None:
        if self._loop_gradients:
            self._loop_gradients.close()
        self._clear_up()
        if any(self.plan.world.comm.gather_objects(self._passes > 0)):
            self.drop_step()  # its gradients may still be in transfer

    def _give_back_model(self) -> None:
        # First each rank gets its own copy of its part, without hooks.
        with self.state.local():
            self._trainable.close(self.state.of_stage())
        if self.loop_state:
            self.loop_state.close()
        for handle in self._handles:
            handle.remove()
        if self.unfreezing:
            self.unfreezing.remove()

        # Then the parts are joined: layers, and after them stages.
        self.division.restore(self.optimizers)
        if self.loop_state:
            self.loop_state.join_stages()


class _Carrying:
    """The context of `Synchronizer.carrying`."""

    def __init__(self, synchronizer: Synchronizer, carried: CarriedSums) -> None:
        self._synchronizer, self._carried = synchronizer, carried

    def __enter__(self) -> CarriedSums:
        if self._synchronizer.plan.carries_sums:
            self._synchronizer._carried = self._carried
        return self._carried

    def __exit__(self, *_: object) -> None:
        self._synchronizer._carried = None
