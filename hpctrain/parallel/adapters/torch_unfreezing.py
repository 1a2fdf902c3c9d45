"""Gradual unfreezing: a parameter that was frozen in `distribute` gets a place in new buckets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, is_transformed

if TYPE_CHECKING:
    from hpctrain.parallel.plan import Plan
    from hpctrain.parallel.synchronizer import Synchronizer


def watch_unfreezing(model: torch.nn.Module, synchronizer: Synchronizer, again: Callable[[], None]) -> None:
    """`again` closes the model, and distributes it as before."""
    frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    if frozen and can_distribute_again(synchronizer.plan):
        synchronizer.unfreezing = Unfreezing(model, synchronizer, frozen, again)


def can_distribute_again(plan: Plan) -> bool:
    """Replicas and shards with one common model can."""
    has_own_state = plan.weight_sync.has_replicas or plan.weight_sync.has_optimizer_state
    return plan.num_replicas == plan.world.size and plan.execution_mode.together and not has_own_state


@contextmanager
def unwatched(model: torch.nn.Module) -> Iterator[None]:
    """Context in which a file of the whole model has no trace of `Unfreezing`, which `torch.load` would refuse."""
    attributes = vars(model)
    watchers = {
        name: value for name, value in attributes.items() if isinstance(value, Unfreezing) and not value._replaced
    }
    for name in watchers:
        del attributes[name]
    try:
        yield
    finally:
        attributes.update(watchers)


class Unfreezing:
    """Looks at the frozen parameters before each call of the model, until `remove`.

    It takes the place of a method. A hook would be copied, pickled and scripted with the model.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        synchronizer: Synchronizer,
        frozen: list[torch.nn.Parameter],
        again: Callable[[], None],
    ) -> None:
        self._model, self._synchronizer, self._frozen, self._again = model, synchronizer, frozen, again
        self._method = "_call_impl" if model._compiled_call_impl is None else "_compiled_call_impl"
        self._replaced, self._inner = vars(model).get(self._method), getattr(model, self._method)
        vars(model)[self._method] = self

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the model gets torch's method."""
        return partial, (type(self._model)._call_impl, self._model)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model."""
        if self._is_unfrozen() and self.catch_up():
            return torch.nn.Module.__call__(self._model, *args, **kwargs)
        return self._inner(*args, **kwargs)

    def _is_unfrozen(self) -> bool:
        """torch.compile traces this, so graphs have no break while the parameters are frozen."""
        return torch.is_grad_enabled() and any(parameter.requires_grad for parameter in self._frozen)

    @eager
    def catch_up(self) -> bool:
        """If an optimizer would train such a parameter, distribute the model again, and return True. Then all ranks."""
        if not self._is_unfrozen():
            return False
        synchronizer = self._synchronizer
        is_in_pass = is_transformed() or internals.graph_task_id() != -1
        if is_in_pass or synchronizer.state.gathering or synchronizer.join_hooks:
            return False
        trained = {
            p for optimizer in synchronizer.optimizers for group in optimizer.param_groups for p in group["params"]
        }
        if not any(parameter.requires_grad and parameter in trained for parameter in self._frozen):
            return False
        with torch.no_grad():
            gradients = {p: p.grad.clone() for p in self._model.parameters() if p.grad is not None}
        self._again()
        for parameter, gradient in gradients.items():
            parameter.grad = gradient.to(parameter.dtype)
        return True

    def remove(self) -> None:
        """`Module.compile()` may still call this object, which then does nothing else."""
        self._frozen, attributes = [], vars(self._model)
        del self._synchronizer
        if attributes.get(self._method) is self:
            del attributes[self._method]
            attributes.update({self._method: self._replaced} if self._replaced else {})
