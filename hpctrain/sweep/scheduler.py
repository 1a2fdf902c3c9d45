"""`Scheduler`: starts the next run whenever a slot is free. Each run has a supervisor, which resumes and stops it."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from hpctrain.base.printable import say
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import HpctrainError, Preempted
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.study.runs.launch import last_words, start
from hpctrain.supervise.nodes import AllocatedNodes
from hpctrain.sweep.comparison import Comparison
from hpctrain.sweep.record import SweepRecord, SweepRun
from hpctrain.sweep.results import RunResult, results_of
from hpctrain.sweep.slots import RunSlot

_LOOK_SECONDS = 0.1


class Scheduler:
    """Keeps sweep.json and results.csv up to date. Its caller holds the lock of the folder."""

    def __init__(
        self, record: SweepRecord, command_of: Callable[[SweepRun, RunSlot], str], variables: Mapping[str, str]
    ) -> None:
        """`command_of` gives a line of shell, which gets `variables` in its environment."""
        self._record = record
        self._command_of = command_of
        self._variables = variables
        self._results = self._read_results()
        self._running: dict[RunSlot, tuple[SweepRun, subprocess.Popen[bytes]]] = {}
        self._waiting: list[SweepRun] = []
        self._free: list[RunSlot] = []
        self._lost_nodes: set[str] = set()
        self._stop = StopRequest()

    @property
    def comparison(self) -> Comparison:
        """All runs of the folder, as they are now."""
        return Comparison([result for results in self._results.values() for result in results])

    def run(self, runs: Sequence[SweepRun], slots: Sequence[RunSlot]) -> None:
        """Return when these runs have ended or stopped. Those that have failed before come last."""
        self._waiting = sorted(runs, key=lambda run: run.status == "failed")
        self._free = list(slots)
        self._write()
        with self._stop:
            try:
                while self._running or self._can_start():
                    while self._can_start():
                        self._start(self._waiting.pop(0), self._free.pop(0))
                    time.sleep(_LOOK_SECONDS)
                    self._collect()
            except KeyboardInterrupt:  # the second Ctrl-C
                for _, process in self._running.values():
                    process.kill()  # the guard of the supervisor ends its ranks
                raise
        self._results = self._read_results()
        self._write()

    def _read_results(self) -> dict[str, list[RunResult]]:
        return {run.name: results_of(self._record, run) for run in self._record.runs}

    def _can_start(self) -> bool:
        return bool(self._waiting and self._free and not self._stop)

    def _start(self, run: SweepRun, slot: RunSlot) -> None:
        run.status = "unfinished"
        run.error = ""
        self._report(run, f"started on {','.join(slot.nodes) or 'this machine'}")
        process = start(f"exec {self._command_of(run, slot)}", self._record.log(run), self._variables, signal.SIGUSR1)
        self._running[slot] = run, process

    def _collect(self) -> None:
        """Note the runs that have ended, and the slots that can take another."""
        for slot, (run, process) in list(self._running.items()):
            code = process.poll()
            if code is None:
                if self._stop:
                    process.send_signal(signal.SIGUSR1)
                continue
            del self._running[slot]
            run.state = self._record.state_of(run)
            if code == Preempted.exit_code or (code < 0 and self._stop):
                # The slot stays empty: its node may be lost, and a preemption reaches the ranks before this process.
                if lost := self._lost_nodes_of(slot):
                    self._waiting.insert(0, run)
                    self._report(run, f"lost {','.join(lost)}, and waits for another node")
                else:
                    self._report(run, "stopped")
                continue
            self._free.append(slot)
            self._note_end(run, code)
        self._free = [slot for slot in self._free if self._lost_nodes.isdisjoint(slot.nodes)]

    def _note_end(self, run: SweepRun, code: int) -> None:
        log = self._record.log(run)
        run.status = "failed" if code else "completed"
        run.error = last_words(log).removeprefix("supervisor: ") if code else ""
        self._record.update(run)
        if run.status not in ("completed", "failed"):
            run.status = "failed"
            run.error = "the program has ended, but its run is not completed: move the run away to train it anew"
        self._report(run, f"failed: {run.error}; see {log}" if run.status == "failed" else run.status)

    def _lost_nodes_of(self, slot: RunSlot) -> list[str]:
        if not self._stop and self._lost_nodes.isdisjoint(slot.nodes):
            self._lost_nodes.update(AllocatedNodes("", slot.nodes).test())
        return [node for node in slot.nodes if node in self._lost_nodes]

    def _report(self, run: SweepRun, event: str) -> None:
        self._results[run.name] = results_of(self._record, run)
        with suppress(HpctrainError, OSError):  # a full disk must not end the runs; the last write reports it
            self._write()
        with suppress(OSError):  # the terminal may be closed
            say(f"{time.strftime('%H:%M:%S')}  {run.name}  {event}")

    def _write(self) -> None:
        comparison = self.comparison
        if comparison.access:  # a script may make its run private by itself
            comparison.access.make_folder(self._record.folder)
        self._record.write()
        write_whole(self._record.folder / "results.csv", comparison.runs_csv().encode())
