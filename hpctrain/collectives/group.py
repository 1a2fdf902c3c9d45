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
from hpctrain.errors import CommunicationError
from hpctrain.layout.rank_group import RankGroup

if TYPE_CHECKING:
    import torch

T = TypeVar("T")
V = TypeVar("V")

USER_TAGS = 1024
"""Smaller tags are reserved for algorithms, so a message of the user is never mistaken for part of a collective."""


class Group:
    """A group of ranks with its collectives and point-to-point messages, like an MPI communicator.

    `hpctrain.init()` returns the group of all ranks, and `split` and `create_group` return smaller groups. Do not call
    `Group(...)` yourself. The methods take NumPy arrays, CuPy arrays or torch tensors, of any shape. Put a single
    number into an array, as in `np.array(1.5)`. No gradient flows through a method.

    All ranks of the group must call each collective, in the same order. Their arrays must have the same shape and
    dtype, unless the method says otherwise. If ranks call different collectives, they all raise CommunicationError. If
    one rank makes no call, the others wait for it. If only some ranks use the asynchronous form of a collective, the
    job ends within seconds.

    The methods whose names end in `_async` start the operation, and return a `GroupRequest`. Its `wait()` returns the
    result.

    Arrays on GPUs are sent by NCCL if each rank has its own GPU. A collective then returns before the GPU has finished
    it, and later work on the current GPU stream waits for the result. An asynchronous collective on such arrays returns
    when all ranks have called it.

    Attributes:
        rank: the number of this rank in the group, from 0, as from MPI_Comm_rank.
        size: the number of ranks in the group, as from MPI_Comm_size.
        world_rank: the number of this rank among all ranks of the job. Error messages use this number.
        node: the number of this rank's node in the group, from 0. A node is a set of ranks that share memory.
        num_nodes: the number of nodes in the group.
        local_rank: the number of this rank among the group's ranks on its node, from 0.
        local_size: the number of the group's ranks on this node.
        traffic: `traffic.bytes_sent` counts the bytes that this rank has sent in the group. `traffic.seconds` is the
            time that it has spent in the group's calls, including the wait for other ranks.
        is_closed: whether `close` was called.

    Example:
        world = hpctrain.init()
        counts = np.array([1, world.rank])
        world.all_reduce(counts)  # the sum over all ranks, in place
        assert counts.tolist() == [world.size, sum(range(world.size))]
    """

    comm: Communicator  # point-to-point messages for NumPy buffers, which all collectives use
    nodes: Nodes  # the ranks by node, i.e. by shared memory
    calls: Calls  # the record of the calls of this rank
    worker: BackgroundWorker  # the thread for asynchronous calls of this group and of those split from it
    _shared_arrays: SharedArrays
    # (local_rank, local_size) in the world; before that pair, the one in the launch, if the world is a part of it.
    places_on_node: list[tuple[int, int]]
    _receives: defaultdict[tuple[int, int], deque[object]]  # by sender and tag: see `receive_labelled`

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
        self.node_comm = self.nodes.node  # like `comm`, for the ranks of this node
        self.topology = self.nodes.topology
        self.rank = comm.rank
        self.world_rank = recorder.rank
        self.size = comm.size
        self.node = self.topology.nodes[comm.rank]
        self.num_nodes = self.topology.num_nodes
        self.local_rank = self.node_comm.rank
        self.local_size = self.node_comm.size
        self.tuning = tuning or Tuning()  # the tables from which "auto" chooses
        choices = agreed_thresholds(self.nodes, self.tuning)
        self.thresholds = choices[0]  # the choice of "auto" for this group, by number of bytes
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
        """The torch device of this rank: its GPU, or the CPU if torch sees no GPU.

        Reading this property also makes that GPU the current one. The ranks of a node take the visible GPUs in turn, so
        the device is also right if each rank sees only one GPU, as with Slurm's --gpus-per-task. A rank has the same
        device in all its groups.

        Example:
            model.to(world.device)
            outputs = model(x.to(world.device))
        """
        import torch

        if not torch.cuda.is_available():
            return torch.device("cpu")
        device = torch.device("cuda", self.own_gpu(torch.cuda.device_count()))
        torch.cuda.set_device(device)
        return device

    def own_gpu(self, num_gpus: int) -> int:
        """Return the number of the GPU that this rank should use. It is for CuPy; with torch, use `device`.

        The ranks of a node take the GPUs in turn. After `init(comm=...)`, the ranks outside `comm` count too, if the
        node has enough GPUs for all ranks on that node. Each rank then gets a different GPU. Any rank may call this
        alone.

        Args:
            num_gpus: the number of GPUs that this rank sees, such as `cupy.cuda.runtime.getDeviceCount()`.

        Returns:
            A number from 0 to `num_gpus - 1`, for `cupy.cuda.Device(number).use()`.
        """
        in_turn = self.places_on_node[-1][0] % num_gpus
        return next((rank for rank, size in self.places_on_node if size <= num_gpus), in_turn)

    @property
    def rank_group(self) -> RankGroup:
        """Internal: the same ranks, for work that all ranks fail together."""
        return RankGroup(self.rank, self.size, self.comm.gather_objects)

    @property
    def device_path(self) -> str:
        """Internal: the setting for arrays on GPUs; `describe_path` tells what "auto" has chosen."""
        return self._device_paths.chosen

    def all_reduce(self, array: Any, op: str | Op = Op.SUM, algorithm: str = "auto", out: Any = None) -> Any:
        """Combine the arrays of all ranks element by element, in place, like MPI_Allreduce with MPI_IN_PLACE.

        All ranks must call this, and they all get the same bits. Numbers in float16 and bfloat16 are summed in float32.
        A minimum or maximum is NaN if the value of one rank is NaN.

        An array from `shared_array(per="rank")` is summed in shared memory without a copy, if `algorithm` is "auto",
        and `out` is None or from `shared_array(per="node")`. The same holds for contiguous parts of these arrays, as
        views or as tensors. All ranks must then pass the same parts, and no rank may access the parts during the call.

        Args:
            array: the numbers of this rank, with the same shape and dtype on all ranks.
            op: "sum", "mean", "min", "max" or "product", or an `Op`.
            algorithm: "auto" chooses by the size of the array and by the nodes. The others are "ring" (the ring
                all-reduce), "recursive_doubling", "rabenseifner", "tree", "swing", "node_shared", "hierarchical",
                "few_steps", "naive", and "native", which is MPI's own. See docs/collectives.md.
            out: an array for the result, with the shape and dtype of `array`. By default, the result replaces `array`.
                If `out` is from `shared_array(per="node")`, or a contiguous part of such an array, the result is
                written once for each node.

        Returns:
            The array that holds the result: `out` if you pass it, or else `array`.

        Raises CommunicationError, before anything is sent, if `op` is not defined for the dtype, if `out` has another
        dtype or shape, or if the array for the result is read-only. If the arrays of the ranks differ in size or dtype,
        or the ranks call different collectives, all ranks raise this error. Different shapes of the same size, such as
        (2, 3) and (3, 2), are found only after `check_calls`.

        Example:
            values = np.ones(3)
            world.all_reduce(values)
            assert values[0] == world.size
            mean = world.all_reduce(torch.tensor(float(world.rank)), "mean", algorithm="ring")
            assert mean == (world.size - 1) / 2
        """
        target = array if out is None else out
        try:
            if type(target) is not np.ndarray:
                library_of(target).mark_changed(target)
            if self._all_reducer.run_plan(array, target, op, algorithm):
                return target
        except (TypeError, CommunicationError):
            # With the arguments of mpi4py, such as (MPI.IN_PLACE, array), the message about `op` says what to write.
            Op.named(op)
            raise
        operation = Op.named(op)
        check_readable("all_reduce", array)
        if out is not None:
            check_readable("all_reduce", out)
        with self.calls.collective("all_reduce", array, operation, algorithm=algorithm, out=out):
            self._all_reducer.reduce(array, target, operation, algorithm)
        return target

    def reduce_scatter(self, array: Any, op: str | Op = Op.SUM) -> Any:
        """Combine the arrays of all ranks, and give each rank one block of the result, like MPI_Reduce_scatter.

        The result is flattened and cut into one block for each rank, in the order of the ranks. If the blocks cannot
        have the same length, the first blocks have one element more. All ranks must call this.

        Args:
            array: the numbers of this rank, with the same size and dtype on all ranks. It is not changed.
            op: "sum", "mean", "min", "max" or "product", or an `Op`.

        Returns:
            The block of this rank, as a new array with one dimension.

        Raises CommunicationError on all ranks if they differ in the size or dtype of their arrays, or in `op`.

        Example:
            values = np.ones(2 * world.size)
            block = world.reduce_scatter(values)
            assert block.tolist() == [world.size, world.size]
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
        """Concatenate the arrays of all ranks along the first axis, on every rank, like MPI_Allgatherv.

        All ranks must call this. If a gradient must flow back through the result, use `Run.gather`.

        Args:
            array: the rows of this rank, with the shape (n, ...). Only n may differ between ranks. An array without
                dimensions counts as one row.

        Returns:
            A new array with the rows of rank 0, then those of rank 1, and so on.

        Example:
            rows = np.full((world.rank + 1, 3), world.rank)  # each rank has another number of rows
            all_rows = world.all_gather(rows)
            assert all_rows.shape == (sum(range(1, world.size + 1)), 3)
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
        """Send one array to each rank, and receive one array from each rank, like MPI_Alltoallv.

        All ranks must call this.

        Args:
            arrays: one array for each rank, including this rank: `arrays[q]` goes to rank q. The arrays may have
                different shapes, but they must have the same dtype.
            lengths: the number of elements that this rank will receive from each rank. If all ranks know these numbers
                and pass them, the ranks need not exchange them first.

        Returns:
            A list whose entry q is the array from rank q, flattened to one dimension.

        Raises CommunicationError on all ranks if `lengths` do not match the arrays that are sent.

        Example:
            outgoing = [np.array([world.rank, dest]) for dest in range(world.size)]
            incoming = world.all_to_all(outgoing)
            assert incoming[0].tolist() == [0, world.rank]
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
        """Copy the array of one rank into the arrays of all other ranks, like MPI_Bcast.

        All ranks must call this, with the same `root`.

        Args:
            array: on rank `root`, the numbers to send. On the other ranks, an array of the same shape and dtype, which
                is overwritten.
            root: the rank that sends.

        Returns:
            `array`.

        Example:
            values = np.arange(3.0) if world.rank == 0 else np.empty(3)
            world.broadcast(values, root=0)
            assert values.tolist() == [0, 1, 2]
        """
        self._check_rank(root)
        check_writable("broadcast", array)
        with self.calls.collective("broadcast", array, root=root):
            if queued := self._on_device.broadcast(array, root):
                return queued.run()
            with host_buffer(bits_of(array)) as buffer:
                broadcast_on_nodes(self.nodes, sendable(buffer), root, dtype_name(array.dtype))
        return array

    def send(self, array: Any, dest: int, tag: int = 0) -> None:
        """Send an array to one rank as a point-to-point message, like MPI_Send.

        Only two ranks take part: rank `dest` must call `recv` or `recv_async`. As in MPI, this call may wait until
        `dest` receives the message. So if two ranks send to each other before they receive, use `send_async`.

        Args:
            array: the numbers to send.
            dest: the rank that receives.
            tag: a whole number from 0. Only a `recv` with the same tag receives the message.

        Example:
            if world.rank == 0:
                for dest in range(1, world.size):
                    world.send(np.array([1.0, 2.0]), dest)
            else:
                assert world.recv(np.empty(2), source=0).tolist() == [1, 2]
        """
        self._check_rank(dest)
        check_readable("send", array)
        with self.calls.message("send", array, dest):
            if self._offered_messages.may_carry(array, dest):
                self._offered_messages.send(self, array, dest, USER_TAGS + tag)
            else:
                array_steps.send(self.comm, array, dest, USER_TAGS + tag, on_host).run()

    def recv(self, array: Any, source: int, tag: int = 0) -> Any:
        """Receive a point-to-point message from one rank into an array, like MPI_Recv.

        Only two ranks take part: rank `source` must call `send` or `send_async`. Messages with the same sender and tag
        arrive in the order in which they were sent. Nothing corresponds to MPI_ANY_SOURCE or MPI_ANY_TAG.

        Args:
            array: is overwritten by the message. It must have the shape and dtype of the array that was sent.
            source: the rank that sends.
            tag: the tag with which the message was sent.

        Returns:
            `array`.

        Raises CommunicationError if rank `source` has sent another shape or dtype.

        Example:
            if world.rank == 0:
                for source in range(1, world.size):
                    assert world.recv(torch.empty(1), source, tag=7) == source
            else:
                world.send(torch.tensor([float(world.rank)]), dest=0, tag=7)
        """
        self._check_rank(source)
        check_writable("recv", array)
        with self.calls.message("recv", array, source):
            if self._offered_messages.may_carry(array, source):
                return self._offered_messages.recv(self, array, source, USER_TAGS + tag, self._receives[source, tag])
            return array_steps.recv(self.comm, array, source, USER_TAGS + tag, self._receives[source, tag]).run()

    def barrier(self) -> None:
        """Wait until all ranks of the group have called this method, like MPI_Barrier.

        Example:
            if world.rank == 0:
                np.save("table.npy", np.arange(3))
            world.barrier()  # now rank 0 has written the file
            assert len(np.load("table.npy")) == 3
        """
        with self.calls.collective("barrier", NOTHING):
            self.nodes.group_barrier()

    def all_reduce_async(self, array: Any, op: str | Op = Op.SUM, *, compare: bool = True) -> GroupRequest[Any]:
        """Start an all-reduce in place, and return without waiting for its result, like MPI_Iallreduce.

        All ranks must call this.

        Args:
            array: the numbers of this rank, which the result replaces. Do not use it until `wait()` has returned.
            op: "sum", "mean", "min", "max" or "product", or an `Op`.
            compare: with False, the ranks do not first compare the sizes and dtypes of their arrays. Under MPI, a short
                array then takes a fraction of the time, but the result is undefined if the sizes or dtypes differ.

        Returns:
            A `GroupRequest`, whose `wait()` returns `array`.

        Example:
            values = np.ones(3)
            request = world.all_reduce_async(values)
            outputs = model(x)  # compute while the messages travel
            request.wait()
            assert values[0] == world.size
        """
        operation = Op.named(op)
        check_writable("all_reduce_async", array)
        self._shared_arrays.check_private("all_reduce_async", array)
        with self.calls.collective("all_reduce_async", array, operation) as call:
            steps = self._all_reduce_steps(array, operation, compare=compare)
        return self._started(call, "all_reduce", array, steps)

    def reduce_scatter_async(self, array: Any, op: str | Op = Op.SUM) -> GroupRequest[Any]:
        """Start `reduce_scatter`, and return without waiting for its result, like MPI_Ireduce_scatter.

        All ranks must call this.

        Args:
            array: the numbers of this rank, with the same size and dtype on all ranks.
            op: "sum", "mean", "min", "max" or "product", or an `Op`.

        Returns:
            A `GroupRequest`, whose `wait()` returns the block of this rank.
        """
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
        """Start `all_gather`, and return without waiting for its result, like MPI_Iallgatherv.

        All ranks must call this.

        Args:
            array: the rows of this rank, with the shape (n, ...). Only n may differ between ranks.

        Returns:
            A `GroupRequest`, whose `wait()` returns a new array with the rows of all ranks.
        """
        payload = any_length("all_gather_async", array)
        warn_of_lost_gradient("all_gather_async", array)
        with self.calls.collective("all_gather_async", payload) as call:
            steps = self._on_device.all_gather(array) or self._compared(
                "all_gather_async", lambda channel: array_steps.all_gather(channel, array)
            )
        return self._started(call, "all_gather", payload, steps)

    def all_to_all_async(self, arrays: Sequence[Any], lengths: Sequence[int] = ()) -> GroupRequest[list[Any]]:
        """Start `all_to_all`, and return without waiting for its result, like MPI_Ialltoallv.

        All ranks must call this.

        Args:
            arrays: one array for each rank: `arrays[q]` goes to rank q.
            lengths: the number of elements that this rank will receive from each rank, if all ranks know these numbers.

        Returns:
            A `GroupRequest`, whose `wait()` returns the list of the arrays from all ranks, each flattened.
        """
        payload = one_for_each("all_to_all_async", arrays, self.size)
        warn_of_lost_gradient("all_to_all_async", *arrays)
        with self.calls.collective("all_to_all_async", payload) as call:
            steps = self._all_to_all_steps(arrays, lengths)
        return self._started(call, "all_to_all", payload, steps)

    def broadcast_async(self, array: Any, root: int = 0) -> GroupRequest[Any]:
        """Start `broadcast`, and return without waiting for its result, like MPI_Ibcast.

        All ranks must call this, with the same `root`.

        Args:
            array: on rank `root`, the numbers to send. On the other ranks, an array of the same shape and dtype, which
                is overwritten. Do not use it until `wait()` has returned.
            root: the rank that sends.

        Returns:
            A `GroupRequest`, whose `wait()` returns `array`.
        """
        self._check_rank(root)
        check_writable("broadcast_async", array)
        with self.calls.collective("broadcast_async", array, root=root) as call:
            description = _describe("broadcast", array, f"from rank {root}")
            steps = self._on_device.broadcast(array, root) or self._compared(
                description, lambda channel: array_steps.broadcast(channel, array, root)
            )
        return self._started(call, "broadcast", array, steps)

    def barrier_async(self) -> GroupRequest[None]:
        """Start a barrier, and return without waiting for the other ranks, like MPI_Ibarrier.

        All ranks must call this.

        Returns:
            A `GroupRequest`, whose `wait()` returns when all ranks have started the barrier.
        """
        with self.calls.collective("barrier_async", NOTHING) as call:
            steps = ArraySteps(require_same_call(self.nodes.channel_of_call(), "barrier_async"), lambda _: None)
        return self._started(call, "barrier", NOTHING, steps)

    def send_async(self, array: Any, dest: int, tag: int = 0) -> GroupRequest[None]:
        """Start to send a point-to-point message, and return at once, like MPI_Isend.

        Rank `dest` must call `recv` or `recv_async`. An array on a GPU is sent through host memory.

        Args:
            array: the numbers to send. Unlike in MPI, they are copied first, so you may change the array at once.
            dest: the rank that receives.
            tag: a whole number from 0. Only a `recv` with the same tag receives the message.

        Returns:
            A `GroupRequest`. The message is also sent if you do not call its `wait()`.

        Example:
            right, left = (world.rank + 1) % world.size, (world.rank - 1) % world.size
            request = world.send_async(np.array([float(world.rank)]), dest=right)
            assert world.recv(np.empty(1), source=left)[0] == left
            request.wait()
        """
        self._check_rank(dest)
        check_readable("send_async", array)
        with self.calls.message("send_async", array, dest) as call:
            steps = array_steps.send(self.comm, array, dest, USER_TAGS + tag)
        return self._started(call, "send", array, steps, dest)

    def recv_async(self, array: Any, source: int, tag: int = 0) -> GroupRequest[Any]:
        """Start to receive a point-to-point message, and return at once, like MPI_Irecv.

        If several receives with the same `source` and `tag` are in progress, they get the messages in the order in
        which you have started them.

        Args:
            array: is overwritten by the message, and must have its shape and dtype. Do not use it until `wait()` has
                returned.
            source: the rank that sends.
            tag: the tag with which the message is sent.

        Returns:
            A `GroupRequest`, whose `wait()` returns `array`.

        Example:
            right, left = (world.rank + 1) % world.size, (world.rank - 1) % world.size
            request = world.recv_async(np.empty(1), source=left)
            world.send(np.array([float(world.rank)]), dest=right)
            assert request.wait()[0] == left
        """
        self._check_rank(source)
        check_writable("recv_async", array)
        with self.calls.message("recv_async", array, source) as call:
            steps = array_steps.recv(self.comm, array, source, USER_TAGS + tag, self._receives[source, tag])
        return self._started(call, "recv", array, steps, source)

    def run_in_background(self, name: str, steps: Steps[T]) -> BackgroundTask[T]:
        """Internal: run an algorithm on a channel of `nodes` in the background. A wait is recorded as `name`."""
        return self.worker.start(steps, partial(self.calls.piece, name))

    def split(self, color: int, key: int = 0) -> Group:
        """Split the group into smaller groups, one for each color, like MPI_Comm_split.

        All ranks must call this. What a new group sends also counts in the `traffic` of this group.

        Args:
            color: a whole number from 0. Ranks that pass the same color form one group. Nothing corresponds to
                MPI_UNDEFINED: a rank that needs no group can pass a color of its own.
            key: a whole number that orders the ranks in the new group. Ranks with the same key keep their order.

        Returns:
            The new `Group` that contains this rank.

        Raises CommunicationError on all ranks if a color or a key is not a number that MPI allows.

        Example:
            half = world.split(color=world.rank % 2)  # the even ranks, or the odd ranks
            assert half.rank == world.rank // 2
            half.close()
        """
        with self.calls.collective("split", NOTHING):
            self.nodes.group_barrier(fingerprint("split"))
            check_colors(self.comm.gather_objects((color, key)))
            return self._part(self.comm.split(int(color), int(key)))

    def cached_split(self, name: str, color: int, key: int = 0) -> Group:
        """Internal: `split`, made once for each `name` and closed with this group, so that models share it."""
        kind = name, self.device_path
        if kind not in self._splits:
            self._splits[kind] = self.split(color, key)
        return self._splits[kind]

    def create_group(self, ranks: Sequence[int]) -> Group:
        """Create a group of the given ranks, like MPI_Comm_create_group.

        All the given ranks must call this, and no other rank may.

        Args:
            ranks: the members, by their numbers in this group. Their order is the order of the ranks in the new group.

        Returns:
            The new `Group`.

        Example:
            members = [world.size - 1, 0]
            if world.rank in members:
                ends = world.create_group(members)
                assert ends.rank == members.index(world.rank)
                ends.close()
        """
        check_members(ranks, self.rank, self.size)
        with self.calls.piece("create_group"):
            return self._part(self.comm.create_group(ranks))

    def alone(self) -> Group:
        """Internal: the group of this rank only, which sends nothing. Any rank may call this."""
        path = "staged" if self.device_path == "cuda_aware" else self.device_path  # which needs MPI
        return Group(Solo(), self.tuning, self.calls.recorder, device_path=path, parent=self)

    def all_equal(self, *numbers: int) -> list[bool]:
        """Internal: for each of these 64-bit integers, such as checksums, whether all ranks agree. All ranks."""
        own = np.array(numbers, np.int64)
        largest, inverted_smallest = self.all_reduce(np.stack([own, ~own]), Op.MAX)
        equal: list[bool] = (largest == ~inverted_smallest).tolist()
        return equal

    def gather_by_world_rank(self, value: T) -> dict[int, T]:
        """Internal: the `value` of every rank by its rank in the world, for messages to the user. All ranks."""
        return dict(zip(self.calls.world_ranks, self.comm.gather_objects(value), strict=True))

    def check_calls(self) -> None:
        """From now on, compare the calls of all ranks before each collective runs, to find a rank that differs.

        The ranks compare the operation, the shapes and dtypes of the arrays, and the line of your code that makes the
        call. If they differ, every rank raises CommunicationError, which says what each rank was about to call, and
        where. Use it for debugging: each collective then needs one more short all-reduce.

        All ranks must call this. It also applies to groups that you later split from this group.
        `hpctrain.init(check=True)` calls it for the group of all ranks.
        """
        if not self.calls.checked:
            self.calls.check(self.comm.split(0, self.rank), self._place)
            self._all_reducer.forget_plans()

    def shared_array(
        self, shape: int | Sequence[int], dtype: Any = np.float32, per: Literal["rank", "node"] = "rank"
    ) -> np.ndarray:
        """Return a NumPy array of zeros in the shared memory of this node, like MPI_Win_allocate_shared.

        `all_reduce` sums such arrays without copying them inside the node. The memory is released when the last array
        that uses it is deleted. All ranks must call this, and the ranks of one node must pass the same shape.

        Args:
            shape: the shape of the array, or its length.
            dtype: the NumPy dtype of the array.
            per: with "rank", each rank gets its own array. With "node", all ranks of a node get the same array. Call
                `barrier` after one rank has written into that array, and before another rank reads it.

        Returns:
            The array.

        Raises `hpctrain.errors.SharedMemoryError`, a subclass of EnvironmentProblem, on all ranks if a node does not
        have enough memory.

        Example:
            table = world.shared_array(1000, per="node")
            if world.local_rank == 0:
                table[:] = np.arange(1000)
            world.barrier()
            assert table[999] == 999
        """
        lengths, numbers = checked(shape, dtype, per)
        with self.calls.collective(f"shared_array per {per}", PayloadInfo(numbers, prod(lengths) * numbers.itemsize)):
            self.nodes.group_barrier(fingerprint("shared_array"))
            return self.nodes.on_all_nodes(lambda: self._shared_arrays.make(self.node_comm, lengths, numbers, per))

    def describe_path(self, array: Any) -> str:
        """Return how an all-reduce would send this array, for example to see whether NCCL is used.

        All ranks must call this, with arrays of the same dtype and in the same kind of memory.

        Args:
            array: an array in host memory or on a GPU. It is not changed.

        Returns:
            "host" for an array in host memory. For an array on a GPU, a text that names the path: see `device_path` of
            `init`.
        """
        return self._device_paths.describe(array)

    def transport(self, array: Any, channel: str = "") -> DeviceTransport | None:
        """Internal: the transport for arrays of this library and device; None if they go over MPI.

        All ranks make the first call for a library and `channel`. Each channel is a communicator with its own stream,
        and takes memory of the GPU. Raises EnvironmentProblem on all ranks if the chosen path does not work.
        """
        return self._device_paths.transport(array, channel)

    def agree_on_path(self, array: Any) -> None:
        """Internal: if only some ranks have it on a GPU, the group and later parts use "staged". All ranks."""
        self._device_paths.agree(array)

    def may_transport(self, array: Any) -> bool:
        """Internal: False if `transport` is known to return None. Any rank may ask."""
        return self._device_paths.may_transport(array)

    def close(self) -> None:
        """Release the communicators and the shared memory of the group, like MPI_Comm_free.

        All ranks of the group must call this. The group cannot be used afterwards, and a second `close` does nothing.
        """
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
