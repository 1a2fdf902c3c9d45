"""`Rehearsal`: decides which runs are made, and judges those on the given number of ranks."""

from __future__ import annotations

from collections.abc import Iterator

from hpctrain.base.formatting import count, listed
from hpctrain.errors import InputError
from hpctrain.rehearsal import causes
from hpctrain.rehearsal.compare import RunDifference, compare, varying_names
from hpctrain.rehearsal.compare_files import compare_files
from hpctrain.rehearsal.launches import LaunchResult
from hpctrain.rehearsal.noise import note_on_equal_seeds
from hpctrain.rehearsal.other_ranks import ONE_RANK, OTHER_RANKS, OtherRanks
from hpctrain.rehearsal.plain_resume import resume_plain_loop
from hpctrain.rehearsal.recording import Recording, StepId
from hpctrain.rehearsal.report import RehearsalRow, closeness, different_row, failed_row, wrapped
from hpctrain.rehearsal.runs import RehearsalRuns

_FIRST = "undisturbed"
_REPEAT = "once more"
_RESUME = "stopped and resumed"
_FILES = "written files"
_HOST = "through the host"
_MOST_FILES = 5


class Rehearsal:
    """Compares each run with the first, the reference."""

    def __init__(self, runs: RehearsalRuns) -> None:
        self._runs = runs
        self._is_repeatable = False  # bit for bit
        self._is_resume_exact = False

    def rows(self) -> Iterator[RehearsalRow]:
        """Make the runs, and yield each result when it is known. Raises InputError if there is nothing to rehearse."""
        runs = self._runs
        first = runs.run("first", runs.ranks)
        if first.failure:
            yield from self._after_first_failure(first)
            return
        self._take_reference(first.recording)
        yield RehearsalRow(_FIRST, "ran", f"{count(len(first.recording.steps), 'step')} on {count(runs.ranks, 'rank')}")
        repeat = self._repeat()
        yield repeat
        if repeat.is_failure:
            runs.notes.append("nothing else can be compared until two undisturbed runs agree")
            return
        if runs.trainer:
            runs.notes += note_on_equal_seeds(runs.reference)
        if runs.trainer == "torch":
            yield resume_plain_loop(_RESUME, runs, is_repeatable=repeat.result != "not compared")
            if runs.ranks > 1:
                yield RehearsalRow(ONE_RANK, "not compared", "the script divides its data among the ranks itself")
            return

        resume = self._resume()
        yield resume
        if resume.result == "same":
            yield from self._files()
        other_ranks = OtherRanks(runs)
        earlier = [resume]
        if runs.ranks > 1:
            earlier.append(other_ranks.on_one_rank())
            yield earlier[-1]
        if any(row.is_failure for row in earlier):
            yield RehearsalRow(OTHER_RANKS, "not compared", "first fix the failure above")
        else:
            yield other_ranks.resume(planned_stops(runs.reference)[:1])
        if runs.ranks > 1 and not runs.trainer and any(facts.has_gpu for facts in runs.facts):
            yield self._through_host()

    def _after_first_failure(self, first: LaunchResult) -> Iterator[RehearsalRow]:
        """A refusal is bad input, unless the program works as it is on one rank."""
        works_alone = self._runs.ranks > 1 and not self._runs.run("one-rank", 1).failure
        if first.code == InputError.exit_code and not first.recording.steps and not works_alone:
            raise InputError("\n  ".join(["the program has refused its input. Its output ends with:", *first.output]))
        yield failed_row(_FIRST, first)
        if works_alone:
            yield RehearsalRow(ONE_RANK, "ran", "so the failure needs several ranks")

    def _take_reference(self, reference: Recording) -> None:
        runs = self._runs
        if not reference.facts:
            raise InputError(
                "the script has ended without opening a hpctrain.Run or calling hpctrain.fit, so it cannot be stopped "
                "or compared: see docs/own_loop.md"
            )
        runs.trainer = next(iter(reference.facts.values())).trainer
        if runs.trainer and not reference.steps:
            raise InputError(
                "the script has ended without a step of a torch optimizer. If it has resumed from its own files, give "
                "it arguments with which it starts from scratch. A script that trains with JAX or NumPy, or in workers "
                "of its own, needs hpctrain.Run to be rehearsed: see docs/own_loop.md"
            )
        if not reference.steps:
            raise InputError("the run has made no step: end each step of the loop with run.step(loss=loss)")
        runs.reference = reference
        runs.facts = [facts for facts in reference.facts.values() if facts.ranks]
        if runs.trainer == "torch":
            runs.notes.append("of a script with its own loop, only the weights and learning rate of rank 0 are seen")
        elif not runs.trainer and not any(step.batch_size for step in reference.steps.values()):
            runs.notes.append(
                "no batch came from run.loader(), so samples were not compared. Unless the script divides its batches "
                "itself, all ranks do the same work"
            )
        elif not reference.epoch_ends() and len(reference.steps) >= runs.steps - 1:
            runs.notes.append("no second epoch was in reach: to try one, give more --steps or less data")
        if any(facts.is_private for facts in runs.facts):
            runs.notes.append("no privacy ledger counts these runs: keep this report and their files private")

    def _repeat(self) -> RehearsalRow:
        runs = self._runs
        second = runs.run("second", runs.ranks)
        if second.failure:
            return failed_row(_REPEAT, second)
        runs.ignored = varying_names(runs.reference, second.recording)
        comparison = compare(runs.reference, second.recording, runs.ignored)
        if differences := comparison.differences:
            if runs.trainer == "torch":
                return RehearsalRow(_REPEAT, "not compared", "it differs: the script has no seed, or has resumed")
            cause = causes.UNSEEDED_SCRIPT if runs.trainer else causes.cause_in_repeat(differences)
            return self._different_row(_REPEAT, differences, cause)
        if runs.ignored:
            names = sorted({"/".join(name.split("/")[:2]) for name in runs.ignored})
            runs.notes.append(f"left out, because they differ between undisturbed runs: {listed(names)}")
        if not comparison.is_identical:
            return RehearsalRow(_REPEAT, "expected", f"kernels that are not repeatable; same {closeness(comparison)}")
        self._is_repeatable = not any(facts.is_balanced for facts in runs.facts)
        return RehearsalRow(_REPEAT, "same", closeness(comparison))

    def _different_row(
        self, title: str, differences: list[RunDifference], cause: str, context: str = ""
    ) -> RehearsalRow:
        if any(facts.is_asynchronous for facts in self._runs.facts):
            return RehearsalRow(title, "expected", "it runs, but asynchronous updates depend on timing")
        return different_row(title, differences, cause, context)

    def _resume(self) -> RehearsalRow:
        runs = self._runs
        requests = planned_stops(runs.reference)
        if not requests:
            return RehearsalRow(_RESUME, "not compared", "the run is too short")
        launch = runs.run_with_stops("stopped", requests, runs.ranks)
        if launch.failure:
            return failed_row(_RESUME, launch)
        stops = launch.recording.stops
        if not stops:
            advice = "A loop stops only where it can resume exactly. If that is the end of an epoch, give more --steps."
            if not runs.trainer:
                advice += " With run.epochs() and run.loader(), or with run.steps(), it can stop after a step."
            return RehearsalRow(_RESUME, "FAILED", f"asked to stop at {requests[0]}, it went on", wrapped(advice))
        if stops[0].step > requests[0].step:
            runs.notes.append(f"asked to stop at {requests[0]}, the run went on until {stops[0]}")
        comparison = compare(runs.reference, launch.recording, runs.ignored, expects_bits=self._is_repeatable)
        if differences := comparison.differences:
            earlier = [stop for stop in stops if stop <= differences[0].place]
            context = f", after the stop at {earlier[-1]}" if earlier else ""
            cause = causes.OUTSIDE_OF_TRAINER if runs.trainer else causes.cause_in_resume(differences, runs.reference)
            return self._different_row(_RESUME, differences, cause, context)
        self._is_resume_exact = self._is_repeatable and comparison.is_identical
        epoch_ends = runs.reference.epoch_ends()
        places = [f"{stop} (end of an epoch)" if stop in epoch_ends else str(stop) for stop in stops]
        return RehearsalRow(_RESUME, "same", f"{closeness(comparison)}; stops at {listed(places)}")

    def _files(self) -> Iterator[RehearsalRow]:
        """No row, if the program writes no file that can be compared."""
        files = self._runs.files
        comparison = compare_files(files["first"], files["second"], files["stopped"], is_exact=self._is_resume_exact)
        self._runs.notes += comparison.notes
        if differences := comparison.differences:
            details = [f"  {name:<26} {how}" for name, how in differences.items()][:_MOST_FILES]
            details = ["After the stops:", *details, *wrapped(f"Likely cause: {causes.IN_FILES}")]
            yield RehearsalRow(_FILES, "DIFFERENT", next(iter(differences)), details)
        elif comparison.num_compared:
            yield RehearsalRow(_FILES, "same", count(comparison.num_compared, "file"))

    def _through_host(self) -> RehearsalRow:
        runs = self._runs
        staged = runs.run("through-host", runs.ranks, through_host=True)
        if staged.failure:
            return failed_row(_HOST, staged)
        comparison = compare(runs.reference, staged.recording, runs.ignored)
        if comparison.differences:
            return self._different_row(_HOST, comparison.differences, causes.THROUGH_HOST)
        return RehearsalRow(_HOST, "same", closeness(comparison))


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
