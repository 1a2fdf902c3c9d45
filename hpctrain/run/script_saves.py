"""`ScriptSaves`: writes the checkpoints of a script that are due, the best, or the last before a stop.

A checkpoint is written only where a run can resume: after a step, if a loader knows the place in the epoch, or between
two epochs. One that is due after the last batch waits for the end of the epoch, so that a resumed run does not begin
with an empty pass. One that the rest of its round has outdated is written again. `SavePlaces` knows the other reasons
to wait.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import nan

import numpy as np

from hpctrain.errors import ModelError
from hpctrain.run.following.loader_passes import LoaderPasses
from hpctrain.run.following.save_places import SAVE_PATIENCE, SKIPS_REST, STOP_PATIENCE, Place, SavePlaces
from hpctrain.run.position import LoopPosition
from hpctrain.run.reporters.reporter import EndedStep
from hpctrain.run.round_rest import RoundRest
from hpctrain.run.run_state import RunState
from hpctrain.run.script_models import ScriptModels
from hpctrain.run.step_end import StepEnd


class ScriptSaves:
    """All ranks call each method, except `note_results`. Those named `after_` return whether the script is to exit.

    Attributes:
        is_busy: whether the last step or epoch may have left work for `after_batch`.
    """

    def __init__(
        self,
        run: RunState,
        step_end: StepEnd,
        models: ScriptModels,
        position: LoopPosition,
        passes: LoaderPasses,
        places: SavePlaces,
    ) -> None:
        self._run = run
        self._step_end = step_end
        self._models = models
        self._position = position
        self._passes = passes
        self._places = places
        self.is_busy = True
        self._logged: tuple[float, int, bool] | None = None  # see `note_results`
        self._rest = RoundRest(run, models, position)
        self._first_step = run.num_steps + 1
        self._saved_step = -1  # the last that was saved before the end of its round
        self._stopped_step: int | None = None  # it is saved, and the exit waits for the end of its round

    def after_step(self, step: EndedStep, *, is_at_limit: bool, is_over: bool, is_last_of_loop: bool) -> bool:
        """Also shows the step. `is_last_of_loop`: whether `run.steps` has no more."""
        step_end, run = self._step_end, self._run
        is_watched = is_at_limit or run.best is not None or run.num_steps == self._first_step
        self.is_busy = is_watched or self._places.is_waiting or step_end.has_requests()
        if not self.is_busy:
            step_end.finish_step(step, must_save=False, may_save=False, is_last=is_over)
            return False
        self.keep_best("step")

        # The step limit and a stop request save at once, if the place allows it.
        must_save = False
        if self._can_resume and (is_at_limit or step_end.is_stopping):
            must_save = self._places.allow("step", 0.0 if is_at_limit else STOP_PATIENCE)
        step_end.finish_step(step, must_save=must_save, may_save=False, is_last=is_over)
        has_saved = step_end.is_saved
        if self._may_save and not (must_save or step_end.is_stopping):
            has_saved |= self._save_what_is_due("step", is_over=is_over)
        has_rest = self._watch_rest(has_saved=has_saved)
        if not (self._may_save and must_save) or is_over or is_last_of_loop:
            return False

        # Any call may be a second step with this batch, which needs a later checkpoint. Only running it shows that.
        may_go_on = self._stopped_step is None and self._places.flaw in ("", SKIPS_REST)
        if may_go_on and (has_rest or self._places.may_step_again()):
            self._stopped_step = self._run.num_steps
            return False
        return True

    def after_batch(self, *, is_over: bool) -> bool:
        """The script asks a loader or `run.steps` for the next one, and has made a step since it got the last."""
        if self._rest.step == self._run.num_steps and self._places.is_round_over():
            self._save_rest()
        self.keep_best("batch")
        if self._stopped_step == self._run.num_steps:
            return self._places.is_round_over()
        if self._places.is_waiting and self._may_save:
            return self._save_or_stop("batch", is_over=is_over)
        return False

    def after_epoch(self, *, is_last: bool) -> bool:
        """`is_last`: whether the loop over epochs ends here."""
        self.is_busy = True
        self.keep_best("epoch")
        if not is_last:
            return self._save_or_stop("epoch", is_over=False)
        self._places.allow("epoch", 0.0)
        self._step_end.save()
        return False

    def _watch_rest(self, *, has_saved: bool) -> bool:
        """Returns whether it does. The first round shows early whether saves should wait for the end of theirs."""
        if not (has_saved or self._run.num_steps == self._first_step) or not self._places.has_rest():
            return False
        if has_saved:
            self._saved_step = self._run.num_steps
        self._rest.watch()
        return True

    def _save_rest(self) -> None:
        step = self._run.num_steps
        has_changed = self._rest.has_changed()
        self._places.rest_changes_state |= has_changed
        # The fingerprints of a first step lack the untracked variables that only this code changes.
        is_first_stop = step == self._first_step == self._stopped_step
        if self._saved_step == step and (has_changed or is_first_stop or self._places.flaw == SKIPS_REST):
            self._places.allow("batch", 0.0)
            self._step_end.mark_changed()
            self._step_end.save()

    @property
    def _can_resume(self) -> bool:
        """Inside an epoch, only a loader knows how far the run has come."""
        return not self._position.is_inside or bool(self._passes.open_passes)

    @property
    def _may_save(self) -> bool:
        """After the last batch of an epoch, its end saves."""
        if not self._position.is_inside:
            return True
        return any(first.batch and not first.batch.is_last for first in self._passes.open_passes[:1])

    def _save_or_stop(self, place: Place, *, is_over: bool) -> bool:
        if not self._step_end.is_stopping:
            self._save_what_is_due(place, is_over=is_over)
        elif not is_over and self._places.allow(place, STOP_PATIENCE):
            self._step_end.save()
            return True
        return False

    def _save_what_is_due(self, place: Place, *, is_over: bool) -> bool:
        """Returns whether something was due, and the place has allowed it."""
        self._step_end.save_what_is_due(may_save=False)  # ranks agree on what is due
        if not (self._step_end.is_due() and self._places.allow(place, SAVE_PATIENCE)):
            return False
        # The script may go on for long after the last of its steps, which therefore gets a snapshot too.
        self._step_end.save_what_is_due(is_last=is_over)
        return True

    # The best checkpoint

    def note_results(self, values: Mapping[str, float], *, has_stepped: bool) -> None:
        """They were logged. Other ranks may not know, so a checkpoint has to wait for `keep_best`. Any rank."""
        best = self._run.best
        if best and best.metric.name in values:
            self._logged = values[best.metric.name], self._models.num_updates, has_stepped

    def keep_best(self, place: Place) -> None:
        """Save if rank 0 has logged the best value so far. Raises ModelError if the weights have changed since."""
        best = self._run.best
        if best is None or not (place == "epoch" or self._may_save):
            return
        value, num_updates, has_stepped = self._logged or (nan, 0, False)
        self._logged = None
        is_stale = num_updates != self._models.num_updates
        if is_stale and not has_stepped:
            value = nan  # an evaluation before training

        message = np.array([value, is_stale and has_stepped], np.float64)
        self._run.world.broadcast(message)
        value, is_refused = message.tolist()
        if is_refused:
            raise ModelError(
                f"checkpoint.keep_best: the optimizer has changed the weights since run.log() got {best.metric.name}: "
                "evaluate and log at the end of an epoch, or after optimizer.step() in a loop over run.loader() or "
                "run.steps()"
            )
        if best.is_better(value) and not self._step_end.is_saved:
            self._places.allow(place, 0.0)
        self._step_end.keep_if_best(value)
