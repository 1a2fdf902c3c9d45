"""The mean of an array over ranks: plain or compressed, blocking or in the background."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce
from operator import and_
from typing import Any, Protocol

import numpy as np

from hpctrain.arrays.library import dtype_name, namespace_of
from hpctrain.arrays.packing import Packing
from hpctrain.arrays.portable import astype
from hpctrain.collectives import by_size, direct
from hpctrain.collectives.all_to_all import all_to_all, all_to_all_steps
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.device.transport import DeviceTransport, Message
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Communicator, Steps, run, wait_for
from hpctrain.comm.operation import Op
from hpctrain.compress.build import build_compressor
from hpctrain.compress.compressor import Collectives, Compressor
from hpctrain.compress.error_feedback import ErrorFeedback
from hpctrain.errors import CheckpointError
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.components import Components, StrategyInputs
from hpctrain.parallel.data.route import Route
from hpctrain.parallel.state import StateArrays
from hpctrain.parallel.trainable import Places


class Mean(Protocol):
    """Averages arrays whose numbers and lengths stay the same. `CompressedMean` sends fewer bytes."""

    def mean(self, number: int, array: Any, places: Places) -> Steps[None]:
        """The steps that replace array `number` by its mean, with the same bits on all ranks. All ranks.

        Args:
            number: of the array; it always has the same length and dtype.
            array: 1-D, of any library.
            places: start and shape of each parameter in it.
        """

    def state(self) -> StateArrays:
        """State of this rank that later means depend on, by name. Only arrays on a GPU are copied."""

    def load_state(self, state: StateArrays) -> None:
        """Restore a `state`; raises CheckpointError if it does not fit."""


class RoutedCollectives(Collectives, Protocol):
    """`Collectives` for buffers in host memory, which know whether an array may stay on its device instead."""

    def route(self, array: Any) -> Route:
        """The route for arrays of this library and device. All ranks."""


class PlainMean:
    """Implements `Mean` without compression."""

    def __init__(self, ranks: RoutedCollectives) -> None:
        self._ranks = ranks

    def mean(self, number: int, array: Any, places: Places) -> Steps[None]:
        """Uses an all-reduce."""
        route = self._ranks.route(array)
        if route.transport is None:
            yield from self._ranks.mean(array)
        else:
            with route.buffer(array) as buffer:
                yield route.transport.all_reduce(buffer, Op.MEAN)

    def state(self) -> StateArrays:
        """Empty."""
        return {}

    def load_state(self, state: StateArrays) -> None:
        """Does nothing."""


class GroupCollectives:
    """Implements `Collectives` for the main thread: calls are blocking, and their time counts as communication."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self.rank = group.rank
        self.size = group.size

    def route(self, array: Any) -> Route:
        """By the transport of the group."""
        return Route(self._group.comm, self._group.transport(array))

    def mean(self, array: np.ndarray) -> Steps[None]:
        """Uses the fastest all-reduce."""
        self._group.all_reduce(array, Op.MEAN, STABLE)
        yield from ()

    def all_gather(self, parts: Sequence[np.ndarray]) -> Steps[None]:
        """Chooses by size."""
        with self._group.traffic.timed():
            run(by_size.all_gather_parts_steps(self._group.comm, parts))
        yield from ()

    def all_to_all(self, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]) -> Steps[None]:
        """Uses pairwise exchanges."""
        with self._group.traffic.timed():
            all_to_all(self._group.comm, outgoing, incoming)
        yield from ()

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Steps[None]:
        """Over MPI."""
        with self._group.traffic.timed():
            wait_for(Route(self._group.comm).exchange(sends, receives))
        yield from ()


class BackgroundCollectives:
    """Implements `Collectives` on a separate channel, for tasks that run while the main thread computes."""

    def __init__(self, channel: Communicator, transport: DeviceTransport | None = None) -> None:
        self._route = Route(channel, transport)
        self._channel = channel
        self.rank = channel.rank
        self.size = channel.size

    def route(self, array: Any) -> Route:
        """The same for all arrays."""
        return self._route

    def mean(self, array: np.ndarray) -> Steps[None]:
        """Chooses by size."""
        if direct.suits(self._channel, [array]):
            return direct.all_reduce_steps(self._channel, array, Op.MEAN)
        return by_size.all_reduce_steps(self._channel, array, Op.MEAN)

    def all_gather(self, parts: Sequence[np.ndarray]) -> Steps[None]:
        """Chooses by size."""
        if direct.suits(self._channel, parts):
            return direct.all_gather_steps(self._channel, parts)
        return by_size.all_gather_parts_steps(self._channel, parts)

    def all_to_all(self, outgoing: Sequence[np.ndarray], incoming: Sequence[np.ndarray]) -> Steps[None]:
        """Uses pairwise exchanges, unless the arrays are short."""
        if direct.suits(self._channel, outgoing):
            return direct.all_to_all_steps(self._channel, outgoing, incoming)
        return all_to_all_steps(self._channel, outgoing, incoming)

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Steps[None]:
        """By the route."""
        yield from self._route.exchange(sends, receives)


class TransportCollectives:
    """Implements `Collectives` for buffers on a device, by a route and its transport."""

    def __init__(self, route: Route, transport: DeviceTransport) -> None:
        self._route = route
        self._transport = transport
        self.rank = transport.rank
        self.size = transport.size

    def mean(self, array: Any) -> Steps[None]:
        """Uses an all-reduce."""
        yield self._transport.all_reduce(array, Op.MEAN)

    def all_gather(self, parts: Sequence[Any]) -> Steps[None]:
        """Only the stream waits."""
        self._route.all_gather(parts)
        yield from ()

    def all_to_all(self, outgoing: Sequence[Any], incoming: Sequence[Any]) -> Steps[None]:
        """Uses one group of messages."""
        ranks = range(self.size)
        yield self._transport.exchange([*zip(outgoing, ranks, strict=True)], [*zip(incoming, ranks, strict=True)])

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Steps[None]:
        """By the route."""
        yield from self._route.exchange(sends, receives)


