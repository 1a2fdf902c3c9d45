"""Chooses the components of a plan by the settings of a job. Only used by `Plan`.

A plain all_reduce is built here. Every other strategy, sharding and compression are optional features: they are
imported inside the function that builds them, so a job loads only what it uses.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from hpctrain.collectives.group import Group
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Parallel
from hpctrain.parallel.data.components import Components, ShardGroups, StrategyInputs
from hpctrain.parallel.data.gradient_sync.all_reduce import AllReduceGradients, BackwardAllReduce, DeviceAllReduce
from hpctrain.parallel.data.gradient_sync.gradient_sync import GradientSync
from hpctrain.parallel.data.gradient_sync.node_shared import HierarchicalNodeSharedGradients, NodeSharedGradients
from hpctrain.parallel.data.weight_partition import ReplicatedPartition
from hpctrain.parallel.data.weight_sync.node_shared import NodeSharedWeights
from hpctrain.parallel.data.weight_sync.weight_sync import ReplicatedWeights
from hpctrain.parallel.memory import is_on_gpu, is_torch


def _all_reduce(inputs: StrategyInputs) -> Components:
    if inputs.micro_batches:
        from hpctrain.strategies.reproducible import build_reproducible

        return build_reproducible(inputs)
    if inputs.settings.compression != "none":
        from hpctrain.strategies.compressed_all_reduce import build_compressed

        return build_compressed(inputs)
    if inputs.settings.shard != "none":
        from hpctrain.sharding.build import build_sharded

        return build_sharded(inputs)
    return replace(_plain_all_reduce(inputs), is_plain=True)


def _plain_all_reduce(inputs: StrategyInputs) -> Components:
    shares_memory, notes = inputs.choose_memory()
    if not shares_memory:
        return Components(ReplicatedPartition(), _private_gradients(inputs), ReplicatedWeights(), notes=notes)
    group, slices = inputs.group, inputs.node_slices
    gradients_class = NodeSharedGradients if group.num_nodes == 1 else HierarchicalNodeSharedGradients
    return Components(slices, gradients_class(group, slices), NodeSharedWeights(group, slices))


def _private_gradients(inputs: StrategyInputs) -> GradientSync:
    group = inputs.group
    if inputs.transport:
        return DeviceAllReduce(group, inputs.transport)
    # Models of hpctrain.nn do not report gradients during backward. Those of 16 bits are summed elsewhere until the
    # last pass has ended.
    reports = is_torch(inputs.model) and not (inputs.precision.sixteen_bits and inputs.accumulates)
    if group.num_nodes > 1 and inputs.algorithm == "auto" and reports and not is_on_gpu(inputs.model):
        return BackwardAllReduce(group)
    return AllReduceGradients(group, inputs.algorithm)


def notes_on_algorithm(inputs: StrategyInputs, components: Components) -> tuple[str, ...]:
    """Say how to get the all-reduce that was asked for, if the gradients take another way."""
    sync = components.gradient_sync
    if inputs.algorithm == "auto" or isinstance(sync, AllReduceGradients):
        return ()
    if not components.is_plain:
        remedy = "it only serves parallel.strategy=all_reduce without shards, compression and training.reproducible"
        return (f"comm.algorithm={inputs.algorithm} has no effect: {remedy}",)
    remedy = "comm.device_path=staged" if inputs.transport else "parallel.gradient_sync=replicated"
    return (f"comm.algorithm={inputs.algorithm} has no effect, because gradients go {sync.way}: add {remedy}",)


def _central(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.central import build_central

    return build_central(inputs)


def _parameter_server(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.parameter_server.build import build_parameter_server

    return build_parameter_server(inputs)


def _hogwild(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.hogwild import build_hogwild

    return build_hogwild(inputs)


def _gossip(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.gossip.build import build_gossip

    return build_gossip(inputs)


def _local_sgd(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.local_steps import build_local_sgd

    return build_local_sgd(inputs)


def _diloco(inputs: StrategyInputs) -> Components:
    from hpctrain.strategies.local_steps import build_diloco

    return build_diloco(inputs)


def _not_chosen(inputs: StrategyInputs) -> Components:
    raise SettingsError(
        "strategy=auto only works with `python -m hpctrain.train`, which can time the model: choose a "
        "strategy for your own Plan, e.g. all_reduce"
    )


def _check_shard_groups(settings: Parallel, size: int) -> None:
    if size % settings.num_shards(size, 1):
        raise SettingsError(
            f"parallel.shard_group={settings.shard_group} does not divide the {size} ranks that hold the same weights: "
            f"use a divisor of {size}, node or all"
        )


def _check_servers(settings: Parallel, size: int) -> None:
    from hpctrain.strategies.parameter_server.shards import Servers

    Servers.of(settings, size)


def shard_groups_of(world: Group, data: Group, settings: Parallel, like: Any) -> ShardGroups | None:
    """None if all replicas are one shard group, or without `like`, which the transport of `data` carries. All ranks."""
    if settings.shard_group == "all":
        return None
    from hpctrain.sharding.hybrid_transport import HybridTransport

    return HybridTransport.of(world, data, settings, like)


STRATEGIES: Mapping[str, Callable[[StrategyInputs], Components]] = {
    "auto": _not_chosen,
    "all_reduce": _all_reduce,
    "central": _central,
    "parameter_server": _parameter_server,
    "hogwild": _hogwild,
    "gossip": _gossip,
    "local_sgd": _local_sgd,
    "diloco": _diloco,
}

SIZE_CHECKS: Mapping[str, Callable[[Parallel, int], None]] = {
    "all_reduce": _check_shard_groups,
    "parameter_server": _check_servers,
}
"""Checks for strategies that need a certain number of ranks."""
