"""`TorchBuckets`: moves the weights of a torch module into the flat buckets of a plan."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import torch

from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.layout.buckets import BucketParameter, Slot
from hpctrain.parallel.adapters.gradients.torch_gradients import (
    Gradients,
    GradientsAddedToMeans,
    GradientsInBuffers,
    GradientsOfPasses,
)
from hpctrain.parallel.adapters.torch_movable_views import in_own_storage
from hpctrain.parallel.adapters.torch_parameters import (
    OwnedPart,
    ParameterPlace,
    channels_last_order,
    fill_shared_bucket,
    initial_bucket,
    take_over_changes,
    widest_dtype,
)
from hpctrain.parallel.adapters.torch_precision import Untrained, kept_dtypes
from hpctrain.parallel.adapters.torch_recurrent_weights import RecurrentWeights
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Bucket
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_function, is_deferred, materialize, read_ahead


class TorchBuckets:
    """Every rank starts with the weights of rank 0. The trained parameters become views of the buckets.

    The model must be on its final device, with its final dtype: a later change would not affect the buckets. Frozen
    parameters stay whole; the subclass for sharded models may divide them.

    Attributes:
        names, parameters, places: of the trained parameters, in the order of the module.
        cuts: the slots of each bucket.
        parts: for each bucket, what this rank updates.
        seen: for each bucket, the weights of which the parameters are views; empty if these are gathered for each use.
        frozen: the frozen parameters that every rank keeps in its own memory.
        untrained: converts what is not trained to the precision of the plan.
        gradients: those of the trained parameters, in the gradient buffers.
    """

    def __init__(self, model: torch.nn.Module, plan: Plan) -> None:
        """Raises ModelError if there is nothing to train. All ranks."""
        self._group = plan.axes["data"]
        self._on_demand = plan.weight_sync.on_demand
        named = [(name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad]
        if not named and plan.placement.num_stages == 1:
            raise ModelError("no parameter of the model requires a gradient, so there is nothing to train")
        self.names = [name for name, _ in named]
        self.parameters = [parameter for _, parameter in named]
        kept_as = kept_dtypes(model, plan.precision)
        blocks = self._block_numbers(model, plan)

        # What is not trained.
        self.frozen = self._keep_frozen(model, plan, kept_as, blocks)
        self.untrained = Untrained(model, plan.precision, self._group)

        # The place of each trained parameter, the same on all replicas.
        entries = [
            BucketParameter(
                name,
                p.numel(),
                kept_as[p].itemsize,
                f"{kept_as[p]} on {p.device}, held by {plan.num_holders(name)}",
                blocks.get(p),
            )
            for name, p in named
        ]
        self._recurrent = RecurrentWeights(model, self.parameters, plan)
        joined = self._recurrent.cut_buckets(entries, plan)
        cuts = self.cuts = [[*self._recurrent.separate(slots)] for slots in joined]
        orders = [() if name in plan.parts else channels_last_order(p) for name, p in named]
        if any(parameter.dim() > 3 for parameter in self.parameters):
            orders = self._group.comm.gather_objects([] if self._group.rank else orders)[0]
        in_order = {
            slot.index: ParameterPlace(self.parameters[slot.index], number, slot.start, slot.stop, orders[slot.index])
            for number, slots in enumerate(cuts)
            for slot in slots
        }
        self.places = [in_order[index] for index in range(len(named))]

        # The memory, and the initial weights.
        readers = readers_in_turn([[self.parameters[slot.index] for slot in slots] for slots in cuts], self._group)
        self.seen: list[torch.Tensor] = []
        filled = [self._fill_bucket(slots, plan, kept_as, next(readers)) for slots in joined]
        self.buckets = [bucket for bucket, _ in filled]
        self.parts = [part for _, part in filled]
        self.gradients = self._make_gradients(plan)

    def with_frozen(self) -> tuple[list[ParameterPlace], list[Bucket], list[OwnedPart]]:
        """Places, buckets and parts of the trained parameters, followed by those of sharded frozen ones."""
        return self.places, self.buckets, self.parts

    def _block_numbers(self, model: torch.nn.Module, plan: Plan) -> Mapping[torch.Tensor, int]:
        """Parameters with the same number are kept in one bucket."""
        return {}

    def _keep_frozen(
        self,
        model: torch.nn.Module,
        plan: Plan,
        kept_as: Mapping[torch.Tensor, torch.dtype],
        blocks: Mapping[torch.Tensor, int],
    ) -> list[torch.nn.Parameter]:
        """Give the frozen parameters their values; returns those that stay whole in this rank's memory. All ranks."""
        frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
        if waiting := [*filter(is_deferred, frozen)]:
            materialize(waiting)
        return frozen

    def _make_gradients(self, plan: Plan) -> Gradients:
        buffers = [bucket.gradient_buffer for bucket in self.buckets]
        if not plan.precision.sixteen_bits:
            return GradientsInBuffers(self.places, buffers)
        if plan.num_passes > 1:
            return GradientsOfPasses(self.places, buffers)
        return GradientsAddedToMeans(self.places, buffers)

    def _fill_bucket(
        self, joined: Sequence[Slot], plan: Plan, kept_as: Mapping[torch.Tensor, torch.dtype], reader: int
    ) -> tuple[Bucket, OwnedPart]:
        """Fill a bucket with the reader's weights; returns this rank's part: a view, or a copy with more bits."""
        slots = [*self._recurrent.separate(joined)]
        parameters = [self.parameters[slot.index] for slot in slots]
        places = [(slot.start, tuple(parameter.shape)) for slot, parameter in zip(slots, parameters, strict=True)]
        like = torch.empty(0, dtype=kept_as[parameters[0]], device=parameters[0].device)
        weights, seen = plan.weight_sync.allocate_weights(like, plan.bucket_length(joined, like.itemsize))
        part = self._fill_weights(slots, weights, plan, reader, is_shared=weights is not seen)
        gradients_like = part.weights if plan.gradient_sync.temporary_buffers else like
        gradient_buffer = plan.gradient_sync.allocate(gradients_like, len(weights), places)
        for slot, parameter in zip(slots, parameters, strict=True):
            view = self.places[slot.index].view(seen)
            # Weights gathered on demand free the storage of their bucket, which must be that of the parameters.
            parameter.data = view if self._on_demand else in_own_storage(view)
        self._recurrent.share_storage(joined, seen)
        if self._on_demand:  # before the next bucket gets memory
            weights.untyped_storage().resize_(0)
        else:
            self.seen.append(seen)
        names, orders = [self.names[slot.index] for slot in slots], [self.places[slot.index].order for slot in slots]
        return Bucket(weights, gradient_buffer, places, names, orders), part

    def _fill_weights(
        self, slots: Sequence[Slot], weights: torch.Tensor, plan: Plan, reader: int, *, is_shared: bool
    ) -> OwnedPart:
        """Give a bucket its initial values, and return what this rank updates of it. All ranks."""
        sync, places = plan.weight_sync, [self.places[slot.index] for slot in slots]
        owned, dtype = plan.partition.owned(len(weights), weights.element_size()), widest_dtype(places)
        has_masters = weights.dtype != dtype or sync.on_demand is not None
        masters = None
        if has_masters and plan.partition.has_all_state:
            masters = sync.share_masters(torch.empty(0, dtype=dtype), len(weights))

        # `whole` gets the values before any rounding.
        if masters or (is_shared and not has_masters):
            whole = masters[0] if masters else weights
            fill_shared_bucket(places, whole, self._group, reader)
        else:
            whole = initial_bucket(places, len(weights), self._group, reader)
        if whole is not weights:
            own_part = sync.loaded_part(weights)
            weights[own_part] = whole[own_part]
            if is_shared:
                self._group.nodes.barrier()

        if not has_masters:
            return OwnedPart(weights[owned], owned.start)
        own = whole[owned] if masters else whole[owned].clone()
        is_watched = sync.watch_changes(partial(take_over_changes, own, weights[owned]))
        is_watched &= plan.verify_action != "resync"  # a repair writes to the weights themselves
        return OwnedPart(
            own, owned.start, is_apart=True, is_watched=is_watched, of_node=masters[1] if masters else None
        )


