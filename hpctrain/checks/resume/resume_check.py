"""`ResumeCheck`: measures whether a resumed script is where its save has left it, and says what differs.

    any start:  begin  ->  steps  ->  record, for a save  ->  the next step is noted beside it
    a resume:   begin  ->  arrive, where the save was made  ->  the first step  ->  one note, and the summary

A save records the fingerprints that have changed since `begin`. A difference waits for the first step, which shows
whether the script has overwritten the value anyway. After an edit, on other ranks, on a GPU, or at another place than
that of the save, a value may rightly differ. Then only one counts that is back where it began.
"""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, wraps
from itertools import accumulate
from math import isclose, isnan, nan
from types import FunctionType
from typing import Any, Concatenate, NamedTuple, ParamSpec, cast

from hpctrain.base.formatting import listed
from hpctrain.base.notes import named_note, warning
from hpctrain.base.own_modules import file_of, is_of_script
from hpctrain.base.user_objects import attributes_of, is_array, is_generator, package_of_class
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checks.resume.influence import Influence
from hpctrain.checks.resume.memory_ranges import MemoryRanges
from hpctrain.checks.resume.next_steps import NextSteps
from hpctrain.checks.resume.origins import Origins
from hpctrain.checks.resume.source_names import SourceNames, without_large_packages
from hpctrain.checks.resume.switches import Switches
from hpctrain.resilience.signal_flags import names_in_signal_handlers
from hpctrain.run.following.fingerprints import Fingerprints, LeftOut, digest_of_batch, has_state_dict, key_name
from hpctrain.run.reporters.reporter import EndedStep
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.service import Service
from hpctrain.run_dir.code_record import CodeRecord, checksum_of_program
from hpctrain.torch_support import kernels

FORMAT = 1
_MOST_FINGERPRINTS = 2000  # of one save
_MOST_NAMES = 8  # in a message
_MOST_RESUMES = 20  # in the summary
_PYTHON = sys.implementation.cache_tag  # such as "cpython-314"
_MONTH = 30 * 24 * 3600
_CPU_ROUNDING, _GPU_ROUNDING = 1e-4, 2e-2  # of a loss

_Arguments = ParamSpec("_Arguments")
_Method = Callable[Concatenate[Any, _Arguments], None]


@dataclass(frozen=True)
class LoopVariables:
    """Those of a script at one moment, by name.

    Attributes:
        modules: the names of those whose code sets them.
        unread: the parts of paths whose present values the script will not read.
        restored, left_out: see `Fingerprints`.
        is_scratch: whether a value has only arrays that the script will overwrite in place before it reads them.
    """

    values: Mapping[str, Any]
    modules: Collection[str]
    unread: Collection[str] = ()
    restored: Collection[int] = ()
    left_out: LeftOut = lambda kind: ()
    is_scratch: Callable[[Any], bool] = lambda value: False


class _AtArrival(NamedTuple):
    present: Fingerprints
    differing: list[str]  # paths
    modules: Collection[str]
    is_same_place: bool
    own_files: frozenset[str]  # of all the user's code that the variables lead to


