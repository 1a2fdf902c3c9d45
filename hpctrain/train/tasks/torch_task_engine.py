"""`TaskEngine`: the passes of a task's model, which is distributed as in a user's own loop."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial, reduce
from operator import add, attrgetter
from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

import torch

from hpctrain.arrays.global_generators import seed_generator
from hpctrain.arrays.host_transfers import to_device
from hpctrain.arrays.nest import map_arrays
from hpctrain.assembly.torch_passes import TorchPass
from hpctrain.base.composing import within
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.model_parallel.forward_backward.torch_loop_passes import LoopChunks
from hpctrain.model_parallel.forward_backward.torch_predict import with_all_classes
from hpctrain.model_parallel.loop_division import loop_stage, split_samples
from hpctrain.model_parallel.pipeline.torch_keyed_draws import KeyedDraws
from hpctrain.nn.loss import Loss
from hpctrain.nn.torch_dropout import KeyedDropout
from hpctrain.parallel.adapters.layer_meetings import LayerMeetings
from hpctrain.parallel.adapters.torch_sync_batch_norm import between_passes, meetings_of
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.device import describe_device
from hpctrain.run.metric_objects import MetricByRank
from hpctrain.run.torch_mean import sums_over_ranks
from hpctrain.torch_support.torch_attention_backends import without_attention_plans
from hpctrain.torch_support.torch_autograd import clear_gradients
from hpctrain.torch_support.torch_dtypes import dtype_for
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import BufferSnapshot
from hpctrain.train.batch_norm import BatchNormChoice
from hpctrain.train.engines.engine import ComputeBatch, EngineDefaults
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.scores.output_format import OutputFormat
from hpctrain.train.scores.torch_task_scores import format_of_task, metrics_of_task
from hpctrain.train.task import Task, overrides
from hpctrain.train.task_kind import kind_of
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_task_draws import DrawsByLayer, KeyedByLayer, SeededDraws
from hpctrain.train.tasks.torch_task_rates import step_at_rate
from hpctrain.train.tasks.torch_task_samples import CollatedBatch
from hpctrain.train.tasks.torch_terms import LossTerms

if TYPE_CHECKING:
    from hpctrain.costs.mesh_step import MeshStep

_IS_TRAINING = attrgetter("training")


@dataclass(frozen=True)
class TaskModel:
    """The distributed model of a task.

    Attributes:
        optimizer, base_lr: see `optimizer_of`.
        prepare: moves a batch to the device.
        expected: the forecast of a step, if there is one.
        levers: for the header; empty for a task that has none.
        frozen_base: see `TaskKind.hold_constants`.
    """

    module: torch.nn.Module
    optimizer: Any
    base_lr: float
    synchronizer: Synchronizer
    terms: LossTerms
    prepare: Callable[[Any], Any]
    expected: MeshStep | None
    distribute_again: Callable[[], Synchronizer]
    levers: str = ""
    frozen_base: dict[str, Any] | None = None
    batch_norm: BatchNormChoice = field(default_factory=BatchNormChoice)


class TaskEngine(LoopChunks, EngineDefaults):
    """Implements `Engine`."""

    _stage_draws = DrawsByLayer

    def __init__(self, task: Task, model: TaskModel, *, seed: int, has_own_schedule: bool = False) -> None:
        """`has_own_schedule`: a scheduler sets the learning rates."""
        module, synchronizer, terms = model.module, model.synchronizer, model.terms
        layers, stage = split_samples(synchronizer.division), loop_stage(synchronizer.division)
        self._has_step = overrides(task, "step")
        self._inputs_may_draw = overrides(task, "inputs") or terms.has_weights
        whole = partial(task.step if self._has_step else call_with, module)
        self.changes_data, self.needs_batch_graph = terms.changes_data, terms.needs_batch_graph
        if terms.graph:
            whole = partial(terms.graph.step, task, whole)
        loss = Loss(lambda *_: (), terms.names)
        if layers is not None:
            super().__init__(stage.model if stage else module, layers.chunks, loss, layers.part, stage)
        else:
            super().__init__(stage.model if stage else module, stage.chunks if stage else {0: whole}, loss, stage=stage)
        self.module, self.optimizer = module, synchronizer.optimizers
        self.levers, self.batch_norm = model.levers, model.batch_norm
        self._meetings: LayerMeetings | None = None  # of the BatchNorm layers, in a step that synchronises them
        self.joins_samples = bool(model.levers) and not kind_of(task).pads
        self._current = SeededDraws(0, 0)
        self._task, self.synchronizer, self._terms = task, synchronizer, terms
        self._seed, self.prepare, self._has_own_schedule = seed, model.prepare, has_own_schedule
        self.terms = terms.terms  # of the loss: less is better
        self._factors = [1.0] * len(terms.terms)
        self.buffers = BufferSnapshot(self.model)
        is_counted = CountedSamples(count=synchronizer.plan.axes["tensor"].rank == 0)
        self._counted = {False: is_counted, True: CountedSamples(count=False)}  # by whether a batch is a placeholder
        self._seeded: dict[int, SeededDraws] = {}  # by the id of the passes of this batch
        self._prepared: dict[int, CollatedBatch] = {}  # the same, by that of its micro-batches
        self._layers: list[torch.nn.Module] = []  # of the model, in an evaluation
        self._last_trained = (0, 0)  # the epoch and the index of that batch

    @property
    def device(self) -> str:
        """See `Engine`."""
        return describe_device(self._torch_device)

    @cached_property
    def _draws(self) -> KeyedDraws | None:
        return KeyedByLayer(self._stage.chunks, self._torch_device, self._stage_draws) if self._stage else None

    @property
    def task(self) -> Task:
        """See `Engine`."""
        return self._task

    @property
    def metric_failures(self) -> Mapping[str, str]:
        """See `LossTerms.failures`."""
        return self._terms.failures

    def output_format(self, *, wants_values: bool | None) -> OutputFormat:
        """See `format_of_task`."""
        return format_of_task(self.task, self._terms.example_format, wants_values=wants_values)

    def metric_objects(self) -> dict[str, MetricByRank]:
        """See `metrics_of_task`."""
        return metrics_of_task(self.task, self._torch_device)

    def means(self, sums: MetricSums) -> dict[str, float]:
        """Each with its weights."""
        return self._terms.means(sums.metrics, sums.samples)

    def around_passes(self, passes: Callable[[], None], *, trains: bool) -> ComputeBatch:
        """The divisor of each term is known before the first backward pass."""
        synchronizer, plan, stage = self.synchronizer, self.synchronizer.plan, self._stage
        meetings = meetings_of(self.module) if trains and self.batch_norm.is_shared else None
        has_factors = trains and self._terms.has_weights and not synchronizer.privacy  # a sample must not scale others

        # The contexts of the passes, from the innermost one.
        if stage:
            passes = within(partial(stage.batch, self.module, plan, self.task.loss), passes)
        if trains:
            passes = within(partial(synchronizer.batch, steps_next=True), passes)
        if meetings:
            passes = within(meetings.step, passes)
        if kind_of(self.task).batches_vary_in_length:
            passes = within(without_attention_plans, passes)

        def compute(batch: Batch, micro_batches: Sequence[Batch]) -> None:
            self._seeded, self._prepared, self._meetings = {}, {}, meetings
            if not synchronizer.privacy:  # a private step may divide them further
                parts = [part for part in micro_batches if len(part.ids)]
                self._prepared = {id(part): self._with_inputs(self._collated(part)) for part in parts}
            if trains:
                synchronizer.before_batch()
                self._last_trained = batch.epoch, batch.index
            if has_factors:
                self._factors = self._factors_of([*self._prepared.values()])
            if stage:
                stage.check_modes()
                kinds = {_kind(part.inputs) for part in self._prepared.values()}
                plan.stage_messages.begin(None if len(kinds) > 1 or self.joins_samples else max(kinds, default=0))
            passes()
            # Between batches all ranks draw alike, so that a hook makes the same choice on each.
            self._seed_numpy_and_python(*self._last_trained, trains)

        return compute if trains else within(self._evaluating_batch, compute)

    def flags(self) -> list[bool]:
        """In stages, the last one says whether the loss has used weights of others."""
        return self.synchronizer.flags() + ([self._stage.has_borrowed] if self._stage else [])

    def settle(self, sums: Sequence[float]) -> bool:
        """Those stages then get the gradients."""
        stage = self._stage
        has_borrowed = bool(stage and sums[-1])
        self.synchronizer.settle(sums[:-1] if stage else sums, adds_passes=has_borrowed)
        if stage and has_borrowed:
            stage.repay()
        return has_borrowed

    def _factors_of(self, parts: Sequence[CollatedBatch]) -> list[Any]:
        """The step divides by the samples of the global batch, so a term needs their number over its weight."""
        plan, num_terms = self.synchronizer.plan, len(self._terms.terms)
        rows = ([len(part), *self._terms.weights(part.collated, len(part))[:num_terms]] for part in parts)
        sums: Sequence[Any] = [reduce(add, column) for column in zip([0.0] * (num_terms + 1), *rows, strict=True)]
        if plan.execution_mode.together:  # else the own samples stand for all; ranks of a replica count alike
            sums = sums_over_ranks(plan.axes["data"] if self._stage else plan.world, sums, self._torch_device)
        return [_per_weight(sums[0], weight) for weight in sums[1:]]

    def _collated(self, batch: Batch) -> CollatedBatch:
        return cast(CollatedBatch, batch)

    def _cloned(self, batch: Batch) -> CollatedBatch:
        """The task may change a batch in place, and placeholders and samples of private steps are computed again."""
        batch = self._collated(batch)
        return replace(batch, collated=copied(batch.collated, keeps_graph=self.needs_batch_graph))

    def _with_inputs(self, batch: CollatedBatch) -> CollatedBatch:
        if self._inputs_may_draw or self._stage:
            self._seed_generators(batch, 0)
        data = self.prepare(batch.collated)
        return batch.changed(inputs=data if self._has_step else self._task.inputs(data), collated=data)

    def _seed_generators(self, batch: Batch, purpose: int) -> int:
        """The same on all ranks of a replica, and in a continued run."""
        return self._use_seed(hash((self._seed, batch.epoch, int(batch.ids[0]), purpose)) % 2**62)

    def _draws_of_pass(self, batch: Batch) -> SeededDraws:
        return SeededDraws(batch.epoch, self._seed_generators(batch, 1))

    def _use_seed(self, seed: int) -> int:
        for name in ("torch", "cuda") if self._torch_device.type == "cuda" else ("torch",):
            seed_generator(name, seed)
        self._seed_numpy_and_python(seed)
        return seed

    def _seed_numpy_and_python(self, *key: int) -> None:
        if self.synchronizer.privacy:  # a private step has given them secret seeds
            return
        seed = hash((self._seed, *key)) % 2**62  # with the seed of torch, NumPy would draw the same bits
        seed_generator("numpy", seed)
        seed_generator("python", seed)

    def forward(self, batch: Batch, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """With `Task.step`, its result is that of the pass."""
        batch = self._prepared.get(id(batch)) or self._with_inputs(self._cloned(batch))
        if self._stage:
            # Chunks that all run the model's forward() must agree on what it draws; others must not repeat each other.
            chunk_key = 0 if self._stage.needs_inputs else chunk
            self._seed_numpy_and_python(batch.epoch, int(batch.ids[0]), 1, chunk_key)
            return super().forward(batch, chunk, inputs)
        self._current = self._draws_of_pass(batch)
        forward = within(torch.enable_grad, super().forward) if self._has_step else super().forward
        with self._counted[batch.is_placeholder]:
            made = forward(batch, chunk, inputs)
        self._seeded[id(made)] = self._current
        return made

    def _with_one_more(self, batch: Batch, chunk: int, inputs: torch.Tensor | None) -> None:
        if not self.joins_samples:  # their row has no axis of samples, and only dropout draws for it
            super()._with_one_more(batch, chunk, inputs)

    def _key_dropout(self, batch: Batch, ids: torch.Tensor) -> None:
        for dropout in () if self._stage else self._dropouts:
            dropout.follow(ids, self._current.next_key)
        if self.joins_samples and self.module.training:
            for dropout in self._all_dropouts:
                dropout.join(batch.inputs["layout"].sample_lengths)

    @cached_property
    def _all_dropouts(self) -> list[KeyedDropout]:
        """A stage also runs the code before its layers."""
        return [layer for layer in self.module.modules() if isinstance(layer, KeyedDropout)]

    def _backward(
        self, forward_pass: TorchPass, gradient: torch.Tensor | float, run: Callable[[torch.Tensor], None]
    ) -> Any:
        if not self._stage:
            self._current = self._seeded[id(forward_pass)]
        if self._meetings:
            between_passes(self._meetings, forward_pass.result)
        return super()._backward(forward_pass, gradient, run)

    def _some_samples(self, batch: CollatedBatch, own: slice) -> Any:
        """Collated again, for what cannot be sliced. Tensors keep the padding and the random numbers of the batch."""
        if own == slice(0, len(batch)):
            return batch.collated
        again, whole = self.prepare(batch.of(own).collated), tensors_in(batch.collated)

        def choose(tensor: torch.Tensor) -> torch.Tensor:
            of_all = next(whole, tensor)
            has_samples = tensor.shape[:1] == (own.stop - own.start,) and of_all.shape[:1] == (len(batch),)
            return of_all[own] if has_samples else tensor

        return each_tensor(again, choose)

    def sample_outputs(self, forward_pass: TorchPass, axes: Mapping[str, Group]) -> SampleOutputs | None:
        """See `Engine`. The tensors stay on the device."""
        batch = cast(CollatedBatch, forward_pass.batch)
        samples = self._domain.samples(len(batch))
        if samples.start == samples.stop:
            return None
        outputs = each_tensor(upcast(forward_pass.result), partial(with_all_classes, group=axes["tensor"]))
        if axes["tensor"].rank:
            return None
        return SampleOutputs(batch.ids[samples], outputs, self._some_samples(batch, samples))

    @contextmanager
    def predicting(self) -> Iterator[None]:
        """Context in which the outputs of a task that calls the model itself are those of `Task.prediction_step`."""
        before = self._has_step, self._chunks
        if self._has_step or overrides(self.task, "prediction_step"):
            self._has_step = True
            self._chunks = {0: partial(torch.no_grad()(self.task.prediction_step), self.module)}
        try:
            yield
        finally:
            self._has_step, self._chunks = before

    def loss(self, forward_pass: TorchPass) -> Sequence[torch.Tensor | float]:
        """On the domain axis, each rank has the outputs of some of the samples."""
        batch, outputs = cast(CollatedBatch, forward_pass.batch), forward_pass.result
        data, num_samples = batch.collated, len(batch.ids)
        if self._has_part:
            own = self._domain.samples(num_samples)
            if own.start == own.stop:  # other ranks wait for this one in the backward pass
                with plain():
                    forward_pass.result = sum(output.sum() for output in tensors_in(outputs))
                return [0.0] * len(self.metrics)
            data, num_samples = self._some_samples(batch, own), own.stop - own.start
        self._seed_generators(batch, 2)
        sums = within(self._in_loss, self._terms.sums) if self._stage else self._terms.sums
        with self._counted[batch.is_placeholder]:
            loss, *others = sums(upcast(outputs), data, num_samples, self._factors)
        forward_pass.result = loss
        return loss.detach(), *others

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Afterwards each layer has its own mode again."""
        graph = self._terms.graph
        with evaluation_mode(self.module), graph.evaluating() if graph else nullcontext():
            self._layers = [*self.module.modules()]
            yield

    def _evaluating_batch(self) -> AbstractContextManager[object]:
        """The data set is read between these contexts, because `collate` may need autograd."""
        if any(map(_IS_TRAINING, self._layers)):  # the task has called train(), as for Monte Carlo dropout
            self.module.eval()
        return torch.no_grad()

    def zero_grad(self) -> None:
        """Delete the gradients."""
        for optimizer in self.optimizer:
            clear_gradients(optimizer)

    def step(self, learning_rate: float) -> None:
        """Of all optimizers."""
        for optimizer in self.optimizer:
            if self._has_own_schedule:
                optimizer.step()
            else:
                step_at_rate(optimizer, learning_rate)


