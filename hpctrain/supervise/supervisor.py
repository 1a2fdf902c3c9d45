"""`Supervisor`: starts the ranks, and decides what follows when they end.

    completed, stopped on request, bad input      ends with 0, 75, 2
    killed rank, crash, stall, lost node          ends what is left, tests the nodes, starts again

A launcher may return 0 after the loss of a node, so it is summary.json that tells how a run has ended.
"""

from __future__ import annotations

import errno
import os
import re
import select
import shlex
import shutil
import signal
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from math import inf
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh, version_of
from hpctrain.base.printable import say
from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.comm.available_memory import free_memory
from hpctrain.comm.local.exit_status import describe_exit
from hpctrain.errors import HpctrainError, InputError, Preempted
from hpctrain.launch.environment import slurm_restarts, submitted_files
from hpctrain.launch.interpreter import Interpreter
from hpctrain.launch.saved_files import folders_in, saved_since
from hpctrain.launch.supervision import OpenedRun, Orders, StopOrder, Supervision
from hpctrain.launch.user_script import ADOPT
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run_dir.restarts import Restart, RestartHistory
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.status import read_status
from hpctrain.security.access import Access
from hpctrain.slurm.later_edits import name_edits
from hpctrain.supervise.debug_command import debug_advice
from hpctrain.supervise.guard import Guard
from hpctrain.supervise.known_runs import KnownRuns
from hpctrain.supervise.launch import ForkServer, Launch, Program, RankPlacement, lacks_hpctrain
from hpctrain.supervise.nodes import AllocatedNodes
from hpctrain.supervise.stalls import StallCheck
from hpctrain.supervise.sweep import memory_of

STARTS_WITHOUT_PROGRESS = 3
STOPPED, BAD_INPUT, FAILED = Preempted.exit_code, InputError.exit_code, HpctrainError.exit_code

_OWN_CODES = range(126)  # launchers report signals with others
_WITHOUT_RUN = (
    "the script has ended with exit code 0. It has opened no hpctrain.Run, so hpctrain has written no run directory "
    "or checkpoints: see docs/own_loop.md"
)
_NOT_FINITE = re.compile(r"NonFiniteLossError: .*?step \d+")  # without the ranks, which may differ between starts
_RESCUE = ("-m", "hpctrain.run.rescue")
_SECONDS_TO_RESCUE = 1800.0
_LOOK_SECONDS = 0.2
_FAILURE_SECONDS = 0.02  # between looks at only the file of a failure
_SECONDS_AFTER_FAILURE = 60.0  # for the ranks of a job to end; a script may have caught it
_SECONDS_AFTER_STOP = 20.0  # for the reports of a job that has saved, which must not delay its requeue
_SECONDS_BEFORE_STANDBY = 3.0  # of steps: a short run needs none
_SECONDS_BEFORE_NODE_TEST = 20.0  # of silence; doubled after each test that all nodes pass, for a while
_SECONDS_OF_SET_UP = 600.0  # a script that fails after more, before its run, would only repeat that work
_SECONDS_AFTER_WRITE = 3.0  # until a script's own save counts as complete
_SECONDS_TO_OPEN = 3600.0  # for the ranks of a job to connect
_SECONDS_FOR_THE_DISK = (0, 10, 40)  # by the starts without progress, which would all be spent in a short outage
_DISK_ERRORS = tuple(map(os.strerror, (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE)))
_FULL_BYTES = 2**20  # of free space; ranks that end give some back
_STANDBY_BYTES = 2**30  # free memory for each standby rank, which takes about a third of it


@dataclass(frozen=True)
class RestartPolicy:
    """The options of the command; `restarts` None: any number; `min_ranks` 0: as few as the program allows."""

    ranks: int
    min_ranks: int = 1
    spare_nodes: int = 0
    restarts: int | None = None
    standby: bool = True
    after_stalls: bool = True
    debugged_rank: int | None = None


