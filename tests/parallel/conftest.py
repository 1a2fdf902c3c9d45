"""Parallel tests: every rank of `mpirun -n N python -m pytest --with-mpi tests/parallel` runs every test.

So does every rank of `python -m hpctrain.local -n N -m pytest tests/parallel --ranks N`, without MPI.

A test takes the fixture `group` and must hold at any world size; `@pytest.mark.mpi(min_size=n)` of pytest-mpi leaves it
out of smaller worlds. Such a test also runs without MPI, and without --with-mpi: only `@pytest.mark.needs_mpi` leaves a
test out of worlds without MPI.

With --all-worlds one launch also runs the tests of the smaller worlds: first those of N ranks, then those of the first
N - 1, and so on. A rank that has no tests left sleeps until the others end.

--share chooses the cases and worlds of a tier: see support/worlds.py.

Rank 0 shows pytest's output. What goes wrong on any rank ends all of them, with a message: the others would wait in
their next collective for ever. A skipped test is a failure here, since nobody would miss it.
"""

from __future__ import annotations

import faulthandler
import multiprocessing
import os
import re
import sys
import time
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import pytest
from hypothesis import Phase, settings
from pytest_mpi import MPIPlugin
from support.torchscript import has_torchscript
from support.worlds import LARGEST_WORLD, Case, Place, both_shares, core_share, quick_share, release_share

from hpctrain.launch.world import World, join

if TYPE_CHECKING:
    from hpctrain import Group

sys.path.insert(0, str(Path(__file__).parents[1] / "without_gpu"))  # `import cupy` finds the stand-in

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


IS_EMULATED = "cuda_emulator" in sys.modules  # by `-p cuda_emulator`
SHARES = {"core": core_share, "quick": quick_share, "release": release_share, "both": both_shares}
IN_EVERY_WORLD = {
    f"test_{name}.py"
    for name in (
        "agreement",
        "algorithms",
        "all_reduce",
        "check",
        "execution_mode",
        "group",
        "node_barrier",
        "operands",
        "planned_all_reduce",
        "stage",
        "torch_arrays",
        "waiting",
    )
}
HANG_SECONDS = 120  # no test takes nearly that long: after it, every rank says where it stands and ends
SLOW_HANG_SECONDS = 300  # those marked `slow`

JOINED = pytest.StashKey[dict[int, "World"]]()  # by size: first that of all ranks, then the smaller ones
STDERR = pytest.StashKey[int]()  # the real standard error: during a test, pytest keeps what goes to descriptor 2


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--ranks", type=int, help="world size that the launcher was asked for")
    parser.addoption("--all-worlds", action="store_true", help="run the tests of all smaller worlds too")
    parser.addoption("--real-gpu", action="store_true", help="run the tests of tests/parallel/device on real GPUs")
    parser.addoption("--share", choices=SHARES, help="run only this share of the cases in each world")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    # Ranks that draw different examples, or look again for a smaller one that fails, would call different collectives.
    alike = settings(deadline=None, derandomize=True, database=None, phases=[Phase.explicit, Phase.generate])
    is_quick = config.getoption("--share") in ("core", "quick")
    settings.register_profile("parallel", alike, max_examples=10 if is_quick else 25)
    settings.load_profile("parallel")
    config.addinivalue_line("markers", "needs_mpi: a parallel test of MPI itself; left out of local ranks")
    config.addinivalue_line("markers", "whole_launch: a parallel test that runs only on all ranks; see --all-worlds")
    config.addinivalue_line("markers", "most_ranks(n): a parallel test that is left out of larger worlds")
    multiprocessing.set_forkserver_preload(["pytest", "torch", "hpctrain.run.run"])  # or each worker takes seconds
    config.stash[STDERR] = os.dup(2)
    world = join()
    rank, size = world.group.rank, world.group.size
    asked = config.getoption("--ranks", None) or size
    if size != asked:  # e.g. worlds of one, because the launcher belongs to another MPI
        raise pytest.UsageError(f"started with {asked} ranks, and found a world of {size} ({world.comm.library})")
    config.stash[JOINED] = {size: world}
    if _has_gpu(config):
        os.environ["HF_HUB_OFFLINE"] = "1"  # with a GPU, transformers asks the Hub for kernels
        assert world.group.device.type == "cuda"  # which makes it current
    if config.getoption("--all-worlds"):
        for fewer in range(size - 1, 0, -1):
            part = world.group.split(color=rank < fewer)
            part.comm.close = lambda: None  # type: ignore[method-assign] # as that of all ranks, which stays open
            config.stash[JOINED][fewer] = replace(world, group=part, comm=part.comm)
    if rank != 0:
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115 - the terminal reporter keeps it to the end