def readers_in_turn(buckets: Sequence[Sequence[torch.Tensor]], group: Group) -> Iterator[int]:
    """Yield for the parameters of each bucket the rank that has their values, for `initial_bucket`. All ranks.

    The ranks of the first node take turns, and each holds one bucket. Other nodes might see other files.
    """
    nodes = group.topology.nodes
    ranks = [rank for rank in range(group.size) if nodes[rank] == nodes[0]]
    readable = [number for number, parameters in enumerate(buckets) if _can_any_rank_read(parameters)]
    readers: dict[int, int] = {}
    for number, parameters in enumerate(buckets):
        if readable and readable[0] == number:
            readers = dict(zip(readable, ranks, strict=False))
            del readable[: len(ranks)]
            local = [p for bucket, rank in readers.items() if rank == group.rank for p in buckets[bucket]]
            group.rank_group.each(partial(read_ahead, local))
        reader = readers.get(number, 0)
        for parameter in parameters:
            if reader and not is_deferred(parameter):
                group.broadcast(parameter.detach())
        yield reader


def _can_any_rank_read(parameters: Sequence[torch.Tensor]) -> bool:
    """Recorded initialisations stay with rank 0, because their random numbers follow each other."""
    waiting = [*filter(is_deferred, parameters)]
    return bool(waiting) and all(map(deferred_function, waiting))
