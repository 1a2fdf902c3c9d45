"""`PeakForecast`: the most bytes that the tensors of a pretrained job take on a GPU, by their parts."""

from __future__ import annotations

from functools import cache, partial
from math import ceil
from typing import Any

import torch

from hpctrain.job.levers import chosen_levers, excluded_levers
from hpctrain.job.settings import Job
from hpctrain.layout.buckets import BucketParameter, cut_buckets
from hpctrain.layout.rank_group import ALONE
from hpctrain.optim.build import slots_per_weight
from hpctrain.parallel.adapters.torch_step_rounds import NUM_ROUNDS
from hpctrain.parallel.data.gradient_sync.gradient_sync import BUCKETS_IN_BACKWARD, BUCKETS_ON_DEVICE
from hpctrain.parallel.plan import DEFAULT_BUCKET_BYTES, DEVICE_BUCKET_BYTES, Plan
from hpctrain.pretrained.memory.bucket_memory import BucketSize, bytes_in_pass
from hpctrain.pretrained.memory.torch_shape_pass import PassShape, part_of_rank, trace_pass
from hpctrain.pretrained.torch_task import PretrainedTask
from hpctrain.sharding.torch_sharded_blocks import block_numbers
from hpctrain.torch_support.tracing.torch_init_recorder import SMALL_BYTES
from hpctrain.train.micro_batches import num_accumulated
from hpctrain.train.tasks.kinds import task_class

Parts = dict[str, float]


