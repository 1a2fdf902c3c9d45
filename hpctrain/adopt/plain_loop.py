"""`PlainLoop`: looks after a script that saves by itself: its `{newest:PATTERN}`, its saves and its stop.

It needs neither steps nor an open run, because a script may train without a torch optimizer, or in workers of its own.
Until the run is open the ranks ignore SIGUSR1, as their workers must, and learn of a stop from the supervisor's file.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.own_resume import OwnResume
from hpctrain.adopt.own_saves import OwnSaves
from hpctrain.adopt.plain_stop import PlainStop, end_script
from hpctrain.adopt.save_files import LOG
from hpctrain.adopt.stop_handlers import handled_signals, has_heard_stop, order_of_supervisor, script_listens
from hpctrain.adopt.trainer_gate import LIBRARIES
from hpctrain.base.formatting import count
from hpctrain.base.fresh_files import afresh
from hpctrain.base.notes import warning
from hpctrain.base.printable import say
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import HpctrainError
from hpctrain.job.settings import Checkpoint
from hpctrain.launch.newest_placeholder import expand, option_names, patterns_in
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.resume_advice import newest_save, pattern_of, resume_advice
from hpctrain.launch.saved_files import folders_in, looks_like_save, saved_since
from hpctrain.launch.supervision import current_orders, supervision
from hpctrain.launch.user_script import UserScript
from hpctrain.launch.world import World
from hpctrain.run_dir.run_dir import RunDir

log = logging.getLogger("hpctrain")

_EVENTS = frozenset(("open", "os.mkdir", "os.rename"))
_BEAT_SECONDS = 0.2
_LOOK_SECONDS = 1.0  # at the saves, on a file system that many share
_QUICK_LOOK_SECONDS = 0.02  # at a stop, and at the first save
_LOOKS_PER_SECOND = 200  # of all ranks together, at the supervisor's file
_MOST_STEP_TIMES = 100_000
_MOST_FOLDERS = 50
_TICK_SECONDS = 0.005  # by which the time of a file may lag


class PlainLoop:
    """Each rank has one. Other ranks than 0 only pass a stop on to a script without a run."""

    def __init__(self, script: UserScript, world: World, is_left_alone: Callable[[], bool]) -> None:
        self._script, self._world, self._is_left_alone = script, world, is_left_alone
        self._is_first = world.group.rank == 0
        self._folder, self._pid, self._started = Path.cwd(), os.getpid(), time.time()
        self.own_resume = OwnResume()
        self._patterns = patterns_in(script.arguments)
        self._matches: dict[str, str] = {}
        self._saves = OwnSaves(self._patterns, world.group.size)
        self._run: AdoptedRun | None = None
        self._run_dir: RunDir | None = None
        self._settings = Checkpoint()
        self._step_times: deque[float] = deque(maxlen=_MOST_STEP_TIMES)
        self._output_folders: deque[Path] = deque(maxlen=_MOST_FOLDERS)
        self._quick_looks = 0  # which follow the next steps
        self._looked_at = self._look_seconds = self._searched_at = 0.0
        self._stop: PlainStop | None = None
        self._told_handler: object = None
        self._forwards = True
        self._node_pids: list[int] = []  # of the ranks of this node
        self._lock = threading.Lock()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="hpctrain plain loop", daemon=True)

    # The start

    def begin(self) -> UserScript:
        """Return the script with the matches of its placeholders. Raises InputError. All ranks."""
        script = self._script
        self._node_pids = self._world.group.node_comm.gather_objects(os.getpid())
        if self._patterns:
            matches = self._matches = self._world.ranks.once(self._choose)
            for match in matches.values():
                afresh(match)  # this node may remember an earlier save under a name such as last.pt
            is_for_hydra = bool(script.file and b"hydra" in script.file.read_bytes())
            script = replace(script, arguments=tuple(expand(script.arguments, matches, is_for_hydra=is_for_hydra)))
        elif self._is_first:
            with suppress(HpctrainError):  # the run will report it
                self._find_run()
        if self._is_first:
            self.own_resume.start_watching()
            sys.addaudithook(self._on_event)
        self._thread.start()
        return script

    def _find_run(self) -> bool:
        """Return whether hpctrain has a state of the script, which takes precedence over the script's own."""
        loaded = AdoptedRun.look_up(self._script)
        self._settings, evidence = loaded.job.checkpoint, loaded.start.run
        if evidence:
            self._run_dir = RunDir(evidence.path.absolute())
            if self._patterns:
                with suppress(OSError):  # the run will report it
                    loaded.job.run.access.make_folder(evidence.path)
        orders = current_orders()
        has_snapshots = bool(orders and any(run["has_snapshots"] for run in orders.runs))
        return has_snapshots or bool(evidence and evidence.has_saved)

    def _choose(self) -> dict[str, str]:
        has_state = self._find_run()
        if self._run_dir:
            self._saves.file = self._run_dir.own_saves
        elif files := supervision():
            self._saves.file = RunDir(files.folder).own_saves
        matches = self._saves.choose(may_refuse=not has_state)
        self._saves.write()
        for note in self._saves.notes:
            self._note(note)
        for save in self._saves.taken.values():
            self.own_resume.count_save(save.time / 1e9)
        return matches

    def hand_over_requests(self, run: AdoptedRun) -> None:
        """The run is about to open, and its relay will pass a stop on. A script's handler may save at each signal."""
        self._forwards = False
        if self._told_handler and self._told_handler in [*map(signal.getsignal, handled_signals())]:
            run.stop_request.signal = signal.SIGUSR1  # so that the relay does not repeat it

    def attach(self, run: AdoptedRun) -> None:
        """The run is open."""
        self._run, self._run_dir, self._settings = run, run.run_dir, run.settings.checkpoint
        run.resume_words = option_names(self._script.arguments) | {*self._matches.values()}
        if not self._is_first:
            return
        self._saves.file = run.run_dir.own_saves
        self._saves.write()
        run.session.notes.add(self._saves.notes)
        for note in self._saves.notes:
            log.info("%s", note)

    def _note(self, message: str) -> None:
        if self._run:
            self._run.note(message)
        else:
            say(f"hpctrain: {message}", file=sys.stderr)

    # While the script runs

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _EVENTS or threading.current_thread() is self._thread:
            return
        with suppress(OSError, TypeError, ValueError):
            path = os.fsdecode(arguments[event == "os.rename"])
            if event == "open" and arguments[2] & os.O_ACCMODE == os.O_RDONLY:
                self.own_resume.on_read(path)
            elif os.getpid() == self._pid and not LOG.search(os.path.basename(path)):
                self._on_write(event, os.path.abspath(path), os.fsdecode(arguments[0]))

    def _on_write(self, event: str, path: str, source: str) -> None:
        if event == "os.rename":
            self._saves.before_rename(source, path)
        if any(series.may_hold(path) for series in self._saves.series):
            self._quick_looks = 2  # the files alone may not show that it is complete, so a kill must not come first
        if event == "os.mkdir" or looks_like_save(path):
            folder = Path(path if event == "os.mkdir" else os.path.dirname(path))
            if folder not in self._output_folders:
                self._output_folders.append(folder)

    def after_step(self, run: AdoptedRun) -> None:
        """Of a script without a trainer. It may not return."""
        if not self._is_first:
            return
        self._step_times.append(time.time())
        if len(self._step_times) == 1:
            self._saves.begin_training()
            if self.own_resume.has_begun_again and not self._patterns:
                self._advise(self._saved_files(self.own_resume.run_began))
        if not (self._quick_looks or run.stop_request or self._stop):
            return
        with self._lock:
            is_first_save = not all(series.complete for series in self._saves.series)
            is_awaited = self._quick_looks and (is_first_save or self._stop)
            if self._look(0.0 if is_awaited else _QUICK_LOOK_SECONDS):
                self._quick_looks = max(0, self._quick_looks - 1)
            stop = self._stop or self._follow_request()
            if stop:
                last = self._saves.last
                if stop.is_due_after_step(has_just_saved=last is not None and self._steps_since(last[1]) <= 1):
                    self._end(stop, is_running=False)

    def _watch(self) -> None:
        seconds = _BEAT_SECONDS if self._is_first else max(_LOOK_SECONDS, self._world.group.size / _LOOKS_PER_SECOND)
        if self._is_first and not self._patterns:
            self.own_resume.find_earlier_saves([self._folder, *folders_in(self._script.arguments)])
        while not self._is_over.wait(seconds) and not self._is_left_alone():
            run = self._run
            if run and (not self._is_first or (run.trainer and not self._patterns)):
                return
            if self._forwards:
                self._forward_request()
            if self._is_first:
                with self._lock:
                    self._look_after()

    def _look_after(self) -> None:
        if not self._step_times:
            self.own_resume.check_earlier_saves()
        self._look(_QUICK_LOOK_SECONDS if self._stop or self._saves.is_saving(has_steps=True) else _LOOK_SECONDS)
        stop = self._follow_request()
        if stop and stop.is_due_between_steps(time.time() - self._step_times[-1] if self._step_times else inf):
            self._end(stop, is_running=True)

    def _look(self, pause: float) -> bool:
        """Return whether it was due. Looks take at most a twentieth of the time, unless the pause is 0."""
        began = time.monotonic()
        if pause and began - self._looked_at < max(pause, 20 * self._look_seconds):
            return False
        self._saves.look(self._run.num_steps if self._run else 0)
        self._looked_at = time.monotonic()
        self._look_seconds = self._looked_at - began
        return True

    # The stop

    @property
    def is_stopped_by_script(self) -> bool:
        """Whether a script without a run has heard a request, so that its end is no completion or failure."""
        return self._run is None and has_heard_stop()

    def _forward_request(self) -> None:
        """As `StopRelay` does once the run is open."""
        handled = handled_signals()
        if self._told_handler or not handled or not order_of_supervisor():
            return
        number = signal.SIGUSR1 if signal.SIGUSR1 in handled else signal.SIGTERM
        self._told_handler = signal.getsignal(number)
        os.kill(self._pid, number)

    def _follow_request(self) -> PlainStop | None:
        """None unless there is one that nobody else obeys."""
        run = self._run
        if run and (run.trainer or not (run.stop_request.signal or self._stop)):
            return None
        listens = run.stop_request.script_listens if run else script_listens()
        if listens and self._stop is None:  # a handler that is installed after the request has missed it
            return None
        orders = [*filter(None, [run.stop_request.order if run else None, order_of_supervisor()])]
        if not orders:
            return None
        is_new = self._stop is None
        if self._stop is None:
            self._look(0.0)
            self._stop = PlainStop(orders[-1], self._saves, self._settings.own_save_seconds, self._node_pids)
        for order in orders:
            self._stop.hurry(order)
        if self._stop.waits and not self._saves.series:
            self._find_pattern(is_at_request=is_new)
        if is_new and (plan := self._stop.plan()):
            self._note(f"asked to stop by {self._stop.signal_name}: {plan}")
        return self._stop

    def _find_pattern(self, *, is_at_request: bool) -> None:
        """The files of the script show which saves to wait for."""
        if time.monotonic() > self._searched_at:
            began = time.monotonic()
            if files := self._saved_files(self._started):
                self._saves.follow(pattern_of(newest_save(files, self._folder)), is_new=not is_at_request)
            self._searched_at = began + max(_BEAT_SECONDS, 20 * (time.monotonic() - began))

    def _end(self, stop: PlainStop, *, is_running: bool) -> None:
        run = self._run
        when = f" after step {run.num_steps}" if run else ", whose steps hpctrain has not seen"
        self._note(f"asked to stop by {stop.signal_name}: the script is ended{when}")
        self._report_work()
        if run:
            run.report_stop()
        end_script(self._world, is_supervised=supervision() is not None, is_running=is_running)

    # The end

    def close(self) -> None:
        """The script has ended."""
        if os.getpid() == self._pid and self._thread.is_alive():
            self._is_over.set()
            self._thread.join()
            self.own_resume.check_earlier_saves()

    def finish(self, run: AdoptedRun) -> None:
        """All ranks have ended their script without a failure."""
        is_stopped = run.summary["status"] == "preempted"
        if not self._is_first:
            return
        with self._lock:
            self._saves.look(run.num_steps)
            if not is_stopped:  # a handler may have ended the script in the middle of a save
                self._saves.look(run.num_steps + 1)
            if not run.trainer and (is_stopped or rehearsal_orders()):
                self._report_work(is_quiet=not is_stopped)

    def _saved_files(self, since: float) -> list[Path]:
        """Other jobs may write below the working directory, so the folders that the script has named come first."""
        named = [*self._output_folders, *folders_in(self._script.arguments)]
        named = [folder for folder in named if not self._run_dir or folder != self._run_dir.path]
        return saved_since(named, since) or saved_since([self._folder, Path.cwd()], since)

    def _steps_since(self, moment: float) -> int:
        lost = 0
        while lost < len(self._step_times) and self._step_times[-1 - lost] > moment + _TICK_SECONDS:
            lost += 1
        return lost

    def _report_work(self, *, is_quiet: bool = False) -> None:
        """Say what the stop loses, and what the next start needs."""
        if not self._step_times and any(library.module in sys.modules for library in LIBRARIES):
            return  # a trainer would have taken over
        last = self._saves.last
        files = [] if last and self._patterns else self._saved_files(self._saves.training_began or self._started)
        if files and not (last or self._patterns):
            save = newest_save(files, self._folder)
            with suppress(OSError):
                last = str(save), (self._folder / save).stat().st_mtime
        if self._step_times and not is_quiet:
            lost = self._steps_since(last[1] if last else 0.0)
            steps = f"{'over ' if lost == _MOST_STEP_TIMES else ''}{count(lost, 'step')}"
            unsaved = warning("no-save-found", f"lost: {steps}; no save is found")
            self._note(f"lost: {steps} since its save {last[0]}" if last else unsaved)
        if not self._step_times and self._run_dir:
            self.own_resume.report_without_steps(self._run_dir)

        has_match = self._patterns and (last or self._saves.taken)
        if not (has_match or self.own_resume.has_resumed):
            files = [file for file in files if not any(series.may_hold(str(file)) for series in self._saves.given)]
            self._advise(files, is_quiet=is_quiet)
        elif self._run_dir:
            with suppress(OSError):
                self._run_dir.resume_advice.unlink()

    def _advise(self, files: list[Path], *, is_quiet: bool = False) -> None:
        advice = resume_advice(self._script, files, self._folder)
        if not is_quiet:
            self._note(advice)
        if self._run_dir:
            with suppress(HpctrainError):
                write_whole(self._run_dir.resume_advice, os.fsencode(advice))
