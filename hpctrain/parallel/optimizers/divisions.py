"""Which divisions of a model its optimizers allow. Only those that are not known by their class get a trial."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from hpctrain.base.notes import warning
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError, SettingsError
from hpctrain.parallel.memory import is_standard, is_torch
from hpctrain.parallel.trainable import one_or_more

if TYPE_CHECKING:
    from hpctrain.parallel.optimizers.torch_trial import TrialFailure


def _failures(
    model: Any, optimizers: Any, division: str, *, shards_gradients: bool = False
) -> Iterator[tuple[str, TrialFailure]]:
    for optimizer in one_or_more(optimizers):
        if is_torch(model) and not is_standard(optimizer):
            from hpctrain.parallel.optimizers.torch_trial import try_division

            if failure := try_division(optimizer, division, shards_gradients=shards_gradients):
                yield type(optimizer).__qualname__, failure


def why_not_divided(model: Any, optimizers: Any, division: str, *, shards_gradients: bool = False) -> str:
    """The reason why ranks cannot update parts of parameters; empty if they can. `division`: shard or tensor."""
    for name, failure in _failures(model, optimizers, division, shards_gradients=shards_gradients):
        return f"the optimizer {name} may not update every element independently ({failure.reason})"
    return ""


def check_shards(model: Any, optimizers: Any, shard: str) -> None:
    """Raise SettingsError for an optimizer that cannot update flat pieces of parameters."""
    if obstacle := why_not_divided(model, optimizers, "shard", shards_gradients=shard in ("gradients", "parameters")):
        raise SettingsError(
            f"parallel.shard={shard}: {obstacle}: use shard=none, or an optimizer such as AdamW or Lion. To treat "
            "some parameters differently, put them into a group of their own"
        )


def warn_of_model_use(model: Any, optimizers: Any, warn: Callable[[str], None]) -> None:
    """For mixed precision: warn of a `step` that seems to work on the model's weights, and not on their float32 copy.

    A trial could tell for sure, but its steps would move what the optimizer keeps in globals, such as a counter.
    """
    for optimizer in one_or_more(optimizers):
        if not is_torch(model) or is_standard(optimizer):
            continue
        from hpctrain.parallel.optimizers.torch_outside_parameters import names_parameters_of

        if names_parameters_of(model, optimizer):
            warn(
                warning(
                    "optimizer-not-checked",
                    f"the optimizer {type(optimizer).__qualname__} seems to take parameters from the model, but in "
                    "mixed precision it updates a float32 copy of them. If its step() changes the model's gradients or "
                    "weights, that change is lost: take the parameters from self.param_groups. To clip, set clip_norm",
                )
            )


def check_central(model: Any, optimizers: Any) -> None:
    """Raise ModelError for an optimizer that cannot follow the steps of rank 0 without any parameter."""
    for name, failure in _failures(model, optimizers, "central"):
        if failure.is_certain:
            raise ModelError(
                f"strategy=central: only rank 0 updates weights, but the optimizer {name} needs them on every rank "
                f"({failure.reason}): use strategy=all_reduce"
            )


def check_stages(model: Any, optimizers: Any, world: Group, warn: Callable[[str], None]) -> None:
    """Raise SettingsError for an optimizer that couples parameters; warn if the trial cannot tell. All ranks."""
    num_calls = world.calls.number
    for name, failure in _failures(model, optimizers, "pipeline"):
        communicates = num_calls != world.calls.number  # it may add up over the stages itself
        if failure.is_certain and not communicates:
            raise SettingsError(
                f"each stage of a pipeline updates its own parameters, but the optimizer {name} needs all of them "
                f"({failure.reason}): use pipeline=1, or another optimizer. If it clips by the norm of all "
                "gradients, turn that off, and set clip_norm instead"
            )
        if not communicates and world.rank == 0:
            warn(
                warning(
                    "optimizer-not-checked",
                    f"each stage of a pipeline updates its own parameters, which is wrong if the optimizer {name} uses "
                    f"a sum over all of them. That could not be checked: {failure.reason}",
                )
            )