@dataclass
class Outcome:
    """How a launch has ended.

    Attributes:
        code: of the launcher; None if the supervisor has ended it.
        cause: of a failure.
        runs: that it has opened.
        summary: of the last of them, if this launch has written it.
        failure: see `tell_failure`.
        step, saved: see `Supervision.read_progress`.
        lost: nodes on which it ran.
    """

    code: int | None = None
    cause: str = ""
    runs: list[OpenedRun] = field(default_factory=list)
    summary: dict[str, Any] = field(default_factory=dict)
    failure: dict[str, Any] = field(default_factory=dict)
    step: int = 0
    saved: int = 0
    seconds: float = 0.0
    lost: list[str] = field(default_factory=list)

    @classmethod
    def so_far(cls, files: Supervision, code: int | None, seconds: float) -> Outcome:
        """By the files of a launch."""
        runs, summary = files.read_runs(), None
        if runs and code is not None:  # this look decides, and the directory may have taken the name of another
            afresh(runs[-1].dir)
        if runs and version_of(path := RunDir(Path(runs[-1].dir)).summary) not in ("", runs[-1].old_summary):
            summary = read_json_object(path)
        if runs and runs[-1].status:
            summary = {"status": runs[-1].status}
        failure = read_json_object(afresh(files.failure_file, is_polled=True))
        with suppress(OSError):
            if code and not failure and shutil.disk_usage(files.folder).free < _FULL_BYTES:  # no rank could tell
                failure = {"cause": f"{files.folder.parent}: {os.strerror(errno.ENOSPC)}"}
        return cls(code, "", runs, summary or {}, failure or {}, *files.read_progress(), seconds)

    @property
    def status(self) -> str:
        """That of the summary; empty without one."""
        return str(self.summary.get("status", ""))


