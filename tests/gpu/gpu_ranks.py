"""Ranks that call functions for the tests, so that torch and NCCL start once. As a program, it is one of them."""

from __future__ import annotations

import itertools
import os
import pickle
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from support.launches import Launched, launch_environment

import hpctrain

ROOT = Path(__file__).parents[2]
OWN_HOST = ROOT / "scripts/gpu_report/own_host.sh"
# Of a call or a launch: what takes longer hangs.
LONGEST_SECONDS = float(os.environ.get("HPCTRAIN_TEST_LAUNCH_SECONDS", 300))


def start(*arguments: object, ranks: int | None = None, path: str = "", cwd: Path = ROOT) -> Launched:
    """Start Python with these arguments: through mpirun, if `ranks` is given.

    With a `path`, the ranks are placed on the GPUs such that they take this path by default.
    """
    added = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1", "PYTHONFAULTHANDLER": "1"}
    environment = launch_environment(Path(sys.prefix), added)
    folders = str(ROOT / "tests"), str(ROOT / "tests/gpu"), str(ROOT / "examples"), environment.get("PYTHONPATH")
    environment["PYTHONPATH"] = ":".join(filter(None, folders))
    launcher = [] if ranks is None else ["mpirun", "-n", str(ranks), "--bind-to", "none"]
    if path == "staged":
        environment["CUDA_VISIBLE_DEVICES"] = environment.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    elif path == "nccl" and ranks and ranks > num_gpus():
        launcher.append(str(OWN_HOST))
    return Launched([*launcher, sys.executable, *map(str, arguments)], environment, cwd)


def num_gpus() -> int:
    import torch

    return torch.cuda.device_count()


def finish(launched: Launched, exit_code: int = 0) -> str:
    """Wait for the end, and return the standard output."""
    done = launched.finish(LONGEST_SECONDS)
    assert not done.timed_out, f"not done after {LONGEST_SECONDS} s"
    assert done.returncode == exit_code
    return done.stdout


class GpuRanks:
    """They start with the first call, and again after a failure, which may have left a GPU unusable."""

    def __init__(self, size: int, folder: Path, path: str = "") -> None:
        self.size, self.path = size, path
        self._folder = folder
        self._launched: Launched | None = None

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call `function(group, *arguments)` on all ranks, and return the result of rank 0."""
        if self._launched is None:
            self._calls = Path(tempfile.mkdtemp(dir=self._folder))
            self._numbers = itertools.count()
            self._launched = start(__file__, self._calls, ranks=self.size, path=self.path)
        launched, number = self._launched, next(self._numbers)
        result = self._calls / f"{number}.result"
        earlier_errors = len(launched.stderr())
        _write(self._calls / f"{number}.call", (function, arguments))
        deadline = time.monotonic() + LONGEST_SECONDS
        while not result.exists():
            exit_code = launched.process.poll()
            if exit_code is not None or time.monotonic() > deadline:
                self.end()
                ending = f"not done after {LONGEST_SECONDS} s" if exit_code is None else f"exit code {exit_code}"
                raise AssertionError(f"{function.__name__}: {ending}\n{launched.stderr()[earlier_errors:]}")
            time.sleep(0.02)
        return pickle.loads(result.read_bytes())

    def end(self) -> None:
        """End the ranks, if they run."""
        if self._launched is not None:
            self._launched.kill()
            self._launched = None


def _write(path: Path, value: Any) -> None:
    partial = path.with_suffix(".partial")
    partial.write_bytes(pickle.dumps(value))
    partial.rename(path)


def _serve(calls: Path) -> None:
    import faulthandler

    group = hpctrain.init()
    for number in itertools.count():
        call = calls / f"{number}.call"
        while not call.exists():
            time.sleep(0.02)
        faulthandler.dump_traceback_later(0.8 * LONGEST_SECONDS)  # so that the failure shows where a rank hangs
        try:
            function, arguments = pickle.loads(call.read_bytes())
            result = function(group, *arguments)
        except BaseException:
            print(f"rank {group.rank}: {traceback.format_exc()}", file=sys.stderr, flush=True)
            group.comm.abort(1)
        group.comm.idle_barrier()
        faulthandler.cancel_dump_traceback_later()
        if group.rank == 0:
            _write(call.with_suffix(".result"), result)


if __name__ == "__main__":
    _serve(Path(sys.argv[1]))
