"""`TaskWorkload`: times the model of a `hpctrain.Task` with the blocks, the loss and the optimizer of training."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch

from hpctrain.arrays.freed_memory import freeing_everything
from hpctrain.arrays.global_generators import generators_kept
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Blocks, Stage
from hpctrain.assembly.parallelize import checkpoint_activations, split_model
from hpctrain.assembly.torch_passes import TorchPass
from hpctrain.base.user_objects import copy_with
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.batch import Batch
from hpctrain.errors import HpctrainError, ModelError, SettingsError, is_out_of_memory
from hpctrain.job.settings import Job
from hpctrain.model_parallel.forward_backward.torch_loop_passes import LoopChunks
from hpctrain.model_parallel.torch_user_module import LoopModule
from hpctrain.models.model_size import SizeCheck
from hpctrain.nn.loss import Loss
from hpctrain.nn.torch_dropout import allow_masks_by_pass
from hpctrain.nn.without_communication import Note
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.optimizers.divisions import why_not_divided
from hpctrain.parallel.precision import Precision
from hpctrain.parallel.trainable import one_or_more
from hpctrain.run.device import use_torch_device
from hpctrain.torch_support.reachable import own_generators_kept
from hpctrain.torch_support.torch_dtypes import cast_module
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.torch_user_state import GENERATORS
from hpctrain.torch_support.tracing.torch_deferred_init import standing_in
from hpctrain.torch_support.tracing.torch_initial_state import allocate_initial_state
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import BufferSnapshot, unchanged
from hpctrain.train.engines.torch_engine import TorchEngine
from hpctrain.train.task import Task, load_state, overrides, saved_state
from hpctrain.train.tasks.find_task import check_methods, create_task
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_engine import on_device, upcast
from hpctrain.train.tasks.torch_task_model import (
    checked_inputs,
    create_module,
    optimizer_of,
    seeded,
    try_out_job,
)
from hpctrain.train.tasks.torch_task_rates import groups_with_rate
from hpctrain.train.tasks.torch_task_samples import CollatedBatch, FirstSamples, TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream
from hpctrain.train.tasks.torch_terms import LossTerms

if TYPE_CHECKING:
    from hpctrain.model_parallel.pipeline.torch_blocks import ModuleBlocks
    from hpctrain.train.engines.build_engine import Build
    from hpctrain.train.engines.engine import TimedEngine

_CPU = torch.device("cpu")
_SMALL_BYTES = 2**20  # of an array of a task that may be its state, and not its data


@contextmanager
def task_workload(task: Task, job: Job, samples: FirstSamples, group: Group) -> Iterator[TaskWorkload]:
    """Context after which the task, its model and the random generators are as before."""
    with freeing_everything(), generators_kept(), trial_task(task) as other, ExitStack() as undo:
        if isinstance(samples, TaskSamples) and not isinstance(samples, TaskStream):
            _ = samples.example  # which is kept for training
            undo.enter_context(own_generators_kept(samples.reader.dataset))
        workload = TaskWorkload(other, job, samples, group, undo)
        undo.callback(vars(workload).clear)  # frees the model, whoever still has the workload
        yield workload


def task_workload_alone(job: Job) -> AbstractContextManager[TaskWorkload]:
    """The same for the task of a job, in a process without a run."""
    task = seeded(job.run.seed, partial(create_task, job))
    check_methods(task, job)
    data = seeded(job.run.seed, partial(TaskData.of, task, seed=job.run.seed, rank=0, workers=0, prefetch=0))
    return task_workload(task, job, data.train, Group(Solo()))


@contextmanager
def trial_task(task: Task) -> Iterator[Task]:
    """Context with a copy of the task. Afterwards its state and the buffers of its modules are as before."""
    with ExitStack() as undo, CountedSamples(count=False):
        if (state := deepcopy(saved_state(task))) is not None:
            undo.callback(load_state, task, lambda: state)
        for value in vars(task).values():
            if isinstance(value, torch.nn.Module):
                buffers = BufferSnapshot(value)
                buffers.take()
                undo.callback(buffers.put_back)
        yield copy_with(task, _for_trial)


def _for_trial(value: Any) -> Any:
    """A trial has its own counters, lists and generators, and the same data."""
    if isinstance(value, GENERATORS) or (isinstance(value, np.ndarray) and value.nbytes < _SMALL_BYTES):
        return deepcopy(value)
    if torch.is_tensor(value) and value.nbytes < _SMALL_BYTES:
        return value.detach().clone().requires_grad_(value.requires_grad)
    return copy(value) if isinstance(value, list | dict | set) else value


class TaskWorkload:
    """Implements `Workload`. It calls `model()` once, and cuts that module again for each engine."""

    def __init__(self, task: Task, job: Job, samples: FirstSamples, group: Group, undo: ExitStack) -> None:
        """`undo`: gets what restores the module, which `model()` may return again."""
        self.training, self.group, self.train = job.training, group, samples
        self._task, self._job, self._undo = task, job, undo
        self._device = torch.device(use_torch_device(job.run.device, group))
        self._size_check: SizeCheck | None = None

    @cached_property
    def _model(self) -> _LentModule:
        """On the CPU, so that a GPU only needs room for the blocks that are timed."""
        job, task = self._job, self._task
        is_divided = (job.parallel.pipeline, job.parallel.tensor) != (1, 1)
        deferred = is_divided or bool(job.model.lora and job.training.precision != "full")  # see `hold_constants`
        module = create_module(
            task, job.run.seed, job.training.dtype, _CPU, deferred=deferred, size_check=self._size_check
        )
        terms = try_out_job(task, module, job, self.train, partial(self._prepare, device=_CPU), num_replicas=1)
        self._undo.enter_context(standing_in(module))
        lent = _LentModule(module, terms, self._undo.enter_context(unchanged(module)))
        self._undo.callback(lent.restore)
        return lent

    def _prepare(self, batch: Any, device: torch.device, keeps_graph: bool = True) -> Any:
        return on_device(copied(batch, keeps_graph=keeps_graph), device, in_float64=self.training.dtype == "float64")

    def open_blocks(self, job: Job, axes: ModelAxes | None = None, size_check: SizeCheck | None = None) -> Blocks:
        """See `Workload`."""
        self._size_check = size_check
        self._model.restore()
        example = self._prepare(self.train.example.collated, _CPU)
        inputs = () if overrides(self._task, "step") else checked_inputs(self._task, example, job)
        sixteen_bits = Precision(self.training.precision).sixteen_bits
        dtype = getattr(torch, sixteen_bits) if sixteen_bits else None
        blocks = _TaskBlocks(self._model, inputs, job, partial(self._model.lend, device=self._device, dtype=dtype))
        return split_model(blocks, axes) if axes else blocks

    def first_samples(self, num_samples: int, blocks: Blocks) -> Batch:
        """See `Workload`."""
        return self.train.first(num_samples)

    def engine_alone(self, build: Build) -> TimedEngine:
        """See `Workload`."""
        from hpctrain.model_parallel.pipeline.torch_stage import keep_own

        stage = cast(_TaskStage, build())
        if self.training.checkpoint_activations:
            checkpoint_activations(stage)
        if self._job.allows_masks_by_pass:
            allow_masks_by_pass(stage.module)
        optimizers = one_or_more(optimizer_of(self._task, stage.module, self._job.optimizer, self.training.dtype)[0])
        keep_own(optimizers, stage.model)
        allocate_initial_state(optimizers)
        prepare = partial(self._prepare, device=self._device, keeps_graph=self._model.terms.needs_batch_graph)
        sixteen_bits = Precision(self.training.precision).sixteen_bits
        return _TimedTaskEngine(self._task, stage, optimizers, self._model.terms, prepare, sixteen_bits)

    def optimizer_slots(self, engine: TimedEngine) -> float:
        """Counts its tensors."""
        states = [[*optimizer.state.values()] for optimizer in engine.optimizer]
        return sum(tensor.numel() for tensor in tensors_in(states) if tensor.dim()) / max(engine.num_weights, 1)

    def release_weights(self) -> Sequence[Callable[[], object]]:
        """See `Workload`."""
        module = self._model.module if "_model" in vars(self) else torch.nn.Module()
        self._undo.close()
        return [*map(weakref.ref, module.parameters())]

    def refusal(self, job: Job) -> str:
        """For `step()`, and for optimizers that need whole parameters."""
        try:
            check_methods(self._task, job)
        except SettingsError as error:
            return str(error)
        return self._why_not_sharded if job.parallel.shard != "none" else ""

    @cached_property
    def _why_not_sharded(self) -> str:
        module = self._model.module
        optimizer, _ = optimizer_of(self._task, module, self._job.optimizer, self.training.dtype)
        return why_not_divided(module, optimizer, "shard")


class _LentModule:
    """The module of a task, which each engine uses with weights of its own.

    It is not copied, because the loss may refer to it, and so may hooks.
    """

    def __init__(self, module: torch.nn.Module, terms: LossTerms, restore_attributes: Callable[[], None]) -> None:
        self.module, self.terms, self._restore_attributes = module, terms, restore_attributes
        self._weights = {parameter: (parameter.data, parameter.grad) for parameter in module.parameters()}

    def restore(self) -> None:
        """Undo what the last engine has done."""
        self._restore_attributes()
        for parameter, (values, gradient) in self._weights.items():
            parameter.grad = None
            parameter.data, parameter.grad = values, gradient

    @staticmethod
    def lend(module: torch.nn.Module, stage: Stage, device: torch.device, dtype: torch.dtype | None) -> None:
        """The stage gets a copy of its weights. Each other parameter repeats one number, as on a rank of a pipeline."""
        own = {*stage.model.parameters()}
        for parameter in module.parameters():
            values, kind = parameter.data, dtype if parameter.is_floating_point() else None
            parameter.grad = None
            if parameter in own:
                parameter.data = values.to(device, kind, copy=True)
            else:
                parameter.data = values.new_ones((), device=device, dtype=kind).expand(values.shape)
        for part in (module, stage.model):
            part.to(device)
            if dtype:
                cast_module(part, dtype)


@dataclass(frozen=True, kw_only=True)
class _TaskStage(Stage):
    """With the whole `module`, and the number of the chunk that returns its outputs, if it is one of these."""

    module: torch.nn.Module
    last: int | None
    earlier: Mapping[int, Sequence[torch.Tensor]]  # see `LoopStage`


class _TaskBlocks(LoopModule):
    """Implements `Blocks`: those that `distribute` will find."""

    def __init__(self, lent: _LentModule, inputs: Any, job: Job, lend: Callable[[Any, Stage], None]) -> None:
        super().__init__(
            lent.module,
            (inputs,) if torch.is_tensor(inputs) else inputs,
            None,
            (),
            job.parallel,
            job.run.seed,
            job.training.precision,
        )
        self._lent, self._lend = lent, lend

    def _guarding(self, axes: ModelAxes) -> Mapping[str, Group]:
        return {}

    @cached_property
    def _blocks(self) -> ModuleBlocks:
        self._lent.restore()
        return super()._blocks

    def check_blocks(self, *, same_bits: bool) -> None:
        """Also refuses what the first step would."""
        from hpctrain.model_parallel.pipeline.torch_stage_checks import batch_norms, refuse_statistics

        self._lent.restore()
        if not len(self._inputs):
            raise ModelError("a task that defines step() cannot be cut into stages")
        refuse_statistics(batch_norms(self._module))
        super().check_blocks(same_bits=same_bits)

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """The same as `build_copy`."""
        return self.build_copy(chunks, lambda exchange: None)

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """The result of an earlier call can no longer compute."""
        self._lent.restore()
        is_split = bool(self._layers or self.samples)
        blocks = self._split_copy(note) if is_split else self
        stage = blocks._split(blocks._cut(chunks), chunks) if is_split else self._cut(chunks)
        cut = chunks if chunks and stage.model is not blocks._module else {}
        last = next((number for number, own in cut.items() if own.stop == len(self.names)), None if cut else 0)
        earlier = {number: blocks._blocks.parameters_before(own.start) for number, own in cut.items()}
        self._lend(blocks._module, stage)
        return _TaskStage(**vars(stage), module=blocks._module, last=last, earlier=earlier)


class _TimedTaskEngine(LoopChunks, TorchEngine):
    """Implements `TimedEngine`. The loss of a pass is computed before the next pass."""

    repeats_batch = True

    def __init__(
        self,
        task: Task,
        stage: _TaskStage,
        optimizers: Sequence[torch.optim.Optimizer],
        terms: LossTerms,
        prepare: Callable[[Any], Any],
        sixteen_bits: str | None,
    ) -> None:
        from hpctrain.model_parallel.pipeline.torch_module_chunk import ModuleChunk

        module, self._has_step = stage.module, overrides(task, "step")
        is_cut = stage.model is not module
        loss = Loss(lambda *_: (), terms.names)
        TorchEngine.__init__(self, stage.model, cast(Any, optimizers), loss=loss, domain=stage.domain)
        self._classes, self.needs_batch_graph = stage.classes, terms.needs_batch_graph
        self._chunks = stage.chunks
        if is_cut and all(isinstance(chunk, ModuleChunk) for chunk in stage.chunks.values()):
            from hpctrain.model_parallel.pipeline.torch_stage import LoopStage

            self._stage = LoopStage(module, stage, stage.earlier, in_halves=False)
            self._stage.weight_gradients.close()  # see `prepare_backward`
        elif stage.chunks.get(0) is module:
            self._chunks = {0: partial(task.step if self._has_step else call_with, module)}
        self._task, self._terms, self._prepare, self._last, self._is_cut = task, terms, prepare, stage.last, is_cut
        self._input_dtype = getattr(torch, sixteen_bits or "float32")
        if self._has_step:
            module.register_forward_pre_hook(lambda _, *given: self._narrowed(given), with_kwargs=True)
        self._given: tuple[Batch, Batch] | None = None  # the last one, and the same with its inputs
        self._outputs: Any = None

    def _narrowed(self, inputs: Any) -> Any:
        return each_tensor(inputs, lambda x: x.to(self._input_dtype) if x.dtype == torch.float32 else x)

    def _model_inputs(self, batch: Batch) -> Any:
        return batch.inputs

    def _key_dropout(self, batch: Batch, ids: torch.Tensor) -> None:
        if not self._stage:
            TorchEngine._key_dropout(self, batch, ids)

    def forward(self, batch: Batch, chunk: int = 0, inputs: torch.Tensor | None = None) -> TorchPass:
        """The outputs of the model may be anything: the result of the pass is one of their tensors."""
        if not self._given or self._given[0] is not batch:
            batch = cast(CollatedBatch, batch)
            data = self._prepare(batch.collated)
            given = data if self._has_step else self._narrowed(self._task.inputs(data))
            self._given = batch, replace(batch, inputs=given, collated=data)
        with self._blaming_the_cut():
            made = super().forward(self._given[1], chunk, inputs)
        if chunk == self._last:
            self._outputs = made.result
            with plain():
                first = next(tensors_in(made.result), None)
                made.result = torch.zeros(0 if first is None else first.shape, device=self._torch_device)
        return made

    def loss(self, forward_pass: TorchPass) -> Sequence[torch.Tensor | float]:
        """With the metrics."""
        batch, outputs, self._outputs = cast(CollatedBatch, forward_pass.batch), self._outputs, None
        if self._classes and torch.is_tensor(outputs):  # as in training
            from hpctrain.model_parallel.tensor.torch_split_classes import SplitLogits

            outputs = SplitLogits.of(outputs, self._classes)
        own = self._domain.samples(len(batch))
        data = batch.collated if own == slice(0, len(batch)) else self._prepare(batch.of(own).collated)
        with self._blaming_the_cut():
            loss, *others = self._terms.sums(
                upcast(outputs), data, own.stop - own.start, [1.0] * len(self._terms.terms)
            )
        forward_pass.result = loss
        return loss.detach(), *others

    def _backward(
        self, forward_pass: TorchPass, gradient: torch.Tensor | float, run: Callable[[torch.Tensor], None]
    ) -> Any:
        with self._blaming_the_cut():
            return super()._backward(forward_pass, gradient, run)

    @contextmanager
    def _blaming_the_cut(self) -> Iterator[None]:
        """The whole model has computed its example. A loss may need what only earlier blocks have."""
        try:
            yield
        except Exception as error:
            if not self._is_cut or isinstance(error, HpctrainError) or is_out_of_memory(error):
                raise
            raise ModelError(
                f"the model cannot be cut into stages, because it then raises {type(error).__name__}: {error}"
            ) from error

    def zero_grad(self) -> None:
        """Of all optimizers."""
        for optimizer in one_or_more(self.optimizer):
            optimizer.zero_grad()

    def step(self, learning_rate: float) -> None:
        """Of all optimizers."""
        for optimizer in one_or_more(self.optimizer):
            for group in groups_with_rate(optimizer):
                group["lr"] = learning_rate
            optimizer.step()