def pytest_sessionstart(session: pytest.Session) -> None:
    """Without --with-mpi, or on local ranks, pytest-mpi must neither skip marked tests nor load MPI."""
    config = session.config
    if not (config.getoption("--with-mpi") and _everybody(config).comm.native is not None):
        (plugin,) = (plugin for plugin in config.pluginmanager.get_plugins() if isinstance(plugin, MPIPlugin))
        config.pluginmanager.unregister(plugin)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Without MPI the quick share has nothing of most files, and importing them takes longer than its tests."""
    is_short = config.getoption("--share") == "quick" and _everybody(config).comm.native is None
    if is_short and collection_path.is_file() and collection_path.name not in IN_EVERY_WORLD:
        return True
    return None


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Each test once for each world size that this rank is in."""
    rank = _everybody(metafunc.config).rank
    sizes = [size for size in metafunc.config.stash[JOINED] if rank < size]
    metafunc.parametrize("world", sizes, ids=_name_of, indirect=True, scope="session")


@pytest.fixture(scope="session", autouse=True)
def world(request: pytest.FixtureRequest) -> World:
    """The world that the test runs in."""
    return request.config.stash[JOINED][request.param]


@pytest.fixture(scope="session", autouse=True)
def no_stall_watch() -> Iterator[None]:
    """Its thread would outlive the test whose job starts it, and its messages could count in the traffic of others."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hpctrain.launch.watchdog.Watchdog.watch_stalls", lambda *_: None)
        yield


@pytest.fixture
def forked_workers() -> Iterator[None]:
    """For a test of what only forked workers can do. All other tests start workers as the Python in use does."""
    before = multiprocessing.get_start_method()
    multiprocessing.set_start_method("fork", force=True)
    yield
    multiprocessing.set_start_method(before, force=True)


@pytest.fixture(autouse=True)
def freezing_ignored() -> Iterator[pytest.MonkeyPatch]:
    """A `fit` that has frozen objects unfreezes all, and the next would search those of pytest for seconds."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gc.freeze", lambda: None)
        patch.setattr("gc.get_freeze_count", lambda: 1)
        yield patch


@pytest.fixture(scope="module", autouse=True)
def torchmetrics_restored() -> Iterator[None]:
    """A task wraps its classes until the run closes, and `trainer_of` builds trainers whose run is never opened."""
    from hpctrain.torch_support import patches

    wrap_method = patches.wrap_method

    def undone_at_the_latest(patch, *args):
        undo = wrap_method(patch, *args)
        if patch is not patches.METRICS:
            return undo
        once = pending.enter_context(ExitStack())
        once.callback(undo)
        return once.close

    with ExitStack() as pending, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(patches, "wrap_method", undone_at_the_latest)
        yield


@pytest.fixture(scope="session")
def group(world: World) -> Group:
    """All ranks of the world."""
    return world.group


@pytest.fixture(scope="session")
def has_gpu(pytestconfig: pytest.Config) -> bool:
    """Whether each rank has a GPU, emulated or real."""
    return _has_gpu(pytestconfig)


