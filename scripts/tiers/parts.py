"""The commands of each tier. A part is a list of commands that passes or fails as a whole."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, replace

from scripts.tiers.features import CORE, FEATURES, STORED_RUNS, TESTS, Feature, files_of, first_stories


@dataclass(frozen=True)
class Command:
    """One launch of pytest.

    Attributes:
        line: for the shell, in the root of the repository.
        needs_emulator: whether it is left out if the older torch is a build for GPUs, which the emulator cannot use.
        most_launches: it fails if its tests start Python or a launcher more often. Each command of CI has this budget,
            because a launch with torch takes longer than a hundred other tests.
        may_be_empty: whether it passes without any test.
    """

    line: str
    needs_emulator: bool = False
    most_launches: int | None = None
    may_be_empty: bool = False


Parts = dict[str, list[Command]]

EMULATOR = TESTS / "without_gpu" / "cuda_emulator"
CUPY_ON_HOST = TESTS / "without_gpu" / "cupy_on_host" / "autoload"
ONE_THREAD = "env OMP_NUM_THREADS=1"
OLDER_TORCH = TESTS.parent / ".venv-older-torch"
SLOWEST = "--durations 10"
WORLDS = f"-m pytest --ranks 4 --all-worlds {SLOWEST}"

UNIT = f"{ONE_THREAD} python -m pytest -n auto --maxprocesses 8 --dist worksteal -rfEs {SLOWEST}"
# Most system tests wait much of the time, so three run at once.
SYSTEM = f"python -m pytest -n 3 --dist loadgroup -rfEs {SLOWEST}"
WITH_MPI = f"{ONE_THREAD} mpirun -n 4 python {WORLDS} --with-mpi"
WITHOUT_MPI = f"{ONE_THREAD} PYTHONPATH=tests/without_mpi python -m hpctrain.local -n 4 {WORLDS}"
# An mpirun around an image without MPI: the ranks connect through torch.distributed.
OVER_GLOO = f"{ONE_THREAD} PYTHONPATH=tests/without_mpi mpirun"
# No permission fails for root. In a namespace it is an ordinary user who owns root's files.
WITHOUT_ROOT = "unshare --map-user=1000 --map-group=1000 " if os.geteuid() == 0 else ""
REAL_CUPY = f"{ONE_THREAD} PYTHONPATH={shlex.quote(str(CUPY_ON_HOST))} python -m pytest --no-skips"
# `import cupy` finds the stand-in, and torch has emulated GPUs.
STAND_INS = f"{ONE_THREAD} PYTHONPATH=" + shlex.quote(f"{EMULATOR.parent}:{EMULATOR / 'autoload'}")
OF_REAL_CUPY = [f"gpu/test_gpu_cupy_{name}.py" for name in ("kernels", "engine", "loop", "own_layers", "ranks")]

SELECTION = "-p scripts.tiers.selection"
THIRD = f"{SELECTION} --third-of-slow"
QUICK = "-m 'not gpu and not slow'"
IN_CORE = "-m 'not gpu and not slow and not outside_core' --no-skips"
ON_GPUS = ("parallel/device", "parallel/habits/test_habits.py")

# The system tests, by their paths below tests/system/. The part "system" has all others.
SYSTEM_PARTS = {
    "resilience": "checkpoint data resilience security",
    "clusters": "launch nfs slurm",
    "adopt": "adopt checks compat",
    "manual": "commands examples package",
}


def core_parts() -> Parts:
    """`make test`."""
    files = files_of(CORE)
    unit = f"{UNIT} {IN_CORE} --hypothesis-profile few {_below('unit', files)}"
    parallel = f"{WITH_MPI} {IN_CORE} --share=core {_below('parallel', files)}"
    return {
        "core-unit": [Command(unit, most_launches=90)],
        "core-parallel": [Command(parallel, most_launches=3)],
        "core-stories": [Command(f"{SYSTEM} --no-skips {_system_paths(CORE.stories)}", most_launches=10)],
    }


def story_parts() -> Parts:
    """`make test-stories`: what CI runs after `make test`."""
    of_manual = sorted(f"unit/{path.name}" for path in TESTS.glob("unit/test_docs*.py"))
    manual = f"{UNIT} {QUICK} {_paths(of_manual)}"
    system = f"{SYSTEM} {SELECTION} --quick-and-stories {_system_paths([*STORED_RUNS, *first_stories()])}"
    return {"manual": [Command(manual, most_launches=20)], "stories": [Command(system, most_launches=125)]}


def older_torch_parts() -> Parts:
    """`make test-older-torch`: replicas, shards and stages on emulated GPUs, which need a CPU build of torch."""
    names = "replicas", "shards", "axes", "jobs", "replayable"
    files = _paths(f"parallel/device/test_device_{name}.py" for name in names)
    story = f"{SYSTEM} -n 0 --no-skips {_system_paths(FEATURES['gpu'].stories[:1])}"
    return {
        "older-emulated": [replace(_emulated(f"{files} --share=quick"), most_launches=3)],
        "older-story": [replace(_with_older_torch(story), most_launches=2)],
    }


def feature_parts() -> Parts:
    """`make test-features`."""
    return {
        "quick-unit": [
            Command(f"{UNIT} {QUICK} --hypothesis-profile few tests/unit"),
            _with_older_torch(f"{STAND_INS} python -m pytest -rfEs -m 'gpu and not slow' tests/gpu"),
            Command(f"{REAL_CUPY} -m 'gpu and not slow' -n 2 --dist loadfile {_paths(OF_REAL_CUPY)}"),
        ],
        "quick-parallel": _on_both_launchers("tests/parallel --share=quick"),
        "quick-emulated": [_emulated(f"{_paths(ON_GPUS)} --share=quick")],
        # In one launch, so that tests which wait for Slurm do so while the others compute.
        "quick-system": [Command(f"{SYSTEM} {SELECTION} --quick-and-stories tests/system")],
    }


def all_parts() -> Parts:
    """`make test-all`: every test, but only a third of the cases that the quick tiers leave out."""
    parts = {
        "unit": [Command(f"{WITHOUT_ROOT}{UNIT} {THIRD} -m 'not older_torch' tests/unit")],
        "mpi": [Command(f"{WITH_MPI} tests/parallel --share=release")],
        "without-mpi": [
            Command(f"{WITHOUT_MPI} tests/parallel --share=release"),
            Command(f"{OVER_GLOO} -n 4 python {WORLDS} tests/parallel --share=quick"),
        ],
        "cupy": [Command(f"{REAL_CUPY} -m gpu -n 2 --dist loadfile {_paths(OF_REAL_CUPY)}")],
        "emulated": [
            _emulated(f"{_paths(ON_GPUS)} --share=release"),
            _emulated("tests/parallel/device --share=quick", "CUDA_EMULATOR_BLOCKING=1"),
            _with_older_torch(f"{STAND_INS} python -m pytest -rfEs {SLOWEST} {THIRD} -m gpu tests/gpu"),
        ],
        "older-torch": [
            _with_older_torch(f"{SYSTEM} {THIRD} -m older_torch tests/unit/train tests/system"),
            _with_older_torch(f"{WITH_MPI} -m older_torch tests/parallel/architectures --share=release"),
        ],
    }

    # Each path belongs to the first part that names it.
    ignored = ""
    for name, paths in {**SYSTEM_PARTS, "system": "."}.items():
        parts[name] = [Command(f"{SYSTEM} {THIRD} -m 'not older_torch' {_system_paths(paths.split())}{ignored}")]
        ignored += "".join(f" --ignore=tests/system/{path}" for path in paths.split())
    return parts


def parts_of(feature: Feature) -> Parts:
    """`make test-features FEATURE=...`: all tests of its files that any tier runs, and its stories."""
    files = files_of(feature)
    parts = {}
    if unit := _below("unit", files):
        parts["unit"] = [Command(f"{UNIT} {unit}")]
    if gpu := _below("gpu", files):
        parts["stand-ins"] = [
            replace(_with_older_torch(f"{STAND_INS} python -m pytest -m gpu {gpu}"), may_be_empty=True)
        ]
    if real := _paths(file for file in OF_REAL_CUPY if file in files):
        parts["real-cupy"] = [Command(f"{REAL_CUPY} -m gpu {real}")]
    if parallel := _below("parallel", files):
        # Some files have only tests for MPI, or only for the emulator.
        launchers = WITH_MPI, WITHOUT_MPI
        parts["parallel"] = [Command(f"{way} --share=both {parallel}", may_be_empty=True) for way in launchers]
    if on_gpus := _paths(file for file in files if file.startswith(ON_GPUS)):
        parts["emulated"] = [_emulated(f"{on_gpus} --share=both")]
    other_stories = [story for story in feature.stories if f"system/{story.partition('::')[0]}" not in files]
    parts["system"] = [Command(f"{SYSTEM} {_below('system', files)} {_system_paths(other_stories)}")]
    return parts


def _on_both_launchers(arguments: str) -> list[Command]:
    return [Command(f"{WITH_MPI} {arguments}"), Command(f"{WITHOUT_MPI} {arguments}")]


def _emulated(arguments: str, variables: str = "") -> Command:
    return _with_older_torch(f"{STAND_INS} {variables} {WITH_MPI} -p cuda_emulator {arguments}")


def _with_older_torch(line: str) -> Command:
    """The emulator and some libraries do not work with the latest torch: see "Versions" in CONTRIBUTING.md."""
    folder = shlex.quote(str(OLDER_TORCH))
    variables = f'PATH={folder}/bin:"$PATH" LD_LIBRARY_PATH={folder}/lib:{folder}/lib/openmpi'
    return Command(f"env {variables} {line}", needs_emulator=True)


def _below(folder: str, files: Iterable[str]) -> str:
    return _paths(file for file in files if file.startswith(f"{folder}/"))


def _system_paths(paths: Iterable[str]) -> str:
    return _paths(f"system/{path}" for path in paths)


def _paths(paths: Iterable[str]) -> str:
    return shlex.join(f"tests/{path}" for path in paths)
