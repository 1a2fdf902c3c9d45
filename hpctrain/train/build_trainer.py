"""Creates a trainer: opens the data, creates the model, and applies the plan to it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.comm.rank_ranges import named
from hpctrain.data.dataset import Dataset
from hpctrain.data.loader import Loader
from hpctrain.data.open import OpenedData, open_data
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import DataError, SettingsError, StoreUnavailableError
from hpctrain.job.describe import nearest
from hpctrain.job.metrics import metrics_of
from hpctrain.job.settings import Job
from hpctrain.launch.stage.staged import StagedCopies
from hpctrain.launch.world import World
from hpctrain.layout.parts import Parts
from hpctrain.layout.rank_group import RankGroup
from hpctrain.layout.slabs import DomainPart
from hpctrain.nn.blocks import build_stage
from hpctrain.parallel.agreement import agree, describe
from hpctrain.parallel.distribution import Distribution
from hpctrain.parallel.model_parallel import domain_axis, expert_axis, tensor_axis
from hpctrain.parallel.plan import Plan
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.balance import Balance
from hpctrain.train.checkpoint_saver import CheckpointSaver
from hpctrain.train.engines.build_engine import as_learned, build_engine, import_library, open_blocks
from hpctrain.train.engines.engine import Engine
from hpctrain.train.forecast.free_memory import Room
from hpctrain.train.forecast.memory_check import agreed_room, check_threads, size_check
from hpctrain.train.forecast.pipeline_stages import ModelInChunks, ModelTimings, cut_model, num_accumulated
from hpctrain.train.forecast.strategy_candidates import Candidates, chosen_before, in_words
from hpctrain.train.resume import position_keys
from hpctrain.train.timing.step_timer import StepTimer
from hpctrain.train.trainer import Trainer
from hpctrain.url import is_url

if TYPE_CHECKING:  # most jobs do not need this import
    from hpctrain.costs.mesh_step import MeshStep

_SHOWN_NAMES = 8  # maximum number of names shown if a pattern matches none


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
    """Open the data, create the model, and apply the plan to it. All ranks.

    `note` is called with messages for the user during training; `checkpoint` is the one that `resume` will load.
    Raises, on every rank, DataError, MeshError, SettingsError and EnvironmentProblem.
    """
    group, startup = world.group, world.startup
    is_open = job.parallel.strategy == "auto"
    kept = _chosen_before(job, group, checkpoint) if is_open and checkpoint else None
    job = kept or job
    mesh = Plan.fit(job.parallel, group.size, group.topology.nodes)  # refuse before torch is imported
    if job.parallel.strategy == "auto":
        Candidates(job, group.size, group.local_size).on_its_mesh()
    axes = Plan.axes_of(mesh, group)
    ranks = RankGroup(group.rank, group.size, group.comm.gather_objects)
    retries = Retries(
        job.data.retries, job.data.timeout_seconds, lambda: bool(stop), world.watchdog.recorder.expect_delay
    )
    is_remote = is_url(job.data.path) or is_url(job.data.test_path)
    data = _open_for_all(job, staged, group, axes, ranks, retries)
    is_measured = job.parallel.balance == "measured"
    if is_measured and data.train.held is not None:
        raise SettingsError(
            "parallel.balance=measured does not work here, because each rank must compute the samples that it "
            "holds: use data.partition=batch, so that every rank can read every sample"
        )
    startup.end("data")
    # The import of torch takes a different time on each rank: a rank that fails waits for the others, and all fail
    # together.
    ranks.each(partial(check_threads, job.run.threads, job.model.engine))
    ranks.each(lambda: import_library(job.model.engine))
    startup.end("import")
    choice = expected = None
    if job.parallel.strategy == "auto":
        from hpctrain.train.forecast.choose_strategy import choose_together

        choice = choose_together(job, data, group, size_check(job, data.train, mesh, agreed_room(job.parallel, group)))
        job, expected = choice.taken.job, choice.taken.step
        if mesh != (mesh := Plan.fit(job.parallel, group.size)):
            Plan.close_axes(axes, group)
            axes = Plan.axes_of(mesh, group)
            data = _open_for_all(job, staged, group, axes, ranks, retries)
    engine, cut, parts, domain, made, timed = _build_engine(
        job, data, group, axes, ranks, checkpoint.state if checkpoint else {}, is_timed=expected is not None
    )
    expected = expected or timed
    ranks.each(lambda: agree(axes["data"], lambda: describe(engine.model, [engine.optimizer])))
    micro_batches = job.training.micro_batches if job.training.reproducible else 0
    plan = Plan.build(
        group,
        engine.model,
        engine.optimizer,
        job.parallel,
        axes=axes,
        algorithm=job.comm.algorithm,
        accumulate_batches=num_accumulated(job.training, group.size, len(data.train)),
        bucket_bytes=job.comm.bucket_bytes,
        seed=job.run.seed,
        micro_batches=micro_batches,
        verify_every=job.comm.verify_every,
        verify_action=job.comm.verify_action,
        precision=job.training.precision,
        parts=parts,
    )
    ranks.each(lambda: engine.prepare_backward(plan.num_passes, plan.splits_backward))
    notes = [*([str(choice)] if choice else []), *([f"the model is cut into {cut}"] if cut else []), *made]
    if kept:
        notes.append(
            f"parallel.strategy=auto keeps the earlier choice of this run, {in_words(kept.parallel)}, because another "
            "one would change its results; to change it, set parallel.strategy"
        )
    plan = replace(plan, notes=(*plan.notes, *notes))
    distribution = Distribution(
        plan,
        engine.model,
        engine.optimizer,
        read_gradients=False,
        clip_norm=job.training.clip_norm,
        warn=note,
    )
    data = data.part(domain)
    batch_size = job.training.batch_per_rank * plan.num_replicas or job.training.batch_size
    loader = partial(
        Loader,
        batch_size=batch_size,
        seed=job.run.seed,
        shuffle=job.data.shuffle,
        prefetch=job.data.prefetch,
        num_parts=micro_batches,
        defer_errors=is_remote,
    )

    def test_loader(readers: Group) -> Loader | None:
        """For a group other than the data axis, only if a rank can read the samples of others."""
        if data.test is None or (data.test.held is not None and readers is not plan.axes["data"]):
            return None
        rank, size = plan.part_of_batch(readers)
        return loader(data.test, rank=rank, size=size)

    state = {
        "world_size": group.size,
        "strategy": job.parallel.strategy,
        "cut": plan.parts_checksum(distribution.trained),
        "nodes": plan.nodes_of_state(),
        "data": {**data.fingerprint},
        **position_keys(job.data, job.run.seed, job.optimizer.name, batch_size, len(data.train)),
        **(cut.state() if cut else {}),
        **({"chosen": {"num_nodes": group.num_nodes, **job.parallel.model_dump(mode="json")}} if is_open else {}),
    }
    train_loader = loader(**_share(data.train, plan))
    trainer = Trainer(
        training=job.training,
        schedule=job.schedule,
        lr=job.optimizer.lr,
        parallel=job.parallel,
        distribution=distribution,
        engine=engine,
        data=data,
        train_loader=train_loader,
        test_loader=test_loader,
        batch_size=batch_size,
        saver=CheckpointSaver(job.checkpoint, run_dir.storage, distribution, state),
        stop_signal=lambda: stop.signal.name if stop.signal else None,
        timer=timer,
        has_perplexity="perplexity" in metrics_of(job),
        expected=expected,
        balance=Balance(plan, train_loader, batch_size, timer) if is_measured else None,
        retries=retries if is_remote else None,
    )
    startup.end("model")
    return trainer


def _chosen_before(job: Job, group: Group, checkpoint: Checkpoint) -> Job | None:
    """The job with the strategy chosen by the run that is continued; None if that run had other ranks or nodes."""
    chosen, num_ranks = {**checkpoint.state.get("chosen", {})}, checkpoint.state.get("world_size")
    if (num_ranks, chosen.pop("num_nodes", None)) != (group.size, group.num_nodes):
        return None
    return chosen_before(job, chosen)


def _build_engine(
    job: Job,
    data: OpenedData,
    group: Group,
    axes: Mapping[str, Group],
    ranks: RankGroup,
    before: Mapping[str, Any],
    *,
    is_timed: bool,
) -> tuple[Engine, ModelInChunks | None, Mapping[str, Parts], DomainPart, Sequence[str], MeshStep | None]:
    """The engine with this rank's part of the model; other blocks of a user's own module are freed. All ranks.

    `before`: see `cut_model`; `is_timed`: whether there is a forecast already. Also returns the `parts`, `domain` and
    `notes` of the `Blocks`, and the forecast of a step if the model was timed here.
    """
    tensor, domain = tensor_axis(axes["tensor"], job.parallel.tensor_communication), domain_axis(axes["domain"])
    experts = expert_axis(axes["experts"])
    fits = size_check(job, data.train, Plan.fit(job.parallel, group.size), agreed_room(job.parallel, group))
    blocks = ranks.each(lambda: open_blocks(job, data, tensor, domain, experts, ranks, fits))

    def time() -> ModelTimings:
        from hpctrain.train.forecast.step_forecast import time_model

        return time_model(job, data, blocks, group)

    cut = cut_model(job.training, job.parallel, data, blocks, group, axes, before, time)
    timings, expected = cut.timings if cut else None, None
    if job.run.forecast and not timings and not is_timed:
        timings = time()
    if timings:
        from hpctrain.train.forecast.step_forecast import forecast_run

        expected = forecast_run(job, data, group.size, blocks, timings, cut.chunks if cut else ())
    chunks = cut.of_stage(axes["pipeline"].rank) if cut else None
    engine = ranks.each(lambda: build_engine(job, data, group, lambda: build_stage(blocks, chunks)))
    if job.optimizer.lr_factors:
        names = ranks.collect(lambda: [name for name, _ in engine.model.named_parameters()])
        _check_lr_factors(job.optimizer.lr_factors, [*dict.fromkeys(chain.from_iterable(names))])
    return engine, cut, blocks.parts, blocks.domain, blocks.notes, expected


def _check_lr_factors(factors: Mapping[str, float], names: list[str]) -> None:
    """Raise SettingsError for a pattern that matches none of the `names` of all weights."""
    for pattern in factors:
        if not any(fnmatchcase(name, pattern) for name in names):
            meant = nearest(pattern, names)
            raise SettingsError(
                f'optimizer.lr_factors: "{pattern}" fits no weight'
                + (f' (did you mean "{meant}"?)' if meant else "")
                + f"; there are {', '.join(names[:_SHOWN_NAMES])}{', ...' if len(names) > _SHOWN_NAMES else ''}"
            )


def _share(data: Dataset, plan: Plan) -> dict[str, Any]:
    """The samples of this rank, as arguments of `Loader`: none for a dedicated server."""
    axis, num_readers = plan.axes["data"], plan.num_readers
    if data.held is not None and num_readers < axis.size:
        raise SettingsError(
            f"only {named(range(num_readers))} compute, but every rank would hold samples: use "
            "data.partition=batch, with data whose samples can be read one by one"
        )
    if axis.rank < num_readers:
        return {"dataset": data, "rank": plan.part_of_batch(axis)[0], "size": plan.num_replicas}
    return {"dataset": replace(data, held=np.empty(0, np.int64)), "rank": 0, "size": 1}


def _open_for_all(
    job: Job, staged: StagedCopies, group: Group, axes: Mapping[str, Group], ranks: RankGroup, retries: Retries
) -> OpenedData:
    """All ranks of a replica get the same samples, whichever rank holds them."""
    place = 0  # rank within a replica
    for axis in ("pipeline", "tensor", "domain"):
        place = place * axes[axis].size + axes[axis].rank
    replicas = group.comm.split(place, axes["data"].rank * axes["experts"].size + axes["experts"].rank)
    readers = RankGroup(replicas.rank, replicas.size, replicas.gather_objects)
    room = Room.here(group.local_size)
    try:
        with retries.in_use():
            data = ranks.each(lambda: _open_staged_data(job, staged, readers, room))
    except StoreUnavailableError as error:
        error.is_everywhere = True
        raise
    replicas.close()
    return data


def _open_staged_data(job: Job, staged: StagedCopies, ranks: RankGroup, room: Room) -> OpenedData:
    """Reads from copies if there are some; notes on the data name the original files."""
    try:
        data = _open_data(job.model_copy(update={"data": staged.data(job.data)}), ranks, room)
    except DataError as error:
        raise DataError(staged.original(str(error))) from error
    data = as_learned(job, data)
    return replace(
        data, summary=staged.original(data.summary), report=tuple(staged.original(line) for line in data.report)
    )


def _open_data(job: Job, ranks: RankGroup, room: Room) -> OpenedData:
    """With all ranks together; or, for reproducible training, each alone, because means over ranks are rounded
    differently.
    """
    open_as = partial(
        open_data, dtype=job.training.dtype, loss=job.loss, for_images=job.sees_images, free_bytes=room.rank_bytes
    )
    if not job.training.reproducible:
        return open_as(job.data, rank=ranks.rank, size=ranks.size, gather=ranks.gather)
    everything = job.data.model_copy(update={"partition": "batch"})
    data = ranks.each(lambda: open_as(everything, rank=0, size=1, gather=lambda value: [value]))
    for rank, summary in enumerate(ranks.gather(data.summary)):
        if summary != data.summary:
            raise DataError(
                f"all ranks must open the same data, but rank 0 has {data.summary}, and rank {rank} has {summary}"
            )
    return data