def harmless(method: _Method[_Arguments]) -> _Method[_Arguments]:
    """Let a method act only on a rank that compares, and turn its failure into a note that ends the comparing."""

    @wraps(method)
    def guarded(self: Any, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> None:
        check: ResumeCheck = getattr(self, "check", self)
        try:
            if check.is_on:
                method(self, *args, **kwargs)
        except Exception as error:
            check.is_on = False
            check.run.note(f"resumes are not compared with their saves, after {type(error).__name__}: {error}")

    return guarded


class ResumeCheck(Service):
    """It never communicates. With DP-SGD it records only what does not depend on the data: schedules and rates.

    Attributes:
        is_edited: whether the script is known to have set other values on purpose.
        saved: what `record` got for the present training in the checkpoint, until that is compared.
    """

    switch_advice = "What the script switches in one round only, it must switch in each: if epoch >= 3, not == 3"

    def __init__(self, run: RunState, advice: str, *, ranks: Collection[int] = (0,), can_track: bool = False) -> None:
        """`advice`: what to do about a variable that differs. `can_track`: whether that is to track its object."""
        self.run, self._advice, self._can_track = run, advice, can_track
        self.is_on = run.world.rank in ranks
        run.services.set_active(self.after_step, self.is_on)
        self._key = f"fingerprints_of_rank_{run.world.rank}" if run.world.rank and self.is_on else "fingerprints"
        self.is_edited = False
        self.saved: dict[str, Any] = {}
        self.replacements: list[str] = []  # sentences for the next save, on tracked objects that the script has left
        self._began = time.monotonic()
        self._names = cache(SourceNames)
        self._influence = cache(Influence)
        self._origins = cache(Origins)
        self._judged: set[str] = set()  # the paths that `_unsaved_among` has got
        self._unsaved: set[str] = set()  # names, for the next save
        self._named: set[str] = set()  # those of all saves
        self._trainings: dict[str, dict[str, Any]] = {}  # what `record` has got last, by their numbers
        self._of_checkpoint: dict[str, dict[str, Any]] = {}
        self._resumes: list[dict[str, Any]] = []  # that were not exact
        self._number = ""
        self._variables: Callable[[], LoopVariables] | None = None
        self._baseline: dict[str, int] = {}
        self._lazy: set[str] = set()
        self._switches = Switches({})
        self._constants: dict[str, int] = {}  # such as one that the script takes from the environment
        self._saved_code: dict[str, list[int]] = {}
        self._program = 0
        self._has_stepped = False
        self._first: dict[str, int] = {}  # just before the first step
        self._arrived: _AtArrival | None = None
        self._differences: list[tuple[str, str, bool]] = []  # see `add_difference`
        self._waiting: list[tuple[str, bool]] = []  # see `NextSteps.add`
        self._batches: list[int] = []  # of this step, if it is wanted
        self._load()

    @harmless
    def _load(self) -> None:
        stored: Any = self.run.checkpoint.state.get(self._key, {}) if self.run.checkpoint else {}
        if stored.get("format") == FORMAT:
            self._trainings, self._resumes = dict(stored["trainings"]), [*stored["resumes"]]
            self._of_checkpoint = dict(self._trainings)
            self._saved_code = stored.get("files", {})
        elif self.run.checkpoint:
            self._note_not_compared(self.run.checkpoint.step)

    def _note_not_compared(self, step: int) -> None:
        self.run.note(
            f"the resume from step {step:,} is not compared with its save, which another version of hpctrain has "
            "written, or a start with run.checks=false: state that the checkpoint lacks begins anew without a note"
        )

    # Any start

    @harmless
    def begin(self, variables: Callable[[], LoopVariables], number: int = 0, *, is_baseline: bool = True) -> None:
        """The training with this number is set up. A script may call it again, until its first step."""
        present = variables()
        fingerprints = _fingerprints(present)
        self._first = fingerprints.digests
        if is_baseline or self._number != str(number):
            self._baseline, self._switches = self._first, Switches(fingerprints.values)
            # Python 3.15 replaces the placeholder of a `lazy import` at its first use, which changes no state.
            self._lazy = {name for name, value in present.values.items() if type(value).__name__ == "lazy_import"}
            floats = {name: value for name, value in present.values.items() if type(value) is float}
            constants = {name: value for name, value in floats.items() if name.rpartition(":")[2].isupper()}
            self._constants = Fingerprints(constants).digests
        if self._number != str(number):
            self._number = str(number)
            self.saved = self._of_checkpoint.pop(self._number, {})
            self._next_steps = NextSteps(self.run.run_dir, self.saved.get("name", ""))
            self.run.code.add_modules()
            self._program = self._program or checksum_of_program()
        self._variables = variables
        self.run.services.set_active(self.after_step, True)

    @harmless
    def record(self, /, *, has_next_step: bool = True, **facts: Any) -> None:
        """A save follows. `has_next_step`: whether a resume would make all of it. `facts` come back in `saved`."""
        if self._variables is None:
            return
        began = time.monotonic()
        variables = self._variables()
        present = _fingerprints(variables)
        changed = {}
        for path, digest in present.digests.items():
            value = present.values[path]
            is_stream = path.startswith("dataset") and issubclass(type(value), Iterator)  # a trainer has begun it early
            has_changed = digest != self._baseline.get(path) or is_stream
            if not has_changed or path.partition(" ")[0] in self._lazy or not _is_read(path, variables):
                continue
            if not (self._begins_anew(path, value) or variables.is_scratch(value)):
                changed[path] = digest, self._first.get(path)
        if self.run.privacy:
            changed = {path: digests for path, digests in changed.items() if path.endswith(" .last_epoch")}
        name = secrets.token_hex(8) if has_next_step else ""
        kept = {path: changed[path] for path in sorted(changed, key=len)[:_MOST_FINGERPRINTS]}
        facts.update(name=name, step=self.run.num_steps, setting=self._setting(), variables=kept, python=_PYTHON)
        self._trainings[self._number] = {**facts, "switches": self._switches.switched()}
        new = {path for path, (digest, first) in kept.items() if digest != first} - self._judged
        if new and not (self.run.is_adopted or self._resumes):  # else `OutsideState` or the resume names them
            self._judged |= new
            self._unsaved |= self._unsaved_among(new, present, variables) - self._named
            self._named |= self._unsaved
        self.run.saver.add_cost(time.monotonic() - began)

    def _unsaved_among(self, paths: set[str], present: Fingerprints, variables: LoopVariables) -> set[str]:
        """Return the names of what builds on its own past and can reach the weights, and that nothing brings back."""
        own_files = _own_files(present, variables)
        origins = self._origins(own_files)
        tracked = self.run.tracked.objects
        # Of a model or an optimizer, only arrays are saved. Any other object may save all that it leads to.
        holders = {
            name: one for name, one in tracked.items() if not {"_modules", "param_groups"} & {*attributes_of(one)}
        }
        held_values = [*Fingerprints(holders).values.values()]
        held = {id(one) for one in held_values if not isinstance(one, int | float)}
        held_memory = MemoryRanges(held_values)
        restored = [_spelled(name) for name, one in variables.values.items() if id(one) in map(id, holders.values())]
        names = {}  # several paths may lead to one attribute
        for path in sorted(paths, key=lambda path: (len(path), path), reverse=True):
            root, parts = path.partition(" ")[0], path.rpartition(":")[2].split(" ")
            along = [present.values.get(prefix) for prefix in _prefixes(path)]
            is_whole = self._is_untracked(along[0]) and path in self._baseline
            is_entry = len(parts) > 1 and f"{parts[-2]}[]" in origins.accumulated  # as in `average[name] += x`
            if not (is_whole or is_entry or is_generator(along[-1]) or parts[-1] in origins.accumulated):
                continue
            is_in_model = id(along[0]) in map(id, tracked.values())  # its own origin says nothing about its attributes
            if held.intersection(map(id, along)) or origins.may_be_made_again(parts[is_in_model:], restored):
                continue
            if held_memory.covers(along[-1]):  # such as a view of a tracked array
                continue
            sources = self._sources_of(path, variables.modules, present)
            if any((source.timers | source.caches).intersection(parts) for source in sources):
                continue
            if is_generator(along[-1]) or not self._is_without_effect(path, present, own_files, sources):
                owner = present.values.get(path.rpartition(" ")[0])
                names[id(owner), parts[-1]] = _spelled(root if is_whole else path)
        return {*names.values()}

    def state(self) -> CheckpointState:
        """See `Service`. Checkpoints have that of rank 0."""
        for sentence in self.replacements:
            self._warn("state-not-saved", sentence)
        self.replacements = []
        if self._unsaved:
            names, self._unsaved = listed(_shortened(sorted(self._unsaved))), set()
            self._warn(
                "state-not-saved", f"a resume cannot restore {names}, which training has changed. {self._advice}"
            )
        trainings = {**self._trainings} if self.is_on else {}
        if trainings.get(self._number, {}).get("step") != self.run.num_steps:  # the script has left its loop
            trainings.pop(self._number, None)
        if name := trainings.get(self._number, {}).get("name"):
            self._waiting.append((name, False))
            self.run.services.set_active(self.after_step, True)
        stored = {"format": FORMAT, "trainings": trainings, "resumes": [*self._resumes], "files": self._saved_code}
        return cast(CheckpointState, {self._key: stored})

    def on_snapshot(self, step: int) -> None:
        """See `Service`."""
        if self._waiting:
            self._waiting[-1] = self._waiting[-1][0], True

    @harmless
    def add_batch(self, batch: Any) -> None:
        """The present step trains on it."""
        if (self._waiting or self.saved) and not self.run.privacy:
            self._batches.append(digest_of_batch(batch))

    @harmless
    def after_step(self, ended: EndedStep, snapshots: Callable[[], Snapshots]) -> None:
        """See `Service`."""
        self._switches.look()
        if not self._has_stepped:
            self._has_stepped = True
            self._compare_files()
        if not (self._waiting or self.saved):
            if not self._switches.paths:
                self.run.services.set_active(self.after_step, False)
            return
        record = ended.record
        step = {"batches": self._batches, "learning rate": record.learning_rate, "switches": self._switches.switched()}
        if not self.run.privacy:
            step["loss"] = record.loss
        if self.saved:
            self._conclude(step)
        if self._waiting:
            self._next_steps.add(self._waiting, step)
        self._waiting, self._batches = [], []

    def _compare_files(self) -> None:
        """Only a step trains with the new code, and it may import more."""
        self.run.code.add_modules()
        edited = self.run.code.edited_since(CodeRecord(self._saved_code))
        if self.run.checkpoint and edited:
            text = (
                f"you have edited {listed(_shortened(edited))} since the save of step {self.run.checkpoint.step:,}, "
                "and the run goes on with the new code. For a new experiment, use another run.dir"
            )
            self.run.note(warning("resume-edited-code", text))
        self._saved_code = {**self.run.code.checksums}

    def _setting(self) -> dict[str, Any]:
        """What may change results on purpose, if it changes."""
        info = self.run.info
        facts = (info.mesh, info.device[:3], info.threads, info.epochs, info.total_steps) if info else ()
        constants = {} if self.run.privacy else self._constants
        files = {name: of_bytes for name, (of_bytes, _) in self.run.code.checksums.items()}
        of_run = {"<ranks>": self.run.world.size, "<run>": str(facts), "<onednn>": kernels.uses_onednn()}
        return {**of_run, **files, "__main__": self._program, **constants}

    def _begins_anew(self, path: str, value: Any) -> bool:
        """Whether it is the reading of a clock, or the flag of a signal handler. Both rightly begin anew."""
        if type(value) is float:
            return abs(value - time.time()) < _MONTH or self._began <= value <= time.monotonic()
        if type(value) is not bool:
            return False
        last = path.rpartition(" ")[2]
        return any(last in (name, f".{name}", key_name(name)) for _, name in names_in_signal_handlers())

    # A resume

    @harmless
    def arrive(self, *, is_same_place: bool = True) -> None:
        """All is loaded. A later call before the first step replaces this one."""
        if not (self.saved and self._variables):
            return
        variables = self._variables()
        present = _fingerprints(variables)
        paths = [path for path, (digest, _) in self.saved["variables"].items() if present.digests.get(path) != digest]
        paths = [path for path in paths if path.partition(" ")[0] in present.values and _is_read(path, variables)]
        own_files = _own_files(present, variables)
        wanted = {prefix for path in paths for prefix in _prefixes(path)}
        present.values = {path: value for path, value in present.values.items() if path in wanted}
        self._arrived = _AtArrival(present, paths, variables.modules, is_same_place, own_files)

    def add_difference(self, what: str, advice: str, *, may_be_edit: bool = False) -> None:
        """The loop has seen one itself. One that `may_be_edit` counts only if the script is as before."""
        self._differences.append((what, advice, may_be_edit))

    @harmless
    def end(self) -> None:
        """The training is over, perhaps without a step."""
        if self.saved:
            self._conclude(None)
        self._number, self._variables, self._waiting = "", None, []

    def summary_of_results(self) -> dict[str, Any]:
        """See `Service`."""
        self.end()
        return {"inexact_resumes": self._resumes} if self._resumes else {}

    def _conclude(self, step: Mapping[str, Any] | None) -> None:
        before, now = {"<onednn>": False, **self.saved["setting"]}, self._setting()  # earlier releases lack it
        is_alike = not self.is_edited and all(before[name] == now[name] for name in before.keys() & now.keys())
        is_on_cpu = not self.run.info or self.run.info.device.startswith("cpu")
        lost = [*self._lost(is_strict=is_alike and is_on_cpu, has_stepped=bool(step))]
        differences = {name: advice for name, advice in lost if advice is not None}
        if others := sorted({name for name, _ in lost} - differences.keys()):
            text = f"not restored: {listed(_shortened(others))}, which your code only reports, or loads again"
            self.run.note(named_note("resume-not-restored", text))
        if step:  # the script may switch back in this very step, which shows if the earlier start has made it
            switched = self._next_steps.of_resumed.get("switches", self.saved.get("switches", {}))
            differences |= dict.fromkeys(map(_spelled, self._switches.others_than(switched)), self.switch_advice)
        differences |= {what: advice for what, advice, may_be_edit in self._differences if is_alike or not may_be_edit}
        measured = []
        if step and is_alike:
            advice = "" if differences else f"Some state is not saved, or the data have changed. {self._advice}"
            rounding = _CPU_ROUNDING if is_on_cpu else _GPU_ROUNDING
            measured = [*_other_figures(self._next_steps.of_resumed, step, rounding)]
            differences |= dict.fromkeys(measured, advice)
        measured += [what for what, _, _ in self._differences if what in differences]
        self.saved, self._arrived, self._differences = {}, None, []
        if not (differences and self.run.checkpoint):
            return
        names = _shortened([*differences])
        first_step = self.run.checkpoint.step
        self._resumes = [*self._resumes, {"step": first_step, "differences": names}][-_MOST_RESUMES:]
        advice = ". ".join(filter(None, dict.fromkeys(differences.values())))
        verdict = "is not exact" if measured else "has lost state that may change its results"
        text = f"the resume from step {first_step:,} {verdict}: it differs in {listed(names)}. {advice}"
        self._warn("resume-not-exact", text)

    def _warn(self, note_id: str, text: str) -> None:
        say = self.run.warn if self.run.world.rank else self.run.note
        say(warning(note_id, text))

    def _lost(self, *, is_strict: bool, has_stepped: bool) -> Iterator[tuple[str, str | None]]:
        """Yield the names of the variables that have not got their values back, with advice if they can matter."""
        if not self._arrived:
            return
        arrived, paths, modules, is_same_place, own_files = self._arrived
        later = None
        if paths and has_stepped and self._variables:
            variables = self._variables()
            roots = {path.partition(" ")[0] for path in paths} & variables.values.keys()
            later = Fingerprints(
                {root: variables.values[root] for root in roots}, variables.restored, variables.left_out
            )
        uses_data = has_stepped and self.saved["setting"]["<ranks>"] == self.run.world.size
        named = set()  # several paths may lead to one object, of which the shortest comes first
        for path in paths:
            saved, first = self.saved["variables"][path]
            digest, value = arrived.digests.get(path), arrived.values.get(path)
            may_be_random = is_array(value) or is_generator(value)
            is_as_made = digest == first or (may_be_random and digest == self._baseline.get(path))
            if not (is_as_made or (is_strict and is_same_place)):
                continue
            if type(value) is FunctionType and not is_as_made and self.saved.get("python") != _PYTHON:
                continue  # its digest is that of its bytecode, which each version of Python compiles differently
            if (
                self.run.is_adopted
                and not uses_data
                and (path.startswith("dataset") or issubclass(type(value), Iterator))
            ):
                continue  # no batch follows, or other ranks begin the epoch again
            if later and later.digests.get(path) == saved:
                remade = later.values[path]
                if value is None or (is_array(value) and is_array(remade) and value.shape != remade.shape):
                    continue  # it is made or extended when it is needed
            sources = self._sources_of(path, modules, arrived, later)
            parts = path.rpartition(":")[2].split(" ")
            if any((source.timers | source.caches).intersection(parts) for source in sources):
                continue
            if later and _is_overwritten(path, arrived, later, sources):
                continue
            owner = arrived.values.get(path.rpartition(" ")[0])
            if owner is not None and (id(owner), parts[-1]) in named:
                continue
            named.add((id(owner), parts[-1]))
            present = later.values.get(path, value) if later else value  # the first step may have made it
            has_position = is_generator(present) or issubclass(type(present), Iterator)
            if not has_position and self._is_without_effect(path, arrived, own_files, sources):
                yield _spelled(path), None
            elif callable(value):
                yield _spelled(path), self.switch_advice
            elif type(owner).__module__.startswith("torch.nn.") and type(value) in (bool, int, float, str):
                yield _spelled(path), self.switch_advice  # such as the rate of a dropout, which no `state_dict()` holds
            else:
                yield self._name_of(path, arrived), self._advice

    def _is_without_effect(
        self, path: str, arrived: Fingerprints, own_files: frozenset[str], sources: Collection[SourceNames]
    ) -> bool:
        """Whether the source shows that the value cannot reach the weights."""
        along = [arrived.values.get(prefix) for prefix in _prefixes(path)]
        if any(package_of_class(type(thing)) == "torchmetrics" for thing in along):
            return True
        name = [part for part in path.rpartition(":")[2].split(" ") if not part.startswith("[")][-1]
        own = [*map(self._names, own_files)]
        if any(name in source.loaded for source in own):
            return True
        is_of_library = name[0] == "." and any(name in source.assigned for source in sources if source not in own)
        if callable(along[-1]) or is_of_library or not any(name in source.assigned for source in own):
            return False
        owner = arrived.values.get(path.rpartition(f" {name}")[0])
        classes = []
        if isinstance(along[-1], int | float) and not isinstance(owner, type | None):  # objects may share all else
            classes = [kind.__name__ for kind in type(owner).__mro__]
        function = path.rpartition(":")[0] if _spelled(path) == name else ""
        return self._influence(own_files).is_only_reported(name, classes, function)

    def _sources_of(self, path: str, of_script: Collection[str], *looks: Fingerprints | None) -> list[SourceNames]:
        """Those of the script, and of the classes along a path."""
        kinds = [type(look.values.get(prefix)) for look in looks if look for prefix in _prefixes(path)]
        modules = {str(base.__module__) for kind in kinds for base in kind.__mro__ if base.__name__ != "Module"}
        modules = {name for name in modules if name.partition(".")[0] not in (*sys.stdlib_module_names, "pandas")}
        modules.update(of_script, [path.partition(":")[0]])
        return [self._names(file_of(name)) for name in modules - {"torch"}]

    def _name_of(self, path: str, arrived: Fingerprints) -> str:
        """An object that could be tracked stands for all its parts."""
        root = path.partition(" ")[0]
        if self._is_untracked(arrived.values[root]):
            path = root
            self.run.untracked.add(root.rpartition(":")[2])
        return _spelled(path)

    def _is_untracked(self, thing: Any) -> bool:
        is_trackable = has_state_dict(type(thing)) or is_generator(thing)
        return is_trackable and self._can_track and id(thing) not in map(id, self.run.tracked.objects.values())


def _own_files(present: Fingerprints, variables: LoopVariables) -> frozenset[str]:
    modules = {str(base.__module__) for kind in {*map(type, present.values.values())} for base in kind.__mro__}
    modules |= {str(value.__module__) for value in present.values.values() if type(value) is FunctionType}
    modules = without_large_packages({*filter(is_of_script, modules)})
    return frozenset(map(file_of, filter(is_of_script, {*modules, *variables.modules})))


def _shortened(names: list[str]) -> list[str]:
    if len(names) <= _MOST_NAMES:
        return names
    return [*names[: _MOST_NAMES - 1], f"{len(names) - _MOST_NAMES + 1} more"]


def _spelled(path: str) -> str:
    return path.rpartition(":")[2].partition(" [")[0].replace(" .", ".").replace(" ", ".")


def _fingerprints(variables: LoopVariables) -> Fingerprints:
    values = {name: value for name, value in variables.values.items() if name not in variables.unread}
    return Fingerprints(values, variables.restored, variables.left_out)


def _is_read(path: str, variables: LoopVariables) -> bool:
    return not any(part in variables.unread for part in path.split(" "))


def _prefixes(path: str) -> Iterator[str]:
    return accumulate(path.split(" "), lambda prefix, part: f"{prefix} {part}")


def _is_overwritten(path: str, before: Fingerprints, after: Fingerprints, sources: list[SourceNames]) -> bool:
    """Whether the first step has replaced the value, or what holds it, by one that is not computed from it."""
    for prefix in _prefixes(path):
        if prefix in after.values and after.values[prefix] is not before.values.get(prefix):
            *owners, last = prefix.rpartition(":")[2].split(" ")
            names = {last, f"{owners[-1]}[]"} if last.startswith("[") else {last}
            is_assigned = any(names & source.assigned for source in sources)
            return is_assigned and not any(names & source.carried for source in sources)
    return False


def _other_figures(expected: Mapping[str, Any], step: Mapping[str, Any], rounding: float) -> Iterator[str]:
    # A resumed loop may read more batches for its first step, to fill a queue.
    if step["batches"] and not {*expected.get("batches", ())} <= {*step["batches"]}:
        yield "the next batch"
    for name, relative, absolute in (("learning rate", 1e-6, 0.0), ("loss", rounding, rounding / 100)):
        before, now = expected.get(name, nan), step.get(name, nan)
        if not (isnan(before) or isnan(now) or isclose(now, before, rel_tol=relative, abs_tol=absolute)):
            yield f"the next {name} ({now:.6g} instead of {before:.6g})"
