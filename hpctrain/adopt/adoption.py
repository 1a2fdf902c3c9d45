"""`Adoption`: runs a script in this rank, and opens a run for it as soon as it begins to train.

The run is not opened before the script, which may yet open one itself, in a module that it imports in some hidden way.
Nothing is passed on by the environment, so a program that the script starts is not affected.
"""

from __future__ import annotations

import io
import os
import re
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import chdir
from functools import partial, wraps
from math import inf
from pathlib import Path
from types import ModuleType
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.adopt.cli_config import adapt_cli
from hpctrain.adopt.first_failure import DeathNotice, end_after_failure
from hpctrain.adopt.mpi_calls import mpi_kept_open
from hpctrain.adopt.optimizer_steps import OptimizerSteps
from hpctrain.adopt.plain_loop import PlainLoop
from hpctrain.adopt.rendezvous import gloo_network, torchrun_variables
from hpctrain.adopt.roll_call import RollCall
from hpctrain.adopt.signals import BackendConnections
from hpctrain.adopt.trainer_gate import LIBRARIES, TrainerGate
from hpctrain.base.import_hooks import after_import, before_import_statement, hide_until_imported
from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, Preempted
from hpctrain.launch.environment import given_settings, set_variables, thread_variables
from hpctrain.launch.preload import run_program
from hpctrain.launch.user_script import BACKEND_MODULE, UserScript
from hpctrain.launch.world import World
from hpctrain.parallel.registry import is_synchronized
from hpctrain.torch_support import patches

_SECONDS_FOR_FIRST_STEP = 8.0  # of the other ranks, which have usually just exchanged their gradients


