"""`FinishedLoops`: keeps the state with which each loop of a script has ended, such as the weights of each fold.

A resumed script skips its finished loops, but runs the code after each of them again. With the weights of the
checkpoint, that code would score fold 1 with the model of fold 3, which has learned its validation samples.

Rank 0 holds the states in host memory. Checkpoints get a state only once a later loop has made a step, so those of a
script with one loop have none.

An object that a loop has not changed is left out, unless it is a model. It collects the results of all loops, such as
the finished folds or the best score, and an earlier state would let the script repeat its writes. For that reason, too,
either all loops are kept or none: a replay that breaks off would leave the file of an early round in place of a later.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import Any

import numpy as np

from hpctrain.base.user_objects import is_array
from hpctrain.checkpoint.tensor_file import num_bytes
from hpctrain.parallel.loop_state.state_dict import load_state_dict, state_dict
from hpctrain.parallel.memory import is_torch
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.optimizer_edits import is_scheduler
from hpctrain.run.saving.state_tree import Arrays, decode, encode
from hpctrain.run.saving.stateful import stateful
from hpctrain.run.saving.tracked_format import LOOP, digest_of
from hpctrain.run.saving.tracked_model import TrackedModel, tracked_model

MOST_BYTES = 2**30  # of all states, which each checkpoint holds
MOST_LOOPS = 64
_BYTES_OF_WEIGHT = 4
_GIVEN_UP = "given up"  # stands in place of all loops


class FinishedLoops:
    """A loop has a name such as "epochs 2". All ranks call each method, unless it says otherwise."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._tracked = run.tracked
        self._ranks = run.world.rank_group
        self._ended: dict[str, Any] = {}  # the states of the loops that have ended since the last step
        self._at_end: dict[str, Any] = {}  # the tracked objects at the end of the last of these loops
        self.beginning: tuple[str, dict[str, str]] = "", {}  # the last loop, with the digests at its start

    def begin(self, loop: str) -> None:
        """A loop begins, or goes on after its checkpoint, which has then restored `beginning`. Any rank."""
        if self.beginning[0] != loop and not (self._ranks.rank or self._has_given_up):
            self.beginning = loop, self._digests()

    def _digests(self) -> dict[str, str]:
        digests = {}
        for name, thing in self._others().items():
            if not hasattr(thing, "named_parameters"):
                with suppress(Exception):  # the next save reports what cannot be saved
                    digests[name] = digest_of(encode(stateful(name, thing).get(), name)).hex()
        return digests

    def keep(self, loop: str, *, may_gather: bool) -> None:
        """A loop has ended. Unless it `may_gather` the parts of a model, this does not communicate.

        It must not after `break`, which looks like an exception that has ended the loop on this rank alone.
        """
        self._ended[loop], self._at_end = None, self._others()
        models = self._tracked.saved_models()
        are_local = all(map(_is_whole_on_each_rank, models.values()))
        weights = {}
        if not are_local:
            if not may_gather:
                return
            num_weights = sum(one.state.num_weights() for model in models.values() for one in model.synchronizers)
            num_weights += sum(self._ranks.gather(sum(_num_frozen(model.module) for model in models.values())))
            if self._ranks.once(lambda: not self._has_room(num_weights * _BYTES_OF_WEIGHT)):
                return
            weights = {name: state_dict(model.module)["model"] for name, model in models.items()}

        # The next save reports what cannot be saved. An exception that has ended the loop must stay the one shown.
        with suppress(Exception):
            states = {name: stateful(name, thing).get() for name, thing in self._others().items()}
            if self._ranks.rank or not self._has_room(0):
                return
            for name, digest in self._digests().items():
                if self.beginning[1].get(name) == digest:
                    del states[name]
            for name, model in models.items():
                states[name] = _local_weights(model.module) if are_local else weights[name]
                states[name].pop("_metadata", None)  # as in `TrackedModel`
            arrays = encode(states, loop)
            if self._has_room(sum(map(num_bytes, arrays.values()))):
                self._ended[loop] = _on_host(arrays)

    def after_step(self, *, only_weights: bool) -> None:
        """Later checkpoints need the states of the loops that have ended.

        `only_weights`: a resumed script leaves out its own updates between the loops, so these must not be undone.
        An object that the script has replaced since, such as the best weights of a fold, belongs to its loop alone.
        """
        if not self._ended:
            return
        if only_weights:
            others = [(name, thing) for name, thing in self._others().items() if self._at_end.get(name) is thing]
            records = {name for name, thing in others if not (hasattr(thing, "named_parameters") or is_array(thing))}
            for states in filter(None, self._ended.values()):
                for name in records & states.keys():
                    del states[name]
        if self._ranks.rank:
            self._tracked.finished_loops = {}
        elif any(states is None for states in self._ended.values()):
            self._tracked.finished_loops = {_GIVEN_UP: {}}
        else:
            self._tracked.finished_loops = {**(self._tracked.finished_loops or {}), **self._ended}
        self._ended, self._at_end = {}, {}

    def load(self, loop: str) -> list[str] | None:
        """Give the tracked objects their states at the end of a loop. Returns their names; None if it is not kept."""
        states = self._ranks.once(lambda: deepcopy((self._tracked.finished_loops or {}).get(loop)))
        if states is None:
            return None
        models, others = self._tracked.saved_models(), self._others()
        for name in sorted(states.keys() & models.keys()):
            load_state_dict(models[name].module, None, {"model": states[name]})
        for name in sorted(states.keys() & others.keys()):
            self._tracked.set_earlier_state(name, states[name])
        return [*states]

    @contextmanager
    def keeping_weights(self, objects: Mapping[str, Any]) -> Iterator[list[str]]:
        """Context that loads these objects, after which the models have their weights from before. Yields their names.

        That holds for the models that `keep` would always keep.
        """
        models = {name: model for name, thing in objects.items() if (model := tracked_model(thing))}
        modules = {id(model.module): model for model in models.values()}.values()  # an optimizer has its model too
        size = sum(one.state.num_weights() for model in modules for one in model.synchronizers) * _BYTES_OF_WEIGHT
        are_local = bool(models) and all(map(_is_whole_on_each_rank, modules))
        if not are_local or self._ranks.once(lambda: self._has_given_up or size > MOST_BYTES):
            yield []
            return
        copies = [(model.module, _on_host(encode(_local_weights(model.module), "model"))) for model in modules]
        yield [*models]
        for module, weights in copies:
            load_state_dict(module, None, {"model": weights})

    def _others(self) -> dict[str, Any]:
        """Optimizers and schedulers are large or of no use, once their loop has ended."""
        tracked = self._tracked
        return {
            name: thing
            for name, thing in tracked.objects.items()
            if not (name == LOOP or name in tracked.model_names or tracked.optimizers_of(name) or is_scheduler(thing))
        }

    @property
    def _has_given_up(self) -> bool:
        return _GIVEN_UP in (self._tracked.finished_loops or {})

    def _has_room(self, more_bytes: int) -> bool:
        kept = {**(self._tracked.finished_loops or {}), **self._ended}
        if len(kept) > MOST_LOOPS or self._has_given_up:
            return False
        return sum(map(num_bytes, encode(kept, "finished loops").values())) + more_bytes <= MOST_BYTES


def _on_host(arrays: Arrays) -> Any:
    """A copy of the state that was encoded."""
    return decode(lambda name: np.array(arrays[name][...], order="C"), on_host=True)


def _is_whole_on_each_rank(model: TrackedModel) -> bool:
    plans = [synchronizer.plan for synchronizer in model.synchronizers]
    return all(plan.is_plain and not plan.weight_sync.passes_are_collective for plan in plans)


def _num_frozen(module: Any) -> int:
    if not is_torch(module):
        return 0
    return sum(weight.numel() for weight in module.parameters() if not weight.requires_grad)


def _local_weights(module: Any) -> Any:
    if is_torch(module):
        return module.state_dict()
    return {name: parameter.value for name, parameter in module.named_parameters()} | dict(module.named_buffers())
