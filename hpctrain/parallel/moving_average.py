"""`MovingAverage`: the exponential moving average (EMA) of the trained weights, divided among the ranks.

The numbers are those of torch's `AveragedModel` with `get_ema_multi_avg_fn`. Each element is averaged by one rank of
the data axis, which updates it, so a step sends nothing. Ranks with their own weights each average all of these: the
mean of their averages is the average of their mean.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.arrays.library import library_of, on_host
from hpctrain.collectives.calls import STABLE
from hpctrain.comm.operation import Op
from hpctrain.errors import CheckpointError
from hpctrain.layout.blocks import blocks
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.partial_state import StateOfParts, names_of_weights
from hpctrain.parallel.state import Segment, StateSource, read_elements
from hpctrain.parallel.synchronizer import Synchronizer


class MovingAverage:
    """All ranks call each method, except `update`."""

    def __init__(self, synchronizer: Synchronizer, decay: float, kind: str) -> None:
        """`kind`: the first part of the names of its arrays."""
        self._synchronizer, self._decay, self._kind = synchronizer, decay, kind
        plan, trainable = synchronizer.plan, synchronizer.trainable
        self._group, self._buckets = plan.axes["data"], trainable.buckets
        self._is_local = plan.weight_sync.has_replicas or not plan.execution_mode.together
        self._has_servers = plan.weight_sync.has_optimizer_state  # then no rank's optimizer owns weights
        whole = [slice(0, len(bucket.weights)) for bucket in self._buckets]
        self._owned = whole if self._has_servers else trainable.owned
        of_all = [[*owned] for owned in zip(*self._group.comm.gather_objects([*self._owned]), strict=True)]
        keeps_all = self._is_local or plan.weight_sync.on_demand  # each shard group gathers from its own ranks
        self._cuts = of_all if keeps_all else [*map(_disjoint, of_all)]  # for each bucket, that of each rank
        self._held = [cuts[self._group.rank] for cuts in self._cuts]
        self._averages: list[Any] | None = None

    def _weights(self) -> list[Any]:
        """Those that this rank averages, in place: with mixed precision the ones in 32 bits."""
        trainable = self._synchronizer.trainable
        arrays = [bucket.weights for bucket in self._buckets] if self._has_servers else trainable.owned_weights()
        return [
            array[held.start - owned.start : held.stop - owned.start]
            for array, held, owned in zip(arrays, self._held, self._owned, strict=True)
        ]

    def update(self) -> None:
        """After a step. The first average is the weights themselves."""
        if self._averages is None:
            self._averages = [_widened(weights) * 1 for weights in self._weights()]
            return
        for average, weights in zip(self._averages, self._weights(), strict=True):
            change = _widened(weights) - average
            change *= 1 - self._decay
            average += change

    def _common(self) -> Sequence[Any]:
        """This rank's part of the average of the common model."""
        if not self._is_local:
            return self._averages or ()
        num_readers = self._synchronizer.plan.num_readers  # the weights of a dedicated server lag behind
        own = (average * (self._group.rank < num_readers) for average in self._averages or ())
        return [self._group.all_reduce(array, Op.SUM, STABLE) / num_readers for array in own]

    @contextmanager
    def in_model(self) -> Iterator[None]:
        """Same as `DistributedState.consensus`, with the averages in the place of the weights."""
        synchronizer = self._synchronizer
        has_averages = any(synchronizer.plan.world.comm.gather_objects(self._averages is not None))
        if not has_averages:
            with synchronizer.state.consensus(whole_layers=False):
                yield
        elif synchronizer.plan.weight_sync.on_demand:  # it gathers them
            with self._replaced(self._weights(), gathers=False), synchronizer.state.consensus(whole_layers=False):
                yield
        else:
            seen = [bucket.weights for bucket in self._buckets]
            with synchronizer.state.consensus(whole_layers=False), self._replaced(seen, gathers=not self._is_local):
                yield

    def move_to_model(self) -> None:
        """Replace the weights by the averages, after the last step. All ranks."""
        plan = self._synchronizer.plan
        if not any(plan.world.comm.gather_objects(self._averages is not None)):
            return
        with self._synchronizer.state.loading():
            averages = self._common()
            if not plan.weight_sync.on_demand:
                self._write(averages, [bucket.weights for bucket in self._buckets], gathers=not self._is_local)
            # Shards and master weights. Whole master weights follow the model by themselves, alike on all ranks.
            self._write(averages, [] if plan.partition.is_whole else self._weights(), gathers=False)

    @contextmanager
    def _replaced(self, arrays: Sequence[Any], *, gathers: bool) -> Iterator[None]:
        """`gathers`: the arrays are whole buckets, of which each rank saves and provides its part."""
        own = [array[held] if gathers else array for array, held in zip(arrays, self._held, strict=True)]
        saved = [array * 1 for array in own]
        self._write(self._common(), arrays, gathers=gathers)
        yield  # after an exception other ranks would not join, and the run ends without a checkpoint
        self._write(saved, arrays, gathers=gathers)

    def _write(self, parts: Sequence[Any], arrays: Sequence[Any], *, gathers: bool) -> None:
        comm = self._group.comm
        comm.idle_barrier()  # ranks of a node may share these arrays
        for number, array in enumerate(arrays):
            if not gathers:
                array[...] = parts[number]
            elif transport := self._group.transport(array):
                array[...] = -0.0  # parts have any lengths and order, so they are added: this changes no bit
                array[self._held[number]] = parts[number]
                transport.all_reduce(array).wait()
            else:
                own = on_host(parts[number])
                values = np.empty(len(array), own.dtype)
                values[self._held[number]] = own
                Route(comm).all_gather([values[cut] for cut in self._cuts[number]])
                library_of(array).from_host(values, array)
        comm.idle_barrier()

    def _pieces(self) -> Iterator[tuple[int, Sequence[str], tuple[int, ...], tuple[int, ...], slice, slice]]:
        """Bucket, names, shape and order of each parameter with elements here; these in it, and in the average."""
        names = names_of_weights(getattr(self._synchronizer.trainable.state, "model", None))
        for number, (bucket, held) in enumerate(zip(self._buckets, self._held, strict=True)):
            orders = bucket.orders or [()] * len(bucket.names)
            for name, (start, shape), order in zip(bucket.names, bucket.places, orders, strict=True):
                first, stop = max(start, held.start), min(start + int(np.prod(shape)), held.stop)
                if first < stop:
                    in_parameter, here = (
                        slice(first - start, stop - start),
                        slice(first - held.start, stop - held.start),
                    )
                    yield number, names.get(name, [name]), tuple(shape), order, in_parameter, here

    def segments(self) -> list[Segment]:
        """This rank's part of the whole arrays; tied weights have each of their names, as in the model."""
        averages = self._common()
        own = (
            Segment(f"{self._kind}/{name}", shape, elements.start, averages[number][here], order=order)
            for number, names, shape, order, elements, here in (self._pieces() if averages else ())
            for name in names
        )
        return [*self._synchronizer.state.in_whole_model(own)]

    def load(self, source: StateSource, new: Collection[str] = ()) -> None:
        """From what `segments` gave on any mesh. Raises CheckpointError unless a missing array is `new`. Any rank."""
        source = StateOfParts(source, self._synchronizer.parts)
        averages = [_widened(weights) * 1 for weights in self._weights()]
        for number, names, _, order, elements, here in self._pieces():
            found = [array for name in names if (array := f"{self._kind}/{name}") in source.arrays]
            if any(name in new for name in names):
                continue
            if not found:
                raise CheckpointError(f"the checkpoint has moving averages, but none of {names[0]}")
            values = read_elements(source, found[0], [elements], order)
            library_of(averages[number]).from_host(values, averages[number][here])
        self._averages = averages


def _disjoint(owned: Sequence[slice]) -> list[slice]:
    """The slice of each rank, if those that own the same one divide it."""
    owners: Mapping[tuple[int, int], list[int]] = {(cut.start, cut.stop): [] for cut in owned}
    for rank, cut in enumerate(owned):
        owners[cut.start, cut.stop].append(rank)
    divided = {
        rank: slice(start + block.start, start + block.stop)
        for (start, stop), ranks in owners.items()
        for rank, block in zip(ranks, blocks(stop - start, len(ranks)), strict=True)
    }
    return [divided[rank] for rank in range(len(owned))]


def _widened(weights: Any) -> Any:
    """In at least 32 bits; only torch has weights with fewer."""
    return weights.float() if weights.itemsize < 4 else weights
