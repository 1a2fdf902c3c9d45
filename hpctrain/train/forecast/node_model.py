"""The nodes of a job, as input of forecasts: their ranks, the links between them, and how many run at full speed."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf
from statistics import median

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.collectives.group import Group
from hpctrain.collectives.tuning.shape import Shape
from hpctrain.collectives.tuning.tuning import Tuning
from hpctrain.comm.host_addresses import boot_id
from hpctrain.costs.links import OVERHEAD_BYTES, Link, Links
from hpctrain.costs.timings import median_and_spread
from hpctrain.errors import SharedMemoryError
from hpctrain.launch.host import cpu_model
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.partners import steps_to_reach
from hpctrain.layout.segments import segments
from hpctrain.run.gpu import Gpu
from hpctrain.train.free_memory import free_bytes

_LONG_BYTES = 1 << 21  # some networks carry the first few hundred kB faster than what follows
_LONG_GPU_BYTES = 1 << 24  # about a bucket; the time of less is mostly latency
_SECONDS = 0.2  # approximate time for each measurement, unless the minimum number of repetitions takes longer
_FEWEST_TIMES, _MOST_TIMES = 4, 20  # repetitions after the first, which sets up connections
_WIDTH, _PRODUCTS = 256, 25  # size and number of products of matrices that fit into the caches


@dataclass(frozen=True)
class NodeModel:
    """Identical nodes with the same number of ranks.

    Attributes:
        ranks_per_node: on each.
        between: the link between two nodes.
        inside: the link between ranks of a node, if it was timed.
        ranks_at_once: number of ranks that can compute at the same time on a node at full speed; by default all.
        spread: repeated timings of ranks that compute at the same time gave at least and at most this many times the
            time that follows from `ranks_at_once`.
        on_one_machine: whether there are several, which are containers on one machine and share its cores.
        gpu_bytes: free memory of a rank on its GPU; 0 if ranks compute on CPUs. Links are then those between GPUs.
        is_staged: whether arrays of GPUs go through MPI, not NCCL.
    """

    ranks_per_node: int
    between: Link
    inside: Links | None = None
    ranks_at_once: float = inf
    spread: tuple[float, float] = (1.0, 1.0)
    on_one_machine: bool = False
    gpu_bytes: float = 0.0
    is_staged: bool = False

    def free_bytes(self) -> float:
        """The memory that a rank may plan with, on the device that it computes on."""
        return free_bytes(self.ranks_per_node, self.gpu_bytes)

    @cached_property
    def links(self) -> Links:
        """Links inside a node that were not timed come from the tuning table of the most similar machine."""
        shape = Shape(1, self.ranks_per_node, crowded=self.ranks_per_node > self.ranks_at_once)
        known = Tuning(processor=cpu_model()).by_nearness("Open MPI", shape, has_native=True)[0].links
        timed = self.inside or known
        return Links(timed.messages or known.messages, timed.shared or known.shared, self.between)

    def between_stages(self, mesh: Mesh) -> Link:
        """The link that carries activations from one stage of a pipeline to the next."""
        nodes = {rank // self.ranks_per_node for rank in mesh.group("pipeline", 0)}
        inside = self.links.messages
        return self.between if len(nodes) > 1 or inside is None else inside


def time_nodes(group: Group, gpu: Gpu | None = None) -> NodeModel:
    """The nodes of a group, measured on the node of rank 0. All ranks.

    `gpu`: of this rank, if it computes on one.
    """
    if gpu:
        return _time_gpus(group, gpu)
    between, inside = time_link(group), None
    if group.num_nodes > 1:
        between = replace(between, overhead=_time_overhead(group, between.seconds(OVERHEAD_BYTES)))
    node = group.split(group.node)
    if node.size > 1:
        inside = Links(between if group.num_nodes == 1 else time_link(node), _time_memory(node))
    node.close()
    kernels = {*group.comm.gather_objects(boot_id())}
    on_one_machine = group.num_nodes > 1 and len(kernels) == 1 and "" not in kernels
    return NodeModel(group.local_size, between, inside, *_ranks_at_once(group), on_one_machine)


def _time_gpus(group: Group, gpu: Gpu) -> NodeModel:
    """With the path that gradients will take."""
    between = inside = _time_ring(group, gpu)
    if group.num_nodes > 1:
        node = group.split(group.node)
        inside = _time_ring(node, gpu)
        node.close()
    sharing = max(Counter(group.node_comm.gather_objects(gpu.identity())).values())
    return NodeModel(
        group.local_size,
        between,
        Links(inside, inside),
        group.local_size / sharing,
        gpu_bytes=gpu.free_bytes() / sharing,
        is_staged=group.transport(gpu.zeros(1)) is None,
    )


def _time_ring(group: Group, gpu: Gpu) -> Link:
    """The link with which a ring takes as long as the group's all-reduce, which may use several links at once."""

    def add_up(num_bytes: int) -> Callable[[], None]:
        array = gpu.zeros(num_bytes // 4)
        return lambda: library_of(array).ready(group.all_reduce_async(array, compare=False).wait())

    short, long = (_time(group, add_up(num_bytes)) for num_bytes in (4, _LONG_GPU_BYTES))
    steps = max(2 * (group.size - 1), 1)
    return _link(short, long, steps, steps * _LONG_GPU_BYTES / group.size)


def time_link(ring: Group) -> Link:
    """The slowest link between neighbours in a ring of ranks while all of them send. All ranks of the group."""
    after, before = (ring.rank + 1) % ring.size, (ring.rank - 1) % ring.size

    def pass_on(num_bytes: int) -> Callable[[], None]:
        # In segments, like gradients. MPI announces a longer message first, and with two ranks the answer may queue
        # behind the message in the other direction, which doubles the time.
        sent, received = segments(np.zeros(num_bytes, np.uint8)), segments(np.empty(num_bytes, np.uint8))

        def once() -> None:
            departures = [ring.send_async(its, after) for its in sent]
            for its in received:
                ring.recv(its, before)
            for departure in departures:
                departure.wait()

        return once

    return _link(_time(ring, pass_on(1)), _time(ring, pass_on(_LONG_BYTES)), 1, _LONG_BYTES)


def _time_overhead(ring: Group, seconds: float) -> float:
    """`Link.overhead` of the rank that needs most, for messages that take about these `seconds`. All ranks."""
    sent, received = np.zeros(OVERHEAD_BYTES, np.uint8), np.empty(OVERHEAD_BYTES, np.uint8)
    used = []
    for _ in range(_FEWEST_TIMES + 1):
        ring.barrier()
        begin = time.process_time()
        arrival = ring.recv_async(received, (ring.rank - 1) % ring.size)
        departure = ring.send_async(sent, (ring.rank + 1) % ring.size)
        time.sleep(2 * seconds)  # like a rank that computes meanwhile; waiting for the message would poll
        arrival.wait()
        departure.wait()
        used.append(time.process_time() - begin)
    return max(ring.comm.gather_objects(min(used)))


def _time_memory(node: Group) -> Link | None:
    """For sums through shared memory; None if the ranks of a node cannot share any."""

    def add_up(num_bytes: int) -> Callable[[], None]:
        array = node.shared_array(num_bytes // 4)
        return lambda: node.all_reduce(array)

    try:
        short, long = (_time(node, add_up(num_bytes)) for num_bytes in (4, _LONG_BYTES))
    except SharedMemoryError:
        return None
    return _link(short, long, steps_to_reach(node.size), node.size * _LONG_BYTES)


def _time(group: Group, work: Callable[[], object]) -> list[float]:
    """Seconds of each repetition on all ranks, on the slowest; the same number on all of them."""

    def slowest(number: int) -> list[float]:
        seconds = []
        for _ in range(number):
            group.barrier()
            begin = time.perf_counter()
            work()
            seconds.append(time.perf_counter() - begin)
        found: list[float] = np.array(group.comm.gather_objects(seconds)).max(axis=0).tolist()
        return found

    first = slowest(2)[1]
    return slowest(max(_FEWEST_TIMES, min(_MOST_TIMES, int(_SECONDS / first))))


def _link(short: list[float], long: list[float], steps: int, num_bytes: float) -> Link:
    """The link, given the times of a number of steps with almost no bytes, and with many."""
    (alpha, _), (seconds, spread) = median_and_spread(short), median_and_spread(long)
    return Link(alpha / steps, max(seconds - alpha, 0.0) / num_bytes, spread)


def _ranks_at_once(group: Group) -> tuple[float, tuple[float, float]]:
    """If ranks share cores, also with other nodes that are containers, all of them are slower."""
    alone = median(_time(group.alone(), _multiply)) if group.rank == 0 else 0.0
    group.comm.idle_barrier()  # meanwhile the other ranks leave the cores idle

    def on_all() -> None:
        _multiply()
        group.barrier()  # else a rank that gets its core late would start its clock late, and time only its own turn

    together, spread = median_and_spread(_time(group, on_all))
    return group.local_size * min(1.0, group.comm.gather_objects(alone)[0] / together), spread


def _multiply() -> None:
    matrix = np.ones((_WIDTH, _WIDTH), np.float32)
    for _ in range(_PRODUCTS):
        np.matmul(matrix, matrix)
