"""Creates the trainer of a job, step by step: data, strategy, model, its parallel form, engine, loaders."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named
from hpctrain.data.dataset import Dataset
from hpctrain.data.loader import Loader
from hpctrain.data.open import OpenedData
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import SettingsError
from hpctrain.job.metrics import metrics_of
from hpctrain.job.settings import Job, Parallel
from hpctrain.launch.stage.staged import StagedCopies
from hpctrain.launch.world import World
from hpctrain.layout.rank_group import RankGroup
from hpctrain.parallel.divisible import Blocks
from hpctrain.parallel.parallelize import parallelize
from hpctrain.parallel.plan import Plan
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.balance import Balance
from hpctrain.train.build_model import create_model, engine_builder
from hpctrain.train.checkpoint_saver import CheckpointSaver
from hpctrain.train.engines.build_engine import check_lr_factors, import_library
from hpctrain.train.forecast.memory_check import agreed_room, check_threads, size_check
from hpctrain.train.forecast.pipeline_stages import ModelInChunks, ModelTimings, cut_model, num_accumulated
from hpctrain.train.forecast.strategy_candidates import Candidates, chosen_before, in_words
from hpctrain.train.job_data import JobData
from hpctrain.train.resume import position_keys
from hpctrain.train.timing.step_timer import StepTimer
from hpctrain.train.trainer import Trainer
from hpctrain.url import is_url

if TYPE_CHECKING:  # most jobs do not need this import
    from hpctrain.costs.mesh_step import MeshStep


def build_trainer(
    job: Job,
    world: World,
    staged: StagedCopies,
    run_dir: RunDir,
    stop: StopRequest,
    timer: StepTimer,
    note: Callable[[str], None],
    checkpoint: Checkpoint | None = None,
) -> Trainer:
    """The trainer of a job. All ranks.

    `note` is called with messages for the user during training; `checkpoint` is the one that `resume` will load.
    Raises, on every rank, DataError, MeshError, SettingsError and EnvironmentProblem.
    """
    group, before = world.group, checkpoint.state if checkpoint else {}
    ranks = RankGroup(group.rank, group.size, group.comm.gather_objects)
    is_auto = job.parallel.strategy == "auto"
    job, notes = _with_earlier_choice(job, group, before) if is_auto else (job, [])

    # The mesh: settings that do not fit the ranks are refused before anything is read or imported.
    mesh = Plan.fit(job.parallel, group.size, group.topology.nodes)
    if job.parallel.strategy == "auto":
        Candidates(job, group.size, group.local_size).on_its_mesh()

    # The data.
    expect_delay = world.watchdog.recorder.expect_delay
    retries = Retries(job.data.retries, job.data.timeout_seconds, lambda: bool(stop), expect_delay)
    source = JobData(job.data, job.training, job.predicts, job.sees_images, job.draws)
    data = source.open(group, mesh, staged, retries)
    _check_balance(job.parallel, data.train)
    world.startup.end("data")

    # The library. Its import takes a different time on each rank, but all fail together.
    ranks.each(lambda: check_threads(job.run.threads, job.model.engine))
    ranks.each(lambda: import_library(job.model.engine))
    world.startup.end("import")

    # The strategy, if it is left to a forecast.
    expected = None
    if job.parallel.strategy == "auto":
        from hpctrain.train.forecast.choose_strategy import choose_together

        choice = choose_together(job, data, group, size_check(job, data.train, mesh, agreed_room(job.parallel, group)))
        job, expected, notes = choice.taken.job, choice.taken.step, [str(choice)]
        if mesh != (mesh := Plan.fit(job.parallel, group.size)):
            data = source.open(group, mesh, staged, retries)

    # This rank's part of the model, and its optimizer.
    builder = engine_builder(job, data, group)
    ranks.each(builder.use_device)
    fits = size_check(job, data.train, mesh, agreed_room(job.parallel, group))
    model = ranks.each(lambda: create_model(job, data, fits))
    cut = _TimedCut(job, data, model, group, before, expected)
    accumulate = num_accumulated(job.training, group.size, len(data.train))
    stage, synchronizer = parallelize(
        model,
        group,
        job.parallel,
        job.training.model_copy(update={"accumulate": accumulate}),
        job.comm,
        seed=job.run.seed,
        choose_cut=cut.choose,
        optimizer_of=builder.optimizer_of,
        read_gradients=False,
        warn=note,
    )
    plan = synchronizer.plan
    check_lr_factors(job.optimizer.lr_factors, stage.model, ranks)

    # The engine, which computes its passes and the loss.
    engine = ranks.each(lambda: builder.engine_of(stage, *synchronizer.optimizers))
    ranks.each(lambda: engine.prepare_backward(plan.num_passes, plan.splits_backward))

    # The loaders of this rank's samples.
    data, is_remote = data.part(stage.domain), is_url(job.data.path) or is_url(job.data.test_path)
    batch_size = job.training.batch_per_rank * plan.num_replicas or job.training.batch_size
    loader = partial(
        Loader,
        batch_size=batch_size,
        seed=job.run.seed,
        shuffle=job.data.shuffle,
        prefetch=job.data.prefetch,
        num_parts=job.training.micro_batches if job.training.reproducible else 0,
        defer_errors=is_remote,
    )
    train_loader = _train_loader(loader, data.train, plan)

    # What a checkpoint says about this run.
    state = {
        "world_size": group.size,
        "strategy": job.parallel.strategy,
        "cut": plan.parts_checksum(synchronizer.trained),
        "nodes": plan.nodes_of_state(),
        "data": {**data.fingerprint},
        **position_keys(job.data, job.run.seed, job.optimizer.name, batch_size, len(data.train)),
        **(cut.chunks.state() if cut.chunks else {}),
        **({"chosen": {"num_nodes": group.num_nodes, **job.parallel.model_dump(mode="json")}} if is_auto else {}),
    }
    world.startup.end("model")
    return Trainer(
        training=job.training,
        schedule=job.schedule,
        lr=job.optimizer.lr,
        parallel=job.parallel,
        synchronizer=synchronizer,
        engine=engine,
        data=data,
        train_loader=train_loader,
        test_loader=partial(_test_loader, loader, data.test, plan),
        batch_size=batch_size,
        saver=CheckpointSaver(job.checkpoint, run_dir.storage, synchronizer, state),
        stop_signal=lambda: stop.signal.name if stop.signal else None,
        timer=timer,
        has_perplexity="perplexity" in metrics_of(job),
        expected=cut.forecast,
        notes=(*plan.notes, *notes, *([f"the model is cut into {cut.chunks}"] if cut.chunks else [])),
        balance=Balance(plan, train_loader, batch_size, timer) if job.parallel.balance == "measured" else None,
        retries=retries if is_remote else None,
    )


def _with_earlier_choice(job: Job, group: Group, before: Mapping[str, Any]) -> tuple[Job, list[str]]:
    """The job with the strategy that the continued run chose, if that had the same ranks and nodes; and a note."""
    chosen = {**before.get("chosen", {})}
    is_same_world = (before.get("world_size"), chosen.pop("num_nodes", None)) == (group.size, group.num_nodes)
    if not is_same_world or not (kept := chosen_before(job, chosen)):
        return job, []
    return kept, [
        f"parallel.strategy=auto keeps the earlier choice of this run, {in_words(kept.parallel)}, because another "
        "one would change its results; to change it, set parallel.strategy"
    ]


@dataclass
class _TimedCut:
    """Times the blocks of a model, if the cut of a pipeline or the forecast of a step needs it.

    Attributes:
        before: see `cut_model`.
        forecast: of a step; `choose` makes it, unless the choice of the strategy has.
        chunks: the result of `choose`.
    """

    job: Job
    data: OpenedData
    model: Blocks
    world: Group
    before: Mapping[str, Any]
    forecast: MeshStep | None
    chunks: ModelInChunks | None = None

    def choose(self, num_chunks: int) -> Sequence[range] | None:
        """The `choose_cut` of `parallelize`. All ranks."""
        job, model = self.job, self.model
        cut = self.chunks = cut_model(job.training, job.parallel, model, self.world, self.before, self._time)
        timings = cut.timings if cut else None
        if not self.forecast and (timings or job.run.forecast):
            from hpctrain.train.forecast.step_forecast import forecast_run

            timings = timings or self._time()
            self.forecast = forecast_run(job, self.data, self.world.size, model, timings, cut.chunks if cut else ())
        return cut.chunks if cut else None

    def _time(self) -> ModelTimings:
        from hpctrain.train.forecast.step_forecast import time_model

        return time_model(self.job, self.data, self.model, self.world)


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
