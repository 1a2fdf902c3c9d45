"""`ScriptDraws`: decides where in a script the replicas draw differently.

The run seeds each global generator that the script has not seeded, alike on all ranks. Inside the run's loops each
replica draws its own numbers from these, and after a loop all draw alike again. A generator that the script has seeded
is left alone, except that torch's, if all ranks gave it one seed, differs by replica inside a loop over `run.loader`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from threading import get_ident
from typing import Any

from hpctrain.arrays.global_generators import global_generators
from hpctrain.errors import SettingsError
from hpctrain.run.arrival import LoopArrival
from hpctrain.run.draws.branches import GeneratorBranch, GeneratorBranches, seed_replica
from hpctrain.run.draws.optimizer_noise import OptimizerNoise
from hpctrain.run.draws.seeding import OF_TORCH, RunSeeding, derived_seed, state_checksum, torch_seed
from hpctrain.run.generator_states import NumpyState, is_same_state
from hpctrain.run.replica_place import ReplicaPlace
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.tracked_loader import SavedGenerators

FORMAT = 1
_AFTER_LOOPS = "after_loops"
_EPOCH = "epoch"  # among those, the states at the beginning of the current one
_MOST_LOOPS = 16  # whose last states a checkpoint holds


class ScriptDraws:
    """Implements `TrackedGenerators`. All ranks call each method, except those for the passes of a loader."""

    def __init__(self, run: RunState, place: ReplicaPlace) -> None:
        self._run = run
        self._place = place
        self._thread = get_ident()
        self.seeding = RunSeeding(run.seed)
        self._branches = GeneratorBranches(run.world)
        self._optimizer_noise = OptimizerNoise(run, self._branches.opened)
        self._numpy_state = NumpyState()
        self._at_start = _checksums()
        self._common_seed: int | None = None  # torch's, if all ranks had the same when they last compared
        self._keeps_common_seed = False  # true in a stored run whose replicas have drawn the same numbers
        self._is_in_loop = self._has_noted = False
        self._has_bare_loop = False  # whether the script makes its steps outside of the run's loops
        self.open_pass: object = None  # of a loader, which has opened branches
        self._open_at_checkpoint: list[str] = []
        self._seeded_apart: set[str] = set()  # by a resumed script
        self._last_loop: tuple[str, dict[str, Any]] | None = None  # its name, and the states at its end
        self._set_up_step = 0
        self._after_loops: dict[str, dict[str, Any]] = {}  # the same for each loop after which the script has drawn

    # The loops

    def compare_seeds(self) -> None:
        """Find out whether torch is seeded alike. A pass cannot ask, because one rank may look at a batch alone."""
        self.seeding.seed_torch()
        (is_common,) = self._run.world.all_equal(derived_seed(torch_seed()))
        if "torch" not in self._branches.opened:
            self._common_seed = torch_seed() if is_common else None

    def after_track(self) -> None:
        """A new model may have other replicas."""
        self._optimizer_noise.hook_tracked()
        if self._place.update():
            self.open_pass = None
            self._close(is_together=True, with_loop=True)
            if self._is_in_loop:
                self._open(self.seeding.names)

    def in_loop(self, name: str, rounds: Iterator[int], arrival: LoopArrival) -> Iterator[int]:
        """Yield the rounds of `run.epochs` or `run.steps`. A resumed script knows the loop by its `name`."""
        if self._is_in_loop:
            self._keep_states_if_drawn()
            yield from rounds
            return
        self._end_set_up()
        self.compare_seeds()
        is_exhausted = False
        try:
            for number in rounds:
                if not self._is_in_loop:  # only now a resumed run has restored its generators
                    self._is_in_loop = True
                    self._open(self.seeding.names)
                    if name.startswith("steps"):  # they may draw before they take a batch of an open pass
                        self._open(self._open_at_checkpoint)
                    self._open_at_checkpoint = []
                if name.startswith("epochs"):
                    self._after_loops.pop(_EPOCH, None)
                    self._begin_set_up(_EPOCH, is_repeated=arrival.is_pending)
                yield number
            is_exhausted = True
        finally:
            self._is_in_loop = False
            self.open_pass = None
            self._open_at_checkpoint = []
            self._close(is_together=is_exhausted)
            self._begin_set_up(name, is_repeated=arrival.is_catching_up)

    def end_loop_over_pass(self, name: str, *, is_skipped: bool) -> None:
        """A loop over a loader has ended, in which the run has made steps."""
        if not self._is_in_loop and get_ident() == self._thread:
            self._begin_set_up(name, is_repeated=is_skipped)

    def _begin_set_up(self, name: str, *, is_repeated: bool) -> None:
        self._last_loop = None
        if is_repeated:
            self._set_states_after(name)
        else:
            self._last_loop = name, self._states()
            self._set_up_step = self._run.num_steps

    def _states(self) -> dict[str, Any]:
        return {name: generator.get() for name, generator in self._numpy_state.generators().items()}

    def _set_states_after(self, loop: str) -> None:
        """The code after a skipped loop must draw what it drew before, such as the split of the next fold."""
        saved = self._run.tracked.saved_generators
        if saved and _AFTER_LOOPS in saved:
            states = saved.read(_AFTER_LOOPS, self._run.world.rank if saved.has_same_size else 0).get(loop, {})
            for name in states.keys() & global_generators().keys():
                global_generators()[name].set(states[name])

    def _end_set_up(self) -> None:
        if self.open_pass is None:
            self.seeding.look()
        self._keep_states_if_drawn()

    def _keep_states_if_drawn(self) -> None:
        """The set-up lasts until the next step, because a pass may be an evaluation."""
        if self._last_loop is None or self._set_up_step != self._run.num_steps:
            return
        loop, states = self._last_loop
        present = self._states()
        if drawn := {name: state for name, state in states.items() if not is_same_state(state, present[name])}:
            self._after_loops = dict([*self._after_loops.items(), (loop, drawn)][-_MOST_LOOPS:])

    def begin_batch(self, loader_pass: object) -> None:
        """The script gets a batch of this pass."""
        if self.open_pass is not None or get_ident() != self._thread:
            return
        if not self._is_in_loop:
            if not (self._place.has_model or self._run.num_steps or len(self._run.tracked.objects) > 1):
                return  # the set-up looks at a batch, and may keep its iterator
            self._end_set_up()
        else:
            self._keep_states_if_drawn()
        self.open_pass = loader_pass
        self._open(self.seeding.names)
        if self._common_seed == torch_seed() and not self._keeps_common_seed:
            self._open([*OF_TORCH])

    def end_pass(self, loader_pass: object, *, is_together: bool) -> None:
        """`is_together`: whether all ranks are known to be here, because the pass had steps and has run to its end."""
        if get_ident() == self._thread and (is_together or self.open_pass is loader_pass):
            self.open_pass = None
            self._open_at_checkpoint = []
            self._close(is_together=is_together)

    def before_first_step(self, *, has_pass: bool) -> None:
        """A loop of which the run knows only the steps has no visible end, so its replicas differ from here on."""
        if not (self._is_in_loop or has_pass):
            self._end_set_up()
            self._has_bare_loop = self._is_in_loop = True
            self._open(self.seeding.names)

    def _open(self, names: list[str]) -> None:
        is_open = self._branches.opened.keys() >= {*names}
        if not (is_open or self._run.privacy):  # a private step has secret seeds for each rank
            self._branches.open(names, self._place.replica)

    def _close(self, *, is_together: bool, with_loop: bool = False) -> None:
        of_run = self.seeding.names
        staying = of_run if self._is_in_loop and not with_loop else []
        names = [name for name in self._branches.opened if name not in staying]
        if "torch" in names and "torch" not in of_run:
            self._note_own_numbers(self._branches.opened["torch"])
        if is_together:
            self._branches.close_together(names)
        else:
            self._branches.close_alone(names, of_run)
        if "torch" in names:
            self._common_seed = torch_seed()
        if not (self._is_in_loop or with_loop) or {*names} & {*of_run}:
            self.seeding.adopt(of_run)

    def _note_own_numbers(self, branch: GeneratorBranch) -> None:
        if not self._has_noted and (branch.is_used or branch.has_drawn(global_generators()["torch"].get())):
            self._has_noted = True
            self._run.note(
                "all ranks gave torch one seed, but in loops over run.loader each replica draws its own numbers: for "
                "a choice that all must share, track a torch.Generator"
            )

    def close(self) -> None:
        """The run ends, perhaps by an exception. Any rank."""
        if self._is_in_loop or self.open_pass is not None:
            self._is_in_loop = False
            self.open_pass = None
            self._close(is_together=False)
        self._optimizer_noise.close()
        self.seeding.close()

    # Checkpoints

    def collect(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """See `TrackedGenerators`."""
        states, keys = self._branches.collect()
        changed = {name for name, state in states.items() if state_checksum(state) != self._at_start.get(name)}
        states[_AFTER_LOOPS] = self._after_loops
        if self._after_loops:
            changed.add(_AFTER_LOOPS)
        facts = {
            "format": FORMAT,
            "replicas": self._layout(),
            "seeded_by_run": self.seeding.names,
            "common_seed": self._common_seed,
            "keeps_common_seed": self._keeps_common_seed,
            "has_bare_loop": self._has_bare_loop,
            "branches": keys,
            "open": [*self._branches.opened],
        }
        world = self._run.world
        of_all = world.comm.gather_objects(({} if world.rank else facts, changed))
        needed = {name for _, names in of_all for name in names}
        return of_all[0][0], {name: state for name, state in states.items() if name in needed}

    def _layout(self) -> int:
        return derived_seed(self._run.world.comm.gather_objects(self._place.replica.number))

    def restore(self, saved: SavedGenerators) -> None:
        """See `TrackedGenerators`. With other replicas than before, each branches off from the state of rank 0."""
        facts = saved.facts or self._facts_of_earlier_release(saved)
        if facts["format"] != FORMAT:
            raise SettingsError(
                f"the random generators of the checkpoint have format {facts['format']!r}, but this version of "
                f"hpctrain reads format {FORMAT}: install a newer one"
            )
        reopened = [*self._branches.opened]
        for name in reopened:
            global_generators()[name].set(self._branches.opened.pop(name).trunk)
        self._branches.closed.clear()
        has_same_replicas = facts["replicas"] == self._layout()
        if not has_same_replicas:
            self._find_seeded_apart()
        self._common_seed = facts["common_seed"]
        for name in global_generators():
            if name in saved:
                self._restore_generator(name, saved, facts, has_same_replicas=has_same_replicas)
        if _AFTER_LOOPS in saved:
            self._after_loops = dict(saved.read(_AFTER_LOOPS, self._run.world.rank if saved.has_same_size else 0))
        self.seeding.adopt(facts["seeded_by_run"])
        self._keeps_common_seed = facts["keeps_common_seed"]
        self._open_at_checkpoint = facts["open"]
        self._has_bare_loop = facts["has_bare_loop"]
        self._is_in_loop |= self._has_bare_loop
        if self._is_in_loop:
            self._open(self.seeding.names)
        if self.open_pass is not None:
            self._open(reopened)

    def _restore_generator(
        self, name: str, saved: SavedGenerators, facts: Mapping[str, Any], *, has_same_replicas: bool
    ) -> None:
        generator = global_generators()[name]
        replica = self._place.replica
        trunk = self._run.session.world.ranks.once(lambda: saved.read(name, 0))  # a snapshot has it on one node
        generator.set(trunk)
        if name in facts["branches"]:
            if has_same_replicas:
                state = saved.read(name, self._run.world.rank)
                self._branches.closed[name] = GeneratorBranch(replica, trunk, state, True, facts["branches"][name])
        elif has_same_replicas:
            generator.set(saved.read(name, self._run.world.rank))
        elif name not in facts["seeded_by_run"] and (saved.differs(name) or name in self._seeded_apart):
            seed_replica(name, trunk, replica)
            if name == "torch":
                self._common_seed = None

    def _find_seeded_apart(self) -> None:
        """The checkpoint of one replica does not show that the script seeds each differently."""
        marks = {**_checksums(), **dict.fromkeys(OF_TORCH, derived_seed(torch_seed()))}
        are_equal = self._run.world.all_equal(*marks.values())
        self._seeded_apart |= {name for name, is_equal in zip(marks, are_equal, strict=True) if not is_equal}

    def _facts_of_earlier_release(self, saved: SavedGenerators) -> dict[str, Any]:
        """Its run goes on with the numbers that it would have drawn."""
        if not self._is_in_loop and self.open_pass is None:
            self.seeding.look()
        return {
            "format": FORMAT,
            "replicas": self._layout() if saved.has_same_size else None,
            "seeded_by_run": [name for name in self.seeding.names if not saved.differs(name)],
            "common_seed": None,
            "keeps_common_seed": True,
            "has_bare_loop": False,
            "branches": {},
            "open": [],
        }


def _checksums() -> dict[str, int]:
    return {name: state_checksum(generator.get()) for name, generator in global_generators().items()}
