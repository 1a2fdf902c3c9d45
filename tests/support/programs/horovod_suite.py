"""Horovod's own tests for torch, run on hpctrain.

    mpirun -n 3 python tests/support/programs/horovod_suite.py HOROVOD [PATTERN]

HOROVOD is a clone of github.com/horovod/horovod. It is not installed: its tests get `hpctrain.compat.horovod` when they
import `horovod.torch`. Rank 0 prints a line of JSON for each test: its name, and "passed", why it was left out, or the
traceback of the first rank on which it failed. The tests need `pip install cloudpickle`.
"""

from __future__ import annotations

import os
import re
import signal
import sys
import unittest
import unittest.mock
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from outcomes import LEFT_OUT, PASSED, report

import hpctrain
import hpctrain.compat.horovod as hvd

SECONDS = 60  # after which a rank no longer waits for others
FOLDERS = {"test_torch": "parallel", "test_adasum_pytorch": "parallel", "test_torch_elastic": "single"}


def pretend_to_be_horovod(rank: int, size: int) -> None:
    """What its tests import and ask for."""
    names = "horovod", "horovod.runner", "horovod.runner.util", "horovod.runner.util.threads"
    sys.modules |= {name: ModuleType(name) for name in names}
    sys.modules |= {"horovod.torch": hvd, "horovod.torch.mpi_ops": hvd, "mock": unittest.mock}  # type: ignore[dict-item]
    vars(sys.modules["horovod"])["torch"] = hvd
    vars(sys.modules["horovod.runner.util.threads"])["in_thread"] = None
    # As with Gloo: with MPI they leave out what calls `init` again after `shutdown`, which can be done here.
    os.environ |= {"HOROVOD_RANK": str(rank), "HOROVOD_SIZE": str(size)}
    # They try every optimizer of torch on vectors too, which this one refuses; it is newer than they are.
    torch.optim.Muon.__module__ = "newer"


def outcome_of(test: unittest.TestCase, world: hpctrain.Group) -> str:
    """Of this rank."""
    result = unittest.TestResult()
    hvd.init(comm=world)
    signal.alarm(SECONDS)
    test.tearDown = lambda: None  # type: ignore[method-assign]  # which would wait for ranks on which it has failed
    test.run(result)
    signal.alarm(0)
    if hvd.is_initialized():
        hvd.shutdown()
    if result.skipped:
        return f"{LEFT_OUT}{result.skipped[0][1]}"
    return next((words for _, words in [*result.errors, *result.failures]), PASSED)


def give_up(*_: Any) -> None:
    """Called by the alarm."""
    raise TimeoutError(f"other ranks have not come within {SECONDS} seconds")


def main() -> None:
    """All tests whose name matches the pattern."""
    world = hpctrain.init()
    signal.signal(signal.SIGALRM, give_up)
    pretend_to_be_horovod(world.rank, world.size)
    pattern = sys.argv[2] if len(sys.argv) > 2 else "."
    for module, folder in FOLDERS.items():
        sys.path.insert(0, str(Path(sys.argv[1], "test", folder)))
        for suite in unittest.defaultTestLoader.loadTestsFromModule(import_module(module)):
            for test in suite:
                name = test.id().rpartition(".")[2]
                if re.search(pattern, name):
                    report(world, name, outcome_of(test, world if folder == "parallel" else world.alone()))


if __name__ == "__main__":
    main()
