"""Closures, and optimizers that wrap others: both need ranks that each make the whole step of one process."""

from __future__ import annotations

from collections.abc import Sequence
from inspect import Parameter
from numbers import Real
from typing import Any

import numpy as np

from hpctrain.base.signatures import signature_of
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import ModelError

_REPLICAS = "strategy=all_reduce in full precision, without shard, pipeline, tensor or domain"


def wrapped_optimizers(optimizer: Any, given: Sequence[Any]) -> list[Any]:
    """Return the optimizers inside this one that update its parameters, except for those `given` to `distribute`."""
    if not hasattr(optimizer, "param_groups"):
        return []
    from hpctrain.parallel.adapters.torch_parameters import options_of
    from hpctrain.parallel.optimizers.torch_custom_optimizer import with_inner

    others = [inner for inner in with_inner([optimizer]) if inner not in given]
    return [inner for inner in others if options_of(inner).keys() & options_of(optimizer).keys()]


def with_wrapped(optimizers: Sequence[Any]) -> list[Any]:
    """Return these optimizers, and then their `wrapped_optimizers`."""
    return [*optimizers, *(inner for optimizer in optimizers for inner in wrapped_optimizers(optimizer, optimizers))]


def refuse_wrappers(optimizers: Sequence[Any]) -> None:
    """Raise ModelError if one of them wraps another."""
    for optimizer in optimizers:
        for inner in wrapped_optimizers(optimizer, optimizers):
            raise ModelError(
                f"the optimizer {type(optimizer).__qualname__} wraps {type(inner).__qualname__}, which needs "
                f"{_REPLICAS}: use these settings, or pass the inner optimizer in its place"
            )


def refuse_required_closures(optimizers: Sequence[Any]) -> None:
    """Raise ModelError if one of them cannot make a step without a closure."""
    for optimizer in optimizers:
        step = type(optimizer).step  # a scheduler replaces that of the instance
        _, *arguments = signature_of(step).parameters.values()
        if any(x.default is Parameter.empty and x.kind is Parameter.POSITIONAL_OR_KEYWORD for x in arguments):
            raise closure_error(optimizer)


def closure_error(optimizer: Any) -> ModelError:
    """The error for a closure where the optimizer cannot call it."""
    return ModelError(
        f"{type(optimizer).__qualname__}.step(closure) needs a loop of your own with {_REPLICAS}, and without "
        "read_gradients=False, uneven() or privacy: use these settings, or call backward() and then step() of an "
        "optimizer that needs no closure"
    )


def mean_loss(world: Group, loss: Any) -> Any:
    """Return the loss that belongs to the mean gradient, so that a line search decides alike on all ranks."""
    if isinstance(loss, Real):
        return float(world.all_reduce(np.array([float(loss)]), Op.MEAN, STABLE)[0])
    if hasattr(loss, "detach") and loss.numel() == 1:
        mean = loss.clone()  # with its graph, for optimizers that call backward() themselves
        mean.data.fill_(mean_loss(world, loss.item()))
        return mean
    return loss