def compressor_of(settings: Parallel, seed: int, number: int, like: Any, places: Places) -> Compressor:
    """The compressor of array `number`, a buffer like `like` with parameters at these places."""
    compressor = build_compressor(
        settings.compression,
        dtype=np.dtype(dtype_name(like.dtype)),
        ratio=settings.compression_ratio,
        rank=settings.compression_rank,
        precision=settings.compression_precision,
        seed=seed,
        bucket=number,
        parameters=places,
    )
    compressor.move_to(like)
    return compressor


def with_compression_notes(inputs: StrategyInputs, components: Components) -> Components:
    """The same components, with a warning if so many ranks or nodes send that compression saves nothing."""
    group, settings = inputs.group, inputs.settings
    by_node = components.gradient_sync.has_node_state
    num_senders, senders = (group.num_nodes, "nodes") if by_node else (group.size, "ranks")
    length, itemsize = 2**20, max(getattr(inputs.like, "itemsize", 4), 4)
    compressor = build_compressor(
        settings.compression, dtype=np.dtype(f"f{itemsize}"), ratio=settings.compression_ratio
    )
    if not compressor.exceeds_dense(length, itemsize, num_senders):
        return components
    most = 2 * length * itemsize // compressor.payload_bytes(length, itemsize)
    note = (
        f"parallel.compression={settings.compression} saves no bytes between {num_senders} {senders}, only up to "
        f"{most}: its payloads cannot be summed, so they are decoded for a dense all-reduce. Use powersgd, random_k, "
        "bf16 or none"
    )
    return replace(components, notes=(*components.notes, note))


class CompressionErrors:
    """Compressors with error feedback, for arrays whose numbers and lengths stay the same.

    The error of each message is added to the next one for the same array.
    """

    def __init__(self, settings: Parallel, seed: int) -> None:
        """With `compression` and its options from `settings`, the same on all ranks."""
        self._settings = settings
        self._seed = seed
        self._feedback: dict[int, ErrorFeedback] = {}
        self._loaded: dict[str, np.ndarray] = {}

    def feedback(self, number: int, buffer: Any, places: Places) -> ErrorFeedback:
        """The compressor of array `number`, which is this buffer of a `Route`."""
        if number not in self._feedback:
            self._feedback[number] = self._make(number, buffer, places)
        return self._feedback[number]

    def _make(self, number: int, buffer: Any, places: Places) -> ErrorFeedback:
        compressor = compressor_of(self._settings, self._seed, number, buffer, places)
        made = ErrorFeedback(compressor, len(buffer), buffer.dtype, buffer)
        prefix = f"{number}/"
        state = {name.removeprefix(prefix): its for name, its in self._loaded.items() if name.startswith(prefix)}
        if state:
            made.load_state(state)
        return made

    def skip_step(self) -> None:
        """Restore the previous compression errors, because no step uses what was sent last."""
        for feedback in self._feedback.values():
            feedback.skip_step()

    def skip_step_unless_finite(self, means: Sequence[Any]) -> None:
        """`skip_step` if one of these arrays is not finite. The host does not wait for errors that are on a device."""
        flags = [_is_finite(array) for array in means]
        if len({str(getattr(flag, "device", "cpu")) for flag in flags}) == 1:
            is_finite = reduce(and_, flags)
            for feedback in self._feedback.values():
                feedback.skip_step_unless(is_finite)
        elif not all(flags):
            self.skip_step()

    def rescale(self, factor: float) -> None:
        """Multiply the compression errors by this factor, because future arrays are scaled by it."""
        if factor == 1:
            return
        for feedback in self._feedback.values():
            feedback.rescale(factor)
        self._loaded = {name: its * factor if name.endswith("/residual") else its for name, its in self._loaded.items()}

    def state(self) -> StateArrays:
        """The compression errors and the state of compressors, as "<number>/<name>", in host memory."""
        seen = {
            f"{number}/{name}": array
            for number, feedback in self._feedback.items()
            for name, array in feedback.state().items()
        }
        return {**self._loaded, **seen}

    def load_state(self, state: StateArrays) -> None:
        """Restore a `state`, if there are compression errors; each array gets its own at the first use."""
        if self._feedback:
            raise CheckpointError("compression errors must be loaded before the first step")
        if self._settings.error_feedback == "keep":
            self._loaded = dict(state)


def _is_finite(array: Any) -> Any:
    """A 0-D boolean array. Asks the norm, which is faster than asking each number."""
    xp = namespace_of(array)
    return xp.isfinite(xp.linalg.norm(astype(array, "float32") if array.itemsize == 2 else array))


class CompressedMean(CompressionErrors):
    """Implements `Mean` with compression and error feedback."""

    def __init__(self, ranks: RoutedCollectives, settings: Parallel, seed: int) -> None:
        super().__init__(settings, seed)
        self._ranks = ranks

    def mean(self, number: int, array: Any, places: Places) -> Steps[None]:
        """The steps that replace array `number` by its compressed mean, which is the same on all ranks."""
        route = self._ranks.route(array)
        ranks: Collectives = TransportCollectives(route, route.transport) if route.transport else self._ranks
        with route.buffer(array, places) as buffer:
            yield from self.feedback(number, buffer, Packing(places).places).average(buffer, ranks)
