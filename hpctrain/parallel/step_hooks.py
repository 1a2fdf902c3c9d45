"""Hooks around each step of an optimizer, and a record of the phases in which a step waits for other ranks.

The record goes into the flight recorder, from which the stall watch reports ranks that wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import wraps
from types import MethodType
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast

from hpctrain.comm.flight_recorder import Call
from hpctrain.errors import CommunicationError, ModelError
from hpctrain.parallel.memory import is_standard
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import Bucket
from hpctrain.torch_support import patches

P = ParamSpec("P")
T = TypeVar("T")
Closure = Callable[..., Any]


class StepHooks:
    """Calls a function before and after each step of an optimizer, until `remove`; the second also if the step raises.

    An optimizer does not call its own hooks for a step that raises an exception, for example out of memory. Its
    parameters would then remain replaced, and other ranks would wait at the end of the step.

    Hooks of the user run outside these two: what they change is used in the step, and they see the new weights.

    If the step of a subclass calls that of its base class, torch runs all hooks for both. Here only the first counts.
    The same holds for the optimizers inside a wrapper, whose steps count as those of the wrapper.
    """

    def __init__(
        self,
        optimizer: Any,
        before: Callable[[], None],
        inside: Callable[[], None] | None,
        after: Callable[[bool], None],
        around: Callable[[], AbstractContextManager[object]] | None,
        for_all_ranks: Callable[[Closure], Closure],
        wrapped: Sequence[Any],
    ) -> None:
        """`after` is called with whether the step has raised an exception. Both and the step run in `around()`.

        `inside` follows `before`, and counts as a part of the step. It and `around` are None if they have no work.
        `for_all_ranks` returns a closure that the optimizer may call in its step, or raises ModelError.
        """
        self._for_all_ranks = for_all_ranks
        self._around, self._entered = around, ExitStack()
        self._optimizer = optimizer
        self._before = before
        self._inside = inside
        self._after = after
        self._depth = 0  # of nested steps
        begin = optimizer.register_step_pre_hook(self._begin)
        end = optimizer.register_step_post_hook(self._end)
        end.hooks_dict_ref().move_to_end(end.id, last=False)
        self._hooks = [begin, end]
        for inner in wrapped:
            self._hooks += [inner.register_step_pre_hook(self._begin), inner.register_step_post_hook(self._end)]
        step, is_surrounded = optimizer.step, around is not None
        self._own = vars(optimizer).get("step")  # a scheduler of torch may have set one

        @wraps(getattr(step, "__func__", step))
        def step_to_its_end(_: Any, *args: Any, **kwargs: Any) -> Any:
            if self._hooks:  # a scheduler's wrapper still calls this after `remove`
                begin.hooks_dict_ref().move_to_end(begin.id)
            try:
                if (args or kwargs) and self._hooks and not self._depth and _has_closure(args, kwargs):
                    return self._step_with_closure(step, *args, **kwargs)
                return step(*args, **kwargs)
            except CommunicationError:
                raise  # other ranks may have ended
            except Exception:
                if self._depth:
                    self._depth = 0
                    self._after(True)
                raise
            finally:
                if is_surrounded:
                    self._entered.close()

        if hasattr(optimizer, "param_groups"):  # of torch, whose compiler cannot follow how hooks exchange its tensors
            from hpctrain.torch_support.torch_autograd import eager

            step_to_its_end = eager(step_to_its_end)
        self._step = optimizer.step = MethodType(step_to_its_end, optimizer)

    def is_in_step(self) -> bool:
        """Whether the optimizer is making a step."""
        return self._depth > 0

    def has_user_code(self, *, also_after: bool) -> bool:
        """Whether a hook or a wrapper of the user runs before a step."""
        begin, end, *_ = self._hooks
        before_all, after_all = patches.global_step_hooks()
        functions = [*begin.hooks_dict_ref().values(), *before_all.values()]
        if also_after:
            functions += [*end.hooks_dict_ref().values(), *after_all.values()]
        for wrapper in (self._own, self._optimizer.step):
            if wrapper not in (None, self._step) and not hasattr(wrapper, "_wrapped_by_lr_sched"):
                return True
        return not all(str(getattr(function, "__module__", "")).startswith("hpctrain.") for function in functions)

    def _step_with_closure(self, step: Callable[..., Any], closure: Closure, *args: Any, **kwargs: Any) -> Any:
        import torch

        if is_standard(self._optimizer):  # it would call the closure once, before anything else
            with torch.enable_grad():
                loss = closure()
            step()
            return loss
        common_closure = self._for_all_ranks(closure)

        def evaluate(*args: Any, **kwargs: Any) -> Any:
            loss = common_closure(*args, **kwargs)
            self._before()  # the optimizer may update weights after each call
            return loss

        self._depth += 1
        result = step(evaluate, *args, **kwargs)
        self._end()
        return result

    def _begin(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if not self._depth:
            if (args[1:] or kwargs) and _has_closure(args[1:], kwargs):
                raise ModelError(
                    f"{type(optimizer).__qualname__}.step() got a closure that ranks cannot evaluate together: pass "
                    "it to step() of the optimizer that distribute() got"
                )
            if self._around:
                self._entered.enter_context(self._around())
            self._before()
        self._depth += 1
        if self._depth == 1 and self._inside:
            self._inside()

    def _end(self, *_: Any) -> None:
        self._depth -= 1
        if not self._depth:
            self._after(False)
            if self._around:
                self._entered.close()

    def remove(self) -> None:
        """Remove the hooks; wrappers that others have added to the step since then remain."""
        while self._hooks:
            self._hooks.pop().remove()
        self._before, self._after = lambda: None, lambda _: None  # they hold the buckets
        self._inside = self._around = None
        self._for_all_ranks = lambda closure: closure
        if vars(self._optimizer).get("step") is self._step:
            del self._optimizer.step
            if self._own:
                self._optimizer.step = self._own


def _has_closure(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    return any(map(callable, args)) or kwargs.get("closure") is not None


class StepCounter(Protocol):
    """An object that makes steps."""

    @property
    def plan(self) -> Plan:
        """The plan whose ranks take part."""

    @property
    def num_steps(self) -> int:
        """Number of completed steps."""

    @property
    def phases(self) -> dict[str, Callable[[int], Call]] | None:
        """What records each phase, by its name, if all steps have one call site; None: look it up each time."""


S = TypeVar("S", bound=StepCounter)


def record_phase(name: str) -> Callable[[Callable[Concatenate[S, P], T]], Callable[Concatenate[S, P], T]]:
    """Decorator: record each call of a method as the phase `name` of a step."""

    def decorate(method: Callable[Concatenate[S, P], T]) -> Callable[Concatenate[S, P], T]:
        @wraps(method)
        def recorded(self: S, *args: P.args, **kwargs: P.kwargs) -> T:
            plan, phases = self.plan, self.phases
            if phases is None:
                begin = plan.world.calls.training(name)
            elif name in phases:
                begin = phases[name]
            else:
                begin = phases[name] = plan.world.calls.training(name)
            call = begin(self.num_steps + 1 if plan.execution_mode.together else 0)
            index = call.index
            try:
                return method(self, *args, **kwargs)
            finally:
                call.finish(index)

        return cast(Callable[Concatenate[S, P], T], recorded)

    return decorate


class JoinHooks(Protocol):
    """Additional work in a step if some ranks may have no batch. Otherwise an empty batch counts with a gradient of 0.

    Attributes:
        has_batch: whether this rank contributes its gradients, and the options of its optimizer.
    """

    has_batch: bool

    def before_send(self) -> None:
        """Called if a bucket may be sent before `begin_average`."""

    def begin_average(self) -> None:
        """Called before gradients are averaged over all ranks. All ranks."""

    def correct(self, means: Iterable[Any]) -> None:
        """Convert means over all workers to means over the workers that have a batch, in place."""

    def begin_step(self, optimizer: Any, read: Sequence[Bucket]) -> None:
        """Called before a step of the optimizer; `read`: whose gradients may have been changed. All ranks."""
