"""Refuses a model or a batch that cannot fit into memory, before any of it is allocated; explains a failed allocation.

The check uses lower bounds, so it never refuses a job that would have run. Everything counts as divided evenly over
the ranks that divide it, and messages, temporary arrays and Python itself count as nothing.
"""

from __future__ import annotations

import resource
import socket
from dataclasses import dataclass
from math import prod
from operator import attrgetter

import numpy as np

from hpctrain.collectives.group import Group
from hpctrain.comm.available_memory import left_by_ulimit
from hpctrain.data.dataset import Dataset
from hpctrain.errors import HpctrainError, MemoryShortage, is_out_of_memory
from hpctrain.formatting import count, listed, size
from hpctrain.job.describe import written
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.job.unused import missing_kind
from hpctrain.layout.mesh import Mesh
from hpctrain.models.model_size import ModelSize, SizeCheck
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.plan import Plan, micro_batches_of
from hpctrain.train.forecast.free_memory import Room, num_gpus_of

_OF_MODEL = ("model.hidden", "model.channels", "model.kernel_size", "model.layers", "model.width", "model.experts")
_OF_SAMPLES = ("data.context", "data.grid", "data.categories")
_MOST_SHOWN = 60  # characters of the value of a setting
_SMALL_SHARE = 1 / 16  # of the memory of a rank, that a factory may allocate before its weights are counted
_STACK_BYTES = 2**21  # of a thread in glibc, if ulimit -s is unlimited
_DIVIDE = "divide it over more ranks and nodes (parallel.shard, parallel.pipeline, parallel.tensor)"


@dataclass(frozen=True)
class LeastMemory:
    """A lower bound of the bytes that a rank needs, on average."""

    weights: float
    gradients: float = 0.0
    optimizer: float = 0.0
    activations: float = 0.0

    @property
    def total(self) -> float:
        """The sum of all parts."""
        return self.weights + self.gradients + self.optimizer + self.activations

    def __str__(self) -> str:
        """E.g. "1.2 TB (weights 600 GB, gradients 600 GB)"."""
        parts = ", ".join(f"{name} {size(num_bytes)}" for name, num_bytes in vars(self).items() if num_bytes)
        return f"{size(self.total)} ({parts})"


def agreed_room(job: Job, group: Group) -> Room:
    """The same `Room` on every rank: the smallest, or the largest if the ranks may hold different stages. All ranks."""
    rooms = group.comm.gather_objects(Room.here(group.local_size))
    may_differ = job.parallel.pipeline != 1 or job.parallel.strategy == "auto"
    return (max if may_differ else min)(rooms, key=attrgetter("rank_bytes"))


def check_threads(job: Job) -> None:
    """Raise MemoryShortage if `ulimit -v` leaves no room for the stacks of torch's threads: OpenMP would exit."""
    stack, left = resource.getrlimit(resource.RLIMIT_STACK)[0], left_by_ulimit()
    needed = (job.run.threads - 1) * (_STACK_BYTES if stack == resource.RLIM_INFINITY else stack)
    if job.model.engine == "torch" and needed > left:
        raise MemoryShortage(
            f"run.threads={job.run.threads} needs {size(needed)} for stacks, but ulimit -v leaves {size(left)}: use "
            "fewer threads"
        )


def size_check(job: Job, train: Dataset, mesh: Mesh, room: Room) -> SizeCheck:
    """The check of a job's model, which raises MemoryShortage. It depends only on its arguments, not on the rank."""

    def check(model: ModelSize) -> None:
        if reason := why_too_large(job, train, mesh, room, model):
            raise MemoryShortage(reason)

    return SizeCheck(check, _SMALL_SHARE * room.rank_bytes)


def why_too_large(job: Job, train: Dataset, mesh: Mesh, room: Room, model: ModelSize) -> str:
    """The message for a job that cannot fit into `room`; empty if it may."""
    need = least_memory(job, train, mesh, room.ranks_per_node, model)
    # A GPU reports its own shortage at once. Only torch creates the weights in host memory.
    if job.model.engine == "cupy":
        return ""
    if need.total > room.rank_bytes and num_gpus_of(job):
        need = LeastMemory(need.weights)
    if need.total <= room.rank_bytes:
        return ""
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


