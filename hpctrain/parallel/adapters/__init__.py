"""Adapters, one for each library of models: torch modules, and models of `hpctrain.nn`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from hpctrain.layout.rank_group import RankGroup
from hpctrain.parallel.memory import is_torch

if TYPE_CHECKING:
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.trainable import Trainable


def trainable_of(model: Any, optimizers: Sequence[Any], plan: Plan, warn: Callable[[str], None]) -> Trainable:
    """The `Trainable` of a model and its optimizers. All ranks.

    `warn` is called with messages for the user, each once. Raises ModelError for a model with layers that would compute
    something else on several ranks.
    """
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_checks import check_torch_version, refuse_token_counts, require_features
        from hpctrain.parallel.adapters.torch_trainable import TorchTrainable
        from hpctrain.torch_support.patches import see_ends_of_passes

        check_torch_version(warn if plan.world.rank == 0 else lambda _: None)
        ranks = RankGroup(plan.world.rank, plan.world.size, plan.world.comm.gather_objects)
        degrees = {axis: group.size for axis, group in plan.axes.items()}
        ranks.each(lambda: require_features(degrees, shards_weights=plan.weight_sync.on_demand is not None))
        ranks.each(lambda: refuse_token_counts(model, plan))  # stages have different layers
        see_ends_of_passes()
        return TorchTrainable(model, optimizers, plan, warn)
    from hpctrain.parallel.adapters.nn_trainable import NnTrainable

    return NnTrainable(model, optimizers, plan)
