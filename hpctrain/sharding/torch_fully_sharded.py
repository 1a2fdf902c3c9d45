"""Sharded weights of a torch module, gathered only while operations use them (ZeRO stage 3).

    forward    gather bucket 3 | layers of 3 | layers of 2 ...        backward   layers of 0 | layers of 1 ...
    background                   gathers 2     gathers 1 ...          background gathers 1     gathers 2 ...

Between uses a rank only stores its own part. Parameters are `ShardedTensor`s, which ask for their values. The first
use of a weight gathers the buckets of its module or block, and drops all others but the newest one and those of
enclosing modules. The bucket that came next the last time is gathered in the background. No bucket is kept beyond a
backward pass or a step. A dropped bucket is freed with its last reference, so no tensor ever has freed memory. An
address is no reference: it points to a copy of the parameter, which stays until the step.
Frozen weights have buckets of their own, of which the newest stays too: layers with LoRA use both kinds in turn.

All ranks must use their modules in the same order, and make every pass, even without samples. They compare which
bucket they need in a collective of their group, so a rank that reads weights alone meets whatever the others call next.
The hosts do that, before anything is queued on a transport; there, once for all gathers that repeat (`GatherOrder`).

Bytes sent per rank and pass: at most 2 (p-1)/p of the weights, once for forward and once for backward.

Rajbhandari, Rasley, Ruwase and He, "ZeRO: memory optimizations toward training trillion parameter models", SC 2020,
section 5.3.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from threading import get_ident
from weakref import WeakMethod, ref
from zlib import crc32

import numpy as np
import torch

from hpctrain.arrays.freed_memory import make_room_in_heap
from hpctrain.collectives.agreement import DifferentCallsError
from hpctrain.collectives.call_watchers import WATCHERS
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.torch_movable_views import in_own_storage
from hpctrain.parallel.adapters.torch_parameters import OwnedPart, ParameterPlace, take_over_changes
from hpctrain.parallel.data.weight_partition import DisjointPartition
from hpctrain.parallel.data.weight_sync.weight_sync import WeightsOnDemand
from hpctrain.sharding.device_reduce_scatter import DeviceReduceScatterBetweenGathers
from hpctrain.sharding.gather_order import NO_BUCKET, GatherOrder, GatherPhase, Turn
from hpctrain.sharding.gathered_weights import FullyShardedWeights, require_same_gather
from hpctrain.sharding.reduce_scatter import ReduceScatterBetweenGathers
from hpctrain.sharding.torch_bucket_gather import BucketGather, GatheredBucket, Gathering
from hpctrain.sharding.torch_parameter_switch import ParameterSwitch
from hpctrain.sharding.torch_sharded_blocks import block_numbers, buckets_of_modules
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_checksums import device_checksum
from hpctrain.torch_support.torch_part import plain

_CHECKED_AT_ONCE = 2**22  # elements, each of which takes 16 bytes meanwhile


class TorchWeightsOnDemand(FullyShardedWeights):
    """Implements `WeightSync`, `WeightsOnDemand`, `WeightSource` and `CallWatcher`."""

    passes_are_collective = True

    def __init__(
        self,
        group: Group,
        shards: DisjointPartition,
        transport: DeviceTransport | None = None,
        gradients: DeviceReduceScatterBetweenGathers | ReduceScatterBetweenGathers | None = None,
    ) -> None:
        """`gradients` are sent between gathers, and so take part in the meetings of the ranks."""
        super().__init__(group, shards, transport)
        self._gatherer = BucketGather(group, shards, transport)
        self._memory = gradients.memory if gradients else None
        self._has_stepped = False
        self._largest = gradients.largest if gradients else partial(group.all_reduce, op=Op.MAX)
        self._reductions: DeviceReduceScatterBetweenGathers | None = None  # those that share the transport
        if isinstance(gradients, DeviceReduceScatterBetweenGathers):
            self._reductions = gradients
            gradients.keep_promises = WeakMethod(self._keep_promises)
        self._places: Sequence[ParameterPlace] = []  # of meta tensors: see `ParameterSwitch.parameter`
        self._names: Sequence[str] = []
        self._parameters: Sequence[ParameterSwitch] = []
        self._weights: Sequence[torch.Tensor] = []  # for length, dtype and device of each bucket: without memory
        self._own: Sequence[OwnedPart] = []
        self._needed: Sequence[Sequence[int]] = []  # for each parameter, the buckets of its module
        self._kept: Sequence[set[int]] = []  # these, and those of the modules around it
        self._whole: dict[int, GatheredBucket] = {}
        self._versions: dict[int, int] = {}  # of this rank's part of each, when its gather began
        self._frozen: set[int] = set()  # buckets
        self._newest: dict[bool, int] = {}  # the last bucket that was gathered, by whether it is frozen
        self._with_siblings: set[int] = set()  # buckets that are gathered together with others
        self._order = GatherOrder(0)
        self._computing_thread: int | None = None  # that of the last gather; None during the calls of this object
        self._world_ranks = set(group.calls.world_ranks)
        self._lasting: dict[int, tuple[GatheredBucket, int]] = {}  # by parameter, a copy and the version of its bucket
        self._coming: tuple[int, Gathering] | None = None
        self._ordinary: Sequence[torch.Tensor] = ()  # the parameters, while they have all their values

    @property
    def on_demand(self) -> WeightsOnDemand:
        """This object."""
        return self

    def watch(
        self,
        model: torch.nn.Module,
        places: Sequence[ParameterPlace],
        weights: Sequence[torch.Tensor],
        own: Sequence[torch.Tensor],
    ) -> None:
        """Makes the parameters `ShardedTensor`s."""
        self._places = [replace(place, parameter=_stand_in(place)) for place in places]
        self._weights = weights
        self._frozen = {place.bucket for place in places if not place.parameter.requires_grad}
        self._own = [
            OwnedPart(part, self._shards.owned(len(whole), whole.itemsize).start)
            for part, whole in zip(own, weights, strict=True)
        ]
        names = {parameter: name for name, parameter in model.named_parameters()}
        self._names = [names[place.parameter] for place in places]
        blocks = block_numbers(model) if self._transport else {}
        self._needed, self._kept = buckets_of_modules(model, places, blocks)
        self._with_siblings = {number for needed in self._needed if len(needed) > 1 for number in needed}
        self._order = GatherOrder(len(weights))
        if self._reductions:
            WATCHERS.append(ref(self, WATCHERS.remove))
        self._parameters = [
            ParameterSwitch(place.parameter, self, index, self._names[index]) for index, place in enumerate(places)
        ]
        for bucket in weights:
            bucket.untyped_storage().resize_(0)

    def read(self, index: int) -> torch.Tensor:
        """Gathers the buckets of its module, unless they are here."""
        place = self._places[index]
        if self._ordinary:  # asked by a view that is older than `unwatch`
            with plain():
                return place.flattened(self._ordinary[index].detach())
        for number in self._needed[index]:
            if number not in self._whole or self._is_outdated(number):
                self._fetch(number, index)
        return self._whole[place.bucket].values()[place.start : place.stop]

    def read_lasting(self, index: int) -> torch.Tensor:
        """A copy, so that the rest of its bucket can be dropped. Nothing tells when a kernel has used an address."""
        values = self.read(index)
        if self._ordinary:
            return values
        version = self._versions[self._places[index].bucket]
        if index in self._lasting:
            copy, copied_version = self._lasting[index]
            if copied_version != version:
                copy.values().copy_(values)
        else:
            with torch.inference_mode(False):
                copy = GatheredBucket(values.clone(), None)
        self._lasting[index] = copy, version
        return copy.values()

    def _is_outdated(self, number: int) -> bool:
        """Whether the parts of a bucket were changed since its gather, as by loading a checkpoint."""
        return self._versions[number] != self._own[number].weights._version

    def write(self, index: int, values: torch.Tensor) -> None:
        """Raises ModelError, on all ranks, unless all have made the same change."""
        if self._ordinary:
            return
        place = self._places[index]
        self._keep_promises()
        if self._coming is not None and self._coming[0] == place.bucket:
            self._settle()
        whole = self._whole.pop(place.bucket, None)  # it is only valid again if the change is
        self._agree(index, _checksum(values, on_device=self._transport is not None))
        self._take_over(place, values)
        if index in self._lasting:
            self._lasting[index][0].values().copy_(values)
        if whole is not None:
            gathered = whole.values()[place.start : place.stop]
            if gathered.data_ptr() != values.data_ptr():  # gathered again since the read
                gathered.copy_(values)
            self._whole[place.bucket] = whole
            self._versions[place.bucket] = self._own[place.bucket].weights._version

    def _take_over(self, place: ParameterPlace, values: torch.Tensor) -> None:
        """Keep the changes that these 1-D values of a parameter have in the part of this rank."""
        own = self._own[place.bucket]
        elements = own.within(place)
        if elements.start < elements.stop:
            take_over_changes(own.of(elements), values[elements.start - place.start : elements.stop - place.start])

    def release(self) -> None:
        """Drops all gathered buckets."""
        self._keep_promises()
        self._settle()
        self._whole.clear()
        self._order.end_pass()

    def end_pass(self) -> None:
        """Drops all gathered buckets."""
        self.release()

    def drop(self, number: int) -> None:
        """The head of a language model would otherwise stay for two more blocks, at the peak of a GPU's memory."""
        # A sibling would gather it again, but not on a rank that lacks one of its gradients, and so has kept it.
        if self._transport and self.passes_are_collective and number not in self._with_siblings:
            self._whole.pop(number, None)

    def before_step(self) -> None:
        """Drops what was gathered since the backward pass: nothing may read this rank's part while it changes."""
        self.release()
        self._lasting.clear()

    def after_step(self) -> None:
        """Makes room for the gradients that autograd allocates. Any earlier, the optimizer's state would take it."""
        if self._memory and not self._has_stepped:
            largest = max((bucket.nbytes for bucket in self._weights if bucket.is_cpu), default=0)
            make_room_in_heap(min(2 * largest, self._memory.capacity_bytes))
        self._has_stepped = True

    def _fetch(self, number: int, index: int) -> None:
        """Gather a bucket for the parameter `index`, and start to gather the one that has followed it the last time."""
        kept = {*self._kept[index], *self._newest.values()}
        self._newest[number in self._frozen] = number
        self._whole = {n: whole for n, whole in self._whole.items() if n in kept and not self._is_outdated(n)}
        is_backward = internals.graph_task_id() != -1
        self._computing_thread = None
        if self._order.promised and self._is_coming(number):
            turn = self._order.promised.popleft()
        else:
            self._keep_promises()
            with self._group.calls.purpose("gather of weights"):
                turn = self._meet(number, index, is_backward=is_backward)
        assert self._coming is not None
        _, gathering = self._coming
        self._coming = None
        self._whole[number] = gathering()
        self._order.record(turn, is_backward=is_backward)
        self._launch(turn)
        self._computing_thread = get_ident()

    def before_call(self, ranks: Sequence[int], *, is_collective: bool) -> None:
        """Another collective of these ranks ends a series: they would not come while they wait for a promise."""
        if self._computing_thread == get_ident() and is_collective and self._world_ranks.issubset(ranks):
            self._keep_promises()
            self._order.end_series()

    def _is_coming(self, number: int) -> bool:
        return self._coming is not None and self._coming[0] == number and not self._is_outdated(number)

    def _meet(self, number: int, index: int, *, is_backward: bool) -> Turn:
        """Agree on this gather, which has begun afterwards, and if possible on those that follow. All ranks."""
        order = self._order
        gradients = self._reductions.expected_gradients if self._reductions else None
        proposal = order.propose(number, GatherPhase(is_backward, gradients), builds_graph=torch.is_grad_enabled())
        expected = proposal[0].bucket if proposal else order.expected_after(number, is_backward=is_backward)
        is_coming = self._is_coming(number)
        all_coming, all_expect, all_propose = self._agree(
            index, bucket=number, prefetch=(is_coming, expected, hash(proposal))
        )
        if not (is_coming and all_coming):
            self._settle()
            self._coming = number, self._gather(number)
        if all_propose and self._reductions:
            order.promised.extend(proposal)
        reduced = self._reductions.ready if self._reductions else ()
        return Turn(number, expected if all_expect else NO_BUCKET, reduced)

    def _launch(self, turn: Turn) -> None:
        """The gather is first, because the next block waits for it."""
        if turn.prefetched != NO_BUCKET:
            if turn.prefetched in self._whole and self._is_outdated(turn.prefetched):
                del self._whole[turn.prefetched]  # it would pass for the new version
            self._coming = turn.prefetched, self._gather(turn.prefetched)
        if self._reductions:
            self._reductions.send(turn.reduced)
            self._reductions.has_promises = bool(self._order.promised)

    def _keep_promises(self) -> None:
        """Make the launches that other ranks rely on, although this one needs something else."""
        self._computing_thread = None
        if self._order.promised:
            for turn in self._order.depart():
                self._settle()
                self._launch(turn)

    def _agree(
        self, index: int, checksum: int = -1, bucket: int = -1, prefetch: tuple[bool, int, int] = (False, NO_BUCKET, 0)
    ) -> list[bool]:
        """Raise ModelError unless all ranks gather this `bucket`, or give a parameter values with this `checksum`.

        Returns whether all have the same entries of `prefetch`: whether the bucket is coming, which one they expect
        next, and a hash of the turns that they propose.
        """
        name = self._names[index]
        own = np.array([bucket, index, checksum, *prefetch])
        try:
            largest, inverted_smallest = self._largest(np.concatenate([own, ~own])).reshape(2, -1)
        except DifferentCallsError as error:
            raise ModelError(
                f'this rank uses the weights "{name}", but other ranks do not. With parallel.shard=parameters each has '
                "a part of them: do the same on all ranks, as in `norm = p.norm()` before `if rank == 0: print(norm)`, "
                "or do it inside `with hpctrain.consensus(model):`, which all ranks enter"
            ) from error
        differs = largest != ~inverted_smallest
        if differs[0] or (bucket < 0 and differs[1]):
            other = self._names[largest[1] if largest[1] != index else ~inverted_smallest[1]]
            raise ModelError(
                f'this rank uses the weights "{name}", while another rank uses "{other}": with '
                "parallel.shard=parameters all ranks must use the same modules in the same order. If layers are "
                "skipped at random, use the same random numbers on all ranks, or use shard=gradients. To read weights "
                "on one rank, do it inside `with hpctrain.consensus(model):`, which all ranks enter"
            )
        if differs[2]:
            raise ModelError(
                f'ranks have made different changes to the weights "{name}", which stay as they were: make the same '
                "change on all ranks, and call torch.manual_seed() with one seed before a random one"
            )
        return [not is_different for is_different in differs[3:]]

    def _settle(self) -> None:
        """Discard a bucket that was gathered in advance and is not used."""
        if self._coming is not None:
            (_, gathering), self._coming = self._coming, None
            gathering()

    def _gather(self, number: int, *, reuses_memory: bool = True) -> Gathering:
        own = self._own[number].weights
        self._versions[number] = own._version
        return self._gatherer.start(self._weights[number], own, self._memory if reuses_memory else None)

    def _gather_all(self) -> dict[int, GatheredBucket]:
        self.release()
        if self._transport and self._weights:  # a frozen stage has none
            require_same_gather(self._group, self._weights)
        # Reused memory would keep the size of the whole model.
        return {number: self._gather(number, reuses_memory=False)() for number in range(len(self._weights))}

    @contextmanager
    def materialized(self) -> Iterator[None]:
        """Context in which parameters are ordinary tensors, and each rank may compute alone. All ranks.

        If all ranks change them there, each keeps the changes of its own part.
        """
        if self._ordinary:
            yield
            return
        whole = self._gather_all()
        with ExitStack() as stack:
            for place, switch in zip(self._places, self._parameters, strict=True):
                with torch.inference_mode(False):
                    values = in_own_storage(place.view(whole[place.bucket].values()))
                stack.enter_context(switch.ordinary(values))
            self._ordinary = [switch.parameter for switch in self._parameters]
            try:
                yield
            finally:
                self._ordinary = ()
                with plain():
                    for place, switch in zip(self._places, self._parameters, strict=True):
                        self._take_over(place, place.flattened(switch.parameter.detach()))

    def unwatch(self) -> None:
        """Makes the parameters ordinary tensors."""
        self.release()
        self._lasting.clear()
        for place, parameter in zip(self._places, self._parameters, strict=True):
            elements = self._weights[place.bucket].new_empty(place.stop - place.start)
            parameter.unshard(place.shaped(elements))
        self._ordinary, self._own = [switch.parameter for switch in self._parameters], []


