"""Chooses the adapter for the library of a model: this folder for torch, `nn_adapter/` for `hpctrain.nn`.

What only some models need of an optional feature is imported here, inside the function that builds it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from hpctrain.parallel.memory import is_torch

if TYPE_CHECKING:
    from hpctrain.parallel.adapters.torch_backward import TorchLoopGradients
    from hpctrain.parallel.adapters.torch_buckets import TorchBuckets
    from hpctrain.parallel.adapters.torch_sync_batch_norm import Sum
    from hpctrain.parallel.gradient_average import GradientAverage
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.trainable import Trainable


def trainable_of(model: Any, optimizers: Sequence[Any], plan: Plan, warn: Callable[[str], None]) -> Trainable:
    """The `Trainable` of a model and its optimizers. All ranks.

    `warn` is called with messages for the user, each once. Raises ModelError for a model with layers that would compute
    something else on several ranks.
    """
    if is_torch(model):
        return _torch_trainable(model, optimizers, plan, warn)
    from hpctrain.nn_adapter.nn_trainable import NnTrainable

    return NnTrainable(model, optimizers, plan, warn)


def _torch_trainable(model: Any, optimizers: Sequence[Any], plan: Plan, warn: Callable[[str], None]) -> Trainable:
    from hpctrain.parallel.adapters.torch_checks import check_torch_version, refuse_token_counts, require_features
    from hpctrain.parallel.adapters.torch_sync_batch_norm import SyncedLayers
    from hpctrain.parallel.adapters.torch_trainable import TorchTrainable
    from hpctrain.torch_support.patches import see_ends_of_passes

    check_torch_version(warn if plan.world.rank == 0 else lambda _: None)
    ranks = plan.world.rank_group
    degrees = {axis: group.size for axis, group in plan.axes.items()}
    ranks.each(lambda: require_features(degrees, shards_weights=plan.weight_sync.on_demand is not None))
    ranks.each(lambda: refuse_token_counts(model, plan))  # stages have different layers
    see_ends_of_passes()
    trainable = TorchTrainable(model, optimizers, _buckets(model, plan), plan, warn, _typed_gradients)
    if plan.has_sync_batch_norm:
        is_together = plan.execution_mode.together and plan.num_readers >= plan.axes["data"].size
        trainable.handles.append(SyncedLayers(model, plan.axes, _differentiable, warn, is_together=is_together))
    return trainable


def _buckets(model: Any, plan: Plan) -> TorchBuckets:
    if plan.partition.is_sharded or plan.gradient_sync.temporary_buffers:
        from hpctrain.sharding.torch_sharded_buckets import ShardedBuckets

        return ShardedBuckets(model, plan)
    from hpctrain.parallel.adapters.torch_buckets import TorchBuckets

    return TorchBuckets(model, plan)


def _typed_gradients(model: Any, weights: TorchBuckets, synchronizer: GradientAverage) -> TorchLoopGradients:
    """For a loop with shards, stages, split layers or read_gradients=False."""
    from hpctrain.sharding.torch_typed_gradients import TypedGradients

    return TypedGradients(model, weights, synchronizer)


def _differentiable(sum_over_ranks: Sum) -> Sum:
    """For SyncBatchNorm. A sum over ranks is its own transpose."""
    from hpctrain.nn.tensor_axis import Operator
    from hpctrain.nn.torch_operator import apply_operator

    return partial(apply_operator, Operator(sum_over_ranks, sum_over_ranks))
