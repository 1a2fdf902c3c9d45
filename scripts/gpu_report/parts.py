"""The parts of `make test-gpu` and `make bench-gpu`. Each is sized to end within eight minutes on 16 cores."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.machine import ROOT

OWN_HOST = Path(__file__).with_name("own_host.sh")
PYTEST = sys.executable, "-m", "pytest"

# The tests of these files are dealt to so many processes, and start first.
LONG_FILES = {
    "test_gpu_jobs.py": 6,
    "test_gpu_commands.py": 4,
    "test_gpu_meshes.py": 4,
    "test_gpu_resume.py": 2,
    "test_device_features_together.py": 2,
    "test_device_composition.py": 2,
    "test_device_shards.py": 2,
    "test_device_replicas.py": 2,
}
# The other files of tests/parallel/device run on two ranks.
RANKS_OF_FILES = {"test_device_recomputation.py": 1, "test_device_nodes.py": 3}
OF_EMULATOR = {f"test_device_{name}.py" for name in ("emulator", "emulated_nccl", "built_in_axes", "plan")}

BENCHMARK_PARTS = {
    "small": ["gpu_jobs --models cnn,gpt1m,gpt85m"],
    "large": ["gpu_jobs --models gpt2,llama_lora,resnet50"],
    "others": ["gpu_step_time", "gpu_collectives", "gpu_tuning"],
}


class Piece(NamedTuple):
    """One process of pytest, or one launch of its ranks: `title` is its row in the table of the report."""

    title: str
    words: tuple[str, ...]


def training_tests(num_gpus: int) -> Iterator[Piece]:
    """Jobs, commands and kernels. These tests start their own ranks."""
    for file in _files("tests/gpu"):
        yield from _pieces(file, *PYTEST, "-m", "gpu")


def device_tests(num_gpus: int) -> Iterator[Piece]:
    """The tests that CI runs on the emulator, here over the real NCCL."""
    for file in _files("tests/parallel/device"):
        if file.name not in OF_EMULATOR:
            ranks = RANKS_OF_FILES.get(file.name, 2)
            launcher = ["mpirun", "-n", str(ranks), "--bind-to", "none"]
            if ranks > num_gpus:
                launcher.append(str(OWN_HOST))
            yield from _pieces(file, *launcher, *PYTEST, "--with-mpi", "--real-gpu", f"--ranks={ranks}")


def memory_tests(num_gpus: int) -> Iterator[Piece]:
    """Our kernels for CuPy under NVIDIA's checker of memory accesses, which comes with the CUDA Toolkit."""
    checker = shutil.which("compute-sanitizer") or "/usr/local/cuda/bin/compute-sanitizer"
    file = "tests/gpu/test_gpu_cupy_kernels.py"
    words = checker, "--tool=memcheck", "--error-exitcode=9", *PYTEST, "-m", "gpu", "--without-pool", file
    yield Piece("memcheck of test_gpu_cupy_kernels.py", words)


TEST_PARTS = {"memcheck": memory_tests, "training": training_tests, "device": device_tests}


def _files(folder: str) -> list[Path]:
    files = sorted(file.relative_to(ROOT) for file in (ROOT / folder).glob("test_*.py"))
    return sorted(files, key=lambda file: -LONG_FILES.get(file.name, 1))


def _pieces(file: Path, *words: str) -> Iterator[Piece]:
    num_pieces = LONG_FILES.get(file.name, 1)
    for number in range(num_pieces):
        yield Piece(file.name, (*words, f"--piece={number}/{num_pieces}", str(file)))