class TorchWeightsForStep(TorchWeightsOnDemand):
    """The same for a pipeline stage, whose weights are complete during a step.

        gather all buckets | micro-batches, forward and backward | free them | the optimizer updates this rank's part

    A stage uses its weights for each micro-batch. They are only gathered once per step, (p-1)/p of the weights for p
    replicas, but the whole stage needs memory until the last pass.
    """

    passes_are_collective = False
    _is_gathered = False

    def end_pass(self) -> None:
        """Does nothing: other micro-batches need them."""

    def read_lasting(self, index: int) -> torch.Tensor:
        """Needs no copy during the passes of a step."""
        return self.read(index) if self._is_gathered else super().read_lasting(index)

    @contextmanager
    def gathered(self) -> Iterator[None]:
        """Gathers all buckets."""
        if self._ordinary:
            yield
            return
        with self._group.calls.purpose("gather of a stage's weights"):
            self._whole = self._gather_all()
        self._is_gathered = True
        try:
            yield
        finally:
            self._is_gathered = False
            self.release()


def _checksum(values: torch.Tensor, *, on_device: bool) -> int:
    """Of 1-D weights. If it is computed `on_device`, the host waits, but the weights stay there."""
    if not on_device:
        return crc32(values.cpu().view(torch.uint8).numpy().data)
    return int(device_checksum(torch.split(values, _CHECKED_AT_ONCE), values.device))


def _stand_in(place: ParameterPlace) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.empty(place.shape, device="meta"))
