"""`RoundRest`: measures whether the code between `run.step` and the end of its round changes what a checkpoint holds.

A resumed loop begins with the next round, so such a change belongs in the checkpoint. Saves of other loops do not wait
for that code, which may be a long evaluation.
"""

from __future__ import annotations

import time
from contextlib import suppress

from hpctrain.arrays.global_generators import global_generators
from hpctrain.run.draws.seeding import state_checksum
from hpctrain.run.following.fingerprints import Fingerprints, has_state_dict
from hpctrain.run.position import LoopPosition
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.state_tree import encode
from hpctrain.run.saving.stateful import stateful
from hpctrain.run.saving.tracked_format import digest_of
from hpctrain.run.script_models import ScriptModels


class RoundRest:
    """All ranks call each method.

    Attributes:
        step: the last one that was watched.
    """

    def __init__(self, run: RunState, models: ScriptModels, position: LoopPosition) -> None:
        self._run = run
        self._models = models
        self._position = position
        self.step = -1
        self._at_step: object = None

    def watch(self) -> None:
        """`run.step` is about to return."""
        self.step, self._at_step = self._run.num_steps, self._state()

    def has_changed(self) -> bool:
        """The round of that step has ended."""
        self.step = -1
        return any(self._run.world.comm.gather_objects(self._state() != self._at_step))

    def _state(self) -> object:
        began = time.monotonic()
        state: list[object] = [self._models.num_updates, self._position.state_dict()["counts"]]
        state += [state_checksum(generator.get()) for generator in global_generators().values()]
        for name, thing in self._run.tracked.objects.items():
            with suppress(Exception):  # a dict may hold something else between two saves, and only a save may fail
                if has_state_dict(type(thing)):
                    state.append(Fingerprints({name: thing}).digests)
                else:  # a step changes all weights, but perhaps only one row of a table, which a sample would miss
                    state.append(digest_of(encode(stateful(name, thing).get(), name)))
        self._run.saver.add_cost(time.monotonic() - began)
        return state
