"""`python -m support.fuzz.planted BUG ...`: the fuzzer, on readers that have this bug."""

import importlib
import itertools
import socket
import subprocess
import sys
from pathlib import Path

from hpctrain.checkpoint import reader
from hpctrain.data.sources import idx
from hpctrain.errors import DataError
from support.fuzz import harness
from support.fuzz.__main__ import main

IN_PLACE_OF_A_MESSAGE = {
    "exception": lambda _: 1 / 0,
    "vague": lambda _: DataError("bad file"),
    "hang": lambda _: any(number < 0 for number in itertools.count()),
    "memory": lambda _: bytes(2 * harness.MOST_BYTES),
    "outside": lambda _: Path("../outside").read_bytes(),
    "socket": lambda _: socket.socket().close(),
    "command": lambda _: subprocess.run([sys.executable, "-c", ""]),
    "import": lambda _: importlib.import_module("colorsys"),
}

if __name__ == "__main__":
    bug, *arguments = sys.argv[1:]
    if bug == "gap":
        reader.covers = lambda *_: True
    else:
        idx.DataError = IN_PLACE_OF_A_MESSAGE[bug]
    if bug == "hang":
        harness.MOST_CPU_SECONDS = 0.05
    sys.exit(main(arguments))