@pytest.fixture(params=[1, 2], ids=["one node", "two nodes"])
def nodes(group: Group, has_gpu: bool, request: pytest.FixtureRequest) -> Iterator[Group]:
    """All ranks, on one node (shared memory) or on two (messages)."""
    yield from _on_nodes(group, request.param, has_gpu)


@pytest.fixture
def apart(group: Group, has_gpu: bool) -> Iterator[Group]:
    """Each rank on a node of its own: with shard=parameters a weight is there only while it is used."""
    yield from _on_nodes(group, group.size, has_gpu)


@pytest.fixture
def folder(group: Group, tmp_path: Path) -> Path:
    """One folder for all ranks: that of rank 0."""
    return group.comm.gather_objects(tmp_path)[0]


@pytest.fixture(scope="session")
def text(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """For the jobs of `benchmarks.compositions`: samples of 6 positions, which 4 ranks do not divide."""
    from benchmarks.compositions.rank import write_text

    path = tmp_path_factory.mktemp("text") / "text"
    write_text(path)
    return path


@pytest.hookimpl(wrapper=True)  # before pytest sorts them all by their fixtures
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None, None, None]:
    """Leave out what does not fit its world, or is not in its share. The largest world comes first."""
    everybody = _everybody(config)
    by_test = defaultdict(list)
    for item in items:
        by_test[item.nodeid.partition("[")[0]].append(item)
    share = SHARES.get(config.getoption("--share"))
    kept, left_out = [], []
    for test in by_test.values():
        cases = {_name(item): _case(item, everybody.size) for item in test if _size(item) == everybody.size}
        runs = {(case, place) for case in cases.values() for place in case.places}
        if share:
            runs = share([case for case in cases.values() if case.places], test[0].path.name in IN_EVERY_WORLD)
        for item in test:
            here = Place(everybody.comm.native is not None, _size(item))
            (kept if (cases[_name(item)], here) in runs else left_out).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=left_out)
    yield
    items.sort(key=_size, reverse=True)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Ranks that run different tests would wait for each other."""
    if "torch" in sys.modules:
        import torch._dynamo  # noqa: F401 - its first optimizer does so; now, it stays out of garbage collection
    names = [(_size(item), item.nodeid) for item in session.items]
    gathered = _everybody(session.config).comm.gather_objects(names)
    for rank, others in enumerate(gathered):
        expected = [(size, name) for size, name in gathered[0] if size > rank]  # rank 0 is in every world
        if others != expected:
            differ = sorted(set(others) ^ set(expected)) or "the same tests in another order"
            raise pytest.UsageError(f"rank 0 and rank {rank} collected different tests: {differ}")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Sleep until the others have come to the end of their tests. Whether any test has run is for rank 0 to say."""
    everybody = _everybody(session.config)
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and everybody.rank != 0:
        session.exitstatus = pytest.ExitCode.OK
    if session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        _sleep_until_all_end(everybody)


