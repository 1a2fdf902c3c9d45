"""Refuses a model or a batch that cannot fit into memory, before any of it is allocated; explains a failed allocation.

The check uses the lower bounds of `size_forecast`, so it never refuses a job that would have run. Its messages name the
settings, of any section, that make the job so large.
"""

from __future__ import annotations

import resource
import socket
from collections.abc import Callable
from dataclasses import replace
from math import prod
from operator import attrgetter

import numpy as np

from hpctrain.base.formatting import count, listed, size
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.group import Group
from hpctrain.comm.available_memory import left_by_ulimit
from hpctrain.data.decoded_copy import DecodedCopy
from hpctrain.data.order import num_batches
from hpctrain.errors import HpctrainError, MemoryShortage, is_out_of_memory
from hpctrain.job.describe import with_trait, written
from hpctrain.job.sections.facts import Trait
from hpctrain.job.settings import Job, Optimizer, Parallel
from hpctrain.job.unused import missing_kind
from hpctrain.layout.mesh import Mesh
from hpctrain.models.model_size import BlockSize, ModelSize, SizeCheck
from hpctrain.parallel.plan import Plan
from hpctrain.train.forecast.size_forecast import LeastMemory, least_memory, memory_alone
from hpctrain.train.forecast.workload import SampleSizes
from hpctrain.train.free_memory import Room, has_gpu

_OF_MODEL = tuple(name for name in with_trait(Trait.SIZE) if name.startswith("model."))
_OF_SAMPLES = tuple(name for name in with_trait(Trait.SIZE) if name.startswith("data."))
_MOST_SHOWN = 60  # characters of the value of a setting
_SMALL_SHARE = 1 / 16  # of the memory of a rank, that a factory may allocate before its weights are counted
# Timing a larger model takes minutes, so it needs run.forecast=true.
_MOST_WEIGHTS, _MOST_BLOCKS = 200_000_000, 1000
_MARGIN = 2  # of the memory that a model needs at least; without it, the kernel might kill the process
_STACK_BYTES = 2**21  # of a thread in glibc, if ulimit -s is unlimited
_DIVIDE = "divide it over more ranks and nodes (parallel.shard, parallel.pipeline, parallel.tensor)"


def agreed_room(parallel: Parallel, group: Group, checkpoint: Checkpoint | None = None) -> Room:
    """The same `Room` on every rank: the smallest, or the largest if the ranks may hold different stages. All ranks.

    The memory of a `checkpoint` counts as free, because it is freed as the model takes its place.
    """
    room = Room.here(group.local_size)
    if checkpoint:
        room = replace(room, node_bytes=room.node_bytes + checkpoint.bytes_on_node)
    rooms = group.comm.gather_objects(room, root=0)
    may_differ = parallel.pipeline != 1 or parallel.strategy == "auto"
    chosen = sorted(rooms, key=attrgetter("rank_bytes"), reverse=may_differ)[:1]
    return group.comm.gather_objects(chosen)[0][0]


def check_threads(threads: int, engine: str) -> None:
    """Raise MemoryShortage if `ulimit -v` leaves no room for the stacks of torch's threads: OpenMP would exit."""
    stack, left = resource.getrlimit(resource.RLIMIT_STACK)[0], left_by_ulimit()
    needed = (threads - 1) * (_STACK_BYTES if stack == resource.RLIM_INFINITY else stack)
    if engine == "torch" and needed > left:
        raise MemoryShortage(
            f"run.threads={threads} needs {size(needed)} for stacks, but ulimit -v leaves {size(left)}: use "
            "fewer threads"
        )


def size_check(
    job: Job,
    train: SampleSizes,
    mesh: Mesh,
    room: Room,
    copy: DecodedCopy | None = None,
    note: Callable[[str], None] = lambda text: None,
    test: SampleSizes | None = None,
) -> SizeCheck:
    """The check of a job's model, which raises MemoryShortage. It depends only on its arguments, not on the rank.

    A decoded `copy` of the data is given up, with a `note`, if the model may need its memory. `test`: the validation
    samples, which may stay in memory beside a buffer of chunks.
    """
    buffer = _least_buffer_bytes(job, train, test, mesh, room)

    def check(model: ModelSize) -> None:
        nonlocal room
        with_margin = Room(room.node_bytes / _MARGIN, room.ranks_per_node, room.process_bytes / _MARGIN)
        if copy and copy.spare_bytes and why_too_large(job, train, mesh, with_margin, model):
            room = Room(room.node_bytes + copy.spare_bytes, room.ranks_per_node, room.process_bytes + copy.spare_bytes)
            note(copy.give_way())
        if reason := why_too_large(job, train, mesh, room, model, buffer):
            raise MemoryShortage(reason)

    return SizeCheck(check, _SMALL_SHARE * room.rank_bytes)