class PeakForecast:
    """For jobs with the model, LoRA and length of samples of `job`. Raises subclasses of InputError.

    Attributes:
        model: the whole model, on the meta device.
        length: the tokens of the longest sample, or the side of an image.
    """

    def __init__(self, job: Job) -> None:
        included = task_class(job.task)
        assert included is not None
        assert issubclass(included, PretrainedTask)
        task = included(job.data, job.model.model_copy(update={"added_tokens": []}), ALONE, {}, False, config_only=True)
        self.model = task.meta_model().to(getattr(torch, job.training.dtype))
        self.length: int = job.data.image_size or (_image_side(task.config) if task.reads_images else task.max_tokens)
        self._part = cache(partial(part_of_rank, self.model))
        self._trace = cache(partial(trace_pass, task, self.model))

    def num_samples(self, job: Job, num_ranks: int) -> int:
        """Return the size of a micro-batch."""
        training = job.training
        of_rank = training.batch_per_rank or training.batch_size / Plan.fit(job.parallel, num_ranks).axes["data"]
        number = ceil(of_rank / training.accumulate)
        if training.micro_batch_tokens:
            return min(number, max(1, training.micro_batch_tokens // self.length))
        return number

    def lasting(self, job: Job, num_ranks: int, per_node: int) -> Parts:
        """Return what a rank holds between steps, which needs no pass: the table of docs/sharding.md."""
        axes = Plan.fit(job.parallel, num_ranks).axes
        shards = _num_shards(job, num_ranks, per_node)
        shard = job.parallel.shard
        wide, narrow = _itemsizes(job)
        parameters = [*self._part(axes["tensor"]).parameters()]
        trained = sum(weights.numel() for weights in parameters if weights.requires_grad)
        frozen = sum(weights.numel() for weights in parameters) - trained
        owned_bytes = trained * wide / shards
        weights = (trained + frozen) * narrow + (owned_bytes if narrow < wide else 0)
        averaged = owned_bytes if shard == "parameters" else trained * wide / max(shards, axes["data"])
        return {
            "weights": owned_bytes + frozen * narrow / shards if shard == "parameters" else weights,
            "gradients": owned_bytes if shard in ("gradients", "parameters") else trained * narrow,
            "optimizer": owned_bytes * slots_per_weight(job.optimizer),
            "average of weights": averaged if job.training.ema else 0,
        }

    def peak(self, job: Job, num_ranks: int, per_node: int) -> Parts:
        """Return the parts of the greatest of three peaks: in a pass, in the update, and at the start."""
        training = job.training
        axes = Plan.fit(job.parallel, num_ranks).axes
        levers, _ = chosen_levers(training.levers, excluded_levers(job))
        shape = PassShape(
            num_samples=self.num_samples(job, num_ranks),
            length=ceil(self.length / axes["domain"]),
            precision=training.precision,
            recomputes=training.checkpoint_activations,
            splits_inputs=job.parallel.split_block_inputs,
            tensor=axes["tensor"],
            levers=levers,
        )
        buckets = _buckets(self._part(axes["tensor"]), job)
        has_temporary_buckets = job.parallel.shard in ("gradients", "parameters")
        moments = self._trace(shape, _one_name_per_size(buckets) if has_temporary_buckets else ())
        activations, gathered, sent = max(bytes_in_pass(moments, buckets, job.parallel.shard), key=sum)
        lasting = self.lasting(job, num_ranks, per_node)
        in_pass = {**lasting, "activations": activations, "gathered weights": gathered, "gradients in transit": sent}
        peaks = [in_pass]
        summed = [bucket.summed_bytes for bucket in {*buckets.values()}]
        if training.precision != "full" and job.parallel.shard in ("none", "optimizer"):
            copies = max(*summed, sum(summed) / NUM_ROUNDS) / _num_shards(job, num_ranks, per_node)
            peaks.append({**lasting, "float32 gradients of the update": copies})
            if num_accumulated(training, axes["data"]) > 1:
                in_pass["float32 sums of micro-batches"] = sum(summed)
        if axes["tensor"] * axes["domain"] > 1 or job.parallel.shard != "parameters":
            loaded = [bucket.summed_bytes or bucket.used_bytes for bucket in {*buckets.values()}]
            filled = max(bucket.summed_bytes + bucket.used_bytes for bucket in buckets.values())
            peaks.append({"weights at the start, before sharding": sum(loaded) + filled})
        return max(peaks, key=lambda parts: sum(parts.values()))


def _image_side(config: Any) -> int:
    """A convolutional network names none."""
    side = getattr(getattr(config, "vision_config", config), "image_size", 224)
    return side if isinstance(side, int) else int(max(side))


def _num_shards(job: Job, num_ranks: int, per_node: int) -> int:
    tensor = Plan.fit(job.parallel, num_ranks).axes["tensor"]
    if job.parallel.shard == "none":
        return 1
    return job.parallel.num_shards(num_ranks // tensor, max(1, per_node // tensor))


def _itemsizes(job: Job) -> tuple[int, int]:
    """The bytes of a weight for the optimizer, and for the model."""
    wide = getattr(torch, job.training.dtype).itemsize
    return wide, wide if job.training.precision == "full" else 2


def _one_name_per_size(buckets: dict[str, BucketSize]) -> tuple[str, ...]:
    """If blocks share buckets, the largest bucket may lie wholly among the blocks that a trace would leave out."""
    names: dict[int, str] = {}
    for name, bucket in buckets.items():  # in the order of backward, which begins with the most activations
        names.setdefault(bucket.used_bytes, name)
    return tuple(names.values())


def _buckets(model: torch.nn.Module, job: Job) -> dict[str, BucketSize]:
    """The bucket of each parameter that may have one."""
    wide, narrow = _itemsizes(job)
    blocks = block_numbers(model) if job.parallel.shard != "none" else {}
    entries = [
        BucketParameter(name, p.numel(), narrow, "trained" if p.requires_grad else "frozen", blocks.get(p))
        for name, p in model.named_parameters()
        if p.requires_grad or p.nbytes > SMALL_BYTES
    ]
    bucket_bytes = DEVICE_BUCKET_BYTES if job.comm.bucket_bytes == DEFAULT_BUCKET_BYTES else job.comm.bucket_bytes
    fewest = BUCKETS_ON_DEVICE if job.parallel.shard in ("none", "optimizer") else BUCKETS_IN_BACKWARD
    buckets = {}
    for slots in cut_buckets(entries, bucket_bytes, fewest):
        length = slots[-1].stop
        bucket = BucketSize(length * narrow, length * wide if entries[slots[0].index].kind == "trained" else 0)
        buckets.update({entries[slot.index].name: bucket for slot in slots})
    return buckets