def _sleep_until_all_end(everybody: Group) -> None:
    """For minutes, in which the frequent polls of `idle_barrier` would slow the ranks that still test."""
    if everybody.comm.native is None:
        everybody.comm.idle_barrier()
        return
    from mpi4py import MPI

    ended = MPI.COMM_WORLD.Ibarrier()
    while not ended.Test():
        time.sleep(0.05)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """End the world, with every thread's traceback, when a test hangs."""
    seconds = SLOW_HANG_SECONDS if item.get_closest_marker("slow") else HANG_SECONDS
    faulthandler.dump_traceback_later(seconds, exit=True, file=item.config.stash[STDERR])
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """A file that cannot be imported, or that skips itself."""
    return _judge(collector.config, (yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """A test that fails, or is skipped, in its set-up, its call or its tear-down."""
    return _judge(item.config, (yield))


def _judge(config: pytest.Config, report: Report) -> Report:
    """A skip is a failure; and in a world of several ranks, a failure is the end."""
    if report.skipped:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longreprtext
        report.outcome = "failed"
        report.longrepr = f"Nobody would miss a parallel test that is skipped; see the marker mpi. {reason}"
    everybody = _everybody(config)
    if report.failed and everybody.size > 1:
        title = f" rank {everybody.rank} of {everybody.size}: {report.nodeid} failed ({report.when}) "
        captured = "".join(f"\n--- {name}\n{text}" for name, text in report.sections)
        message = f"\n{title:=^120}\n{report.longreprtext}{captured}\n"
        os.write(config.stash[STDERR], message.encode())  # in one piece: ranks that fail together stay readable
        everybody.comm.abort(1)
    return report


def _has_gpu(config: pytest.Config) -> bool:
    return IS_EMULATED or config.getoption("--real-gpu")


def _on_nodes(group: Group, num_nodes: int, has_gpu: bool) -> Iterator[Group]:
    # Imported late: `join` sets the number of threads before NumPy is loaded.
    from support.several_nodes import SeveralNodes

    from hpctrain import Group

    comm = SeveralNodes(group.comm.split(0, group.rank), num_nodes)
    placed = Group(comm, device_path=group.device_path, parent=group if has_gpu else None)  # ranks keep their GPU
    yield placed
    placed.close()


def _everybody(config: pytest.Config) -> Group:
    """All ranks of the launch."""
    return next(iter(config.stash[JOINED].values())).group


def _name_of(size: int) -> str:
    """What stands in the name of a test for the size of its world."""
    return f"{size}_ranks"


def _size(item: pytest.Item) -> int:
    """The size of the world that a test runs in."""
    if "world" not in getattr(getattr(item, "callspec", None), "params", {}):
        raise pytest.UsageError(f"run tests/parallel and {item.nodeid} in separate commands")
    return int(item.callspec.params["world"])


def _case(item: pytest.Item, launched: int) -> Case:
    marks = {mark.name: mark for mark in item.iter_markers()}
    if "quick_cases" in marks:  # ranks have different worlds, and so would choose different cases
        raise pytest.UsageError(f"{item.nodeid}: use slow or many_cases in a parallel test, not quick_cases")
    fewest = max(_min_ranks(item), launched if "whole_launch" in marks else 1)
    most = min(launched, *marks["most_ranks"].args) if "most_ranks" in marks else launched
    launchers = [True] if "needs_mpi" in marks or _has_gpu(item.config) else [True, False]
    places = [Place(has_mpi, size) for size in range(fewest, most + 1) for has_mpi in launchers]
    needs_emulator = "emulated" in marks or "emulator" in item.fixturenames
    if "not_emulated" in marks if IS_EMULATED else needs_emulator:
        places = []
    if "on_gpu" in marks and not _has_gpu(item.config):
        places = []
    if "torchscript" in marks and not has_torchscript():
        places = []
    values = [_key(value) for name, value in item.callspec.params.items() if name != "world"]
    return Case(_name(item), tuple(values), tuple(places), "slow" in marks, "many_cases" in marks)


def _key(value: object) -> object:
    """Tells the values of a parameter apart, also those that cannot be hashed."""
    return value if isinstance(value, str | int | float) else id(value)


def _name(item: pytest.Item) -> str:
    """The name of a test with its parameters: the same in all worlds, and in whichever subject folder it lies."""
    return re.sub(r"(?<=^tests/parallel/)\w+/", "", item.nodeid).replace(_name_of(_size(item)), "")


def _min_ranks(item: pytest.Item) -> int:
    sizes = [1]
    for marker in item.iter_markers("mpi"):  # all count, as in pytest-mpi
        sizes.append(marker.kwargs.get("min_size", 1))
        if marker.args or not 1 <= sizes[-1] <= LARGEST_WORLD:
            raise pytest.UsageError(f"{item.nodeid}: mpi takes min_size=, at most {LARGEST_WORLD}")
    return max(sizes)
