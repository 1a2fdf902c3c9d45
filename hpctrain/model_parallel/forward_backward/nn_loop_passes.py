"""`forward_backward` and `predict` for a model of `hpctrain.nn`, with the executor and the messages of jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from importlib import import_module
from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

import numpy as np

from hpctrain.arrays.library import package_of
from hpctrain.arrays.nest import arrays_in, map_arrays
from hpctrain.assembly.nn_passes import NnChunks
from hpctrain.assembly.step import StepPasses
from hpctrain.base.notes import warn_caller
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.errors import ModelError
from hpctrain.model_parallel.forward_backward.global_batch import agree_on_samples, global_sums, sample_ids
from hpctrain.model_parallel.forward_backward.nn_user_loss import NnUserLoss
from hpctrain.model_parallel.forward_backward.step_failures import check_call, sum_of_stages
from hpctrain.model_parallel.loop_division import NnLoopDivision
from hpctrain.model_parallel.nn_blocks import may_skip_input_gradient
from hpctrain.nn.hidden_state import watch_hidden_state
from hpctrain.nn.loss import Loss
from hpctrain.nn.module import Module
from hpctrain.nn.own_model import make_strict, notes_on_zeros
from hpctrain.parallel.registry import synchronizer_of
from hpctrain.parallel.synchronizer import Synchronizer

if TYPE_CHECKING:
    from hpctrain.nn_adapter.nn_trainable import NnTrainable


def passes_of(model: Any, caller: str) -> NnLoopPasses:
    """Those of a distributed model, if it can make a step now. Raises ModelError."""
    synchronizer = synchronizer_of(model, caller)
    check_call(synchronizer)
    passes = synchronizer.chunks = synchronizer.chunks or NnLoopPasses(model, synchronizer)
    assert isinstance(passes, NnLoopPasses)
    return passes


class NnLoopPasses:
    """All ranks call each method."""

    def __init__(self, model: Any, synchronizer: Synchronizer) -> None:
        self._synchronizer, self._plan = synchronizer, synchronizer.plan
        division = synchronizer.division
        self._stage = stage = division.nn_stage if isinstance(division, NnLoopDivision) else None
        trainable = cast("NnTrainable", synchronizer.trainable)
        if trainable.mistake:
            raise ModelError(trainable.mistake)
        make_strict(model)
        own, chunks = (stage.model, stage.chunks) if stage else (model, {0: model})
        for note in () if self._plan.world.rank else notes_on_zeros(own, model):
            warn_caller(note)
        self._xp: Any = import_module(package_of(synchronizer.trainable.buckets[0].weights))
        checks = not synchronizer.settings or synchronizer.settings.check
        if checks and not self._plan.axes["data"].rank:
            watch_hidden_state(own, warn_caller)
        self._loss = NnUserLoss(checks=checks)
        self._chunks = NnChunks(own, self._xp, Loss(self._loss), chunks)
        self._chunks.norm_replicas = trainable.norm_replicas
        self._first = chunks.get(0) if may_skip_input_gradient(model) and not self._plan.parts else None
        self._last_key = -1, 0

    def train(self, loss_fn: Callable[..., Any], inputs: Any, targets: Any, weights: Any) -> float:
        """See `forward_backward`."""
        synchronizer, plan = self._synchronizer, self._plan
        if self._stage and synchronizer.has_unused_gradients:
            raise ModelError(
                "forward_backward() was called again before optimizer.step(), but stages of hpctrain.nn have summed "
                "their gradients already: pass all samples of a step at once, with more micro_batches if need be. For "
                "the loss of test data, take the outputs of hpctrain.predict()"
            )
        if synchronizer.is_filler:  # of a run's loader
            synchronizer.note_filler(is_filler=synchronizer.is_filler(next(arrays_in(inputs), None)))
        if synchronizer.has_filler:
            inputs, targets, weights = map_arrays((inputs, targets, weights), lambda array: array[:0])
        if weights is not None and not package_of(weights):
            weights = np.asarray(weights)
        synchronizer.before_batch()
        step, divisor = self._step_of(inputs, targets, weights, self._dropout_key())
        self._loss.use(loss_fn)

        def local_sums() -> np.ndarray:
            # Each pass may be averaged, but only the last one needs to wait for a GPU.
            is_last = len(step.unread_metrics()) == sum(len(part) > 0 for part in step.micro_batches)
            return np.array([step.sums(reads_gpu=is_last).metrics["loss"]])

        with synchronizer.batch(), _without_input_gradient(self._first) if self._first else nullcontext():
            replicas = self._chunks.norm_replicas
            with synchronizer.carrying(local_sums) as carried, replicas.step() if replicas else nullcontext():
                failure = self._attempt(step, step.compute_gradients)
            if self._stage:
                total = sum_of_stages(synchronizer, local_sums(), failure)
            else:
                total = plan.world.all_reduce(local_sums(), Op.SUM) if carried.total is None else carried.total
        return float(total[0] / divisor)

    def predict(self, inputs: Any) -> Any:
        """See `predict`."""
        num_samples = max(map(len, arrays_in(inputs)), default=0)
        if not num_samples:  # only a pass shows the shape of the outputs
            inputs = map_arrays(inputs, lambda array: np.zeros_like(array, shape=(1, *array.shape[1:])))
        step, _ = self._step_of(inputs, inputs, None, self._synchronizer.optimizers[0].num_steps)
        pieces: list[Any] = []
        failure = self._attempt(
            step, lambda: step.evaluate(lambda its: pieces.append(its.outputs.copy()), computes_loss=False)
        )
        outputs = self._xp.concatenate(pieces) if pieces and not failure else None
        if self._stage:
            sum_of_stages(self._synchronizer, np.zeros(0), failure)
            outputs = self._of_last_chunk(outputs)
        return outputs if num_samples else outputs[:0]  # type: ignore[index]

    def _step_of(self, inputs: Any, targets: Any, weights: Any, key: int) -> tuple[StepPasses, float]:
        """The passes of a batch on which the ranks agree, and the divisor of its loss."""
        plan, arrays = self._plan, [*arrays_in(inputs)]
        if not arrays:
            raise ModelError(f"the inputs are a {type(inputs).__name__} without arrays: pass an array, (samples, ...)")
        kind = crc32(repr([(array.shape[1:], array.dtype) for array in arrays]).encode())
        num_samples, kind = agree_on_samples(plan, arrays, arrays_in(targets), kind)
        global_size, divisor, _ = global_sums(plan, num_samples, weights)
        batch = Batch(inputs, targets, sample_ids(plan, num_samples), global_size, key, 0)
        step = StepPasses(self._chunks, plan, self._synchronizer)
        step.begin(batch, divisor=divisor)
        if self._stage:
            plan.stage_messages.begin(kind)
        return step, divisor

    def _dropout_key(self) -> int:
        """Another one for each call. It is the same on any mesh and after a resume, because steps are saved."""
        num_steps, (last_step, num_calls) = self._synchronizer.optimizers[0].num_steps, self._last_key
        self._last_key = num_steps, num_calls + 1 if num_steps == last_step else 0
        return int(num_steps + (self._last_key[1] << 24))

    def _attempt(self, step: StepPasses, passes: Callable[[], None]) -> Exception | None:
        """Return an exception of a stage, of which the others must learn before it is raised."""
        try:
            passes()
        except Exception as error:
            if not self._stage:
                if self._synchronizer.has_passes:  # earlier micro-batches of this step left gradients
                    self._synchronizer.drop_pass()
                raise
            step.cancel()
            return error
        return None

    def _of_last_chunk(self, outputs: Any) -> Any:
        """The outputs that one stage has, on all stages."""
        pipeline = self._plan.axes["pipeline"]
        kinds = pipeline.comm.gather_objects(None if outputs is None else (outputs.shape, outputs.dtype.name))
        source, kind = next((stage, kind) for stage, kind in enumerate(kinds) if kind)
        outputs = self._xp.empty(*kind) if outputs is None else self._xp.ascontiguousarray(outputs)
        return pipeline.broadcast(outputs, source)


@contextmanager
def _without_input_gradient(chunk: Module) -> Iterator[None]:
    """Only for these passes, because the loop's own calls of `backward` return that gradient."""
    needing = [module for module in chunk.modules() if module.needs_input_gradient]
    chunk.skip_input_gradient()
    try:
        yield
    finally:
        for module in needing:
            module.needs_input_gradient = True
