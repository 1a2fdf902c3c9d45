"""How much longer is a step of an unchanged script under `hpctrain supervise` than under torchrun?

A CNN of 0.81 M weights with DDP over Gloo, on 2 ranks of one thread: in a loop of its own, and with Lightning. Both
launches are alive together and take turns of 5 steps. A sample is the median step of a turn, so it leaves out saves,
which `goodput` measures.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection

from benchmarks.goodput.__main__ import LAUNCHERS, LONGEST_SECONDS, RANKS, SETTINGS
from benchmarks.harness.arguments import parser
from benchmarks.harness.measure import in_turns
from benchmarks.harness.result import Report, publish
from benchmarks.harness.result_files import ROOT
from benchmarks.harness.samples import Sample

CONTENDERS = ["hpctrain", "torchrun"]


def main() -> None:
    asked = parser(__doc__, repeats=60).parse_args()
    report = Report("unchanged", (__doc__ or "").strip(), "ms", {"times torchrun": {"hpctrain": ["torchrun"]}})
    publish((sample for script in ("loop", "lightning") for sample in measure(script, asked.repeats)), report, asked)


def measure(script: str, repeats: int) -> Iterator[Sample]:
    with ExitStack() as stack:
        ranks = {name: stack.enter_context(launched(name, script)) for name in CONTENDERS}
        for repeat, name in in_turns(CONTENDERS, repeats):
            for rank in ranks[name]:
                rank.send(True)
            yield Sample({"script": script}, name, repeat, max(rank.recv() for rank in ranks[name]))


@contextmanager
def launched(name: str, script: str) -> Iterator[list[Connection]]:
    """The connections to its ranks, which have warmed up."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/turns")
        listener.listen()
        listener.settimeout(LONGEST_SECONDS)
        program = ["-m", "benchmarks.unchanged.rank", script, f"{folder}/turns"]
        environment = {**os.environ, **SETTINGS, "HPCTRAIN_SETTINGS": f"run.dir={folder}/run"}
        launcher = subprocess.Popen(
            [sys.executable, "-m", *LAUNCHERS[name].split(), *program], cwd=ROOT, env=environment
        )
        try:
            ranks = [Connection(listener.accept()[0].detach()) for _ in range(RANKS)]
            for rank in ranks:
                rank.recv()
            yield ranks
            for rank in ranks:
                rank.send(False)
            launcher.wait(LONGEST_SECONDS)
        finally:
            launcher.terminate()


if __name__ == "__main__":
    main()