def least_memory(job: Job, train: Dataset, mesh: Mesh, ranks_per_node: int, model: ModelSize) -> LeastMemory:
    """What a rank needs for a step of the job; with `parallel.strategy=auto`, for the most frugal choice."""
    if job.parallel.strategy == "auto":
        alone = memory_alone(job, train, model, 0)
        return LeastMemory(*(num_bytes / mesh.size for num_bytes in vars(alone).values()))
    parallel, training, axes = job.parallel, job.training, mesh.axes
    facts, is_full = STRATEGY_FACTS[parallel.strategy], training.precision == "full"
    itemsize = np.dtype(training.dtype).itemsize
    in_model = itemsize if is_full else 2
    parts, holders = axes["pipeline"] * axes["tensor"] * axes["experts"], axes["data"] * axes["domain"]
    may_share = facts.shares_memory and parallel.gradient_sync != "replicated" and is_full
    sharing = min(holders, ranks_per_node) if may_share else 1
    stage = ("none", "optimizer", "gradients", "parameters").index(parallel.shard)
    has_one_optimizer = stage > 0 or (facts.is_exact and not facts.shares_memory)  # on rank 0, or on servers
    trained, num_slots = model.trained / parts, len(build_optimizer(job.optimizer, []).slots)
    if job.optimizer.name == "muon":  # matrices have only a momentum
        num_slots = 1
    return LeastMemory(
        weights=(trained + model.frozen / parts) * in_model / (holders if stage > 2 else sharing),
        gradients=trained * in_model / (holders if stage > 1 else 1),
        optimizer=trained * itemsize * num_slots / (holders if has_one_optimizer else sharing),
        activations=_activations(job, train, mesh, model) * in_model,
    )


def _activations(job: Job, train: Dataset, mesh: Mesh, model: ModelSize) -> float:
    """Numbers that a rank keeps of one micro-batch."""
    training, axes = job.training, mesh.axes
    replicas, stages = axes["data"] * axes["experts"], axes["pipeline"]
    batch_size = min(training.batch_per_rank * replicas or training.batch_size, len(train))
    micro_batches = micro_batches_of(job.parallel, stages) if stages > 1 else training.accumulate
    if training.reproducible:
        micro_batches = -(-training.micro_batches // replicas)
    saved = [block.saved for block in model.blocks]
    of_sample = max(saved) if training.checkpoint_activations else sum(saved)
    num_samples = -(-(batch_size // replicas) // micro_batches)
    return num_samples * max(of_sample, prod(train.sample_shape)) / (stages * axes["tensor"] * axes["domain"])


def memory_alone(job: Job, train: Dataset, model: ModelSize, num_samples: int) -> LeastMemory:
    """What one process needs to train the model with this number of samples at a time."""
    batch = {"batch_size": num_samples, "batch_per_rank": 0, "accumulate": 1, "reproducible": False}
    alone = job.model_copy(update={"parallel": Parallel(), "training": job.training.model_copy(update=batch)})
    return least_memory(alone, train, Plan.fit(alone.parallel, 1), 1, model)


def describe(job: Job, train: Dataset, model: ModelSize) -> str:
    """The settings that make a model as large as it is: "model.hidden=[100] has 7,510 weights for ..."."""
    weights = f"{'' if model.is_complete else 'more than '}{model.trained + model.frozen:,} weights"
    samples = count(prod(train.sample_shape), "input") + (f" ({of})" if (of := _values(job, *_OF_SAMPLES)) else "")
    outputs = count(train.num_outputs, "output") + " (the classes of data.target)" * (train.num_outputs > 1000)
    return f"{_model_settings(job)} has {weights} for {samples} and {outputs}"


def explained(error: BaseException, job: Job, rank: int | None = None) -> BaseException:
    """MemoryShortage for an error of a failed allocation, caused by it; any other error unchanged."""
    if isinstance(error, HpctrainError) or not is_out_of_memory(error):
        return error
    who = "this process" if rank is None else f"rank {rank} on {socket.gethostname()}"
    detail = f" ({text})" if (text := str(error).strip().partition("\n")[0]) else ""
    samples = f", the samples ({values})" if (values := _values(job, *_OF_SAMPLES)) else ""
    shortage = MemoryShortage(
        f"{who} is out of memory{detail}. Make the model ({_model_settings(job)}){samples} or the batch "
        f"({_values(job, _batch_setting(job))}) smaller, use more micro-batches "
        f"({_micro_batch_setting(job, job.parallel.pipeline)}), or {_DIVIDE.replace(' it ', ' the model ')}"
        f"{Room.limit_in_words()}"
    )
    shortage.__cause__ = error
    return shortage


def _model_settings(job: Job) -> str:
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
