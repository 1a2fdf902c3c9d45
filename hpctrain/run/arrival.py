"""`LoopArrival`: loads the tracked objects again when a resumed script comes to the place of its checkpoint.

On its way there the script repeats its set-up, and the code between the loops that it skips. The checkpoint already has
their effects. After each loop that it skips, it gets the state with which that loop had ended.

The place is an epoch, or the code between two loops over epochs, and within that a landmark: the last call of
`run.track` or `run.steps` before the save, or the loop over a loader that made the step.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.errors import SettingsError
from hpctrain.run.following.loader_passes import LoaderPasses
from hpctrain.run.following.loop_values import loop_values
from hpctrain.run.following.passes import SavedPass
from hpctrain.run.position import LoopPosition
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.finished_loops import FinishedLoops
from hpctrain.run.saving.optimizer_edits import OptimizerEdits
from hpctrain.run.saving.set_up_changes import SetUpChanges
from hpctrain.run.saving.set_up_edits import SetUpEdits
from hpctrain.run.start.decision import StartKind
from hpctrain.run_dir.code_record import checksum_of_program

_BEGINNING = ("epochs", 0)
_LOST_FOLD = (
    "the script skips a fold that it had finished, but checkpoints could not keep the weights of that fold, so the "
    "code after its loop gets those of a later fold. Record results and write files only under `if not "
    "run.is_catching_up`, keep the results in a tracked list, and start the script again"
)
LOOP_OVER_ALL = "Let the script loop over all folds or rounds, in the same order: Run skips the finished ones itself"


class LoopArrival:
    """All ranks call each method."""

    def __init__(
        self,
        run: RunState,
        position: LoopPosition,
        passes: LoaderPasses,
        note: Callable[[str], None],
        load_sources: Callable[[], None],
    ) -> None:
        self._tracked = run.tracked
        self._ranks = run.world.rank_group
        self._position = position
        self._passes = passes
        self._note = note
        self._load_sources = load_sources
        # Ranks may have different arguments, such as --local-rank, but must agree on what they load again.
        self._edits = SetUpEdits(run.tracked, note, self._ranks.once(checksum_of_program))
        self._optimizers = OptimizerEdits(run, self._edits.is_set_anew)
        self._changes = SetUpChanges(run.tracked, note)
        self._run = run
        self._finished = FinishedLoops(run)
        self._last_loop = ""  # that this start has trained to its end
        self.has_set_up = True  # since the last step: else `end_step` has no work
        self._folds: list[str] = []  # loops whose model the script has replaced
        self._has_skipped_lost_fold = False
        self._is_rewound = False  # whether tracked objects have the state of a finished loop
        self.is_asked = False  # whether the script reads `run.is_catching_up`, and so knows of the later weights
        self._calls: Counter[str] = Counter()
        self._landmark = _BEGINNING
        self._target: tuple[str, int] | None = None
        self._has_skipped = self._has_begun_loop = False
        self._is_fold = False  # whether the last loop lies in a loop of the script
        self._end_of_steps = 0  # of the last loop over `run.steps`
        self._was_in_fold = False  # see `_is_in_fold`; of the checkpoint
        self._has_resumed_pass = False
        self._values_around_run = loop_values()
        self._first_phases: dict[str, int] = {}  # of all `loop_values` so far
        self._round: dict[str, int] = {}  # those around the last loop over epochs; at first, that of the checkpoint

    def state_dict(self) -> dict[str, Any]:
        is_in_pass = any(saved.loads == "all" for saved in self._passes.saved())
        landmark = ("pass", self._calls["track"]) if is_in_pass else self._landmark
        state: dict[str, Any] = {"landmark": self._target or landmark, "edits": self._edits.state_dict()}
        state["optimizers"] = self._optimizers.recorded
        if self._round:
            state["round"] = self._round
        if self._was_in_fold if self.is_pending else self._is_in_fold:
            state["is_in_fold"] = True
        if self._folds and not self.is_asked:
            state["folds"] = self._folds
        if self._finished.beginning[1]:
            state["beginning"] = self._finished.beginning
        return state

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """The earliest checkpoints of scripts have no `state`."""
        if state:
            self._target = state["landmark"]
            self._edits.load_state_dict(state["edits"])
            self._optimizers.recorded = state.get("optimizers", {})
            self._round = state.get("round", {})
            self._folds, self._was_in_fold = state.get("folds", []), state.get("is_in_fold", False)
            self._finished.beginning = state.get("beginning", ("", {}))
            self._first_phases = dict(self._round)
        elif self._position.loops_ahead is not None:
            self._target = _BEGINNING
        else:
            self._target = ("unknown", 0)

    @property
    def is_pending(self) -> bool:
        """Whether the place of the checkpoint is still ahead."""
        return self._target is not None

    @property
    def is_catching_up(self) -> bool:
        """See `Run.is_catching_up`."""
        return self.is_pending and self._has_skipped

    @property
    def has_new_values(self) -> bool:
        """Whether the script has set an option of a tracked object to another value than the checkpoint's."""
        return self._edits.has_new_values

    @property
    def is_same_program(self) -> bool:
        """Whether the script and its arguments are those that wrote the checkpoint."""
        return self._edits.is_same_program

    def track(self, objects: Mapping[str, Any]) -> None:
        """See `Run.track`."""
        self.has_set_up = True
        is_landmark = not (self._position.steps_loop or self._passes.is_in_pass())
        if is_landmark:
            self._count("track")
        self._end_set_up()
        is_there = is_landmark and self._is_at_target()
        # The objects of an earlier phase may have other shapes than those in the checkpoint.
        may_differ = self._target is not None and (self._target[1] > 1 or (self._position.loops_ahead or 0) > 1)
        known = [name for name in objects if self.is_pending and self._tracked.objects.get(name) is objects[name]]
        may_differ = may_differ and not is_there
        if self._last_loop and self._replaces_model(objects):
            self._folds = sorted({*self._folds, self._last_loop})
        self._optimizers.before_load(objects, is_resumed=self.is_pending)
        with (
            self._finished.keeping_weights(objects if self._is_before_loops and not is_there else {}) as rewound,
            self._changes.loading(known) as unchanged,
        ):
            self._tracked.add(objects, loads_known=self.is_pending, may_differ=may_differ, unchanged=unchanged)
        self._optimizers.after_load()
        if self.is_pending:
            self._edits.note_loaded(objects)
        if self.is_pending and not is_there:
            self._changes.watch(objects)
        self._changes.forget(rewound)
        self._is_rewound |= bool(rewound)
        if self._target and self._target[0] == "unknown":  # otherwise the set-up draws what it drew at first
            self._tracked.restore_generators()
        if is_there:
            self._load(left_out=objects)
            self._target = None
        self.begin_set_up()

    @property
    def _is_in_fold(self) -> bool:
        """Whether the script is in one of several loops, which a resume must enter again."""
        position = self._position
        has_work = position.is_inside or (bool(position.steps_loop) and self._run.num_steps < self._end_of_steps)
        return has_work and (self._is_fold or self._tracked.finished_loops is not None)

    @property
    def _is_before_loops(self) -> bool:
        """Whether several loops will follow. The script may then copy its weights, to begin each loop with them."""
        if not (self.is_pending and self._was_in_fold) or self._has_begun_loop:
            return False
        return self.is_same_program and self._run.loaded.start.kind != StartKind.FINISHED

    def _replaces_model(self, objects: Mapping[str, Any]) -> bool:
        earlier = self._tracked.objects
        models = {name: thing for name, thing in objects.items() if hasattr(thing, "named_parameters")}
        return any(earlier.get(name, model) is not model for name, model in models.items())

    def enter_epochs(self, *, is_fold: bool) -> None:
        """The position has entered a loop over `run.epochs`. Raises SettingsError if it has taken it for another."""
        self._is_fold, self._has_begun_loop = is_fold, True
        values = loop_values() - self._values_around_run
        if self.is_pending and self._round:
            self._ranks.once(lambda: self._check_round(values))
        present = {value: self._first_phases.setdefault(value, self._position.phase) for value in sorted(values)}
        if not self._position.loops_ahead:
            self._round = present
        self.begin_section()
        self._end_set_up()
        if self._position.loops_ahead is None:
            self._load_at_beginning()
            self._finished.begin(f"epochs {self._position.phase}")
        elif self._position.loops_ahead:
            self._skip(f"epochs {self._position.phase}")

    def _check_round(self, values: set[str]) -> None:
        """Loops are known by their number, which is too low if the script has left some out unnoticed."""
        phase = self._position.phase
        if early := sorted(value for value in values if self._round.get(value, 0) > phase):
            raise SettingsError(
                f"the script has left out loops over run.epochs() before that with {listed(early)}, which would be "
                f"taken for a finished one, and not be trained. {LOOP_OVER_ALL}"
            )
        missing = sorted(self._round.keys() - values)
        if missing and phase == self._position.saved_phase and self.is_same_program:
            text = f"another loop over run.epochs() gets the state of that with {listed(missing)}. {LOOP_OVER_ALL}"
            self._note(warning("resume-other-fold", text))

    def leave_epochs(self, *, is_skipped: bool, is_complete: bool) -> None:
        """The position has left it."""
        self.begin_section()
        if is_skipped and self._position.loops_ahead is None:
            self._load_at_beginning()
        elif not is_skipped:
            if self._target and self._target[0] == "pass" and is_complete:
                self._load()  # the run has no steps left
            self._target = None
            self._keep(f"epochs {self._position.phase}", may_gather=is_complete)
        self.begin_set_up()

    def begin_section(self) -> None:
        """An epoch begins, or the code after the last."""
        self._calls.clear()
        self._landmark = _BEGINNING

    @contextmanager
    def in_steps(self, first: int, end: int, *, is_fold: bool) -> Iterator[None]:
        """Context of a loop over `run.steps`, which has the steps from `first` to `end` left."""
        self._count("steps")
        self._is_fold, self._has_begun_loop, self._end_of_steps = is_fold, True, end
        loop, is_skipped, is_complete = f"steps {end}", False, False
        self._end_set_up()
        if self._target:
            # Counting calls is not enough: a script may itself leave out the rounds that it has finished.
            is_saved_loop = first < end or (first == end and self._target[0] == "steps")
            if self._is_at_target() or (is_saved_loop and self._position.loops_ahead is None):
                self._load()
                self._target = None
            elif self._target[0] != "unknown":
                is_skipped = True
                self._skip(loop)
                self._passes.pending.offer_again()
                self._position.restore_counts()
        if not (is_skipped or self._position.is_inside):
            self._finished.begin(loop)
        try:
            yield
            is_complete = True
        finally:
            if not (is_skipped or self._position.is_inside):
                self._keep(loop, may_gather=is_complete)
            self.begin_set_up()

    def _keep(self, loop: str, *, may_gather: bool) -> None:
        if not self._run.summary:  # else a stop request has ended the loop, and the run
            self._last_loop, self.has_set_up = loop, True
            self._finished.keep(loop, may_gather=may_gather)

    def _skip(self, loop: str) -> None:
        """The code after this finished loop is about to run again. Raises InputError."""
        with self._edits.keeping_new_values(is_quiet=True):
            names = self._finished.load(loop)
        if names is None and self._ranks.once(lambda: loop in self._folds):
            if self.is_same_program:
                raise SettingsError(_LOST_FOLD)
            self._has_skipped_lost_fold = True  # the edit may be the one that the refusal asks for
        self._changes.forget(names or ())
        self._is_rewound |= names is not None
        self._note_skipped(has_state=names is not None)

    def _check_lost_fold(self) -> None:
        if self._has_skipped_lost_fold and not self._ranks.once(lambda: self.is_asked):
            raise SettingsError(_LOST_FOLD)
        self._has_skipped_lost_fold = False

    def begin_pass(self, saved: SavedPass | None) -> None:
        """A loader is asked for its first batch. Any rank, unless the pass had steps."""
        if self._position.steps_loop:
            return
        if saved is None:
            if not self.is_pending:
                self._edits.record(self._name_of(self._place_of_pass), goes_on=True)
        elif not saved.is_open:
            if saved.has_steps and saved.drives and self.is_pending:
                self._end_set_up(self._place_of_pass)
                self._note_skipped()
        elif self._position.loops_ahead is not None:
            return
        elif saved.loads == "all":
            self._end_set_up(self._place_of_pass)
            self._load()
            self._target = None
        elif saved.loads == "generators" and not self._has_resumed_pass:
            self._has_resumed_pass = True
            self._tracked.restore_generators()  # the code before the pass may have drawn again
            if self._target and self._target[0] == "unknown":
                self._target = None

    def begin_set_up(self) -> None:
        """An epoch begins, or a loop over a loader has ended."""
        self.has_set_up = True
        self._edits.begin()

    def end_step(self) -> None:
        """What has changed since the set-up is the work of training. Raises SettingsError for an ignored edit."""
        self.has_set_up = False
        self._optimizers.after_step()
        self._finished.after_step(only_weights=self.is_asked)
        self._last_loop = ""
        self._changes.end()
        self._edits.end()

    def end_without_step(self, *, only_loads: bool) -> None:
        """The script ends. Raises SettingsError for an ignored edit, unless it has asked for no training."""
        self._check_lost_fold()
        if self._is_rewound and not self._has_begun_loop:
            raise SettingsError(
                "the script was stopped inside one of several loops, and has now ended without entering any. Until the "
                "loops begin, its model has the first weights, and not the trained ones. To evaluate the checkpoint, "
                "give the script an argument for that, such as --evaluate, or use `hpctrain checkpoint export`"
            )
        if self._is_rewound:  # a snapshot may still be saved as a checkpoint
            self._load(may_differ=True)
        elif self._position.loops_ahead is None and not only_loads:  # else its optimizers may be of an earlier loop
            self._optimizers.without_step()

    @property
    def _place_of_pass(self) -> tuple[str, int]:
        return "pass", self._passes.num_finished

    def end(self) -> None:
        """Training goes on, even if an edited script has not come by the landmark. Raises SettingsError."""
        self._check_lost_fold()
        if self._is_rewound:
            raise SettingsError(
                "the script makes a step after a finished loop, but has not come to the loop of its checkpoint: "
                "restore the script, or start again in another directory"
            )
        self._target = None

    def _count(self, call: str) -> None:
        self._calls[call] += 1
        self._landmark = (call, self._calls[call])

    def _is_at_target(self) -> bool:
        return self._position.loops_ahead is None and self._landmark == self._target

    def _name_of(self, landmark: tuple[str, int]) -> str:
        return f"{self._position.phase} {landmark[0]} {landmark[1]}"

    def _end_set_up(self, landmark: tuple[str, int] | None = None) -> None:
        landmark = landmark or self._landmark
        call, place = landmark[0], self._name_of(landmark)
        if self.is_pending:
            is_first = not (self._has_skipped or (call == "pass" and self._position.is_inside))
            self._edits.compare(place, is_before_loops=is_first, ends_with_track=call == "track")
        else:
            self._edits.record(place)

    def _load_at_beginning(self) -> None:
        if self._target:
            is_there = self._is_at_target()
            # A model is too large to be compared a third time.
            is_later = self._target[0] == "pass" and not self._is_rewound
            self._load(self._tracked.model_names if is_later else (), may_differ=not is_there)
            if is_there:
                self._target = None
            self._has_skipped = False

    def _load(self, left_out: Collection[str] = (), *, may_differ: bool = False) -> None:
        names = self._tracked.objects.keys() - left_out
        with self._changes.loading(names) as unchanged, self._edits.keeping_new_values():
            self._tracked.load_again(left_out, may_differ=may_differ, unchanged=unchanged)
        self._is_rewound = False
        self._load_sources()
        self._tracked.restore_generators()

    def _note_skipped(self, *, has_state: bool = False) -> None:
        self._has_skipped = True
        self._has_resumed_pass = False
        if not has_state:
            self._note(
                "the script skips a loop that it had finished, so the code after that loop sees later weights: "
                "run.log() is ignored there, and files of your own need `if not run.is_catching_up`"
            )
        elif not self.is_same_program:
            self._note("the script skips the loops that it had finished: edits, such as more epochs, do not reach them")
