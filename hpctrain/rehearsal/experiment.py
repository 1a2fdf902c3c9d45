"""`Rehearsal`: decides which runs are made, and what their differences mean."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hpctrain.base.formatting import count, listed
from hpctrain.errors import InputError
from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.rehearsal import causes
from hpctrain.rehearsal.compare import RunComparison, RunDifference, compare, varying_names
from hpctrain.rehearsal.launches import LaunchResult, RehearsedProgram
from hpctrain.rehearsal.recording import RecordedFacts, Recording, StepId
from hpctrain.rehearsal.report import RehearsalRow, different_row, wrapped

_FIRST = "undisturbed"
_REPEAT = "once more"
_RESUME = "stopped and resumed"
_ONE_RANK = "on one rank"
_HOST = "through the host"


class Rehearsal:
    """Compares each run with the first, the reference.

    Attributes:
        notes: for the user, on what the comparisons leave out.
    """

    def __init__(self, program: RehearsedProgram, ranks: int, steps: int, folder: Path) -> None:
        self._program = program
        self._ranks = ranks
        self._steps = steps
        self._folder = folder
        self._privacy_key = "key" + secrets.token_hex(32)
        self._reference = Recording()
        self._facts: list[RecordedFacts] = []  # of the runs in the reference
        self._trainer = ""  # see `RecordedFacts`
        self._ignored: set[str] = set()
        self._is_repeatable = False  # bit for bit
        self.notes: list[str] = []

    def rows(self) -> Iterator[RehearsalRow]:
        """Make the runs, and yield each result when it is known. Raises InputError if there is nothing to rehearse."""
        first = self._launch("first", self._ranks)
        if first.failure:
            yield from self._after_first_failure(first)
            return
        self._take_reference(first.recording)
        yield RehearsalRow(
            _FIRST, "ran", f"{count(len(first.recording.steps), 'step')} on {count(self._ranks, 'rank')}"
        )
        repeat = self._repeat()
        yield repeat
        if repeat.is_failure:
            self.notes.append("nothing else can be compared until two undisturbed runs agree")
            return
        if self._trainer == "torch":
            yield RehearsalRow(_RESUME, "not compared", "hpctrain saves nothing: the script resumes from its own files")
            if self._ranks > 1:
                yield RehearsalRow(_ONE_RANK, "not compared", "the script divides its data among the ranks itself")
            return
        yield self._resume()
        if self._ranks > 1 and self._trainer:
            yield self._trainer_on_one_rank()
        elif self._ranks > 1:
            yield self._one_rank()
            if any(facts.has_gpu for facts in self._facts):
                yield self._through_host()

    def _launch(self, name: str, ranks: int, **orders: Any) -> LaunchResult:
        folder = str(self._folder / name)
        return self._program.launch(ranks, RehearsalOrders(folder, self._steps, self._privacy_key, **orders))

    def _launch_alone(self, name: str, *, is_control: bool = False) -> LaunchResult:
        batch_size = max((step.batch_size for step in self._reference.steps.values()), default=0)
        return self._launch(name, 1, without_mesh=True, batch_size=batch_size, is_control=is_control)

    def _after_first_failure(self, first: LaunchResult) -> Iterator[RehearsalRow]:
        """A refusal is bad input, unless the program works as it is on one rank."""
        works_alone = self._ranks > 1 and not self._launch("one-rank", 1).failure
        if first.code == InputError.exit_code and not first.recording.steps and not works_alone:
            raise InputError("\n  ".join(["the program has refused its input. Its output ends with:", *first.output]))
        yield _failed_row(_FIRST, first)
        if works_alone:
            yield RehearsalRow(_ONE_RANK, "ran", "so the failure needs several ranks")

    def _take_reference(self, reference: Recording) -> None:
        if not reference.facts:
            raise InputError(
                "the script has ended without opening a hpctrain.Run or calling hpctrain.fit, so it cannot be stopped "
                "or compared: see docs/own_loop.md"
            )
        self._trainer = next(iter(reference.facts.values())).trainer
        if self._trainer and not reference.steps:
            raise InputError(
                "the script has ended without a step of a torch optimizer. If it has resumed from its own files, give "
                "it arguments with which it starts from scratch"
            )
        if not reference.steps:
            raise InputError("the run has made no step: end each step of the loop with run.step(loss=loss)")
        self._reference = reference
        self._facts = [facts for facts in reference.facts.values() if facts.ranks]
        if self._trainer == "torch":
            self.notes.append("of a script with its own loop, only the weights and learning rate of rank 0 are seen")
        elif not self._trainer and not any(step.batch_size for step in reference.steps.values()):
            self.notes.append(
                "no batch came from run.loader(), so samples were not compared. Unless the script divides its batches "
                "itself, all ranks do the same work"
            )
        elif not reference.epoch_ends() and len(reference.steps) >= self._steps - 1:
            self.notes.append("no second epoch was in reach: to try one, give more --steps or less data")
        if any(facts.is_private for facts in self._facts):
            self.notes.append("no privacy ledger counts these runs: keep this report and their files private")

    def _repeat(self) -> RehearsalRow:
        second = self._launch("second", self._ranks)
        if second.failure:
            return _failed_row(_REPEAT, second)
        self._ignored = varying_names(self._reference, second.recording)
        comparison = compare(self._reference, second.recording, self._ignored)
        if differences := comparison.differences:
            if self._trainer == "torch":  # resuming from the files of the first run is what it should do
                return RehearsalRow(_REPEAT, "not compared", "it differs: the script has no seed, or has resumed")
            cause = causes.UNSEEDED_SCRIPT if self._trainer else causes.cause_in_repeat(differences)
            return self._different_row(_REPEAT, differences, cause)
        if self._ignored:
            names = sorted({"/".join(name.split("/")[:2]) for name in self._ignored})
            self.notes.append(f"left out, because they differ between undisturbed runs: {listed(names)}")
        if not comparison.is_identical:
            return RehearsalRow(_REPEAT, "expected", f"kernels that are not repeatable; same {_closeness(comparison)}")
        self._is_repeatable = not any(facts.is_balanced for facts in self._facts)
        return RehearsalRow(_REPEAT, "same", _closeness(comparison))

    def _different_row(
        self, title: str, differences: list[RunDifference], cause: str, context: str = ""
    ) -> RehearsalRow:
        if any(facts.is_asynchronous for facts in self._facts):
            return RehearsalRow(title, "expected", "it runs, but asynchronous updates depend on timing")
        return different_row(title, differences, cause, context)

    def _resume(self) -> RehearsalRow:
        requests = planned_stops(self._reference)
        if not requests:
            return RehearsalRow(_RESUME, "not compared", "the run is too short")
        launch = self._launch_with_stops(requests)
        if launch.failure:
            return _failed_row(_RESUME, launch)
        stops = launch.recording.stops
        if not stops:
            advice = "A loop stops only where it can resume exactly. If that is the end of an epoch, give more --steps."
            if not self._trainer:
                advice += " With run.epochs() and run.loader(), or with run.steps(), it can stop after a step."
            return RehearsalRow(_RESUME, "FAILED", f"asked to stop at {requests[0]}, it went on", wrapped(advice))
        if stops[0].step > requests[0].step:
            self.notes.append(f"asked to stop at {requests[0]}, the run went on until {stops[0]}")
        comparison = compare(self._reference, launch.recording, self._ignored, expects_bits=self._is_repeatable)
        if differences := comparison.differences:
            earlier = [stop for stop in stops if stop <= differences[0].place]
            context = f", after the stop at {earlier[-1]}" if earlier else ""
            cause = causes.OUTSIDE_OF_TRAINER if self._trainer else causes.cause_in_resume(differences, self._reference)
            return self._different_row(_RESUME, differences, cause, context)
        epoch_ends = self._reference.epoch_ends()
        places = [f"{stop} (end of an epoch)" if stop in epoch_ends else str(stop) for stop in stops]
        return RehearsalRow(_RESUME, "same", f"{_closeness(comparison)}; stops at {listed(places)}")

    def _launch_with_stops(self, requests: list[StepId]) -> LaunchResult:
        """One run takes all stops in turn, which needs the fewest launches. Returns the last launch."""
        stops: list[StepId] = []
        for request in requests:
            # A loop may defer a stop, and a request is made at the end of the step before its own.
            if stops and request <= stops[-1].moved(1):
                continue
            launch = self._launch("stopped", self._ranks, stop_run=request.run, stop_step=request.step)
            if launch.failure or launch.recording.stops == stops:
                return launch
            stops = launch.recording.stops
        return self._launch("stopped", self._ranks)

    def _one_rank(self) -> RehearsalRow:
        if any(facts.ranks != self._ranks for facts in self._facts):
            return RehearsalRow(_ONE_RANK, "not compared", "the script trains with a part of its ranks")
        alone = self._launch_alone("one-rank")
        if alone.failure:
            lacks_memory = any("memory" in line.lower() for line in alone.output[-4:])
            if lacks_memory or any(facts.has_mesh for facts in self._facts):
                return RehearsalRow(_ONE_RANK, "not compared", "the model does not run on one rank", _output(alone))
            return _failed_row(_ONE_RANK, alone)
        comparison = compare(self._reference, alone.recording, self._ignored)
        differences = comparison.differences
        if not differences:
            bits = " in 16 bits" if any(facts.has_16_bits for facts in self._facts) else ""
            return RehearsalRow(_ONE_RANK, "same", _closeness(comparison, bits))
        return self._control_row(differences) or _one_rank_row(differences, self._reference, alone.recording)

    def _trainer_on_one_rank(self) -> RehearsalRow:
        alone = self._launch("one-rank", 1)
        if alone.failure or not alone.recording.steps:
            remark = "it does not run on one rank, as when it sets the number of devices"
            return RehearsalRow(_ONE_RANK, "not compared", remark, _output(alone))
        comparison = compare(self._reference, alone.recording, self._ignored)
        if comparison.differences:
            return RehearsalRow(_ONE_RANK, "expected", f"it runs, but the batches of {self._trainer} are per rank")
        return RehearsalRow(_ONE_RANK, "same", _closeness(comparison))

    def _control_row(self, differences: list[RunDifference]) -> RehearsalRow | None:
        """Compare again without dropout and the like. Returns None if that tells nothing new."""
        if causes.is_in_set_up(differences):
            return None
        facts = self._reference.facts[differences[0].place.run]
        if facts.by_ranks or facts.is_asynchronous or facts.has_divided_stream or not facts.has_torch:
            return None
        control = self._launch("control", self._ranks, is_control=True)
        turned_off = listed(sorted({name for run in control.recording.facts.values() for name in run.turned_off}))
        if control.failure or not turned_off:
            return None
        alone = self._launch_alone("control-one-rank", is_control=True)
        if alone.failure:
            return None
        comparison = compare(control.recording, alone.recording, self._ignored)
        if comparison.differences:
            return _one_rank_row(
                comparison.differences, control.recording, alone.recording, f", in runs without {turned_off}"
            )
        return RehearsalRow(_ONE_RANK, "expected", f"{turned_off}; without that, same {_closeness(comparison)}")

    def _through_host(self) -> RehearsalRow:
        staged = self._launch("through-host", self._ranks, through_host=True)
        if staged.failure:
            return _failed_row(_HOST, staged)
        comparison = compare(self._reference, staged.recording, self._ignored)
        if comparison.differences:
            return self._different_row(_HOST, comparison.differences, causes.THROUGH_HOST)
        return RehearsalRow(_HOST, "same", _closeness(comparison))


def planned_stops(reference: Recording) -> list[StepId]:
    """An early step, the end of an epoch, a late step, and an early step of a second run. Two steps follow each."""
    possible = [place for place in reference.steps if place.step > 1 and place.moved(2) in reference.steps]
    runs = list(dict.fromkeys(place.run for place in possible))
    epoch_ends = reference.epoch_ends()
    stops = []
    for run in runs[:2]:
        places = [place for place in possible if place.run == run]
        # A request for the first step of an epoch would be followed at the end of the epoch before.
        inside = [place for place in places if place not in epoch_ends and place.moved(-1) not in epoch_ends] or places
        early = StepId(run, 3)  # odd, so that it falls between the batches of most accumulations
        if early not in inside:
            early = inside[0]
        stops.append(early)
        if run == runs[0]:
            stops += [place for place in places if place in epoch_ends and place.step > early.step + 1][:1]
            stops.append(inside[len(inside) * 2 // 3])
    return sorted(set(stops))


def _one_rank_row(
    differences: list[RunDifference], reference: Recording, alone: Recording, context: str = ""
) -> RehearsalRow:
    if reasons := causes.expected_on_one_rank(differences, reference, alone):
        return RehearsalRow(_ONE_RANK, "expected", f"{listed(reasons)}; not compared from {differences[0].place} on")
    return different_row(_ONE_RANK, differences, causes.cause_on_one_rank(differences, reference), context)


def _closeness(comparison: RunComparison, bits: str = "") -> str:
    if comparison.is_identical:
        return "bit for bit"
    if comparison.blind_from:
        return f"up to rounding{bits}, which could hide a mistake after {comparison.blind_from}"
    return f"up to rounding{bits}"


def _failed_row(title: str, launch: LaunchResult) -> RehearsalRow:
    return RehearsalRow(title, "FAILED", launch.failure, _output(launch))


def _output(launch: LaunchResult) -> list[str]:
    return ["Its output ends with:", *(f"| {line}" for line in launch.output)]
