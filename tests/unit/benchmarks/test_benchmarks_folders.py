"""Every benchmark can be imported and started, and is in the index."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from benchmarks.harness.machine import ROOT

FOLDER = ROOT / "benchmarks"
NAMES = sorted(path.parent.name for path in FOLDER.glob("*/__main__.py"))
# In a process of its own, since rank programs load MPI and register a backend with torch.
IMPORT_ALL = """
import importlib, sys, mpi4py
mpi4py.rc.initialize = False
for name in sys.argv[1:]:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name not in ("accelerate", "cupy", "deepspeed", "horovod", "lightning"):
            raise
    print(name)
"""


@pytest.mark.slow
def test_every_module_can_be_imported() -> None:
    pytest.importorskip("torch")
    pytest.importorskip("mpi4py")
    modules = [f"benchmarks.{path.parent.name}.{path.stem}" for path in sorted(FOLDER.glob("*/*.py"))]
    done = subprocess.run([sys.executable, "-c", IMPORT_ALL, *modules], cwd=ROOT, capture_output=True, text=True)
    assert done.stdout.split() == modules, done.stderr
    assert "benchmarks.step_time.rank" in modules


@pytest.mark.parametrize("name", sorted({*NAMES} - {"peers", "campaign"}))
def test_benchmarks_are_in_the_index_and_results_say_how_they_were_measured(name: str) -> None:
    index = (FOLDER / "README.md").read_text()
    assert re.search(rf"\b{name}\b", index)
    for page in (FOLDER / name).glob("*.md"):
        assert f"]({name}/{page.name})" in index
        assert {"command", "CPU", "torch", "MPI", "git"} <= {*re.findall(r"^- (\w+): ", page.read_text(), re.MULTILINE)}
