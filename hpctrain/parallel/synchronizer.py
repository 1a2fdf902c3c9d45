"""`Synchronizer`: applies a plan to a model. Connects strategies with the hooks of a training loop.

Parameters are views of flat buckets. A step passes through these methods:

1. `_fill`, during `backward()`: a bucket has all its gradients, and strategies that overlap start to send it.
2. `_end_pass`: gradients are averaged. With `read_gradients=False` this is completed at their first use.
3. `_before_step`: the loop's changes to gradients and weights are taken over, gradients are clipped, and the optimizer
   gets the parts that this rank updates.
4. `_after_step`: every rank gets the weights that the others have updated.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.arrays.host_transfers import as_scalar
from hpctrain.collectives.agreement import DifferentCallsError
from hpctrain.errors import HpctrainError, ModelError, SettingsError
from hpctrain.layout.schedules.instructions import Reduce
from hpctrain.model_parallel.checks.lockstep import left_behind, note_failure, require_in_step
from hpctrain.model_parallel.shared_gradients import TensorGradients
from hpctrain.model_parallel.tied_weights import TiedWeights
from hpctrain.parallel.adapters import trainable_of
from hpctrain.parallel.checks.agreement import OptionAgreement
from hpctrain.parallel.checks.verify import Verification
from hpctrain.parallel.distributed_state import DistributedState
from hpctrain.parallel.gradient_norm import (
    Number,
    clipping_factor,
    gradient_norm,
    multiply,
    norm_of_whole,
    not_updated,
    on_device,
    stays_on_device,
    sum_of_norms,
)
from hpctrain.parallel.meetings import Meetings
from hpctrain.parallel.memory import why_not_standard
from hpctrain.parallel.optimizers.modes import ModeHooks, has_modes
from hpctrain.parallel.optimizers.replicas_only import (
    closure_error,
    mean_loss,
    refuse_required_closures,
    refuse_wrappers,
    wrapped_optimizers,
)
from hpctrain.parallel.partial_state import by_every_name
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.step_hooks import Closure, EvenSteps, JoinHooks, StepHooks, record_phase
from hpctrain.parallel.trainable import (
    BackwardHooks,
    FrozenParameters,
    LoopGradients,
    LoopState,
    Notes,
    SplitLayers,
    Trainable,
    one_or_more,
    refuse_pass,
)
from hpctrain.parallel.wide_gradients import WideGradients

if TYPE_CHECKING:
    from hpctrain.assembly.torch_passes import TorchChunks
    from hpctrain.job.settings import Parallel
    from hpctrain.model_parallel.domain.torch_split_samples import SplitSamples
    from hpctrain.model_parallel.pipeline.torch_stage import LoopStage
    from hpctrain.privacy.torch_dp_sgd import DpSgd


class Synchronizer:
    """A plan applied to a model and its optimizers: what happens in backward passes and around an optimizer's step.

    Gradients are averaged at the end of a backward pass, or just before they are needed. Then each optimizer makes a
    step with them.

    Attributes:
        plan: the components of the strategy.
        optimizers: of the model.
        num_steps: steps made by the first optimizer.
        measures_norm: whether the next step computes `gradient_norm` in any case; alike on ranks that step together.
        join_hooks: which ranks have a batch.
        chunks: used by `forward_backward`, from its first call on.
        layers: the layers of a user's model that are divided among ranks.
        stage: of a user's module in a pipeline.
        parts: this rank's part of each of their tensors, by name.
        loop_state: of a torch module in the user's loop.
        settings: from which the plan was built; None for a plan of the user.
        has_filler: whether the loop's batch only fills in for a rank without samples; see `note_filler`.
        is_filler: asks the run the same about an input, which may be of a batch that was read ahead.
        unfreezing: of such a module with frozen parameters.
        privacy: makes the passes of a step instead of the schedule, in a differentially private run.
        serves_loop: whether a user's code has the model; see `serve_loop`.
        state: what can be done with the model between steps.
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
    ) -> None:
        """See `distribute`. `warn` is called on rank 0 with messages for the user. All ranks."""
        if read_gradients and plan.gradient_sync.temporary_buffers:
            raise SettingsError(
                "with parallel.shard=gradients or parameters no rank has all gradients after backward(): use "
                "distribute(..., read_gradients=False), and clip_norm=... to clip them; or use shard=optimizer"
            )
        self.plan = plan
        plan.gradient_sync.read_gradients = read_gradients
        self.optimizers = one_or_more(optimizer)
        if not plan.makes_whole_steps:
            refuse_wrappers(self.optimizers)
        self._allows_closures = plan.makes_whole_steps and read_gradients
        if not self._allows_closures:
            refuse_required_closures(self.optimizers)
        self._may_assign = bool(why_not_standard(model, optimizer))  # whether a step may set `p.data`
        self._trainable = trainable = trainable_of(model, self.optimizers, plan, warn)
        self._options = OptionAgreement(self.optimizers, plan, trainable, lambda: self.num_steps)
        self._read_gradients = read_gradients
        self._clip_norm = clip_norm
        self.parts = by_every_name(model, plan.parts)
        self.loop_state: LoopState | None = None
        self.unfreezing: FrozenParameters | None = None
        self.privacy: DpSgd | None = None
        self.num_steps = 0
        self.measures_norm = False
        self._norm: Number = math.nan
        self._known_norm: float | None = None  # see `use_norm`
        self.settings: Parallel | None = None
        self.has_filler = False
        self.is_filler: Callable[[Any], bool] | None = None
        self.join_hooks: JoinHooks = EvenSteps()
        self.chunks: TorchChunks | None = None
        self.layers: SplitLayers | None = None
        self.stage: LoopStage | None = None
        self._passes = 0  # number of backward passes since the last step
        self.expect_schedule(plan)
        self._started = False  # whether some gradient buffer is being averaged
        self._has_raised = False  # whether a backward pass has raised, and its gradients are not discarded yet
        self._to_step: set[int] = set()  # optimizers that have not used the current averages yet
        self._gradients: Sequence[Any] = ()  # this rank's part of the averages, ready for the optimizers
        self._is_rescaled = False  # whether they are divided by the loss scale, and clipped
        self._shown_factor: Number | None = None  # the clipping that 16-bit gradient buffers still lack
        self._loop_gradients: LoopGradients | None = None
        self._num_changes: int | None = None  # of the gradients of the last step, if its norm is not computed yet
        self.serves_loop = False
        self._is_in_batch = False  # whether `forward_backward` is making its passes
        self._notes: Notes | None = None  # notes received with averages that the model does not have yet
        self._tensor = TensorGradients(plan.axes[plan.parts_axis], trainable, plan.parts, plan.parts_axis)
        self._verification = Verification(plan, trainable, warn)
        plan.accumulation.check(trainable, read_gradients)
        for array in trainable.untrained():
            plan.axes["data"].broadcast(array)
        self._tied = TiedWeights(plan.world, plan.axes, [name for name, _ in model.named_parameters()], trainable)
        self.state = DistributedState(self, self._tied)
        with plan.weight_sync.materialized() if self._tied.names else nullcontext():
            self._tied.check(has_replicas=plan.weight_sync.has_replicas)
        # whether gradients of tied weights are added before the mean over replicas
        self._is_added_up = plan.accumulation.add_stages(self._tied)
        plan.weight_sync.attach(trainable.buckets)
        trainable.watch_backward(BackwardHooks(self._begin_pass, self._fill, self._end_pass, self.drop_pass))
        if queue := plan.gradient_sync.device_queue:
            in_step = [group for axis, group in plan.axes.items() if axis != "data"]
            queue.open(len(trainable.buckets), self._is_in_sending_pass, in_step, learns_first=trainable.learns_parts)
        self._handles: list[Any] = []  # hooks
        for number in range(len(self.optimizers)):
            self._hook_optimizer(number)

    def expect_schedule(self, plan: Plan) -> None:
        """Say which passes the next steps make: those of its own plan, or of `Plan.with_micro_batches`."""
        self._passes_of_step = plan.num_passes
        # Without a pipeline, gradients are sent during the last backward pass or in the step, depending on the
        # strategy.
        reduces = [its.chunk for its in plan.schedule if isinstance(its, Reduce) and plan.placement.num_stages > 1]
        self._last_reduced = reduces[-1] if reduces else None

    def _hook_optimizer(self, number: int) -> None:
        optimizer = self.optimizers[number]
        before, after = partial(self._before_step, number), partial(self._after_step, number)
        wrapped = wrapped_optimizers(optimizer, self.optimizers)
        closure = partial(self._common_closure, optimizer)
        steps = StepHooks(
            optimizer, before, partial(self._begin_update, number), after, self._stepping, closure, wrapped
        )
        self._handles.append(steps)
        if has_modes(optimizer) and not self.plan.updates_whole_parameters:
            self._handles.append(ModeHooks(optimizer, steps.is_in_step, partial(self.state.updating, number)))

    def _common_closure(self, optimizer: Any, closure: Closure) -> Closure:
        """Return a closure with the same loss on all ranks; its backward pass averages the gradients."""
        if not self._allows_closures or self.privacy or not isinstance(self.join_hooks, EvenSteps):
            raise closure_error(optimizer)
        return lambda *args, **kwargs: mean_loss(self.plan.world, closure(*args, **kwargs))

    @property
    def trainable(self) -> Trainable:
        """The model and its optimizers on this rank."""
        return self._trainable

    @property
    def gradient_norm(self) -> float:
        """Of the whole model in the last step, before clipping; nan if it was not needed. May wait for a GPU."""
        self._norm = norm = float(self._norm)
        return norm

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
    def _has_unused_means(self) -> bool:
        return len(self._to_step) == len(self.optimizers)

    @property
    def is_sending(self) -> bool:
        """Whether their average has begun, so that no pass can add to them."""
        return self._started

    @property
    def tied_elsewhere(self) -> set[str]:
        """Names of parameters that an earlier stage has too."""
        return self._tied.counted_elsewhere

    @property
    def counted_elsewhere(self) -> set[str]:
        """The same, and those that an earlier rank of the tensor axis has too."""
        return self._tied.counted_elsewhere | self._tensor.counted_elsewhere

    @property
    def split_samples(self) -> SplitSamples | None:
        """The `layers`, if ranks divide the samples of a torch module."""
        if self.layers is None:
            return None
        from hpctrain.model_parallel.domain.torch_split_samples import SplitSamples

        return self.layers if isinstance(self.layers, SplitSamples) else None

    def serve_loop(self, model: Any) -> None:
        """A user's loop trains `model`, of which this rank may have a stage, and may use its gradients. All ranks."""
        self.serves_loop = True
        self._loop_gradients = self._trainable.serve_loop(model, self, are_whole=self._read_gradients)

    @property
    def meetings(self) -> Meetings | None:
        """Of the ranks of a pipeline in a user's loop."""
        return self._loop_gradients.meetings if self._loop_gradients else None

    def meet(self, action: str) -> None:
        """In stages, raise ModelError unless all ranks have come for this action, after the same refusals."""
        self._trainable.end_failed_pass()
        if self.meetings:
            self.meetings.require(action)

    def note_new_weights(self, action: str) -> None:
        """Called on all ranks after an action that may have changed weights; see `FiniteWeights`."""
        if self.stage and self.stage.finite:
            self.stage.finite.exchange(action)

    def note_filler(self, *, is_filler: bool) -> None:
        """Say whether the next passes are of a filler."""
        if is_filler != self.has_filler and self.loop_state:
            self.loop_state.count_samples(counts=not is_filler)
        self.has_filler = is_filler

    def before_batch(self) -> None:
        """Called before `forward_backward` compares its arguments. All ranks."""
        self._trainable.end_failed_pass()
        if self.layers and not self.meetings:
            require_in_step(self.plan.axes["domain"], "the start of forward_backward()")
        if self._loop_gradients:
            self._loop_gradients.before_batch()

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Context in which `forward_backward` makes the passes of the schedule, and learns that all ranks have."""
        try:
            with self._typed_batch():
                yield
        except Exception as error:
            if self.layers and isinstance(error, DifferentCallsError):
                raise left_behind(self.plan.world, "forward_backward()") from error
            if self.layers:
                note_failure(self.plan.world, "forward_backward()", error)
            raise

    @contextmanager
    def _typed_batch(self) -> Iterator[None]:
        loop_gradients = self._loop_gradients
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
            loop_gradients.end_batch()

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
        if not self._has_raised:
            self._passes = 0

    def _begin_pass(self) -> None:
        self._clear_up()
        self._check_turns()
        if self._started:
            can_read = not (self.plan.parts or self.plan.gradient_sync.temporary_buffers)
            refuse_pass(self._passes + 1, self._passes_of_step, can_read=can_read)

    def _is_last_pass(self, num_earlier: int) -> bool:
        """Whether a pass after so many others completes the gradients for an average."""
        if self._read_gradients:
            return True
        if self._loop_gradients and self.plan.placement.num_stages > 1 and not self._is_in_batch:
            return False  # other stages may not make this pass
        return num_earlier == self._passes_of_step - 1

    def _is_in_sending_pass(self) -> bool:
        """Whether this thread is in a backward pass that sends buckets, also before its first gradient."""
        if self._has_raised or not self._trainable.is_in_pass():
            return False
        temporary = self.plan.gradient_sync.temporary_buffers
        if temporary and not temporary.last_for_step:
            return True
        will_restart = self._loop_gradients is not None and not self.has_passes
        return self._is_last_pass(0 if will_restart else self._passes)

    def _fill(self, number: int) -> bool:
        """Buckets are sent in the last pass of a step, when gradients are complete; temporary buffers in every pass."""
        self._started = self._started or self._is_last_pass(self._passes)
        temporary = self.plan.gradient_sync.temporary_buffers
        may_leave = self._started or bool(temporary and not temporary.last_for_step)
        if may_leave and self.plan.gradient_sync.overlaps_backward:
            self.join_hooks.before_send()
            may_leave = self._trainable.before_send(number)
        if may_leave:
            self.plan.gradient_sync.start(number)
        return may_leave and self.plan.gradient_sync.overlaps_backward

    @record_phase("backward()")
    def _end_pass(self) -> None:
        self._passes += 1
        self.plan.gradient_sync.end_round()
        self.plan.accumulation.end_pass(self._trainable)
        if self._read_gradients:
            self._average()
            self.plan.gradient_sync.skip_step_unless_finite(self._buffers)
        elif self._loop_gradients:
            if self._passes == self._passes_of_step:
                self._start_the_rest()
            self._loop_gradients.end_pass()

    def _start_the_rest(self) -> None:
        """After the last pass, start the buckets that it has not filled, although the loop averages later.

        Other ranks may have started them. Their hosts would hang in any call that waits for the whole GPU, such as
        cudaFree, if this one first waited for them.
        """
        plan, sync = self.plan, self.plan.gradient_sync
        if sync.device_queue and not sync.temporary_buffers and plan.placement.num_stages == 1 and not self._has_raised:
            self.join_hooks.before_send()
            self._trainable.complete_buffers()
            self._started = True
            sync.device_queue.start_all()

    def drop_pass(self) -> None:
        """A pass raised an exception on this rank.

        It must not wait for other ranks now, so that the exception reaches the loop.
        """
        self._has_raised = True
        if self.layers:
            note_failure(self.plan.world, "backward()")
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
        if 0 < len(self._to_step) < len(self.optimizers) and self._steps_in_turn:
            raise ModelError(
                "one of several optimizers made a second step, or backward() ran again, before all optimizers had "
                "made their first step: make one step with each of them per average, or omit read_gradients=False "
                "and use a strategy in which ranks share one model, such as all_reduce"
            )

    def _average(self, adds_to_means: bool = False, *, adds_stages: bool = True) -> None:
        self._check_turns()
        notes, self._notes = self._exchange(adds_to_means) if self._notes is None else self._notes, None
        if self._tied.names and adds_stages:
            self._add_stages(notes)
        self._trainable.hand_back(notes[: -self._options.num_notes])
        if self._read_gradients:
            self.join_hooks.correct(bucket.gradient_buffer for bucket in self._trainable.buckets)
        self._to_step.update(range(len(self.optimizers)))
        self._gradients, self._started, self._is_rescaled = (), False, False
        self._options.check(notes[-self._options.num_notes :])

    def _exchange(self, adds_to_means: bool = False) -> Notes:
        self.join_hooks.begin_average()
        if self._has_raised:
            self.plan.gradient_sync.wait_for_started()
        of_model = self._trainable.collect(adds_to_means=adds_to_means)
        notes = np.append(of_model, self._options.notes(self.join_hooks.has_batch))
        if self._read_gradients:
            self.plan.gradient_sync.finish_everywhere(notes)
        elif not self._passes and not self._has_raised and self.plan.weight_sync.passes_are_collective:
            raise ModelError(
                "no backward pass since the last step(), but with shard=parameters other ranks need the weights on "
                "this one in each pass: if it has no samples, let it compute any, with a loss of 0"
            )
        else:
            self._finish(notes)
        return notes

    @record_phase("optimizer.step()")
    def average(self) -> Number:
        """Average gradients before ranks decide whether to use them: next must be a step, or `drop_step`.

        Returns a number that is finite if this rank's part of the mean is finite. All ranks that step together.
        """
        if self._loop_gradients:
            self._loop_gradients.means("calls optimizer.step()", lambda: bool(self._to_step))
        elif not self._to_step:
            self._notes, self._passes = self._exchange(), 0
        return sum_of_norms(self.plan, self._trainable.owned_buffers())

    @record_phase("optimizer.step()")
    def norm_for_step(self) -> Number | None:
        """After `average`, the norm that the step needs on the host, if it is on a device. All ranks.

        The caller reads it with its other results, in one wait, and passes it to `use_norm`.
        """
        if not (stays_on_device(self.plan) and (self.plan.precision.scales or self.measures_norm)):
            return None
        with on_device(self.plan):
            return self._unscaled_norm(self.plan.gradient_sync.reduced_gradients(self.means()))

    def use_norm(self, norm: float) -> None:
        """Give the next step the value of `norm_for_step`."""
        self._known_norm = norm

    @property
    def _steps_in_turn(self) -> bool:
        """Whether each optimizer uses the averages in one step, after which ranks may mix their weights."""
        return not self._read_gradients or self.plan.weight_sync.has_replicas

    def _finish(self, notes: Notes) -> None:
        """Also makes up for passes that a rank without samples has not made."""
        for _ in range(self._passes, self._passes_of_step):
            self.plan.gradient_sync.end_round()
        self.plan.gradient_sync.finish(notes)

    def _add_stages(self, notes: Notes) -> None:
        """Add the gradients of weights that several stages use, of which each stage has a part. All ranks."""
        if not self._is_added_up:
            buffers = self._trainable.owned_buffers()
            self._tied.add_up({number: buffers[number] for number in self._tied.buckets})
        self._tied.share_marks(notes)

    def reduce(self, chunk: int) -> None:
        """The gradients of a chunk are complete: average all gradients of this rank after its last chunk.

        So stages that finish early average while others still compute. All ranks of the data axis.
        """
        if chunk == self._last_reduced:
            self._average()
            self._passes = self._passes_of_step  # also without samples for some: no later pass is the last one

    @record_phase("backward()")
    def skip_passes(self, number: int) -> None:
        """Take part in the communication at the end of `number` backward passes for which this rank has no samples.

        All ranks, if they wait for each other after backward passes and before the optimizer's step.
        """
        if self._read_gradients:
            for num_earlier in range(self._passes_of_step - number, self._passes_of_step):
                self._average(adds_to_means=num_earlier > 0 or self._has_unused_means)
        elif self.plan.gradient_sync.temporary_buffers:
            for _ in range(self._passes, self._passes_of_step):
                self.plan.gradient_sync.end_round()
            self._passes = self._passes_of_step
        elif number and self._loop_gradients:
            self._start_the_rest()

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
        if self._to_step and not self.serves_loop:
            self._trainable.forget_gradients()
        self._to_step.clear()
        self._started, self._passes, self._notes, self._known_norm = False, 0, None, None

    def _stepping(self) -> AbstractContextManager[object]:
        """A rank that has missed a backward pass would not update its part of the layers."""
        self._trainable.end_failed_pass()
        action = f"optimizer.step() after {0 if self._has_raised else self._passes} backward passes"
        return self.layers.stepping(action) if self.layers else nullcontext()

    @record_phase("optimizer.step()")
    def _before_step(self, number: int) -> None:
        self._clear_up()
        loop_gradients = self._loop_gradients
        # A rank with an empty batch has made no backward pass, and contributes zeros here.
        if loop_gradients:
            loop_gradients.means("calls optimizer.step()", lambda: number in self._to_step)
        elif number not in self._to_step:
            self._average()
        self._passes = 0
        if self._read_gradients:
            self._trainable.take_changes()
        self.join_hooks.begin_step(self.optimizers[number], self._trainable.buckets if self._read_gradients else ())
        if self._read_gradients:
            self._gradients, self._is_rescaled = (), False
        gradients = self.means()
        if loop_gradients:
            loop_gradients.begin_step()
        try:
            self._prepare_step(number, gradients)
        except BaseException:
            if loop_gradients:
                loop_gradients.end_step(is_last=False)
            raise

    def _prepare_step(self, number: int, gradients: Sequence[Any]) -> None:
        if not self._is_rescaled:
            self._is_rescaled = True
            if not self._rescale(self.plan.gradient_sync.reduced_gradients(gradients), self.optimizers[number]):
                self.plan.gradient_sync.skip_step()
                self._trainable.forget_gradients()
        if self.serves_loop or not self.plan.is_on_device:
            self._options.sample_weights()
        self._trainable.restore_weights()
        if not self.plan.weight_sync.has_replicas or len(self._to_step) == len(self.optimizers):
            self.plan.weight_sync.before_step()
        if self.loop_state:
            self.loop_state.begin_step(number)
        try:
            self._trainable.before_step(number, gradients)
        except HpctrainError as error:
            if self.meetings:
                self.meetings.refuse(str(error))  # other stages may find nothing wrong with their parameters
            self._end_step(number)
            raise

    def _begin_update(self, number: int) -> None:
        self._trainable.begin_update(number, self._gradients)
        # The loop sees clipped gradients too. Any earlier, the update would have got their rounded values.
        if self._shown_factor is not None:
            shown = not_updated(self._buffers, self._trainable.owned, self._trainable.owned_weights())
            multiply(shown, self._shown_factor)
            self._shown_factor = None

    def _end_step(self, number: int) -> None:
        if self.loop_state:
            self.loop_state.end_step(number)

    def means(self) -> Sequence[Any]:
        """For each bucket, the mean gradient of what this rank updates, averaged now if need be: 1-D. All ranks."""
        if not self._to_step:
            self._clear_up()
            self._average()
        if not self._gradients:
            self._gradients = self._trainable.owned_gradients()
            reduced = self.plan.gradient_sync.reduced_gradients(self._gradients)
            if not self._read_gradients:
                self.join_hooks.correct(reduced)
            self._tensor.complete(reduced)
        return self._gradients

    @property
    def _buffers(self) -> Sequence[Any]:
        return [bucket.gradient_buffer for bucket in self._trainable.buckets]

    def _counted(self, gradients: Sequence[Any]) -> Sequence[Any]:
        if isinstance(gradients, WideGradients):
            gradients = gradients.for_reading()
        return self._tied.counted(gradients, self._tensor.counted_elsewhere)

    def _rescale(self, gradients: Sequence[Any], optimizer: Any) -> bool:
        """Divide by the loss scale, and clip. Returns whether the gradients can be used for a step. All ranks."""
        precision = self.plan.precision
        left = getattr(optimizer, "grad_scale", None)  # GradScaler lets fused optimizers unscale gradients
        left_scale = 1.0 if left is None else as_scalar(left) if stays_on_device(self.plan) else float(left)
        if not (self._clip_norm or precision.scales or self.measures_norm):
            if self.serves_loop and self._has_unused_means:
                self._prepare_norm(optimizer, left_scale, is_scaled=left is not None)
            return True
        norm, self._known_norm = self._known_norm, None
        with on_device(self.plan):
            norm = self._unscaled_norm(gradients) / left_scale if norm is None else norm
            factor = clipping_factor(norm, self._clip_norm)
            multiply(gradients, factor / precision.loss_scale)
            if self._read_gradients and isinstance(gradients, WideGradients):
                self._shown_factor = factor
            elif self._read_gradients:
                multiply(not_updated(self._buffers, self._trainable.owned, gradients), factor)
        if self._has_unused_means:  # a further optimizer gets clipped gradients
            self._norm, self._num_changes = norm, None
        if not precision.scales:
            return True
        is_finite = math.isfinite(norm)
        self.plan.gradient_sync.rescale(precision.update(is_finite))
        return is_finite

    def _unscaled_norm(self, gradients: Sequence[Any]) -> Number:
        return gradient_norm(self.plan, self._counted(gradients)) / self.plan.precision.loss_scale

    def _prepare_norm(self, optimizer: Any, left_scale: Number, *, is_scaled: bool) -> None:
        """A loop may ask for the norm after the step: compute it now only if the gradients will be gone. All ranks."""
        is_overwritten = is_scaled or getattr(optimizer, "defaults", {}).get("nesterov")
        are_copies = self.plan.precision.sixteen_bits and not self._read_gradients
        if (is_overwritten or are_copies) and self._has_means:
            self._norm, self._num_changes = self._norm_of(self._gradients) / left_scale, None
        else:
            self._norm, self._num_changes = math.nan, self._trainable.num_gradient_changes()

    @property
    def _has_means(self) -> bool:
        """Whether these ranks have the mean gradient, and not only parameter servers."""
        return self._read_gradients or not self.plan.weight_sync.has_optimizer_state

    def _norm_of(self, means: Sequence[Any]) -> Number:
        """Of the whole model. All ranks, unless each has whole gradients."""
        with on_device(self.plan):
            if self._read_gradients:
                return norm_of_whole(self.plan, self._buffers)
            return gradient_norm(self.plan, self._counted(means))

    def current_gradient_norm(self) -> float:
        """See `hpctrain.gradient_norm`."""
        self._trainable.end_failed_pass()
        is_after_step = not self._passes and not self._has_unused_means
        if is_after_step and self._num_changes is None:
            return self.gradient_norm if self.num_steps else 0.0
        if not self._has_means:
            raise ModelError(
                "with parameter servers and read_gradients=False, gradient_norm() is only known after step(), and if "
                'gradients are clipped: use distribute(..., clip_norm=float("inf")), or omit read_gradients=False'
            )
        action = "calls gradient_norm()"
        if is_after_step:
            if self._loop_gradients:
                self._loop_gradients.meet(action)
            if self._num_changes != self._trainable.num_gradient_changes():
                raise ModelError(
                    "gradient_norm() was called after the step, but the optimizer or zero_grad(set_to_none=False) has "
                    'overwritten its gradients: call it before step(), or use distribute(..., clip_norm=float("inf"))'
                )
            return float(self._norm_of(self._trainable.owned_buffers()))
        if self._read_gradients:
            self._trainable.take_changes()
        elif self._loop_gradients:
            self._loop_gradients.means(action, lambda: bool(self._to_step))
        return float(self._norm_of(() if self._read_gradients else self.means())) / self.plan.precision.loss_scale

    @record_phase("end of optimizer.step()")
    def _after_step(self, number: int, raised: bool) -> None:
        if self._may_assign:  # before other ranks get the weights from the buckets
            self._trainable.restore_weights()
        if self._tied.names:
            self._tied.copy_updated()
        self._trainable.after_step(number, raised)
        self._to_step.discard(number)
        if self._loop_gradients:
            self._loop_gradients.end_step(is_last=not self._to_step)
        if not self.plan.weight_sync.has_replicas or not self._to_step:
            self.plan.weight_sync.after_step()
        try:
            self._verification.after_step()
        finally:
            self._end_step(number)
        if not self._to_step:
            self._gradients = ()
            if not self._read_gradients and not self._loop_gradients:
                self._trainable.use_up_gradients()
        self.num_steps += number == 0
        self.note_new_weights("ends optimizer.step()")

    def close(self) -> None:
        """See `hpctrain.close`; also closes the plan. All ranks."""
        self._trainable.end_failed_pass()
        if self.meetings:
            self.meetings.close()
        with self.state.with_plain_layers("hpctrain.close()"):
            self._close()

    def _close(self) -> None:
        if self._loop_gradients:
            self._loop_gradients.close()
        self._clear_up()
        if any(self.plan.world.comm.gather_objects(self._passes > 0)):
            self.drop_step()  # its gradients may still be in transfer
        with self.state.local():
            self._trainable.close(self.state.of_stage())
        if self.loop_state:
            self.loop_state.close()
        for handle in filter(None, (*self._handles, self.unfreezing)):
            handle.remove()
        if self.layers:
            self.layers.restore(self.optimizers)
        if self.loop_state:
            self.loop_state.join_stages()
        self.plan.close()
