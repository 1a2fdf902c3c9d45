"""A rank of a standby launch: it imports what the running ranks have imported, waits, and then runs the program.

python -m hpctrain.supervise.standby (SCRIPT.py | -m MODULE) [ARGUMENT ...]
"""

from __future__ import annotations

import runpy
import sys
import time
from importlib import import_module
from pathlib import Path

from hpctrain.launch.environment import detect_launcher, threads_for_imports
from hpctrain.launch.startup import count_from_now
from hpctrain.launch.supervision import Supervision, supervision

_LOOKS_PER_SECOND = 200  # of all ranks together, at a file system that they may share
_SHORTEST_SLEEP = 0.05


def main(words: list[str]) -> None:
    """`words`: the arguments of Python for the program."""
    own, launcher = supervision(), detect_launcher()
    assert own, "only a supervisor starts it"
    with threads_for_imports(launcher):
        for run in Supervision(own.folder, own.read_orders().launch).read_runs():
            for module in run.imports:
                import_module(module)
    while own.read_orders().launch != own.launch:
        if not own.folder.exists():  # the supervisor has ended
            return
        time.sleep(max(_SHORTEST_SLEEP, (launcher.size or 1) / _LOOKS_PER_SECOND))
    count_from_now()
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = words, str(Path(words[0]).resolve().parent)
        runpy.run_path(str(Path(words[0]).absolute()), run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
