"""What all tests share."""

from __future__ import annotations

import gc
import os
import re
import sys
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from zlib import crc32

import pytest
from hypothesis import settings
from support.torchscript import has_torchscript

from hpctrain.base.importing import importing

# A busy machine must not fail a test: how long something takes is a question for benchmarks/.
settings.register_profile("hpctrain", deadline=None)
settings.register_profile("few", deadline=None, max_examples=10)  # `make test-all` tries 100
settings.load_profile("hpctrain")

# Even a dry run asks Slurm for its defaults. With an empty configuration, no test reaches a cluster but its own.
os.environ["SLURM_CONF"] = os.devnull

LAUNCH = re.compile(r"\b(python[\d.]*|hpctrain|mpirun|mpiexec|torchrun|srun|sbatch)(?![\w./-])")


def pytest_configure() -> None:
    """Count the launches for the budget of a part: see `Command` in scripts/tiers/parts.py."""

    def count(event: str, arguments: tuple) -> None:
        if event == "subprocess.Popen" and "PYTEST_CURRENT_TEST" in os.environ and LAUNCH.search(str(arguments[1])):
            os.write(launches, f"{os.environ['PYTEST_CURRENT_TEST']}\n".encode())

    if path := os.environ.get("HPCTRAIN_TEST_LAUNCHES"):
        launches = os.open(path, os.O_WRONLY | os.O_APPEND)
        sys.addaudithook(count)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail if a test or a file is skipped")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("torchscript") and not has_torchscript():
        pytest.skip("its library needs TorchScript, which this torch lacks; use make test-all PART=older-torch")


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if session.config.getoption("--no-skips") and reporter and reporter.stats.get("skipped"):
        reporter.write_line("\nA test of the core was skipped. Mark it outside_core if it needs root or a package.")
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep what is imported and collected out of garbage collection: torch alone is a sixth of a second each time."""
    with importing():
        return (yield)


@pytest.fixture(scope="module", autouse=True)
def older_objects_frozen() -> None:
    """`fit` can unfreeze them all, after which each `hpctrain.close` would search them for a second or more."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """With `quick_cases(n)`, all cases of a test are slow but n: the last, and others that their names choose."""
    by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("torchscript") or "emulated_gpus" in item.fixturenames:
            item.add_marker("older_torch")
        if item.get_closest_marker("quick_cases") and not item.get_closest_marker("slow"):
            by_test[item.nodeid.partition("[")[0]].append(item)
    for *others, last in by_test.values():
        (num_quick,) = last.get_closest_marker("quick_cases").args
        others.sort(key=lambda item: crc32(item.name.encode()))
        for item in others[num_quick - 1 :]:
            item.add_marker(pytest.mark.slow)


@pytest.fixture(scope="session")
def repository() -> Path:
    """The root of the repository."""
    return Path(__file__).parents[1]
