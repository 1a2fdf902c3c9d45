"""`TaskCheck`: the `ResumeCheck` of a job with a user's task or model.

The next step is not compared, because settings may change between starts, and some strategies are not repeatable.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.base.own_modules import file_of, is_of_script
from hpctrain.base.user_objects import is_array, is_generator
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checks.resume.origins import Origins
from hpctrain.checks.resume.resume_check import LoopVariables, ResumeCheck, harmless
from hpctrain.checks.resume.source_names import SourceNames
from hpctrain.run.following.fingerprints import Fingerprints, weights_in
from hpctrain.run.run_state import RunState

if TYPE_CHECKING:
    from hpctrain.train.engines.engine import Engine
    from hpctrain.train.task import Callback, Task

_KEEP_STATE = "Keep what changes in a buffer of the model, or in the state_dict() of the task or of a callback"
_SET_UP = {"", "__init__", "model", "datasets", "callbacks", "on_start", "load_state_dict"}


class TaskCheck(ResumeCheck):
    """Rank 0 compares, and in a pipeline also the last rank, which computes the loss."""

    switch_advice = "What a callback switches at some step, its on_start() must switch too if run.num_steps is past it"

    def __init__(self, run: RunState, *, has_stages: bool) -> None:
        self._has_stages = has_stages
        super().__init__(run, _KEEP_STATE, ranks=(0, run.world.size - 1) if has_stages else (0,))

    def _note_not_compared(self, step: int) -> None:
        """Older checkpoints of tasks have other entries, which `start` compares."""

    @harmless
    def start(self, engine: Engine, callbacks: Sequence[Callback], samples: Any, base: type[Task]) -> None:
        """Call it after `on_start`, in which a callback may restore values. `base`: the class of all tasks."""
        roots = {"model": engine.module}
        for thing in callbacks if engine.task is None else (engine.task, *callbacks):
            name = type(thing).__name__
            roots[f"{name}_{len(roots)}" if name in roots else name] = thing
        if hasattr(samples, "reader") and "stream" not in self.run.tracked.objects:
            roots["dataset"] = getattr(samples.reader, "dataset", None)
        kinds = {kind for thing in roots.values() for kind in type(thing).__mro__}
        optimizers = engine.optimizer
        if engine.task is None:  # a model of `hpctrain.nn`, whose own code is in its layers
            kinds |= {type(layer) for layer in engine.module.modules()}
            optimizers = [optimizers]
        other_tasks = _names_of_subclasses(base) - {kind.__name__ for kind in kinds}  # they may use the same names
        self._names = cache(partial(SourceNames, unused_classes=other_tasks))
        self._origins = cache(partial(Origins, unused_classes=other_tasks))
        self._own_modules = sorted(filter(is_of_script, {kind.__module__ for kind in kinds}))
        self.begin(partial(self._variables_of, roots, optimizers))
        self.saved = self.saved or self._saved_by_0_4(roots)
        self.arrive(is_same_place=False)  # load_state_dict() may give a number another type, and on_start() count on

    def _variables_of(self, roots: Mapping[str, Any], optimizers: Sequence[Any]) -> LoopVariables:
        values = dict(roots)
        for module in self._own_modules:
            values |= {f"{module}:{key}": value for key, value in vars(sys.modules[module]).items() if key[:2] != "__"}
        restored = {id(thing) for thing in (*optimizers, *weights_in(roots["model"])) if thing is not None}
        return LoopVariables(values, self._own_modules, (), restored, self._left_out)

    @property
    def _has_own_order(self) -> bool:
        """Whether there is a sampler or a stream. Its attributes and generators get their state only with its pass."""
        return bool({"sampler", "stream"} & self.run.tracked.objects.keys())

    def _left_out(self, kind: type) -> Sequence[str] | None:
        return None if self._has_own_order and hasattr(kind, "__iter__") else ()

    def _begins_anew(self, path: str, value: Any) -> bool:
        """That holds also for a generator that is seeded during the training."""
        if not is_generator(value):
            return super()._begins_anew(path, value)
        name = path.rpartition(":")[2].rpartition(" ")[2]
        sources = (self._names(file_of(module)) for module in self._own_modules)
        return self._has_own_order or any(source.setters[name] - _SET_UP for source in sources)

    def _saved_by_0_4(self, roots: Mapping[str, Any]) -> dict[str, Any]:
        """It has stored digests of numbers and generators, with whole numbers as `int`."""
        state: Mapping[str, Any] = self.run.checkpoint.state if self.run.checkpoint else {}
        variables = {}
        for name, digest in state.get(self._key.replace("fingerprints", "changed_attributes"), {}).items():
            owner, attribute = name.split(".")
            value: Any = getattr(roots.get(owner), attribute, None)
            if isinstance(value, np.number) or (is_array(value) and value.ndim == 0):
                value = value.item()
            if isinstance(value, float) and value.is_integer():
                value = int(value)
            if Fingerprints({name: value}).digests.get(name) != digest:
                variables[f"{owner} .{attribute}"] = digest, self._first.get(f"{owner} .{attribute}")
        return {"variables": variables, "setting": self._setting()} if variables else {}

    def state(self) -> CheckpointState:
        """See `Service`."""
        if not self.saved:  # else there was no step, and the record of the checkpoint holds
            self._switches.look()  # callbacks follow the end of a step
            self.record(has_next_step=False)
        state = super().state() if self.is_on else {}
        if self._has_stages:
            state |= self.run.world.comm.gather_objects(state)[-1]
        return state

    def end(self) -> None:
        """A start without a step has changed no weight."""
        self.saved = {}
        super().end()


def _names_of_subclasses(kind: type) -> set[str]:
    return {kind.__name__}.union(*map(_names_of_subclasses, kind.__subclasses__()))
