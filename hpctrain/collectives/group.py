"""`Group`: some ranks and their collectives, for arrays of any library. `hpctrain.init()` returns that of all ranks."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from math import prod
from typing import TYPE_CHECKING, Any, Literal, TypeVar
from weakref import ref

import numpy as np

from hpctrain.arrays.library import bits_of, dtype_name, host_buffer, library_of, on_host
from hpctrain.collectives import array_steps
from hpctrain.collectives.agreement import SHORT_BYTES, fingerprint, require_same_call
from hpctrain.collectives.all_reduce import agreed_thresholds
from hpctrain.collectives.all_reduce.reducer import AllReducer
from hpctrain.collectives.array_steps import ArrayCall, ArraySteps
from hpctrain.collectives.broadcast.hierarchical import broadcast_on_nodes
from hpctrain.collectives.calls import NOTHING, Calls, GroupRequest, Payload, PayloadInfo, RecordedCommunicator
from hpctrain.collectives.device.choose import DevicePaths
from hpctrain.collectives.device.collectives import DeviceCollectives
from hpctrain.collectives.device.operations import Queued
from hpctrain.collectives.device.path import Prove, unproved
from hpctrain.collectives.device.transport import DeviceTransport
from hpctrain.collectives.messages import check_surplus, sendable, surplus
from hpctrain.collectives.nodes import Nodes
from hpctrain.collectives.offered_messages import OfferedMessages
from hpctrain.collectives.operands import (
    any_length,
    check_colors,
    check_members,
    check_readable,
    check_writable,
    one_for_each,
    warn_of_lost_gradient,
)
from hpctrain.collectives.shared_arrays import SharedArrays, checked
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.comm.background import BackgroundTask, BackgroundWorker
from hpctrain.comm.communicator import Communicator, Request, Steps, steps_of
from hpctrain.comm.flight_log import NOBODY
from hpctrain.comm.flight_recorder import Call, FlightRecorder
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import Solo
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.deprecated import RenamedAttribute
from hpctrain.errors import CommunicationError
from hpctrain.layout.rank_group import RankGroup

if TYPE_CHECKING:
    import torch

T = TypeVar("T")
V = TypeVar("V")

USER_TAGS = 1024
"""Smaller tags are reserved for algorithms, so a message of the user is never mistaken for part of a collective."""


class Group:
    """Some ranks of the job, including this one.

    Arrays are NumPy arrays, CuPy arrays or torch tensors, of any shape. All ranks of the group must call each
    collective, in the same order, and with arrays of the same shape and dtype unless stated otherwise. If ranks call
    different ones, all of them raise CommunicationError. If a rank calls none, they wait; if only some use the
    asynchronous form, the job ends within seconds (see `init`).

    The `..._async` methods return a request: `wait()` returns the result of the blocking method, or raises its error;
    `test()` returns whether `wait()` would return at once. Until then, do not use an array that is written; one that is
    only read is copied first, so you do not have to wait for a message that was sent. Ranks may wait in any order.

    Arrays on GPUs travel by NCCL if each rank has its own. Then it is the current stream that waits, not the host, and
    an asynchronous collective returns once all ranks have called it.

    Attributes:
        rank, size: number of this rank in the group, and the number of ranks.
        world_rank: number of this rank among all ranks of the job, used in messages.
        node, num_nodes: number of this rank's node, and the number of nodes in the group.
        local_rank, local_size: number of this rank within its node, and the number of ranks there.
        places_on_node: these two in the world; before them in the launch, if the world is a part of that.
        comm: point-to-point messages for NumPy buffers, which all collectives use.
        node_comm: the same for the ranks of this node.
        nodes: the ranks by node, i.e. by shared memory.
        traffic: bytes sent and seconds spent by this rank in collectives of the group.
        calls: record of the calls of this rank.
        is_closed: whether `close` was called.
        worker: the background thread for asynchronous calls of this group and those split from it.
        tuning: the tables from which "auto" chooses. `thresholds` is its choice for this group, by number of bytes.
    """

    comm: Communicator
    nodes: Nodes
    calls: Calls
    worker: BackgroundWorker
    _shared_arrays: SharedArrays
    places_on_node: list[tuple[int, int]]
    _receives: defaultdict[tuple[int, int], deque[object]]  # by sender and tag: see `receive_labelled`

    ladder = RenamedAttribute("thresholds")

    def __init__(
        self,
        comm: Communicator,
        tuning: Tuning | None = None,
        recorder: FlightRecorder | None = None,
        prove: Prove = unproved,
        device_path: str = "auto",
        parent: Group | None = None,
    ) -> None:
        """The group of all ranks of `comm`. All ranks of it must call this.

        Args:
            tuning: default: that of a job without a tuning file.
            recorder: of calls; default: calls are not kept.
            prove: tests whether MPI supports GPU memory; see `DevicePaths`.
            device_path: how arrays in GPU memory are combined.
            parent: a group that contains this one: they share the background thread, and recognise each other's shared
                arrays.
        """
        self._prove = prove
        self.is_closed = False
        self.traffic = TrafficCounter()
        recorder = recorder or FlightRecorder(comm.rank, comm.size)
        self.calls = Calls(recorder, comm.gather_objects(recorder.rank), self.traffic)
        self.comm = RecordedCommunicator(comm, self.traffic, self.calls)
        self.nodes = Nodes(self.comm)
        self.node_comm = self.nodes.node
        self.topology = self.nodes.topology
        self.rank = comm.rank
        self.world_rank = recorder.rank
        self.size = comm.size
        self.node = self.topology.nodes[comm.rank]
        self.num_nodes = self.topology.num_nodes
        self.local_rank = self.node_comm.rank
        self.local_size = self.node_comm.size
        self.tuning = tuning or Tuning()
        choices = agreed_thresholds(self.nodes, self.tuning)
        self.thresholds = choices[0]
        self._shared_arrays = SharedArrays(
            [self.calls.world_ranks[rank] for rank in self.topology.ranks_on(self.node)],
            None if parent is None else parent._shared_arrays,
            is_alone=self.size == self.num_nodes,
        )
        self._receives = defaultdict(deque)
        self._splits: dict[tuple[str, str], Group] = {}
        self._device_paths = DevicePaths(self.nodes, self.calls, self._allocate_shared, prove, device_path)
        self._on_device = DeviceCollectives(self.nodes, self._device_paths)
        self._offered_messages = OfferedMessages(self.comm, self._device_paths)
        self.places_on_node = [(self.local_rank, self.local_size)] if parent is None else parent.places_on_node
        self.worker = BackgroundWorker() if parent is None else parent.worker
        self._has_own_worker = parent is None
        self._all_reducer = AllReducer(self.nodes, self._shared_arrays, self._device_paths, choices, self.calls)

    def __repr__(self) -> str:
        return f"Group(rank {self.rank} of {self.size}, on node {self.node} of {self.num_nodes}, {self.comm.library})"

    @property
    def device(self) -> torch.device:
        """torch's device of this rank: its GPU, which becomes the current one, or else the CPU.

        The ranks of a node take the visible GPUs in turn. So it is also right if each sees only one, as with Slurm's
        --gpus-per-task. It is the same in all groups.
        """
        import torch

        if not torch.cuda.is_available():
            return torch.device("cpu")
        device = torch.device("cuda", self.own_gpu(torch.cuda.device_count()))
        torch.cuda.set_device(device)
        return device

    def own_gpu(self, num_gpus: int) -> int:
        """Which of so many visible GPUs is this rank's. Parts of a launch keep apart if it has a GPU for each rank."""
        in_turn = self.places_on_node[-1][0] % num_gpus
        return next((rank for rank, size in self.places_on_node if size <= num_gpus), in_turn)

    @property
    def rank_group(self) -> RankGroup:
        """For work that all ranks fail together."""
        return RankGroup(self.rank, self.size, self.comm.gather_objects)

    @property
    def device_path(self) -> str:
        """The setting for arrays on GPUs; `describe_path` tells what "auto" has chosen."""
        return self._device_paths.chosen

    def all_reduce(self, array: Any, op: str | Op = Op.SUM, algorithm: str = "auto", out: Any = None) -> Any:
        """Combine the arrays of all ranks, element by element. Every rank gets bitwise identical results.

        Args:
            array: the same shape and dtype on all ranks.
            op: "sum", "mean", "min", "max" or "product".
            algorithm: "auto", or a name in `collectives.all_reduce.ALGORITHMS`.
            out: array for the result, of the same shape and dtype; by default the result replaces `array`. It may be a
                per-node array of `shared_array`, or a contiguous part of one: the result is then written once for the
                node.

        Returns the array that contains the result. float16 and bfloat16 are summed in float32. "min" and "max" keep
        NaN.

        With algorithm "auto", a contiguous part of a per-rank `shared_array` (a view, or a tensor created from it) is
        summed in place in shared memory, if `out` is not given, or is a part of a per-node array. These must be the
        same parts on all ranks, and no rank may access them during the call.

        Raises CommunicationError, before anything is sent, for arguments that cannot be combined: an operation that is
        not defined for the dtype, `out` of another type, read-only arrays; on all ranks if their calls differ.
        """
        target = array if out is None else out
        if type(target) is not np.ndarray:
            library_of(target).mark_changed(target)
        if self._all_reducer.run_plan(array, target, op, algorithm):
            return target
        operation = Op.named(op)
        check_readable("all_reduce", array)
        if out is not None:
            check_readable("all_reduce", out)
        with self.calls.collective("all_reduce", array, operation, algorithm=algorithm, out=out):
            self._all_reducer.reduce(array, target, operation, algorithm)
        return target

    def reduce_scatter(self, array: Any, op: str | Op = Op.SUM) -> Any:
        """Combine the arrays of all ranks, and give each rank one block of the result.

        Returns a new 1-D array: this rank's block (`layout.blocks.block`) of the flattened result. Raises
        CommunicationError on all ranks if they differ in the size or type of their arrays, or in `op`.
        """
        operation = Op.named(op)
        check_readable("reduce_scatter", array)
        warn_of_lost_gradient("reduce_scatter", array)
        with self.calls.collective("reduce_scatter", array, operation):
            if queued := self._on_device.reduce_scatter(array, operation):
                return queued.run()
            steps = array_steps.reduce_scatter(self.comm, array, operation)
            call = f"reduce_scatter of {dtype_name(array.dtype)}"
            self.nodes.group_barrier(fingerprint(call, prod(array.shape), operation.index))
            return steps.run()

    def all_gather(self, array: Any) -> Any:
        """Concatenate the arrays of all ranks, each (n, ...), in rank order: returns a new array, (sum of all n, ...).

        Arrays may only differ in n, the length of their first axis; a 0-d array counts as (1,).
        """
        warn_of_lost_gradient("all_gather", array)
        with self.calls.collective("all_gather", any_length("all_gather", array)):
            if queued := self._on_device.all_gather(array):
                return queued.run()
            if self.num_nodes > 1:  # a sum begins by comparing the calls, so this saves half a round trip
                add_up = partial(self._all_reducer.reduce_buffer, op=Op.SUM)
                return array_steps.all_gather(self.comm, array, on_host, add_up).run()
            self.nodes.group_barrier(fingerprint("all_gather"))
            return array_steps.all_gather(self.comm, array, on_host).run()

    def all_to_all(self, arrays: Sequence[Any], lengths: Sequence[int] = ()) -> list[Any]:
        """Send `arrays[q]` to rank q. Returns the arrays received from all ranks, flattened, in rank order.

        Arrays may have different shapes, but must have the same dtype. If all ranks know how many elements they will
        receive from each rank, they can pass these numbers as `lengths`, which avoids exchanging them. Raises
        CommunicationError on all ranks if some do not match.
        """
        warn_of_lost_gradient("all_to_all", *arrays)
        with self.calls.collective("all_to_all", one_for_each("all_to_all", arrays, self.size)):
            if queued := self._on_device.all_to_all(arrays, lengths, self._all_reducer.reduce_buffer):
                return queued.run()
            steps = array_steps.all_to_all(self.comm, arrays, lengths, on_host)
            total = surplus(self.rank, arrays, lengths)
            self._all_reducer.reduce_buffer(total, Op.SUM)
            check_surplus(total)
            return steps.run()

    def broadcast(self, array: Any, root: int = 0) -> Any:
        """Copy the array of rank `root` into `array` on every rank, of the same shape and dtype. Returns `array`."""
        self._check_rank(root)
        check_writable("broadcast", array)
        with self.calls.collective("broadcast", array, root=root):
            if queued := self._on_device.broadcast(array, root):
                return queued.run()
            with host_buffer(bits_of(array)) as buffer:
                broadcast_on_nodes(self.nodes, sendable(buffer), root, dtype_name(array.dtype))
        return array

    def send(self, array: Any, dest: int, tag: int = 0) -> None:
        """Send an array to rank `dest`, which must call `recv` with an array of the same shape and dtype."""
        self._check_rank(dest)
        check_readable("send", array)
        with self.calls.message("send", array, dest):
            if self._offered_messages.may_carry(array, dest):
                self._offered_messages.send(self, array, dest, USER_TAGS + tag)
            else:
                array_steps.send(self.comm, array, dest, USER_TAGS + tag, on_host).run()

    def recv(self, array: Any, source: int, tag: int = 0) -> Any:
        """Receive an array of the same shape and dtype from rank `source` into `array`. Returns `array`.

        Raises CommunicationError if that rank has sent another shape or dtype.
        """
        self._check_rank(source)
        check_writable("recv", array)
        with self.calls.message("recv", array, source):
            if self._offered_messages.may_carry(array, source):
                return self._offered_messages.recv(self, array, source, USER_TAGS + tag, self._receives[source, tag])
            return array_steps.recv(self.comm, array, source, USER_TAGS + tag, self._receives[source, tag]).run()

    def barrier(self) -> None:
        """Return when all ranks have called this."""
        with self.calls.collective("barrier", NOTHING):
            self.nodes.group_barrier()

    def all_reduce_async(self, array: Any, op: str | Op = Op.SUM, *, compare: bool = True) -> GroupRequest[Any]:
        """Start an all-reduce in place: `wait()` returns `array`.

        With compare=False, ranks do not compare their arrays first. Under MPI a short array then takes a fraction of
        the time, but results are undefined if ranks have arrays of different sizes or types.
        """
        operation = Op.named(op)
        check_writable("all_reduce_async", array)
        self._shared_arrays.check_private("all_reduce_async", array)
        with self.calls.collective("all_reduce_async", array, operation) as call:
            steps = self._all_reduce_steps(array, operation, compare=compare)
        return self._started(call, "all_reduce", array, steps)

    def reduce_scatter_async(self, array: Any, op: str | Op = Op.SUM) -> GroupRequest[Any]:
        """Start `reduce_scatter`: `wait()` returns this rank's block."""
        operation = Op.named(op)
        check_readable("reduce_scatter_async", array)
        warn_of_lost_gradient("reduce_scatter_async", array)
        with self.calls.collective("reduce_scatter_async", array, operation) as call:
            description = _describe("reduce_scatter", array, operation.value)
            steps = self._on_device.reduce_scatter(array, operation) or self._compared(
                description, lambda channel: array_steps.reduce_scatter(channel, array, operation)
            )
        return self._started(call, "reduce_scatter", array, steps)

    def all_gather_async(self, array: Any) -> GroupRequest[Any]:
        """Start `all_gather`: `wait()` returns the arrays of all ranks."""
        payload = any_length("all_gather_async", array)
        warn_of_lost_gradient("all_gather_async", array)
        with self.calls.collective("all_gather_async", payload) as call:
            steps = self._on_device.all_gather(array) or self._compared(
                "all_gather_async", lambda channel: array_steps.all_gather(channel, array)
            )
        return self._started(call, "all_gather", payload, steps)

    def all_to_all_async(self, arrays: Sequence[Any], lengths: Sequence[int] = ()) -> GroupRequest[list[Any]]:
        """Start `all_to_all`: `wait()` returns the arrays received from all ranks."""
        payload = one_for_each("all_to_all_async", arrays, self.size)
        warn_of_lost_gradient("all_to_all_async", *arrays)
        with self.calls.collective("all_to_all_async", payload) as call:
            steps = self._all_to_all_steps(arrays, lengths)
        return self._started(call, "all_to_all", payload, steps)

    def broadcast_async(self, array: Any, root: int = 0) -> GroupRequest[Any]:
        """Start `broadcast`: `wait()` returns `array`."""
        self._check_rank(root)
        check_writable("broadcast_async", array)
        with self.calls.collective("broadcast_async", array, root=root) as call:
            description = _describe("broadcast", array, f"from rank {root}")
            steps = self._on_device.broadcast(array, root) or self._compared(
                description, lambda channel: array_steps.broadcast(channel, array, root)
            )
        return self._started(call, "broadcast", array, steps)

    def barrier_async(self) -> GroupRequest[None]:
        """Start `barrier`: `wait()` returns when all ranks have started it."""
        with self.calls.collective("barrier_async", NOTHING) as call:
            steps = ArraySteps(require_same_call(self.nodes.channel_of_call(), "barrier_async"), lambda _: None)
        return self._started(call, "barrier", NOTHING, steps)

    def send_async(self, array: Any, dest: int, tag: int = 0) -> GroupRequest[None]:
        """Start `send`; rank `dest` calls `recv` or `recv_async`. An array on a GPU goes through the host."""
        self._check_rank(dest)
        check_readable("send_async", array)
        with self.calls.message("send_async", array, dest) as call:
            steps = array_steps.send(self.comm, array, dest, USER_TAGS + tag)
        return self._started(call, "send", array, steps, dest)

    def recv_async(self, array: Any, source: int, tag: int = 0) -> GroupRequest[Any]:
        """Start `recv`: `wait()` returns `array`. Messages of one sender and tag arrive in the order of these calls."""
        self._check_rank(source)
        check_writable("recv_async", array)
        with self.calls.message("recv_async", array, source) as call:
            steps = array_steps.recv(self.comm, array, source, USER_TAGS + tag, self._receives[source, tag])
        return self._started(call, "recv", array, steps, source)

    def run_in_background(self, name: str, steps: Steps[T]) -> BackgroundTask[T]:
        """Run an algorithm while this rank computes, with a channel of `nodes`; a wait for it is recorded as `name`."""
        return self.worker.start(steps, partial(self.calls.piece, name))

    def split(self, color: int, key: int = 0) -> Group:
        """The group of the ranks that pass the same `color`, from 0, ordered by (key, rank).

        Its traffic is also counted in the traffic of this group. Raises CommunicationError on all ranks if a color or
        key is not a number that MPI allows.
        """
        with self.calls.collective("split", NOTHING):
            self.nodes.group_barrier(fingerprint("split"))
            check_colors(self.comm.gather_objects((color, key)))
            return self._part(self.comm.split(int(color), int(key)))

    def cached_split(self, name: str, color: int, key: int = 0) -> Group:
        """`split`, made once for each `name`, and closed with this group: models share its communicators."""
        kind = name, self.device_path
        if kind not in self._splits:
            self._splits[kind] = self.split(color, key)
        return self._splits[kind]

    def create_group(self, ranks: Sequence[int]) -> Group:
        """The group of these ranks, in this order. Only these ranks call this, and all of them."""
        check_members(ranks, self.rank, self.size)
        with self.calls.piece("create_group"):
            return self._part(self.comm.create_group(ranks))

    def alone(self) -> Group:
        """The group of this rank only, which sends nothing. Any rank may call this."""
        path = "staged" if self.device_path == "cuda_aware" else self.device_path  # which needs MPI
        return Group(Solo(), self.tuning, self.calls.recorder, device_path=path, parent=self)

    def all_equal(self, *numbers: int) -> list[bool]:
        """For each of these 64-bit integers, such as checksums, whether all ranks have the same. All ranks."""
        own = np.array(numbers, np.int64)
        largest, inverted_smallest = self.all_reduce(np.stack([own, ~own]), Op.MAX)
        equal: list[bool] = (largest == ~inverted_smallest).tolist()
        return equal

    def gather_by_world_rank(self, value: T) -> dict[int, T]:
        """The `value` of every rank by its rank in the world, on every rank; for messages to the user. All ranks."""
        return dict(zip(self.calls.world_ranks, self.comm.gather_objects(value), strict=True))

    def check_calls(self) -> None:
        """From now on, compare operation, arrays and calling line of each collective on all ranks before it runs.

        If they differ, every rank raises CommunicationError with what each rank was about to call, and where. For
        debugging: each call needs an additional short all-reduce. This also applies to groups that are split from this
        one later. All ranks.
        """
        if not self.calls.checked:
            self.calls.check(self.comm.split(0, self.rank), self._place)
            self._all_reducer.forget_plans()

    def shared_array(
        self, shape: int | Sequence[int], dtype: Any = np.float32, per: Literal["rank", "node"] = "rank"
    ) -> np.ndarray:
        """A NumPy array of zeros in the shared memory of a node. All ranks, those of a node with the same shape.

        per="rank": each rank gets its own array. per="node": all ranks of a node get the same array; call `barrier`
        between writing on one rank and reading on another. The memory is released when the last array that uses it is
        deleted. Raises SharedMemoryError, on all ranks, if a node does not have enough memory.
        """
        lengths, numbers = checked(shape, dtype, per)
        with self.calls.collective(f"shared_array per {per}", PayloadInfo(numbers, prod(lengths) * numbers.itemsize)):
            self.nodes.group_barrier(fingerprint("shared_array"))
            return self.nodes.on_all_nodes(lambda: self._shared_arrays.make(self.node_comm, lengths, numbers, per))

    def describe_path(self, array: Any) -> str:
        """How an all-reduce of `array` is done: "host", or the path for GPU memory.

        All ranks, with arrays of the same dtype, in the same kind of memory.
        """
        return self._device_paths.describe(array)

    def transport(self, array: Any, channel: str = "") -> DeviceTransport | None:
        """The transport for arrays of this library and device; None if they go over MPI.

        All ranks make the first call for a library and `channel`. Each channel is a communicator with its own stream,
        and takes memory of the GPU. Raises EnvironmentProblem on all ranks if the chosen path does not work.
        """
        return self._device_paths.transport(array, channel)

    def agree_on_path(self, array: Any) -> None:
        """If only some ranks have this array on a GPU, this group and later parts of it are "staged". All ranks."""
        self._device_paths.agree(array)

    def may_transport(self, array: Any) -> bool:
        """False if `transport` is known to return None. Any rank may ask."""
        return self._device_paths.may_transport(array)

    def close(self) -> None:
        """Release shared memory and communicators. All ranks; the group cannot be used afterwards."""
        if self.is_closed:
            return
        self.is_closed = True
        if self._has_own_worker:
            self.worker.close()
        for part in self._splits.values():
            part.close()
        self._all_reducer.close()
        self.calls.close()
        self._offered_messages.close()
        self._device_paths.close()
        self.nodes.close()
        self.comm.close()

    def _all_reduce_steps(self, array: Any, op: Op, *, compare: bool) -> ArrayCall[Any]:
        if queued := self._on_device.all_reduce(array, op, compare=compare):
            return queued
        if compare:
            description = _describe("all_reduce", array, op.value)
            return array_steps.compared_all_reduce(self.nodes.channel_of_call(), array, op, description)
        # Open MPI's MPI_Iallreduce on 2 or 3 ranks sends everything to one of them and back: half as fast as a ring.
        by_ring = self.comm.native is None or (self.num_nodes > 1 and array.nbytes > SHORT_BYTES)
        return array_steps.all_reduce(self.nodes.channel_of_call() if by_ring else self.comm, array, op)

    def _all_to_all_steps(self, arrays: Sequence[Any], lengths: Sequence[int]) -> ArrayCall[list[Any]]:
        if queued := self._on_device.all_to_all(arrays, lengths, self._all_reducer.reduce_buffer):
            return queued
        description = "all_to_all_async" + (" with lengths" if len(lengths) else "")
        channel = self.nodes.channel_of_call()
        first = _compare_lengths(channel, description, surplus(self.rank, arrays, lengths))
        return array_steps.all_to_all(channel, arrays, lengths).after(first)

    def _compared(self, description: str, steps: Callable[[Communicator], ArraySteps[V, T]]) -> ArraySteps[V, T]:
        """The steps on a new channel, after all ranks have started a call with the same `description`."""
        channel = self.nodes.channel_of_call()
        return steps(channel).after(require_same_call(channel, description))

    def _started(
        self, call: Call, name: str, payload: Payload, of_arrays: ArrayCall[T], peer: int = NOBODY
    ) -> GroupRequest[T]:
        started = self._start(of_arrays) if peer == NOBODY else of_arrays.start(self.worker)
        number = self.calls.number if peer == NOBODY else 0
        recorded = partial(self.calls.wait, name, payload, number, peer)
        worker = None if isinstance(of_arrays, Queued) else self.worker
        return GroupRequest(call, recorded, started, of_arrays.result, worker)

    def _start(self, of_arrays: ArrayCall[Any]) -> Request:
        """Start it; a collective waits for the one that has used its channel before, which may still be in progress."""
        if not isinstance(of_arrays, ArraySteps):
            return of_arrays.start(self.worker)
        calls = self.nodes.last_calls
        before = calls[0]() if len(calls) == calls.maxlen else None
        if before is not None and not before.has_ended:
            of_arrays = of_arrays.after(steps_of(before))
        task = of_arrays.start(self.worker)
        calls.append(ref(task))
        return task

    def _check_rank(self, rank: int) -> None:
        if not 0 <= rank < self.size:
            raise CommunicationError(
                f"there is no rank {rank} in a group of {self.size}: ranks are 0 to {self.size - 1}"
            )

    def _part(self, comm: Communicator) -> Group:
        """The group of the ranks of `comm`, a subset of this group. All of them must call."""
        part = Group(comm, self.tuning, self.calls.recorder, self._prove, self._device_paths.chosen, self)
        traffic = self.traffic
        part.traffic.on_timed = traffic.add
        part.traffic.device_wait = lambda: traffic.device_wait()  # which may be set later
        if self.calls.checked:
            part.check_calls()
        return part

    def _allocate_shared(self, num_bytes: int) -> np.ndarray:
        numbers = np.dtype(np.uint8)
        return self.nodes.on_all_nodes(lambda: self._shared_arrays.make(self.node_comm, (num_bytes,), numbers, "rank"))

    def _place(self, array: Any) -> str:
        """A description of an array's position in shared memory, the same on all ranks; "" for other arrays."""
        found = self._shared_arrays.find(array)
        return f"shared array {found[0].number} at byte {found[1]}" if found else ""


def _compare_lengths(comm: Communicator, description: str, total: np.ndarray) -> Steps[None]:
    """`require_same_call`, which also adds up the `surplus` of all ranks in `total`."""
    yield from require_same_call(comm, description, total)
    check_surplus(total)


def _describe(call: str, array: Any, how: str) -> str:
    """What must be the same on all ranks, e.g. "all_reduce_async(sum) of 10 float32"."""
    return f"{call}_async({how}) of {prod(array.shape)} {dtype_name(array.dtype)}"