def _least_buffer_bytes(job: Job, train: SampleSizes, test: SampleSizes | None, mesh: Mesh, room: Room) -> float:
    """A rank's part of a round of chunks, and of the validation samples that it keeps beside them."""
    chunks = train.chunks
    if not (chunks and chunks.in_rounds):
        return 0
    num_samples = len(train) / chunks.num_rounds
    if room.rank_bytes == room.process_bytes and not job.has_task:
        # Each place of a `ChunkBuffer` has the size of the largest chunk, and ulimit -v counts unused pages too.
        num_samples = (len(chunks.bounds) - 1) / chunks.num_rounds * int(np.diff(chunks.bounds).max())
    if test is not None and test.chunks and test.chunks.is_small and _trains_after_evaluation(job, train, mesh):
        num_samples += len(test)
    # Ranks that share layers by `parallel.tensor` each hold the same samples.
    copies = 1 if job.data.partition == "feature" else mesh.axes["tensor"]
    widening = 2 if job.training.dtype == "float64" and not job.has_task else 1  # fields are kept as float32
    return num_samples * chunks.sample_bytes * widening * copies / mesh.size


def _trains_after_evaluation(job: Job, train: SampleSizes, mesh: Mesh) -> bool:
    training = job.training
    batch_size = training.batch_per_rank * mesh.axes["data"] * mesh.axes["experts"] or training.batch_size
    steps_per_epoch = num_batches(len(train), batch_size, job.data.drop_last)
    steps_between = training.evaluate_every_steps or training.evaluate_every * steps_per_epoch
    return training.evaluate_at_start or 0 < steps_between < (training.max_steps or training.epochs * steps_per_epoch)


def why_too_large(job: Job, train: SampleSizes, mesh: Mesh, room: Room, model: ModelSize, buffer: float = 0) -> str:
    """The message for a job that cannot fit into `room`, with a `buffer` of so many bytes; empty if it may."""
    need = least_memory(job.training, job.parallel, _least_optimizer(job), train, mesh, room.ranks_per_node, model)
    # A GPU reports its own shortage at once. Only torch creates the weights in host memory.
    if job.model.engine == "cupy":
        need = LeastMemory(0)
    elif need.total + buffer > room.rank_bytes and has_gpu(job.model.engine, job.run.device):
        is_sharded = job.parallel.shard == "parameters"  # weights pass through the host one at a time
        need = LeastMemory(0 if is_sharded else need.weights)
    if need.total + buffer <= room.rank_bytes:
        return ""
    if need.total <= room.rank_bytes:
        return (
            f"the buffer of chunks does not fit into memory: with data.shuffle_bytes={job.data.shuffle_bytes} a rank "
            f"needs at least {size(buffer)} for it, and {size(need.total)} for the model, but {room}. Lower that "
            "setting, or use more nodes"
        )
    has = f"a rank needs at least {need}, but {room}"
    if need.total - need.activations > room.rank_bytes:
        return (
            f"the model does not fit into memory: {describe(job, train, model)}; {has}. Make it smaller, or {_DIVIDE}"
        )
    return (
        f"the activations do not fit into memory: {describe(job, train, model)}; with "
        f"{_values(job, _batch_setting(job))} {has}. Use a smaller batch or more micro-batches "
        f"({_micro_batch_setting(job, mesh.axes['pipeline'])}), smaller samples, or more ranks and nodes"
    )


class NotTimed(MemoryShortage):
    """The model is not timed; the message says why.

    Attributes:
        model: its size.
    """

    def __init__(self, reason: str, model: ModelSize) -> None:
        super().__init__(reason)
        self.model = model


def timing_check(job: Job, train: SampleSizes, num_ranks: int, ranks_per_node: int, num_samples: int = 1) -> SizeCheck:
    """The check before this process times micro-batches of `num_samples`; it raises NotTimed.

    A factory that keeps adding layers is ended with MemoryShortage as soon as these ranks could not hold them.
    """
    mesh, room = Plan.fit(job.parallel, num_ranks), Room.here(1)

    def check(model: ModelSize) -> None:
        if not model.is_complete:
            if reason := why_too_large(job, train, mesh, Room.here(ranks_per_node), model):
                raise MemoryShortage(reason)
        elif reason := _why_not_timed(job, train, mesh, room, model, num_samples):
            raise NotTimed(f"{describe(job, train, model)}; {reason}", model)

    return SizeCheck(check, min(room.rank_bytes / 16, _MOST_WEIGHTS))


