"""After Ctrl-C the launcher passes on no output, so the line about the save goes to its terminal."""

import os
import subprocess

from hpctrain.launch.processes import Process
from hpctrain.run.reporters import terminal


def tell(monkeypatch, output):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=output) as launcher:
        monkeypatch.setattr(terminal, "ancestors", lambda: [Process(launcher.pid, "mpirun")])
        terminal.tell_terminal("saved")


def test_a_terminal_gets_the_line(monkeypatch):
    screen, output = os.openpty()
    tell(monkeypatch, output)
    assert os.read(screen, 100).split() == [b"saved"]
    os.close(screen)
    os.close(output)


def test_a_log_is_not_overwritten(monkeypatch, tmp_path):
    with open(tmp_path / "log", "w") as log:
        tell(monkeypatch, log)
    assert (tmp_path / "log").read_text() == ""