class Adoption:
    """Each rank has one."""

    def __init__(self, script: UserScript, world: World, *, may_import_hpctrain: bool = False) -> None:
        self._script = script
        self._may_import_hpctrain = may_import_hpctrain
        self._world = world
        self._folder = Path.cwd()
        self._pid = os.getpid()
        self._run: AdoptedRun | None = None
        self._may_open_own_run = False
        self._roll_call = RollCall(world.comm)
        self._are_steps_counted = True
        self._connections = BackendConnections()
        self._loop = PlainLoop(script, world, lambda: self._is_left_alone)
        self._gates = [TrainerGate(library, self.open_run) for library in LIBRARIES]

    def run_script(self) -> int:
        """Returns the exit code. After a failure it ends all ranks. All ranks."""
        self._prepare()
        try:
            script = self._loop.begin()
            if any(re.match(r"run\.profile=\W?1:", setting) for setting in given_settings()):
                # Without a process group, the run would open only after the first step.
                after_import("torch", lambda _: self.open_run())
        except HpctrainError as refusal:
            end_after_failure(refusal, self._world, None)
        notice = DeathNotice(self._world)
        error = None
        try:
            with mpi_kept_open(self.open_run):
                try:
                    run_program(script.words)
                finally:
                    if self._run and not (self._is_left_alone or self._run.summary):
                        self._run.stop_request.wait_for_relay()
        except BaseException as ending:
            if self._is_left_alone:
                raise
            error = ending
        finally:
            self._loop.close()
            notice.withdraw()
        return self._end(error)

    def _prepare(self) -> None:
        set_variables(torchrun_variables(self._world.group))
        if imported_ahead := sys.modules.get("lightning_utilities.core.rank_zero"):  # by a standby launch, without RANK
            imported_ahead.rank_zero_only.rank = self._world.group.rank
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)  # torchrun starts Python with -u
        hide_until_imported("mpi4py")  # if ASE finds it, every rank gets the samples that rank 0 reads
        after_import("torch", self._adapt_torch)
        for gate in self._gates:
            after_import(gate.library.module, gate.install)
        for package in ("lightning.pytorch", "pytorch_lightning"):
            after_import(f"{package}.cli", partial(adapt_cli, self.open_run, self._loop.own_resume.paused))
        if "torch" in sys.modules:  # it has connected the ranks
            before_import_statement("torch", partial(_apply_thread_variables, thread_variables()))

    def _check_gates(self, run: AdoptedRun) -> None:
        for gate in self._gates:
            gate.check_installed(run)

    def _adapt_torch(self, torch: ModuleType) -> None:
        OptimizerSteps(self._open_run_at_step, self._loop, self._check_gates).install()
        if torch.distributed.is_available():
            patches.replace(patches.PROCESS_GROUP, *[self._opening_run] * len(patches.PROCESS_GROUP.targets))

    def _opening_run(self, init_process_group: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(init_process_group)
        def init(*args: Any, **kwargs: Any) -> Any:
            self.open_run()
            set_variables(gloo_network(self._world.group.num_nodes))  # only here, since the script may name its own
            with self._connections.recording():
                return init_process_group(*args, **kwargs)

        return init

    @property
    def _is_left_alone(self) -> bool:
        """Whether this is a forked child, or the script has opened a run of its own."""
        return os.getpid() != self._pid or (self._run is None and self._world.startup.has_run)

    def _may_have_run(self) -> bool:
        """Whether this thread may open the run, or use it."""
        if self._is_left_alone or threading.current_thread() is not threading.main_thread():
            return False
        # Each optimizer step asks, and the search reads all modules.
        if self._run is None and not self._may_open_own_run:
            modules = _modules_with_hpctrain()
            self._may_open_own_run = any(map(_names_a_run, modules)) if self._may_import_hpctrain else bool(modules)
        return not self._may_open_own_run

    def _open_run_at_step(self, optimizer: Any) -> AdoptedRun | None:
        """As `open_run`, unless some ranks make no step: they may be waiting for this rank, in a call of the script."""
        if self._run is None:
            if not (self._are_steps_counted and self._may_have_run()):
                return None
            may_communicate = "mpi4py" in sys.modules or self._may_import_hpctrain
            # All ranks step a distributed optimizer, but with local steps one of them may come much later.
            may_hang = may_communicate and not is_synchronized(optimizer)
            self._are_steps_counted = self._roll_call.attend(_SECONDS_FOR_FIRST_STEP if may_hang else inf)
            if not self._are_steps_counted:
                if self._world.group.rank == 0:
                    say("hpctrain: not all ranks have called optimizer.step(), so no step is counted", file=sys.stderr)
                return None
        return self.open_run()

    def open_run(self) -> AdoptedRun | None:
        """The run of the script; None if it is to be left alone. The first call needs all ranks."""
        if not self._may_have_run():
            return None
        if self._run is None:
            self._roll_call.attend()
            self._roll_call.close()
            self._run = AdoptedRun(self._script.name)
            self._run.step_parts.sees_messages = not self._may_import_hpctrain
            self._loop.hand_over_requests(self._run)
            arguments, sys.argv = sys.argv, self._script.command
            try:
                with chdir(self._folder), self._loop.own_resume.paused():  # Hydra may have changed the directory
                    self._run.__enter__()
            except HpctrainError as error:  # which the script must not catch
                end_after_failure(error, self._world, self._run)
            finally:
                sys.argv = arguments
            self._loop.attach(self._run)
        return self._run

    def _end(self, error: BaseException | None) -> int:
        run = self._run
        code = error.code if isinstance(error, SystemExit) else error
        is_stopped = code == Preempted.exit_code or (run or self._loop).is_stopped_by_script
        if error and code and not (is_stopped or (run and run.summary)):
            end_after_failure(error, self._world, run)
        if run and run.caught_error and not (is_stopped or run.summary):
            end_after_failure(run.caught_error, self._world, run)
        if is_stopped:
            self._connections.shut_down()
        if is_stopped and run is None:  # the new run would pass a repeated request on to a handler that may exit
            for number in (signal.SIGTERM, signal.SIGUSR1):
                signal.signal(number, signal.SIG_IGN)
        run = self.open_run()
        if run is None:
            return Preempted.exit_code if is_stopped else 0
        run.finish(is_stopped=is_stopped)
        self._loop.finish(run)
        run.__exit__(None, None, None)
        return Preempted.exit_code if run.summary["status"] == "preempted" else 0


def _apply_thread_variables(at_start: list[int]) -> None:
    """A script may set OMP_NUM_THREADS before its import of torch, which has read that variable already."""
    for threads, earlier in zip(thread_variables(), at_start, strict=True):
        if threads and threads != earlier:
            sys.modules["torch"].set_num_threads(threads)
            return


def _names_a_run(module: ModuleType) -> bool:
    """Whether its code takes `Run` or `fit`. The launching command cannot see a module that is found by `sys.path`."""
    file = getattr(module, "__file__", None)
    return bool(file and UserScript(file).entrances)


def _modules_with_hpctrain() -> list[ModuleType]:
    """The modules of the script that hold the package, its `Run` or its `fit`."""
    package = sys.modules["hpctrain"]
    fit = getattr(sys.modules.get("hpctrain.train.fit"), "fit", package)
    entrances = {id(package), id(package.Run), id(fit)}
    ignored = {"hpctrain"}
    if BACKEND_MODULE in sys.modules:  # its import binds the package; see `UserScript.needs_steps`
        ignored |= {"__main__", "__mp_main__"}
    return [
        module
        for name, module in [*sys.modules.items()]
        if type(module) is ModuleType and name.partition(".")[0] not in ignored
        if not entrances.isdisjoint(map(id, [*vars(module).values()]))
    ]
