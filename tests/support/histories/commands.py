"""A job and a script with several runs, alone or under the real supervisor, all in this process.

Only processes are imitated: a launch is a call, and a kill an exception after which the run writes nothing.
"""

from __future__ import annotations

import io
import os
import shlex
import shutil
import signal
import sys
import threading
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import hpctrain
from hpctrain.errors import HpctrainError
from hpctrain.launch.environment import supervised
from hpctrain.launch.supervision import supervision
from hpctrain.launch.world import joined_world
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run.session import Session
from hpctrain.run.timing.step_statistics import StepStatistics
from hpctrain.supervise.__main__ import main as supervise_main
from hpctrain.train.__main__ import main as train_main

KEEP, MOST_STEPS, KILLED = 2, 64, 137
INPUTS = np.array([[0.5, -1.0], [1.0, 0.25], [-0.75, 0.5], [0.25, 1.0]])
TARGETS = INPUTS @ [4.0, -3.0]
JOB = """
run = {curves = false, log_every = 1}
data = {source = "csv", path = "train.csv", normalize = "none", normalize_targets = "none"}
model = {kind = "mlp", hidden = [], engine = "numpy"}
training = {batch_size = 4, dtype = "float64", loss = "mse", evaluate_every_steps = 2}
[optimizer]
name = "sgd"
"""
AT_FIRST = (
    "checkpoint.every_steps=2",
    f"checkpoint.keep={KEEP}",
    "checkpoint.keep_best=loss",
    "checkpoint.backup_keep=1",
)
"""Settings that only the first command of a run gives."""


class Killed(BaseException):
    pass


@dataclass
class Visit:
    """One opening of a run."""

    fold: int
    dir: Path
    first_step: int
    last_step: int
    run: hpctrain.Run
    saved: list[int] = field(default_factory=list)


@dataclass
class Done:
    code: int
    output: str
    visits: list[Visit]


def write_files():
    """In the working directory. The validation data make an early step the best."""
    for name, factor in {"train": 1.0, "val": 0.15, "other": 0.6}.items():
        np.savetxt(f"{name}.csv", np.c_[INPUTS, factor * TARGETS], delimiter=",", header="a,b,y", comments="")
    Path("job.toml").write_text(JOB)
    Path("folds.py").write_text("from hpctrain import Run\n")