class Supervisor:
    """Runs a program to its end."""

    def __init__(self, name: str, folder: Path, program: Program, policy: RestartPolicy, nodes: list[str]) -> None:
        """`name`: unique among supervisors; `folder`: see `Supervision`; `nodes`: of the Slurm job, with the spares."""
        self._name, self._folder, self._program, self._policy = name, folder, program, policy
        self._allocation, self._num_nodes = AllocatedNodes(name, nodes), len(nodes)
        self._orders = Orders(began=time.time(), job_text=program.job_text, is_requeued=slurm_restarts() > 0)
        self._orders.debugged_rank = policy.debugged_rank
        self._stop = StopRequest()
        self._stop_order: StopOrder | None = None
        self._num_launches = self._idle_starts = 0
        self._standby: Launch | None = None
        self._runs = KnownRuns()
        self._stalled_at: tuple[str, int] | None = None
        self._patience = 1.0
        self._access = Access()
        self._node_test_seconds = _SECONDS_BEFORE_NODE_TEST

    def run(self) -> int:
        """Returns the exit code. Raises EnvironmentProblem if nothing can be launched."""
        guard = Guard(self._name, self._folder)
        try:
            with self._stop:
                while True:
                    guard.watch(self._allocation.nodes)
                    launch = self._start()
                    try:
                        outcome = self._attend(launch)
                    finally:
                        self._end(launch)
                    # The node of rank 0 may hold back its last progress until that rank has ended.
                    outcome.step, outcome.saved = max((outcome.step, outcome.saved), launch.files.read_progress())
                    self._undo_false_stop(outcome)
                    self._note_runs(outcome, launch.files.read_origin())
                    if "rank_in_pdb" in outcome.failure:
                        return self._end_at_breakpoint(launch, outcome)
                    code = self._judge(launch, outcome)
                    if code is None:
                        launch.files.remove_files()
                        self._wait_for_disk(_SECONDS_FOR_THE_DISK[self._idle_starts] * _blames_disk(outcome.cause))
                    if code is not None or self._stop:
                        self._rescue_snapshot(launch.placement, outcome)
                        return STOPPED if code is None else code
        finally:
            self._end_standby()
            guard.watch(self._allocation.nodes)
            guard.close()

    def restrict_output(self, access: Access) -> None:
        """The first private run decides who can read standard output and error, if these are files: Slurm's log."""
        if access.limits and not self._access:
            self._access = access
            for descriptor in (1, 2):
                try:
                    access.restrict(descriptor)
                except OSError as error:
                    _said(f"this output cannot be restricted to {access}: {error.strerror}")

    def _start(self) -> Launch:
        if self._orders.restarts and submitted_files():
            name_edits(Path(submitted_files()))
        placement, standby = self._placement(), self._standby
        is_last_try = self._idle_starts == STARTS_WITHOUT_PROGRESS - 1  # the early imports may be the cause
        if standby and (is_last_try or standby.placement != placement or standby.exit_code() is not None):
            self._end_standby()
        standby, self._standby = self._standby, None
        if standby and standby.files.launch == self._orders.launch:  # a fork server serves again
            standby.files = self._next_files()
        files = standby.files if standby else self._next_files()
        self._orders.launch = files.launch
        self._give_orders(files)
        if isinstance(standby, ForkServer):
            standby.fork()
        return standby or Launch(self._name, files, self._program, placement)

    def _end(self, launch: Launch) -> None:
        if isinstance(launch, ForkServer) and launch.end_ranks():
            self._standby = launch
        else:
            launch.end()

    def _give_orders(self, files: Supervision) -> None:
        for seconds in _SECONDS_FOR_THE_DISK[1:] if self._orders.restarts else ():
            with suppress(HpctrainError):
                return files.write_orders(self._orders)
            self._wait_for_disk(seconds)
        return files.write_orders(self._orders)

    def _wait_for_disk(self, seconds: float) -> None:
        """It may be full or away only for a while."""
        if seconds:
            _said(f"waits {seconds} s for the disk")
        deadline = time.monotonic() + seconds
        while not self._stop and time.monotonic() < deadline:
            time.sleep(_LOOK_SECONDS)

    def _next_files(self) -> Supervision:
        self._num_launches += 1
        memory = "" if self._policy.restarts == 0 else str(memory_of(self._name))
        return Supervision(self._folder, self._num_launches, memory)

    def _placement(self) -> RankPlacement:
        """As many whole replicas as the nodes that are left can take."""
        policy, nodes = self._policy, self._allocation.nodes
        if len(nodes) == self._num_nodes and not policy.spare_nodes:
            return RankPlacement(policy.ranks)
        per_node = -(-policy.ranks // (self._num_nodes - policy.spare_nodes))
        ranks = min(policy.ranks, per_node * len(nodes))
        ranks -= ranks % max((run["ranks_per_replica"] for run in self._orders.runs), default=1)
        return RankPlacement(ranks, tuple(nodes[: -(-ranks // per_node)]), per_node)

    def _attend(self, launch: Launch) -> Outcome:
        """Return when the launch has ended, or must be ended."""
        started = stepless_at = sound_at = time.monotonic()
        stalls = StallCheck(started, self._patience)
        while True:
            code, now = _wait_a_moment(launch), time.monotonic()
            outcome = Outcome.so_far(launch.files, code, now - started)
            for run in outcome.runs:  # a script names its settings itself
                self.restrict_output(Access(run.private, run.group))
            stepless_at = stepless_at if outcome.step else now
            has_stopped = self._only_has_to_exit(outcome)
            if not (has_stopped or (outcome.failure and not self._program.is_script)):
                sound_at = now
            if code is not None or now - sound_at > (_SECONDS_AFTER_STOP if has_stopped else _SECONDS_AFTER_FAILURE):
                return outcome
            if cause := self._trouble(launch, outcome, stalls):
                outcome.cause = cause
                return outcome
            self._write_stop_order(launch.files)
            self._pass_on_input(launch.files)
            is_training = now - stepless_at > _SECONDS_BEFORE_STANDBY and not outcome.status
            if is_training and not isinstance(launch, ForkServer) and self._wants_standby(outcome):
                with suppress(HpctrainError):  # the run goes on without one
                    self._standby = self._new_standby(launch, outcome.runs[-1].imports)

    def _only_has_to_exit(self, outcome: Outcome) -> bool:
        """Whether the run is saved and the ranks are to stop, so that a hang in their exit must not be waited for."""
        if not self._program.is_script:
            return outcome.status == "preempted" or (outcome.status == "completed" and bool(self._stop))
        # A script goes on after its run. After the warning of a time limit, it may use the time that is left.
        return outcome.status in ("preempted", "completed") and self._stop.signal not in (None, signal.SIGUSR1)

    def _write_stop_order(self, files: Supervision) -> None:
        """For `StopRelay`. The launcher gets no signal: it would pass that on to every process that a rank started."""
        if self._stop.signal is None:
            return
        order, earlier = StopOrder.of(self._stop.signal), self._stop_order
        if earlier is None or (order.signal != earlier.signal and 0 < order.deadline < (earlier.deadline or inf)):
            with suppress(HpctrainError):
                files.write_stop(order)
                self._stop_order = order

    def _pass_on_input(self, files: Supervision) -> None:
        """For --debug. A file reaches any rank with any launcher. Ctrl-C and Ctrl-D quit the debugger."""
        if self._policy.debugged_rank is None:
            return
        if self._stop or select.select([0], [], [], 0)[0]:
            typed = b"" if self._stop else os.read(0, 2**16)
            self._orders.typed += os.fsdecode(typed) or "quit\n"
            files.write_orders(self._orders)

    def _end_at_breakpoint(self, launch: Launch, outcome: Outcome) -> int:
        outcome.lost += self._lost_by(launch, self._allocation.sweep(launch.files.launch))
        self._write_failure(_error_of(outcome))
        self._rescue_snapshot(launch.placement, outcome)
        _said(_error_of(outcome))
        if self._policy.debugged_rank is None:
            # run.resume would start the script's earlier runs from the last one's checkpoint too.
            run_dir = RunDir(Path(outcome.runs[0].dir)) if len(outcome.runs) == 1 else None
            _said(debug_advice(self._program.arguments, outcome.failure["rank_in_pdb"], run_dir))
        return BAD_INPUT

    def _new_standby(self, running: Launch, imports: list[str]) -> Launch:
        self._orders.imports = imports
        running.files.write_orders(self._orders)
        arguments = self._name, self._next_files(), self._program, running.placement
        return ForkServer(*arguments) if ForkServer.can_start(self._program) else Launch(*arguments, is_standby=True)

    def _trouble(self, launch: Launch, outcome: Outcome, stalls: StallCheck) -> str:
        """Why a launch that is still running must be ended; empty if it goes on."""
        now = time.monotonic()
        if outcome.failure.get("is_rank_killed"):  # the others would take seconds to end
            return _error_of(outcome)
        if "rank_in_pdb" in outcome.failure:
            folders = [Path.cwd(), *folders_in(self._program.words)] if self._program.is_script else []
            return "" if saved_since(folders, time.time() - _SECONDS_AFTER_WRITE) else _error_of(outcome)
        if not outcome.runs and not self._program.is_script and outcome.seconds > _SECONDS_TO_OPEN:
            return f"the ranks have not connected in {_SECONDS_TO_OPEN:.0f} s"
        if outcome.runs and not outcome.status:
            stall = stalls.cause(outcome.runs[-1], (outcome.step, outcome.saved), now)
            if stall and self._policy.after_stalls and not outcome.runs[-1].outwaits_stalls:
                if self._stalled_at == (place := (outcome.runs[-1].dir, outcome.step or outcome.saved)):
                    self._patience *= 10  # it may be the pace of the program, such as an evaluation on one rank
                self._stalled_at = place
                return stall
        if stalls.silent_seconds(now) > self._node_test_seconds:
            outcome.lost = self._lost_by(launch, self._allocation.test())
            if outcome.lost:
                return "lost nodes"
            self._node_test_seconds *= 2
        elif outcome.step and stalls.silent_seconds(now) < _LOOK_SECONDS:
            self._node_test_seconds = max(_SECONDS_BEFORE_NODE_TEST, self._node_test_seconds - _LOOK_SECONDS)
        return ""

    def _wants_standby(self, outcome: Outcome) -> bool:
        policy = self._policy
        if self._standby or self._stop or not policy.standby or len(self._orders.restarts) == policy.restarts:
            return False
        per_node = policy.ranks / max(1, self._num_nodes - policy.spare_nodes)
        return bool(outcome.runs and outcome.runs[-1].imports) and free_memory() > per_node * _STANDBY_BYTES

    def _end_standby(self) -> None:
        if self._standby:
            self._standby.end()
            self._standby = None

    def _undo_false_stop(self, outcome: Outcome) -> None:
        """After one rank's error, Slurm 26.05 sends SIGTERM to the others, which may then end as if on request."""
        code = outcome.failure.get("exit_code", STOPPED)
        may_be_caught = self._program.is_script and not all(run.is_adopted for run in outcome.runs)
        if self._stop or code == STOPPED or may_be_caught or outcome.failure.get("is_rank_killed"):
            return
        if outcome.status == "preempted":
            outcome.summary["status"] = "failed"
        if outcome.code == STOPPED:
            outcome.code = code

    def _judge(self, launch: Launch, outcome: Outcome) -> int | None:
        """The exit code; None if the ranks are started again."""
        policy, code, is_script = self._policy, outcome.code, self._program.is_script
        if outcome.status == "completed" and not is_script:
            return 0
        if outcome.status == "completed" and code is None and self._stop and outcome.runs[-1].is_adopted:
            return 0  # such a run is completed only at the end of its script
        if outcome.status == "preempted" or (code == STOPPED and outcome.status != "failed"):
            return STOPPED
        is_refused = code == BAD_INPUT or (code != 0 and outcome.failure.get("exit_code") == BAD_INPUT)
        has_worked = self._orders.restarts and self._orders.runs  # with this disk
        if is_refused and not (has_worked and _blames_disk(_error_of(outcome))):
            if launch.placement.ranks < policy.ranks and not outcome.step:
                return _said(f"the run cannot be continued on {launch.placement.ranks} ranks", STOPPED)
            return BAD_INPUT
        # What a script does outside of its runs is its own affair, unless a signal has ended it.
        has_ended_itself = is_script and code in _OWN_CODES and not outcome.failure.get("is_rank_killed")
        is_over = has_ended_itself and (outcome.status == "completed" or (code == 0 and bool(outcome.status)))
        lacks_run = has_ended_itself and code == 0 and not (outcome.runs or outcome.failure)
        if not is_over and ((self._stop and not lacks_run) or self._allocation.is_preempted()):
            return STOPPED  # the request has killed the ranks; their checkpoints are complete
        outcome.lost += self._lost_by(launch, self._allocation.sweep(launch.files.launch))
        if outcome.lost:
            outcome.cause = f"lost node{'s' * (len(outcome.lost) > 1)} {', '.join(outcome.lost)}"
        elif is_over:
            return code
        elif lacks_run:
            return _said(_WITHOUT_RUN, 0)
        elif self._may_lack_hpctrain(outcome) and lacks_hpctrain(self._program, launch.placement):
            return _said(_without_hpctrain(self._program.interpreter), BAD_INPUT)
        outcome.cause = outcome.cause or _error_of(outcome)
        return self._after_failure(outcome)

    def _may_lack_hpctrain(self, outcome: Outcome) -> bool:
        """Whether the first launch of another Python has ended without any sign of hpctrain."""
        is_silent = outcome.code in (1, 126, 127) and not (outcome.runs or outcome.failure)
        return is_silent and not self._orders.restarts and not self._program.interpreter.is_this_one

    def _lost_by(self, launch: Launch, lost: list[str]) -> list[str]:
        """Without the spares."""
        return [node for node in lost if node in (launch.placement.nodes or lost)]

    def _note_runs(self, outcome: Outcome, origin: str) -> None:
        """For the next launch; and count this one if it has made no progress."""
        has_progress = self._runs.add(outcome.runs, outcome.saved, outcome.status)
        if not (outcome.step or outcome.saved):
            has_progress |= self._runs.add_origin(origin)
        self._idle_starts = 0 if has_progress else self._idle_starts + 1
        self._orders.runs = [*map(asdict, self._runs.in_order)]

    def _rescue_snapshot(self, placement: RankPlacement, outcome: Outcome) -> None:
        """The supervisor ends, and the snapshots with it."""
        if outcome.lost or not self._runs.has_unsaved_snapshot:
            return
        self._end_standby()
        files = self._next_files()
        try:
            files.write_orders(self._orders)
            launch = Launch(self._name, files, replace(self._program, words=_RESCUE), placement)
        except HpctrainError as error:
            _said(f"the newest snapshot is not saved: {error}")
            return
        launch.exit_code(_SECONDS_TO_RESCUE)
        launch.end()

    def _after_failure(self, outcome: Outcome) -> int | None:
        policy, orders = self._policy, self._orders
        ranks = self._placement().ranks
        if ranks < (fewest := policy.min_ranks or 1):
            return _said(f"{outcome.cause}; --min-ranks is {fewest}, and the rest holds {ranks}", STOPPED)
        is_adopted = self._program.words[:2] == ADOPT and all(run["is_adopted"] for run in orders.runs)
        if is_adopted and ranks < policy.ranks and not policy.min_ranks:
            why = f"on {ranks} of {policy.ranks} ranks the script would have a smaller batch, which needs --min-ranks"
            return _said(f"{outcome.cause}; {why}", STOPPED)
        if why := self._why_not_again(outcome):
            self._write_failure(f"{outcome.cause}; {why}")
            own = outcome.code if outcome.code and outcome.code in _OWN_CODES and outcome.code != STOPPED else FAILED
            # A new job may succeed: before Slurm 23.02.6, a lost node ends the extern step on all others, whose
            # job_container/tmpfs then starts no further step.
            blames_loss = len(self._allocation.nodes) < self._num_nodes and self._idle_starts >= STARTS_WITHOUT_PROGRESS
            return _said(f"{outcome.cause}; {why}", STOPPED if outcome.lost or blames_loss else own)
        if self._stop:
            return STOPPED
        restart = Restart(time.time(), outcome.cause, outcome.step, ranks)
        orders.restarts.append((orders.runs[-1]["dir"] if orders.runs else "", asdict(restart)))
        _said(f"{outcome.cause}; restart {len(orders.restarts)}, on {ranks} rank{'s' * (ranks > 1)}")
        return None

    def _why_not_again(self, outcome: Outcome) -> str:
        if outcome.code == STOPPED:
            return "the run has given up"
        not_finite = _NOT_FINITE.findall(outcome.cause)
        for directory, restart in self._orders.restarts:
            is_same_run = outcome.runs and outcome.runs[-1].dir == directory
            if not_finite and is_same_run and _NOT_FINITE.findall(restart["cause"]) == not_finite:
                return "giving up, since this has happened twice at the same step"
        if self._idle_starts >= STARTS_WITHOUT_PROGRESS:
            return f"giving up after {STARTS_WITHOUT_PROGRESS} starts without progress"
        if not self._orders.runs and self._program.is_script and outcome.seconds > _SECONDS_OF_SET_UP:
            # An unchanged script has no run while it trains without torch, or in workers of its own.
            folders = [Path.cwd(), *folders_in(self._program.words)] if self._program.words[:2] == ADOPT else []
            if not saved_since(folders, self._orders.began):
                return "the script had not opened its run"
        if self._policy.restarts is not None and len(self._orders.restarts) >= self._policy.restarts:
            return f"giving up, since --restarts is {self._policy.restarts}"
        return ""

    def _write_failure(self, error: str) -> None:
        """Killed ranks write no summary. That of a completed run stays, and so does one that cannot be read now."""
        if not (runs := self._orders.runs):
            return
        run_dir = RunDir(Path(runs[-1]["dir"]))
        try:
            with suppress(FileNotFoundError):
                afresh(run_dir.summary).read_bytes()
        except OSError:
            return
        status = read_status(run_dir)
        before = status.summary or {}
        history = RestartHistory.read(run_dir) or RestartHistory(self._orders.began)
        history.add(Restart(**fields) for where, fields in self._orders.restarts if where in (runs[-1]["dir"], ""))
        if status.name != "completed":
            if status.header:  # by this `read_status` knows to which start a summary belongs
                before["startup_seconds"] = status.header.get("startup_seconds")
            with suppress(HpctrainError):  # a full disk may be the cause
                history.write(run_dir)
                write_json(run_dir.summary, {**before, "status": "failed", "error": error, **history.summary()})


def _wait_a_moment(launch: Launch) -> int | None:
    """Returns its `exit_code`, early if it tells of a failure. These looks are too many to ask a file server."""
    failure_file = launch.files.failure_file
    was_there = os.path.exists(failure_file)
    for _ in range(round(_LOOK_SECONDS / _FAILURE_SECONDS)):
        if (code := launch.exit_code(_FAILURE_SECONDS)) is not None or os.path.exists(failure_file) != was_there:
            break
    return code


def _without_hpctrain(interpreter: Interpreter) -> str:
    where = " in the container" if interpreter.enter else ""
    return (
        f"the Python of the ranks ({shlex.join(interpreter.command)}{where}) does not exist or cannot import hpctrain, "
        "as the lines above say: install hpctrain for it, or name another one with `python`; see docs/centres.md"
    )


def _blames_disk(cause: str) -> bool:
    return any(error in cause for error in _DISK_ERRORS)


def _error_of(outcome: Outcome) -> str:
    if outcome.failure:
        cause = str(outcome.failure["cause"]).partition("\n")[0]
        return re.sub(r" \(process \d+\)", "", cause)  # reports count equal causes
    when = "after" if outcome.status else "in" if outcome.runs else "before"
    return f"the launcher {describe_exit(outcome.code or 0)} {when} the run"


def _said(message: str, code: int = 0) -> int:
    with suppress(OSError):  # the terminal may be closed
        say(f"hpctrain: supervisor: {message}", file=sys.stderr)
    return code