def _why_not_timed(job: Job, train: SampleSizes, mesh: Mesh, room: Room, model: ModelSize, num_samples: int) -> str:
    at_once = [model]
    if job.has_own_model and (stages := mesh.axes["pipeline"]) > 1:
        at_once = [ModelSize([BlockSize(model.trained // stages)], model.frozen // stages)]
    elif not job.has_own_model and (mesh.axes["data"] < mesh.size or job.parallel.strategy == "auto"):
        at_once = [ModelSize([block]) for block in {*model.blocks}]
    needed = max(memory_alone(job.training, _least_optimizer(job), train, part, num_samples).total for part in at_once)
    if needed > room.rank_bytes:
        return f"timing it needs at least {size(needed)} in this process, but {room}"
    is_large = model.trained + model.frozen > _MOST_WEIGHTS or len(model.blocks) > _MOST_BLOCKS
    if (is_large or _MARGIN * needed > room.rank_bytes) and not job.run.forecast:
        return "timing it may take minutes and most of the memory here: to do so, set run.forecast=true"
    return ""


def describe(job: Job, train: SampleSizes, model: ModelSize) -> str:
    """The settings that make a model as large as it is: "model.hidden=[100] has 7,510 weights for ..."."""
    weights = f"{'' if model.is_complete else 'more than '}{model.trained + model.frozen:,} weights"
    if not train.num_outputs:
        return f"{_model_settings(job)} has {weights}"
    samples = count(prod(train.sample_shape), "input") + (f" ({of})" if (of := _values(job, *_OF_SAMPLES)) else "")
    outputs = count(train.num_outputs, "output") + " (the classes of data.target)" * (train.num_outputs > 1000)
    return f"{_model_settings(job)} has {weights} for {samples} and {outputs}"


def explained(error: BaseException, job: Job, rank: int | None = None) -> BaseException:
    """MemoryShortage for an error of a failed allocation, caused by it; any other error unchanged."""
    if isinstance(error, HpctrainError) or not is_out_of_memory(error):
        return error
    who = "this process" if rank is None else f"rank {rank} on {socket.gethostname()}"
    is_gpu = type(error).__name__ == "OutOfMemoryError"  # of torch and of CuPy
    who = f"the GPU of {who}" if is_gpu else who
    detail = f" ({text})" if (text := str(error).strip().partition("\n")[0]) else ""
    samples = f", the samples ({values})" if not job.has_task and (values := _values(job, *_OF_SAMPLES)) else ""
    first_advice = "Make"
    if job.data.order == "chunks" and not is_gpu:
        first_advice = f"Lower data.shuffle_bytes={job.data.shuffle_bytes}, the size of the buffer of chunks. Or make"
    shortage = MemoryShortage(
        f"{who} is out of memory{detail}. {first_advice} the model ({_model_settings(job)}){samples} or the batch "
        f"({_values(job, _batch_setting(job))}) smaller, use more micro-batches "
        f"({_micro_batch_setting(job, job.parallel.pipeline)}), or {_DIVIDE.replace(' it ', ' the model ')}"
        f"{_gpu_advice(job) if is_gpu else Room.limit_in_words()}"
    )
    shortage.__cause__ = error
    return shortage


def _gpu_advice(job: Job) -> str:
    training, is_torch = job.training, job.model.engine == "torch"
    may_split = job.parallel.tensor != 1 and not (job.parallel.sequence_parallel or training.compile)
    helps = {
        "training.precision=bf16_mixed": is_torch and training.precision == "full" and training.dtype == "float32",
        "training.checkpoint_activations=true": is_torch and not training.checkpoint_activations,
        "parallel.split_block_inputs=true": (
            may_split and training.checkpoint_activations and not job.parallel.split_block_inputs
        ),
    }
    settings = " or ".join(setting for setting, is_possible in helps.items() if is_possible)
    return f". Activations need less with {settings}" * bool(settings) + ". Start only one rank for each GPU"


def _least_optimizer(job: Job) -> Optimizer:
    """Without these settings a task may have an optimizer of its own, which need not have any state."""
    return Optimizer(name="sgd") if job.has_task and job.optimizer == Optimizer() else job.optimizer


def _model_settings(job: Job) -> str:
    if job.has_task:
        return _values(job, *(f"task.{key}" for key, _ in job.task))
    if job.model.factory:
        return _values(job, "model.factory", "model.options")
    return f"the {job.model.kind} with {_values(job, *_OF_MODEL)}"


def _batch_setting(job: Job) -> str:
    return "training.batch_per_rank" if job.training.batch_per_rank else "training.batch_size"


def _micro_batch_setting(job: Job, stages: int) -> str:
    if job.training.reproducible:
        return "training.micro_batches"
    return "training.accumulate" if stages == 1 else "parallel.micro_batches"


def _values(job: Job, *names: str) -> str:
    """Those of these settings that have an effect in the job, as on a command line."""
    used = (name for name in names if not missing_kind(name, lambda other: attrgetter(other)(job)))
    values = {name: written(value) for name in used if (value := attrgetter(name)(job))}
    if job.model.experts == 1:
        values.pop("model.experts", None)
    return listed([f"{name}={text[:_MOST_SHOWN]}{'...' * (len(text) > _MOST_SHOWN)}" for name, text in values.items()])