class Commands:
    """Patches the package through `patch`. `script` stands for folds.py."""

    def __init__(self, patch):
        self.script = self.folds
        self.while_down = lambda: None
        self.fold = 0
        self._begin("end", 0)
        self._world = joined_world()
        commands = self

        class Launch:
            def __init__(self, name, files, program, placement):
                self.files, self.placement = files, placement
                variables = {**program.variables, **supervised(name, files.folder, files.launch, files.memory)}
                self.code = commands._process(program.words, variables)

            def exit_code(self, seconds=0.0):
                return self.code

            def end(self):
                pass

        def guard(name, folder):
            folder.mkdir()
            return mock.Mock(close=lambda: shutil.rmtree(folder))

        def end_world(error, *_):
            raise error

        def after(owner, name, action):
            original = getattr(owner, name)
            patch.setattr(owner, name, lambda *arguments: (original(*arguments), action(*arguments))[0])

        write_failure = Session.write_failure
        patch.setattr(
            Session,
            "write_failure",
            lambda session, error: {"status": "failed"} if isinstance(error, Killed) else write_failure(session, error),
        )
        patch.setattr("hpctrain.supervise.supervisor.Launch", Launch)
        patch.setattr("hpctrain.supervise.sweep.MEMORY", Path.cwd())
        patch.setattr("hpctrain.supervise.supervisor.Guard", guard)
        patch.setattr("hpctrain.launch.world.join", lambda *_, **__: self._world)
        patch.setattr("hpctrain.train.__main__.end_world", end_world)
        patch.setattr("hpctrain.train.__main__.keep_freed_memory", lambda: None)
        # In release 161c021c, `Run` itself describes the environment.
        reports = "hpctrain.run.run" if hasattr(hpctrain.Run, "describe") else "hpctrain.run.reports"
        patch.setattr(f"{reports}.environment_facts", lambda *_: {"nodes": []})
        with suppress(ImportError):  # release 161c021c lacks it
            patch.setattr("hpctrain.run.draws.branches.global_generators", dict)  # unused, and slow to save
        patch.setattr(Session, "_start_watchdog", lambda *_: None)  # its thread would outlive the test
        patch.setattr(sys, "excepthook", sys.excepthook)
        patch.setattr("gc.freeze", lambda: None)  # it would keep the garbage of earlier commands
        patch.setattr(os, "fsync", lambda _: None)
        patch.setattr(StopRequest, "__enter__", lambda request: request)
        patch.setattr(StopRequest, "__exit__", lambda *_: None)
        after(hpctrain.Run, "__enter__", self._opened)
        after(StepStatistics, "add", self._stepped)
        published = hpctrain.Run, "_on_published"  # in release 161c021c
        if not hasattr(*published):
            published = import_module("hpctrain.run.step_end").StepEnd, "on_published"
        after(*published, lambda _, step, __: self._visits[-1].saved.append(step))

    def _opened(self, run):
        step = run.checkpoint.step if run.checkpoint else 0
        self._visits.append(Visit(self.fold, Path(os.path.relpath(run.dir)), step, step, run))

    def _stepped(self, *_):
        run = self._visits[-1].run
        self._visits[-1].last_step = run.num_steps
        self._steps_left -= 1
        if self._steps_left == 0 and self._fate == "kill":
            self.while_down()
            raise Killed
        if self._steps_left == 0 and self._fate == "stop":
            run.stop_request.signal = signal.SIGUSR1

    def run(self, settings, script=None, *, is_supervised=False, fate="end", after=0):
        """job.toml, or with the arguments `script` folds.py. `fate`: a "kill" or "stop" comes `after` so many steps."""
        self._begin(fate, after)
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            if is_supervised:
                words = ["job.toml", *settings] if script is None else [*settings, "--", "folds.py", *script]
                code = supervise_main(["--ranks", "1", "--no-standby", "checkpoint.snapshot_seconds=0", *words])
            elif script is None:
                code = self._process(["-m", "hpctrain.train", "job.toml", *settings], {})
            else:
                code = self._process(["folds.py", *script], {"HPCTRAIN_SETTINGS": shlex.join(settings)})
        return Done(code, output.getvalue(), self._visits)

    def _begin(self, fate, after):
        self._visits, self._fate, self._steps_left, self.finished = [], fate, after, set()

    def checkpoint(self, *words):
        return self.call("checkpoint.__main__", *words)

    def call(self, module, *words):
        """The `main` of a module of hpctrain."""
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            code = import_module(f"hpctrain.{module}").main([*map(str, words)])
        return Done(code, output.getvalue(), [])

    def sweep(self, *words, fate="end", after=0):
        """With the real scheduler and supervisor."""

        def start(line, log, variables, _):
            log.parent.mkdir(exist_ok=True)
            with pytest.MonkeyPatch.context() as patch:
                for name, value in variables.items():
                    patch.setenv(name, value)
                self.finished = set()
                done = self.call("supervise.__main__", *shlex.split(line)[1:])
            log.write_text(done.output)
            return mock.Mock(poll=lambda: done.code)

        self._begin(fate, after)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("hpctrain.sweep.scheduler.start", start)
            patch.setattr("hpctrain.sweep.scheduler._LOOK_SECONDS", 0)
            patch.setattr("hpctrain.sweep.slots.RunSlot.supervisor", lambda *_: ["--ranks=1", "--no-standby"])
            done = self.call("sweep.__main__", "--ranks=1", "checkpoint.snapshot_seconds=0", *words)
        return Done(done.code, done.output, self._visits)

    def _process(self, words, variables):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            patch.setattr(sys, "argv", [*words])
            forget_process()
            try:
                if words[1:2] == ("hpctrain.run.rescue",):
                    from hpctrain.run import rescue

                    patch.setattr(rescue, "join", lambda: self._world)
                    return rescue.main()
                return train_main(words[2:]) if words[0] == "-m" else self.script(*words[1:]) or 0
            except Killed:
                return KILLED
            except SystemExit as end:
                return end.code
            except HpctrainError as error:
                print(error)
                return error.exit_code
            finally:
                supervision.cache_clear()
                for thread in threading.enumerate():
                    if thread.name == "hpctrain backup":
                        thread.join()

    def folds(self, folder, order, rate, length, size=MOST_STEPS):
        """The weights of each fold are its history. After a restart it skips the folds that it has finished."""
        for self.fold in map(int, order):
            if self.fold in self.finished:
                continue
            with hpctrain.Run("folds", "run.curves=false", dir=f"{folder}/fold{self.fold}") as run:
                weights = np.zeros(int(size))
                run.track(weights=weights)
                for step in run.steps(int(length)):
                    weights[step] = self.fold + float(rate)
                    run.step(loss=1.0)
                    if run.num_steps % 2 == 0:
                        run.log(loss=abs(run.num_steps - 4))
            self.finished.add(self.fold)


def forget_process():
    """What a new process would not know. The second module is that of release 161c021c, whose faults this can find."""
    supervision.cache_clear()
    for module, name in [("hpctrain.run.start.request", "OPENED"), ("hpctrain.run.outer_settings", "_RUNS")]:
        getattr(sys.modules.get(module), name, {}).clear()
