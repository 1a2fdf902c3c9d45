"""Communication of each strategy in a training step, at any world size.

Settings have the names and meanings of section `parallel` of a job. Bytes are those of the weights in the type in which
they are sent; gradients have the same size.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from math import gcd

from hpctrain.costs.collectives import MODELS
from hpctrain.costs.gossip_rounds import degree, gossip_round
from hpctrain.costs.message_schedules import BY_MESSAGES, all_reduce, by_size_pass, hierarchical, ring_pass, sharded
from hpctrain.costs.traffic import Allocation, Load, Traffic, all_to_all, one_by_one, traffic_of
from hpctrain.errors import SettingsError
from hpctrain.job.sections.parallel import shard_group_size
from hpctrain.job.settings import Comm
from hpctrain.layout.blocks import blocks
from hpctrain.layout.summation_tree import subtrees

ALGORITHMS = (*BY_MESSAGES, "hierarchical", "gathered", "gathered_by_nodes")


@dataclass(frozen=True)
class Strategy:
    """A parallel training strategy, as far as its communication depends on it.

    Attributes:
        name: a key of `STRATEGIES`.
        algorithm: of the all-reduce, one of `ALGORITHMS`. "hierarchical" also represents
            parallel.gradient_sync=node_shared; "gathered" represents compressors whose payloads cannot be summed
            (int8, sign, top_k), and "gathered_by_nodes" these with one payload for each node.
        shard: all_reduce: "none", "optimizer", "gradients" or "parameters".
        gathers_once: with sharded parameters, whether all of them are gathered for a step, and not for each use.
        num_servers, consistency: parameter_server; servers are ranks that compute as well.
        topology: gossip.
        sync_every: local_sgd, diloco: steps from one average to the next.
        sent_share: bytes sent for each byte of gradients, less than 1 with compression.
        overlaps: whether communication overlaps with computing.
        micro_batches: all_reduce: gradients of this number are added in one fixed order; 0: in any order.
        on_gpus: whether ranks compute on GPUs, and so share no memory.
        shard_group: with `shard`: "all", "node" or a number of ranks.
    """

    name: str
    algorithm: str = "hierarchical"
    shard: str = "none"
    gathers_once: bool = False
    num_servers: int = 1
    consistency: str = "synchronous"
    topology: str = "ring"
    sync_every: int = 8
    sent_share: float = 1.0
    overlaps: bool = False
    micro_batches: int = 0
    on_gpus: bool = False
    shard_group: str | int = "all"

    def __post_init__(self) -> None:
        for value, allowed, what in (
            (self.name, STRATEGIES, "strategy"),
            (self.algorithm, ALGORITHMS, "algorithm"),
            (self.shard, ("none", *_PASSES), "shard"),
            (self.consistency, ("synchronous", *_FREE), "consistency"),
        ):
            if value not in allowed:
                raise SettingsError(f'unknown {what} "{value}"; available: {", ".join(allowed)}')
        if self.num_servers < 1 or self.sync_every < 1 or self.sent_share <= 0:
            raise SettingsError(
                f"num_servers={self.num_servers} and sync_every={self.sync_every} are at least 1, "
                f"and sent_share={self.sent_share} is more than 0"
            )

    def __str__(self) -> str:
        """The name and the settings that differ from the defaults: "gossip, topology=full"."""
        parts = [
            f"{field.name}={value}"
            for field in fields(self)
            if field.name not in ("name", "gathers_once", "sent_share", "overlaps", "on_gpus")
            and (value := getattr(self, field.name)) != field.default
        ]
        parts += [f"sends {self.sent_share:.3g} times the gradients"] if self.sent_share != 1 else []
        parts += ["overlapped with computing"] if self.overlaps else []
        return ", ".join([self.name, *parts])

    @property
    def is_free(self) -> bool:
        """Whether ranks do not wait for each other; the slower of ranks and servers then limits the steps."""
        return self.name == "hogwild" or (self.name == "parameter_server" and self.consistency in _FREE)

    @property
    def steps_between_waits(self) -> int:
        """Number of training steps after which ranks wait for each other."""
        return self.sync_every if self.name in AVERAGE_NOW_AND_THEN else 1

    @property
    def extra_weight_copies(self) -> int:
        """Additional memory of a rank as a multiple of the size of the weights: earlier averages, their momentum,
        sums.
        """
        return {"local_sgd": 1, "diloco": 2, "gossip": 1}.get(self.name, 0)

    def num_shards(self, allocation: Allocation) -> int:
        """The size of a shard group; in a world that it does not divide, their greatest common divisor."""
        size = allocation.world_size
        return gcd(size, shard_group_size(self.shard_group, size, allocation.local_size))

    def ranks_waited_for(self, world_size: int) -> int:
        """Number of ranks, including itself, for which a rank waits."""
        if self.is_free:
            return 1
        return min(world_size, degree(self.topology, world_size) + 1) if self.name == "gossip" else world_size

    def traffic(self, allocation: Allocation, model_bytes: float) -> Traffic:
        """Traffic of a mean training step at the busiest rank or port."""
        return STRATEGIES[self.name](self, allocation, model_bytes)

    def own_traffic(self, allocation: Allocation, model_bytes: float) -> Traffic:
        """Traffic of one rank without competition from others; for strategies that are `is_free`."""
        moved = Load(2 * min(self.num_servers, allocation.world_size), (self.sent_share + 1) * model_bytes)
        if allocation.world_size == 1:
            return Traffic()
        if allocation.num_nodes > 1:
            return Traffic(between=moved)
        return Traffic(shared=moved) if self.name == "hogwild" else Traffic(messages=moved)


AVERAGE_NOW_AND_THEN = ("local_sgd", "diloco")
"""Strategies in which ranks communicate only every `sync_every` steps."""
_BUCKET_BYTES = Comm().bucket_bytes
_FREE = ("asynchronous", "bounded")
_PASSES = {"optimizer": 2, "gradients": 2, "parameters": 3}
"""Number of half rings: gradients, weights, and weights once more for the backward pass (Rajbhandari et al. 2020,
"ZeRO: memory optimizations toward training trillion parameter models", section 7).
"""


def _all_reduce(strategy: Strategy, allocation: Allocation, model_bytes: float) -> Traffic:
    num_bytes = strategy.sent_share * model_bytes
    if strategy.micro_batches:
        return _in_fixed_order(strategy.micro_batches, allocation, num_bytes)
    size, algorithm, num_buckets = allocation.world_size, strategy.algorithm, max(1.0, model_bytes / _BUCKET_BYTES)
    if strategy.shard != "none" and (
        allocation.num_nodes > 1 or strategy.on_gpus or strategy.num_shards(allocation) < size
    ):
        return _sharded(strategy, allocation, num_bytes, num_buckets)
    if algorithm == "naive":
        return one_by_one(allocation, num_bytes) * 2
    num_payloads = {"gathered": size, "gathered_by_nodes": allocation.num_nodes}.get(algorithm, 0)
    if num_payloads * strategy.sent_share > 2:  # see `Compressor.exceeds_dense`
        algorithm, num_bytes = "ring" if algorithm == "gathered" else "hierarchical", model_bytes
    return traffic_of(all_reduce(algorithm, size, num_bytes, allocation.local_size, num_buckets), allocation)


def _sharded(strategy: Strategy, allocation: Allocation, num_bytes: float, num_buckets: float) -> Traffic:
    size, near, group_size = allocation.world_size, allocation.local_size, strategy.num_shards(allocation)
    passes = _PASSES[strategy.shard] - strategy.gathers_once
    if strategy.on_gpus and group_size == size:
        return traffic_of(ring_pass(size, num_bytes), allocation) * passes
    is_shared = not strategy.on_gpus and (strategy.shard != "parameters" or group_size == near)
    schedule = sharded(size, num_bytes, near, group_size, passes - 1, num_buckets, is_shared=is_shared)
    return traffic_of(schedule, allocation)


def _in_fixed_order(micro_batches: int, allocation: Allocation, num_bytes: float) -> Traffic:
    """`strategies/reproducible.py`: each rank sends each other rank its slice of all partial sums."""
    cuts = blocks(micro_batches, min(micro_batches, allocation.world_size))  # further ranks have none
    num_sums = max(len(subtrees(cut, micro_batches)) for cut in cuts)
    slices = all_to_all(allocation, num_sums * num_bytes / allocation.world_size)
    size = allocation.world_size
    return slices + traffic_of(by_size_pass(size, size, 1, num_bytes, gathers=True), allocation)


def _within_nodes(allocation: Allocation, num_bytes: float) -> Traffic:
    """A sum or a broadcast through the memory of each node."""
    size = allocation.local_size
    return traffic_of(hierarchical(size, num_bytes, size), Allocation(size, size))


def _central(strategy: Strategy, allocation: Allocation, model_bytes: float) -> Traffic:
    """Rank 0 receives one message after the other, and broadcasts: between nodes, then through shared memory."""
    sums_nodes = allocation.num_nodes > 1
    senders = Allocation(allocation.num_nodes, 1) if sums_nodes else allocation
    gathered = one_by_one(senders, strategy.sent_share * model_bytes)
    ways = (MODELS[name](allocation.num_nodes, model_bytes) for name in ("broadcast_binomial", "broadcast_chain"))
    cheapest = min(ways, key=lambda way: way.bytes_carried)
    through_memory = _within_nodes(allocation, model_bytes) * (1 + sums_nodes)
    return gathered + Traffic(between=Load.of(cheapest)) + through_memory


def _parameter_server(strategy: Strategy, allocation: Allocation, model_bytes: float) -> Traffic:
    """Every worker sends each server its part and receives it back; the busiest port counts, a server's or a node's
    own.

    Servers are spread over nodes. Synchronous ones get one sum from each of several nodes.
    """
    servers, nodes = min(strategy.num_servers, allocation.world_size), allocation.num_nodes
    if 1 < nodes < allocation.world_size and not strategy.is_free:
        return (
            _parameter_server(strategy, Allocation(nodes, 1), model_bytes) + _within_nodes(allocation, model_bytes) * 2
        )
    moved = (strategy.sent_share + 1) * model_bytes
    near, far = allocation.local_size - 1, allocation.world_size - allocation.local_size
    if nodes == 1:
        steps = 2 * max(near, (servers - 1))
        return Traffic(messages=Load(steps, moved * max(near / servers, (servers - 1) / servers)))
    servers_per_node = -(-servers // nodes)
    served = servers_per_node * far * moved / servers
    asked = allocation.local_size * (nodes - 1) / nodes * moved
    flows = servers_per_node if served >= asked else allocation.local_size
    busiest = max(served, asked)
    return Traffic(between=Load(2 * max(far, servers - 1), busiest / flows), queued_bytes=busiest - busiest / flows)


def _hogwild(strategy: Strategy, allocation: Allocation, model_bytes: float) -> Traffic:
    """Weights are read and changed in place: in shared memory, or distributed over all ranks."""
    nodes, ranks = allocation.num_nodes, allocation.local_size
    if nodes == 1:
        return Traffic(shared=Load(2, 2 * ranks * model_bytes))
    moved = 2 * model_bytes * (nodes - 1) / nodes
    return Traffic(between=Load(2 * (allocation.world_size - ranks), moved), queued_bytes=(ranks - 1) * moved)


def _gossip(strategy: Strategy, allocation: Allocation, model_bytes: float) -> Traffic:
    num_bytes = strategy.sent_share * model_bytes
    if strategy.topology == "full":
        return all_to_all(allocation, num_bytes)
    if strategy.topology == "star":
        return one_by_one(allocation, num_bytes)
    return traffic_of(gossip_round(strategy.topology, allocation.world_size, num_bytes), allocation)


def _local_steps(strategy: Strategy, allocation: Allocation, model_bytes: float) -> Traffic:
    """An all-reduce of the weights in some steps."""
    return _all_reduce(strategy, allocation, model_bytes) * (1 / strategy.sync_every)


STRATEGIES: Mapping[str, Callable[[Strategy, Allocation, float], Traffic]] = {
    "all_reduce": _all_reduce,
    "central": _central,
    "parameter_server": _parameter_server,
    "hogwild": _hogwild,
    "gossip": _gossip,
    "local_sgd": _local_steps,
    "diloco": _local_steps,
}
