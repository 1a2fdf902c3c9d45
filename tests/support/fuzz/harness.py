"""Runs cases, and finds those that give neither a right result nor an error that names its file or a setting.

Its limits and hooks stay for the rest of the process, so each target gets a process of its own.
"""

from __future__ import annotations

import encodings
import hashlib
import importlib
import os
import pkgutil
import re
import resource
import signal
import sys
import traceback
import warnings
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

from hpctrain.errors import HpctrainError, is_out_of_memory
from support.fuzz.target import Target

MOST_CPU_SECONDS = 5.0
MOST_BYTES = 512 * 2**20
_FORBIDDEN = (
    *("socket.__new__", "socket.getaddrinfo", "socket.gethostby", "socket.getnameinfo", "pickle.find_class"),
    *("subprocess.", "os.system", "os.exec", "os.fork", "os.posix_spawn"),
)


class Violation(BaseException):
    """No Exception, so that no reader catches it."""


def load_codecs() -> None:
    """`data.encoding` may name any of them, and a case must import nothing."""
    for module in pkgutil.iter_modules(encodings.__path__):
        with suppress(ImportError):  # those of Windows
            importlib.import_module(f"encodings.{module.name}")


class Harness:
    def __init__(self, target: Target, folder: Path, findings: Path) -> None:
        self.target, self._folder, self._findings = target, folder, findings
        self.counts = Counter(read=0, refused=0, failed=0)
        self._is_in_case, self._places = False, set()
        os.chdir(folder)
        warnings.simplefilter("ignore")  # showing one would open its source
        self.seeds = [bytes([options]) + content for options, content in target.seeds(folder)]
        for seed in self.seeds:  # each is valid, and loads what its reader imports late
            target.read(seed[0], seed[1:], folder)
        self._valid = deque(self.seeds, 200)
        used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (used + MOST_BYTES, used + MOST_BYTES))
        signal.signal(signal.SIGPROF, self._interrupt)
        sys.addaudithook(self._audit)
        sys.meta_path.insert(0, self)

    def run(self, case: bytes) -> None:
        """The first failure at each line of code is printed, and its case is kept."""
        try:
            outcome = self._outcome(case or b"\0")
        except (Exception, Violation) as error:
            outcome = "failed"
            self._report(case, error)
        self.counts[outcome] += 1
        if outcome == "read":
            self._valid.append(case)

    def valid_case(self, random: Random) -> bytes:
        """A seed, or a recent case that was read."""
        return random.choice(random.choice((self.seeds, self._valid)))

    def _outcome(self, case: bytes) -> str:
        self._is_in_case = True
        signal.setitimer(signal.ITIMER_PROF, MOST_CPU_SECONDS)
        try:
            self.target.read(case[0], case[1:], self._folder)
        except HpctrainError as error:
            if error.__context__ and is_out_of_memory(error.__context__):
                raise error.__context__ from None
            if str(self._folder) not in str(error) and not re.search(r"\b(data|training|run)\.\w", str(error)):
                error.add_note("It names neither a file nor a setting.")
                raise
            return "refused"
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
            self._is_in_case = False
        return "read"

    def _report(self, case: bytes, error: BaseException) -> None:
        lines = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
        if (place := (type(error), *lines[-2:])) not in self._places:
            self._places.add(place)
            path = self._findings / f"{self.target.name}-{hashlib.sha256(case).hexdigest()[:8]}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(case)
            text = "".join(part[:400] for part in traceback.format_exception(error, limit=-4, chain=False)[1:])
            print(f"FAILED: --replay {path}\n{text.encode(errors='backslashreplace').decode()}", flush=True)

    def _interrupt(self, *_: object) -> None:
        raise Violation(f"no end after {MOST_CPU_SECONDS} s of CPU time")

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Python calls it before the action, so an exception prevents that."""
        if not self._is_in_case:
            return
        if event.startswith(_FORBIDDEN):
            raise Violation(f"it calls {event}")
        if event in ("open", "os.scandir", "os.listdir") and not isinstance(arguments[0], int):
            path = os.path.abspath(os.fsdecode(arguments[0] or "."))
            if event == "open" and arguments[2] & os.O_DIRECTORY and self._folder.is_relative_to(path):
                return  # `afresh` opens the folders on the way, and reads none
            if not f"{path}/".startswith(f"{self._folder}/"):
                raise Violation(f"it opens {path}, outside its folder")

    def find_spec(self, name: str, *_: object) -> None:
        """Python asks it first for each module that is not loaded."""
        if self._is_in_case:
            raise ModuleNotFoundError(name) if name.startswith("encodings.") else Violation(f"it imports {name}")
