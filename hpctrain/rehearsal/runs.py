"""`RehearsalRuns`: makes the runs of a rehearsal, and holds what the comparisons share."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.rehearsal.file_content import FileContent
from hpctrain.rehearsal.file_inventory import FileInventory
from hpctrain.rehearsal.launches import LaunchResult, RehearsedProgram
from hpctrain.rehearsal.recording import RecordedFacts, Recording, StepId
from hpctrain.rehearsal.written_files import ProgramFiles

_COMPARED = ("first", "second", "stopped")  # the runs whose files are read


class RehearsalRuns:
    """A run has a name, which is that of its folder, and one launch or several.

    Attributes:
        reference: the recording of the first run, with the `facts` of those of its runs that have made steps.
        trainer: see `RecordedFacts`.
        ignored: the names of values that differ between undisturbed runs.
        files: for some runs, those that the program has written, by their names.
        notes: for the user, on what the comparisons leave out.
        not_restored: a line for each file of the user that could not be put back.
        inventory: for the changes that the journals miss.
    """

    def __init__(self, program: RehearsedProgram, ranks: int, steps: int, folder: Path) -> None:
        self.program = program
        self.ranks = ranks
        self.steps = steps
        self._folder = folder
        self._privacy_key = "key" + secrets.token_hex(32)
        self.reference = Recording()
        self.facts: list[RecordedFacts] = []
        self.trainer = ""
        self.ignored: set[str] = set()
        self.files: dict[str, dict[str, FileContent]] = {}
        self.notes: list[str] = []
        self.not_restored: list[str] = []
        self.inventory = FileInventory(program.words, folder)

    def run(self, name: str, ranks: int, **orders: Any) -> LaunchResult:
        """A run of one launch. `orders`: see `RehearsalOrders`."""
        with self.undoing_files(name):
            return self.launch(name, ranks, **orders)

    def run_with_stops(self, name: str, requests: Sequence[StepId], last_ranks: int, **orders: Any) -> LaunchResult:
        """One run takes all stops in turn, which needs the fewest launches. Returns the last launch.

        Only the launch after the stops has `last_ranks`, and the `orders` other than `is_control`.
        """
        is_control = orders.get("is_control", False)
        stops: list[StepId] = []
        with self.undoing_files(name):
            for request in requests:
                # A loop may defer a stop, and a request is made at the end of the step before its own.
                if stops and request <= stops[-1].moved(1):
                    continue
                ended = self.launch(
                    name, self.ranks, stop_run=request.run, stop_step=request.step, is_control=is_control
                )
                if ended.failure or ended.recording.stops == stops:
                    return ended
                stops = ended.recording.stops
            return self.launch(name, last_ranks, **orders)

    def launch(self, name: str, ranks: int, **orders: Any) -> LaunchResult:
        """Only within `undoing_files` of this run."""
        return self.program.launch(ranks, self.orders(name, **orders))

    def orders(self, name: str, **orders: Any) -> RehearsalOrders:
        """Those for a launch of this run."""
        return RehearsalOrders(str(self._folder / name), self.steps, self._privacy_key, **orders)

    @contextmanager
    def undoing_files(self, name: str) -> Iterator[None]:
        """Context of the launches of a run, which share the files that the program writes."""
        began = time.time()
        # This line stays if the undoing is interrupted, and keeps the folder with the copies from being removed.
        unfinished = f"  some of those that the run has changed: their copies are in {self.orders(name).journal}"
        self.not_restored.append(unfinished)
        try:
            yield
        finally:
            written = ProgramFiles(self.orders(name), began)
            try:
                if name in _COMPARED:
                    self.files[name] = written.read(self.program.words)
                if name == "first" and (saves := written.replaced_saves()):
                    self.notes.append(
                        f"the script has replaced {saves[0]}. If it also loads that file, every run has begun there: "
                        "give it an empty output folder"
                    )
            finally:
                self.not_restored += written.undo_with(self.inventory)
                self.not_restored.remove(unfinished)
