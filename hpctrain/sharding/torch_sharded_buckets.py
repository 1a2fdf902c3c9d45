"""`ShardedBuckets`: the buckets of a torch module with `parallel.shard`.

With `shard="parameters"`, frozen weights such as the base model of LoRA get buckets without gradients or optimizer.

On one node of CPUs in float32, a sharded model is usually whole during its passes. The ranks then share one copy of the
frozen weights instead, if these exceed 32 MiB in all. A rank that writes to a shared weight gets its own copy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import torch

from hpctrain.comm.shared_memory import copy_on_write
from hpctrain.errors import SharedMemoryError
from hpctrain.layout.buckets import BucketParameter
from hpctrain.parallel.adapters.gradients.torch_gradients import Gradients
from hpctrain.parallel.adapters.torch_buckets import TorchBuckets, readers_in_turn
from hpctrain.parallel.adapters.torch_parameters import OwnedPart, ParameterPlace, channels_last_order, initial_bucket
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Bucket
from hpctrain.sharding.torch_sharded_blocks import block_numbers
from hpctrain.sharding.torch_temporary_gradients import GradientsOfStep, GradientsThroughBuffers
from hpctrain.torch_support.tracing.torch_deferred_init import future_dtype, is_deferred, materialize
from hpctrain.torch_support.tracing.torch_init_recorder import SMALL_BYTES

_WHOLE_BYTES = 32 * 2**20  # of all frozen weights of a loop: little beside the memory that torch itself takes


class ShardedBuckets(TorchBuckets):
    """Buckets may follow the blocks of the model, have temporary gradient buffers, and hold frozen weights."""

    def __init__(self, model: torch.nn.Module, plan: Plan) -> None:
        """Sharded frozen weights have no memory afterwards, and must be passed to `WeightsOnDemand.watch`."""
        self._frozen_places: list[ParameterPlace] = []
        self._frozen_buckets: list[Bucket] = []
        self._frozen_parts: list[OwnedPart] = []
        super().__init__(model, plan)

    def with_frozen(self) -> tuple[list[ParameterPlace], list[Bucket], list[OwnedPart]]:
        """Frozen weights only have buckets if weights are gathered for each use."""
        moved = [replace(place, bucket=len(self.buckets) + place.bucket) for place in self._frozen_places]
        return self.places + moved, self.buckets + self._frozen_buckets, self.parts + self._frozen_parts

    def _block_numbers(self, model: torch.nn.Module, plan: Plan) -> Mapping[torch.Tensor, int]:
        return block_numbers(model) if plan.cuts_by_block else {}

    def _make_gradients(self, plan: Plan) -> Gradients:
        temporary = plan.gradient_sync.temporary_buffers
        if temporary is None:
            return super()._make_gradients(plan)
        if temporary.last_for_step:
            return GradientsOfStep(self.places, temporary)
        return GradientsThroughBuffers(self.places, temporary)

    def _keep_frozen(
        self,
        model: torch.nn.Module,
        plan: Plan,
        kept_as: Mapping[torch.Tensor, torch.dtype],
        blocks: Mapping[torch.Tensor, int],
    ) -> list[torch.nn.Parameter]:
        """Every rank keeps small ones, and those of other classes or of integers; in a user's loop possibly all."""
        frozen = {p: name for name, p in model.named_parameters() if not p.requires_grad}
        names = {p: name for p, name in frozen.items() if plan.weight_sync.passes_are_collective and _is_shardable(p)}
        if _stay_whole([*names], plan):
            names = {}
        whole = [p for p in frozen if p not in names]
        if waiting := [*filter(is_deferred, whole)]:
            materialize(waiting)
        if not names:
            shared = _share_on_node(whole, plan)
            return [p for p in whole if p not in shared]
        group, parameters = plan.axes["data"], [*names]
        entries = [
            BucketParameter(
                name,
                p.numel(),
                kept_as[p].itemsize,
                f"{future_dtype(p)} {kept_as[p]} {p.device} {plan.num_holders(name)}",
                blocks.get(p),
            )
            for p, name in names.items()
        ]
        orders = [() if name in plan.parts else channels_last_order(p) for p, name in names.items()]
        orders = group.comm.gather_objects(None if group.rank else orders)[0] or []
        cuts = plan.cut_buckets(entries)
        readers = readers_in_turn([[parameters[slot.index] for slot in slots] for slots in cuts], group)
        for number, slots in enumerate(cuts):
            places = [ParameterPlace(parameters[s.index], number, s.start, s.stop, orders[s.index]) for s in slots]
            dtype = kept_as[places[0].parameter]
            values = initial_bucket(places, plan.bucket_length(slots, dtype.itemsize), group, next(readers))
            owned = plan.partition.owned(len(values), dtype.itemsize)
            self._frozen_parts.append(OwnedPart(values[owned].clone(), owned.start, is_apart=True))
            weights = torch.empty_like(values, dtype=dtype)
            for place in places:
                place.parameter.data = place.view(weights)
            weights.untyped_storage().resize_(0)
            self._frozen_places += places
            self._frozen_buckets.append(Bucket(weights, None, (), (), ()))
        return whole


def _stay_whole(frozen: Sequence[torch.Tensor], plan: Plan) -> bool:
    """Whether every rank keeps these weights, so that a user's loop can read them on one rank alone."""
    if not plan.is_for_loop:
        return False
    is_small = sum(parameter.nbytes for parameter in frozen) <= _WHOLE_BYTES
    return is_small and not any(map(is_deferred, frozen))


def _share_on_node(frozen: Sequence[torch.Tensor], plan: Plan) -> set[torch.Tensor]:
    """If a sharded model is whole in its passes, one node keeps large frozen weights once. Returns them."""
    group = plan.axes["data"]
    is_whole = plan.gradient_sync.temporary_buffers is not None and not plan.weight_sync.passes_are_collective
    if not is_whole or group.num_nodes > 1 or plan.precision.sixteen_bits:
        return set()
    large = [p for p in frozen if _is_shardable(p) and p.is_cpu and p.is_contiguous()]
    sizes = [parameter.nbytes for parameter in large]
    if any(other != sizes for other in group.comm.gather_objects(sizes)) or sum(sizes) <= _WHOLE_BYTES:
        return set()
    shared = set()
    with suppress(SharedMemoryError):  # then the ranks keep the copies that they have
        for parameter in large:
            memory = copy_on_write(group.comm, parameter.detach().flatten().view(torch.uint8).numpy(), "frozen weights")
            parameter.data = torch.from_numpy(memory).view(parameter.dtype).view(parameter.shape)
            shared.add(parameter)
    return shared


def _is_shardable(parameter: torch.Tensor) -> bool:
    is_plain = type(parameter) is torch.nn.Parameter and parameter.is_floating_point() and parameter.itemsize > 1
    return is_plain and parameter.nbytes > SMALL_BYTES
