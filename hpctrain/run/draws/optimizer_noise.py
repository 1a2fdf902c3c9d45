"""`OptimizerNoise`: lets replicas draw alike inside `optimizer.step()`, or noisy updates would differ."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

from hpctrain.arrays.global_generators import global_generators, seed_generator
from hpctrain.parallel.memory import is_standard
from hpctrain.run.draws.seeding import OF_TORCH, derived_seed
from hpctrain.run.run_state import RunState


class OptimizerNoise:
    """The optimizers of torch draw nothing, and get no hooks."""

    def __init__(self, run: RunState, branched: Collection[str]) -> None:
        """`branched` always has the names of the generators that differ by replica."""
        self._run = run
        self._branched = branched
        self._hooked: WeakSet[Any] = WeakSet()
        self._hooks = ExitStack()
        self._states: dict[str, Any] = {}
        self._step = self._num_calls = self._depth = 0

    def hook_tracked(self) -> None:
        for model in self._run.tracked.models:
            for synchronizer in model.synchronizers:
                plan = synchronizer.plan
                if plan.num_replicas == plan.world.size > 1 and not plan.weight_sync.has_replicas:
                    self._hook(synchronizer.optimizers)

    def _hook(self, optimizers: Collection[Any]) -> None:
        for optimizer in optimizers:
            if hasattr(optimizer, "param_groups") and not is_standard(optimizer) and optimizer not in self._hooked:
                self._hooked.add(optimizer)
                self._hooks.enter_context(optimizer.register_step_pre_hook(self._before))
                self._hooks.enter_context(optimizer.register_step_post_hook(self._after))

    def close(self) -> None:
        self._hooks.close()

    def _before(self, _: Any, arguments: tuple[Any, ...], options: Mapping[str, Any]) -> None:
        if self._step != self._run.num_steps:
            self._step, self._num_calls, self._depth = self._run.num_steps, 0, 0
        self._depth += 1  # torch calls the hooks again for the step of a base class
        has_closure = any(map(callable, (*arguments[1:], *options.values())))  # whose dropout must differ
        if self._depth > 1 or has_closure:
            return
        self._num_calls += 1
        generators = global_generators()
        self._states = {name: generators[name].get() for name in OF_TORCH if name in self._branched}
        for name in self._states:
            seed_generator(name, derived_seed(self._run.seed, "optimizer", self._step, self._num_calls))

    def _after(self, *_: object) -> None:
        self._depth -= 1
        while self._states and not self._depth:
            name, state = self._states.popitem()
            global_generators()[name].set(state)