def attention_backends(task: Task) -> AbstractContextManager[None]:
    """Context for the passes of a task, with their recomputation. Only those of `task.kind` know their lengths."""
    return without_attention_plans() if kind_of(task).batches_vary_in_length else nullcontext()


@contextmanager
def evaluation_mode(module: torch.nn.Module) -> Iterator[None]:
    """Context after which layers that were frozen by `eval()` still are."""
    modes = [(layer, layer.training) for layer in module.modules()]
    module.eval()
    try:
        yield
    finally:
        module.train(modes[0][1])  # a layer may undo there what its eval() has done, such as merging weights
        for layer, was_training in modes:
            layer.training = was_training


def upcast(outputs: Any) -> Any:
    """Losses are computed in at least 32 bits."""
    return each_tensor(outputs, lambda x: x.float() if x.is_floating_point() and x.itemsize == 2 else x)


def on_device(batch: Any, device: torch.device, *, in_float64: bool) -> Any:
    """Tensors and other objects with a method `to`, such as a batch of graphs; also in tuples, lists and dicts."""
    if device.type == "cpu" and not in_float64:
        return batch

    def prepare(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return to_device(value, device).to(dtype_for(value, torch.float64) if in_float64 else value.dtype)
        if hasattr(value, "stores") and hasattr(value, "apply"):  # a graph of PyTorch Geometric
            value = value.apply(prepare)
        return value if device.type == "cpu" else value.to(device)

    return map_arrays(batch, prepare, lambda x: hasattr(x, "to") and not isinstance(x, tuple | list | Mapping))


def _per_weight(num_samples: Any, weight: Any) -> Any:
    if torch.is_tensor(weight):
        return torch.where(weight > 0, num_samples / weight, 0.0)
    return num_samples / weight if weight else 0.0


def _kind(inputs: Any) -> int:
    return crc32(repr([(tensor.shape[1:], tensor.dtype) for tensor in tensors_in(inputs)]).encode())
