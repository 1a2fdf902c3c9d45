"""`BuiltInTask`: a built-in model and a built-in loss, on data from files."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from hpctrain.assembly.divisible import Blocks, Stage
from hpctrain.assembly.parallelize import parallelize
from hpctrain.base.formatting import listed
from hpctrain.base.url import is_url
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.comm.available_memory import free_memory
from hpctrain.comm.rank_ranges import named
from hpctrain.data.batch import Batch
from hpctrain.data.dataset import Dataset
from hpctrain.data.fingerprint import differences
from hpctrain.data.loader import Loader
from hpctrain.data.open import OpenedData
from hpctrain.data.preparation_file import to_state
from hpctrain.data.prepared_samples import left_to_device
from hpctrain.data.saved_preparation import SavedPreparation, misfit_error
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import EnvironmentProblem, MemoryShortage, SettingsError
from hpctrain.job.cuda_graph import why_not_replayable
from hpctrain.job.settings import Data, Job, Parallel
from hpctrain.launch.cores import cores_of_node, usable_cores
from hpctrain.launch.environment import slurm_memory_bytes
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.slabs import WHOLE, DomainPart
from hpctrain.models.layers.blocks import LayerBlocks
from hpctrain.nn.hidden_state import watch_hidden_state
from hpctrain.nn.ids import takes_ids
from hpctrain.nn.module import Module
from hpctrain.optim.learning_rate import learning_rate
from hpctrain.parallel.division import Division, divides_model
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.run import Run
from hpctrain.run.saving.model_state import ModelState
from hpctrain.train.batch_norm import BatchNormChoice, holds_ranges, refuse_sorted_parts, set_nn_batch_norm
from hpctrain.train.build_model import BuiltInWorkload, call_factory, create_model, engine_builder, first_samples
from hpctrain.train.data_advice import notes_on_unequal_parts
from hpctrain.train.engines.build_engine import check_lr_factors, import_library
from hpctrain.train.engines.engine import Engine
from hpctrain.train.forecast.memory_check import agreed_room, size_check
from hpctrain.train.job_data import JobData
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.micro_batches import num_accumulated
from hpctrain.train.node_samples import NodeSamples
from hpctrain.train.rate_factor import replicas_of_rate
from hpctrain.train.weights_origin import preparation_of, read_origin

if TYPE_CHECKING:  # most jobs do not need these imports
    from hpctrain.costs.mesh_step import MeshStep
    from hpctrain.model_parallel.nn_blocks import NnBlocks
    from hpctrain.nn_adapter.nn_trainable import NnTrainable
    from hpctrain.services.stage.staged import StagedCopies
    from hpctrain.train.engines.nn_engine import NnEngine
    from hpctrain.train.forecast.pipeline_stages import ModelInChunks, ModelTimings
    from hpctrain.train.forecast.workload import Workload

_ROOM_FOR_TABLE = 4  # as stored, a table may have twice the bytes, and it may take half of the free memory


class BuiltInTask:
    """Implements `JobTask`."""

    def __init__(self, job: Job, run: Run, staged: StagedCopies | None) -> None:
        self._run, self._staged = run, staged
        self._made: dict[tuple[tuple[int, ...], int], Module] = {}  # by the factory, for these sizes; until it is used
        expect_delay = run.session.world.watchdog.recorder.expect_delay
        self._retries = Retries(
            job.data.retries, job.data.timeout_seconds, lambda: bool(run.stop_request), expect_delay
        )
        read = partial(self._saved_preparation, job.training.new_weights)
        self._saved = read_origin(run, job.training.initial_weights, read)

    def _saved_preparation(self, new_weights: Sequence[str], checkpoint: Checkpoint) -> SavedPreparation | None:
        arrays = preparation_of(checkpoint)
        if arrays is None:
            return None
        is_resumed = self._run.checkpoint is not None
        has_new_weights = bool(new_weights) and not is_resumed
        return SavedPreparation(arrays, checkpoint.state.get("data", {}), is_resumed, has_new_weights)

    def open_data(self, job: Job, mesh: Mesh) -> OpenedData:
        """From the section `data`."""
        source = JobData.of(job, self._saved, is_resumed=self._run.checkpoint is not None)
        source = replace(source, has_gpu=cache(partial(self._has_gpu, job)))
        if job.has_own_nn_model:
            source = replace(source, takes_ids=partial(self._takes_ids, job))
        open_source = partial(source.open, self._run.world, mesh, self._staged, self._retries)
        try:
            data = open_source()
        except MemoryShortage:  # data that fitted at the first start must fit at a resume
            if not (self._run.checkpoint and self._run.checkpoint.give_way()):
                raise
            data = open_source()
        if self._run.checkpoint and self._saved is None and job.data.changed == "accept":
            _check_same_encoding(job.data, self._run.checkpoint, data)
        _check_balance(job.parallel, data.train)
        return data

    def _takes_ids(self, job: Job, sample_shape: tuple[int, ...], num_outputs: int) -> bool:
        """All ranks. The factory needs the sizes of the data, and may draw other weights at a second call."""
        ranks = self._run.session.world.ranks
        ranks.each(lambda: import_library(job.model.engine))
        ranks.each(lambda: self._run.compute_with(job.model.engine))
        model = self._made[sample_shape, num_outputs] = ranks.each(lambda: call_factory(job, sample_shape, num_outputs))
        return takes_ids(model)

    def _has_gpu(self, job: Job) -> bool:
        """Any rank. Data are opened before the library is imported, so that wrong ones are refused quickly."""
        if job.model.engine != "torch" or job.run.device == "cpu":
            return job.model.engine == "cupy"
        self._run.startup.end("data")
        try:
            import_library("torch")
        except EnvironmentProblem:  # all ranks raise it together at their next attempt
            return False
        self._run.startup.end("import")
        return bool(sys.modules["torch"].cuda.is_available())

    def workload(self, job: Job, data: OpenedData) -> AbstractContextManager[Workload]:
        """See `JobTask`."""
        return nullcontext(BuiltInWorkload(job, data, self._run.world))

    @contextmanager
    def trial(self, job: Job, data: OpenedData, mesh: Mesh, expected: MeshStep) -> Iterator[tuple[TaskOnRank, Batch]]:
        """See `JobTask`."""
        part = self.divide(job, data, mesh, expected, is_trial=True)
        own, global_size = part.train_loader.full_batch()
        batch = self._run.session.world.ranks.each(lambda: first_samples(cast(OpenedData, part.data), own))
        yield part, replace(batch, global_size=global_size)
        self._close(part)

    def _close(self, part: TaskOnRank) -> None:
        part.synchronizer.close()

    def divide(
        self, job: Job, data: OpenedData, mesh: Mesh, expected: MeshStep | None, *, is_trial: bool = False
    ) -> TaskOnRank:
        """The model, its parallel form, its engine, and the loaders."""
        run, group, ranks = self._run, self._run.world, self._run.session.world.ranks

        # This rank's part of the model, and its optimizer.
        builder = engine_builder(job, data, group)
        room = agreed_room(job.parallel, group, run.checkpoint)
        fits = size_check(job, data.train, mesh, room, data.decoded_copy, run.note, data.test)
        sizes, is_sharded = (data.train.sample_shape, data.train.num_outputs), job.parallel.shard == "parameters"
        model = ranks.each(lambda: create_model(job, data, fits, sharded=is_sharded, made=self._made.pop(sizes, None)))
        run.flops.per_sample = model.flops_per_sample if isinstance(model, LayerBlocks) else None
        batch_norm = BatchNormChoice()
        if job.model.factory:
            own = cast("NnBlocks", model)
            batch_norm = ranks.each(lambda: set_nn_batch_norm(own.model, job, mesh.axes["data"], len(data.train)))
        workload = BuiltInWorkload(job, data, group)
        cut = _TimedCut(job, workload, model, run.checkpoint.state if run.checkpoint else {}, expected)
        accumulate = num_accumulated(job.training, group.size, len(data.train))

        def optimizer_of(stage: Stage) -> Any:
            self._choose_memory_format(stage.model, job, data, mesh)
            return builder.optimizer_of(stage)

        stage, synchronizer = parallelize(
            model,
            group,
            job.parallel,
            job.training.model_copy(update={"accumulate": accumulate}),
            job.comm,
            seed=job.run.seed,
            choose_cut=cut.choose,
            optimizer_of=optimizer_of,
            read_gradients=False,
            warn=(lambda text: None) if is_trial else run.note,
            division=_division_for(mesh),
        )
        plan = synchronizer.plan
        check_lr_factors(job.optimizer.lr_factors, stage.model, ranks)

        # The engine, which computes its passes and the loss.
        if job.allows_masks_by_pass:
            from hpctrain.nn.torch_dropout import allow_masks_by_pass

            allow_masks_by_pass(stage.model)
        if job.training.compile:
            from hpctrain.train.engines.torch_compile import compile_in_place

            is_sharded = job.parallel.shard == "parameters"
            ranks.each(lambda: compile_in_place([*stage.chunks.values()], is_sharded=is_sharded))
        if not why_not_replayable(job, plan.is_plain, plan.num_passes) and run.device.type == "cuda":
            engine = ranks.each(lambda: builder.replayable_engine(stage, synchronizer, job.run.seed))
        else:
            engine = ranks.each(lambda: builder.engine_of(stage, *synchronizer.optimizers))
        ranks.each(lambda: engine.prepare_backward(1 if run.privacy else plan.num_passes, plan.splits_backward))
        if job.model.factory:
            engine.batch_norm = batch_norm
            cast("NnEngine", engine).norm_replicas = cast("NnTrainable", synchronizer.trainable).norm_replicas
            if not run.checkpoint:  # a stored run has passed this check, or is older
                watch_hidden_state(stage.model)

        state = cut.chunks.state() if cut.chunks else {}
        part = self._with_loaders(job, data, synchronizer, engine, state, stage.domain)
        classes = data.train.targets.classes
        if batch_norm.obstacle and holds_ranges(job) and classes is not None and not (is_trial or run.checkpoint):
            refuse_sorted_parts(part.train_loader, len(classes), plan.axes["data"], batch_norm.obstacle)
        notes = [f"the model is cut into {cut.chunks}"] if cut.chunks else []
        return replace(part, expected=cut.forecast, notes=[*notes, *part.notes])

    def _with_loaders(
        self,
        job: Job,
        data: OpenedData,
        synchronizer: Synchronizer,
        engine: Engine,
        state: Mapping[str, Any],
        domain: DomainPart = WHOLE,
    ) -> TaskOnRank:
        """`state`: the entries of a checkpoint on the cut of the model."""
        plan, data = synchronizer.plan, data.part(domain)
        train, test = data.train, data.test
        if self._run.reports.gpu:
            train, test = left_to_device(train), test and left_to_device(test)
        if job.model.engine == "torch":
            from hpctrain.train.engines.torch_batch_buffers import empty_inputs

            allocate = partial(empty_inputs, self._run.device)
            train, test = replace(train, allocate=allocate), test and replace(test, allocate=allocate)
        is_remote = is_url(job.data.path) or is_url(job.data.test_path)
        batch_size = job.training.batch_per_rank * plan.num_replicas or job.training.batch_size
        num_cores = min(len(usable_cores()), cores_of_node() // plan.world.local_size)
        is_host_busy = not plan.is_on_device and num_cores <= 1
        loader = partial(
            Loader,
            batch_size=batch_size,
            seed=job.run.seed,
            shuffle=job.data.shuffle,
            order=job.data.order,
            prefetch=job.data.prefetch,
            num_parts=job.training.micro_batches if job.training.reproducible else 0,
            defer_errors=is_remote,
            reads_in_turn=lambda: is_host_busy and data.is_in_memory,
            reads_together=True,
        )
        model_state = ModelState(synchronizer)
        num_replicas = replicas_of_rate(job.schedule, job.parallel, self._run, plan)
        return TaskOnRank(
            synchronizer=synchronizer,
            engine=engine,
            data=data,
            train_loader=_train_loader(partial(loader, drop_last=job.data.drop_last), train, plan),
            test_loader=partial(_test_loader, loader, test, plan),
            learning_rate=partial(learning_rate, job.schedule, job.optimizer.lr, num_replicas=num_replicas),
            model_name=job.model.factory or job.model.kind,
            numbers=f"{job.training.dtype}, {job.model.engine}",
            model_state=model_state,
            state={**model_state.layout(), **state, "preparation": to_state(data.preparation)},
            retries=self._retries if is_remote else None,
            notes=self._notes_on_shards(data, plan, batch_size, shuffle=job.data.shuffle),
            domain=domain,
            keep_samples=partial(self._keep_samples, job.data, data, domain),
            free_stored_samples=partial(self._free_stored_samples, data),
        )

    def _notes_on_shards(self, data: OpenedData, plan: Plan, batch_size: int, *, shuffle: bool) -> list[str]:
        """All ranks; only rank 0 gets them."""
        if data.train.held is None or plan.num_replicas == 1:
            return []
        if not shuffle and all(samples.is_dealt for samples in data.prepared):  # the ranks take turns
            return []
        replica = plan.part_of_batch(plan.axes["data"])[0]
        shard = len(data.train.held), sum(samples.num_bytes for samples in data.prepared)
        shards = dict(self._run.world.comm.gather_objects((replica, shard), root=0)).values()
        table_bytes = sum(num_bytes for _, num_bytes in shards)
        if not shards or _ROOM_FOR_TABLE * table_bytes > min(free_memory(), slurm_memory_bytes()):
            return []
        return notes_on_unequal_parts([length for length, _ in shards], batch_size, table_bytes, shuffle=shuffle)

    def _keep_samples(self, settings: Data, data: OpenedData, domain: DomainPart, num_epochs: float) -> None:
        world = self._run.world
        # In an epoch a node reads only its part of the samples. Tokens would take 16 times the bytes of their text.
        is_useful = num_epochs > world.num_nodes and settings.source not in ("text", "stdlib")
        keeps_large = is_useful and settings.decoded_copy in ("auto", "memory")
        node = NodeSamples(world)
        num_weights = self._run.info.num_weights if self._run.info else 0
        with self._retries.in_use():
            node.keep_after_step(data, domain, num_weights, keeps_large=keeps_large)
        for note in node.notes:
            self._run.note(self._staged.original(note) if self._staged else note)

    def _free_stored_samples(self, data: OpenedData) -> None:
        with self._retries.in_use():
            NodeSamples(self._run.world).free_stored_samples(data)

    def _choose_memory_format(self, module: Any, job: Job, data: OpenedData, mesh: Mesh) -> None:
        if job.model.engine == "torch" and not job.privacy.is_on:
            import torch

            from hpctrain.train.engines.torch_channels_last import TRIAL_SAMPLES, choose_memory_format

            shape, generator = (TRIAL_SAMPLES, *data.train.sample_shape), torch.Generator().manual_seed(0)
            example = partial(torch.rand, shape, generator=generator)
            choose_memory_format(module, example, self._run.device, job.training, job.parallel, mesh)


@dataclass
class _TimedCut:
    """Times the blocks of a model, if the cut of a pipeline or the forecast of a step needs it.

    Attributes:
        before: see `cut_model`.
        forecast: of a step; `choose` makes it, unless the choice of the strategy has.
        chunks: the result of `choose`.
    """

    job: Job
    workload: Workload
    model: Blocks
    before: Mapping[str, Any]
    forecast: MeshStep | None
    chunks: ModelInChunks | None = None

    def choose(self, num_chunks: int) -> Sequence[range] | None:
        """The `choose_cut` of `parallelize`. All ranks."""
        job, model = self.job, self.model
        if job.parallel.pipeline == 1 and not job.run.forecast:
            return None
        from hpctrain.train.forecast.pipeline_stages import cut_model

        cut = self.chunks = cut_model(job.training, job.parallel, model, self.workload.group, self.before, self._time)
        timings = cut.timings if cut else None
        if not self.forecast and (timings or job.run.forecast):
            from hpctrain.train.forecast.step_forecast import forecast_run

            timings = timings or self._time()
            self.forecast = forecast_run(job, self.workload, model, timings, cut.chunks if cut else ())
        return cut.chunks if cut else None

    def _time(self) -> ModelTimings:
        from hpctrain.train.forecast.step_forecast import time_model

        return time_model(self.job, self.workload, self.model)


def _check_same_encoding(settings: Data, checkpoint: Checkpoint, data: OpenedData) -> None:
    """Raise DataError if the data may be encoded otherwise than for a checkpoint whose preparation is lost."""
    compared = ["columns", "classes"]
    if settings.categories:  # they only show in the values
        compared += ["mean and deviation", "samples"]
    if changed := differences(checkpoint.state.get("data", {}), {name: data.fingerprint[name] for name in compared}):
        raise misfit_error(f"{listed(changed)} differ, and the preparation.npz of {checkpoint.path} is lost")


def _check_balance(settings: Parallel, samples: Dataset) -> None:
    if settings.balance == "measured" and samples.held is not None:
        raise SettingsError(
            "parallel.balance=measured does not work here, because each rank must compute the samples that it "
            "holds: use data.partition=batch, so that every rank can read every sample"
        )


def _train_loader(loader: Callable[..., Loader], samples: Dataset, plan: Plan) -> Loader:
    """For the samples of this rank: none for a dedicated server."""
    axis, num_readers = plan.axes["data"], plan.num_readers
    if samples.held is not None and num_readers < axis.size:
        raise SettingsError(
            f"only {named(range(num_readers))} compute, but every rank would hold samples: use "
            "data.partition=batch, with data whose samples can be read one by one"
        )
    if axis.rank < num_readers:
        return loader(samples, rank=plan.part_of_batch(axis)[0], size=plan.num_replicas)
    return loader(replace(samples, held=np.empty(0, np.int64)), rank=0, size=1)


def _test_loader(loader: Callable[..., Loader], samples: Dataset | None, plan: Plan, readers: Group) -> Loader | None:
    """For a group other than the data axis, only if a rank can read the samples of others."""
    if samples is None or (samples.held is not None and readers is not plan.axes["data"]):
        return None
    rank, size = plan.part_of_batch(readers)
    return loader(samples, rank=rank, size=size)


def _division_for(mesh: Mesh) -> type[Division]:
    if not divides_model(mesh.axes):
        return Division
    from hpctrain.model_parallel.model_division import ModelDivision

    return ModelDivision
