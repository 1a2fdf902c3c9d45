"""Runs a script that imports hpctrain but opens no run, so that it can be stopped as an unchanged script can.

The script is not adopted: it joins the ranks itself, with its own arguments of `init`, and nothing hooks into torch.
"""

from __future__ import annotations

import io
import os
import sys
from contextlib import ExitStack

from hpctrain.adopt.stop_handlers import has_heard_stop
from hpctrain.errors import Preempted
from hpctrain.launch.preload import run_program
from hpctrain.launch.stop_relay import StopRelay
from hpctrain.launch.user_script import UserScript
from hpctrain.launch.world import AFTER_INIT, World


class ScriptWithoutRun:
    """Each rank has one. A script that opens a run after all, in an installed package, is left alone from then on."""

    def __init__(self, script: UserScript) -> None:
        self._script = script
        self._pid = os.getpid()
        self._world: World | None = None
        self._at_end = ExitStack()
        self._relay = StopRelay(lambda: self._world is not None)  # until the script joins the ranks, if it ever does
        self._at_end.callback(self._relay.close)

    def run_script(self) -> int:
        """Returns the exit code, unless the script raises."""
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)  # else a stop or a crash would lose the end of its log
        AFTER_INIT.append(self._watch)
        try:
            with self._at_end:
                run_program(self._script.words)
        except SystemExit:
            if not self._is_stopped():
                raise
        return Preempted.exit_code if self._is_stopped() else 0

    def _watch(self, world: World) -> None:
        from hpctrain.adopt.plain_loop import PlainLoop  # NumPy must not load before the world has set its threads

        AFTER_INIT.remove(self._watch)
        self._world = world
        loop = PlainLoop(self._script, world, self._is_left_alone)
        loop.begin()
        self._at_end.callback(loop.close)

    def _is_left_alone(self) -> bool:
        return os.getpid() != self._pid or (self._world is not None and self._world.startup.has_run)

    def _is_stopped(self) -> bool:
        """A handler of the script may have ended it early, with any exit code."""
        return not self._is_left_alone() and has_heard_stop()
