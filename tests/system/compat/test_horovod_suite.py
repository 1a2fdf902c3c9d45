"""Horovod's own tests for torch pass on hpctrain: all that can run on CPU tensors. And both give the same numbers.

The tests run where HPCTRAIN_HOROVOD is the path of a clone of github.com/horovod/horovod, and the comparison where
HPCTRAIN_HOROVOD_ENV is a conda environment with Horovod: `micromamba create -p ENV -c conda-forge horovod pytorch`.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from support.programs.outcomes import LEFT_OUT, PASSED, reported

HOROVOD = os.environ.get("HPCTRAIN_HOROVOD", "")
ENVIRONMENT = os.environ.get("HPCTRAIN_HOROVOD_ENV", "")

DISABLED = "test_broadcast_state_gpu"  # by Horovod itself
MEASURED_TOO_SHORT = "test_global_barrier_op"  # starts to measure 5 seconds a little later than rank 0 waits for them
# These compare a sum in float16 with one that is not rounded, and on 3 ranks fail with Horovod too.
FOR_EVEN_NUMBERS = re.compile("test_horovod_(allreduce|reducescatter|grouped_reducescatter)_prescale")

needs_horovod = pytest.mark.skipif(not ENVIRONMENT, reason="HPCTRAIN_HOROVOD_ENV names no environment with Horovod")


@pytest.mark.slow
@pytest.mark.skipif(not HOROVOD, reason="HPCTRAIN_HOROVOD names no clone of Horovod")
@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_all_that_apply_pass(launch: Callable, repository: Path, ranks: int) -> None:
    script = "tests/support/programs/horovod_suite.py"
    done = launch("python", script, HOROVOD, ranks=ranks, env={"PYTHONPATH": str(repository)}, timeout=900)
    assert done.returncode == 0
    outcomes = reported(done.stdout)
    failed = {
        name: outcome
        for name, outcome in outcomes.items()
        if outcome not in (PASSED, f"{LEFT_OUT}No GPUs available")
        and name not in (DISABLED, MEASURED_TOO_SHORT)
        and not (ranks % 2 and FOR_EVEN_NUMBERS.match(name))
    }
    assert not failed
    assert sum(outcome == PASSED for outcome in outcomes.values()) > 100


@needs_horovod
@pytest.mark.parametrize("ranks", [2, 4])
def test_the_numbers_are_those_of_horovod(launch: Callable, repository: Path, ranks: int) -> None:
    script = "tests/support/programs/horovod_numbers.py"
    ours = launch("python", script, "hpctrain.compat.horovod", ranks=ranks, env={"PYTHONPATH": str(repository)})
    expected = results(with_horovod(repository, ranks, script, "horovod.torch"))
    assert len(expected) > 100 * ranks
    assert results(ours.stdout) == expected


@needs_horovod
def test_the_example_learns_the_same(launch: Callable, repository: Path, tmp_path: Path) -> None:
    """Only its import differs."""
    example = repository / "examples" / "horovod_loop.py"
    theirs = tmp_path / "theirs.py"
    theirs.write_text(example.read_text().replace("hpctrain.compat.horovod as hvd", "horovod.torch as hvd"))
    ours = launch("python", str(example), ranks=2, env={"PYTHONPATH": str(repository)})
    assert ours.stdout.startswith("test loss")
    assert with_horovod(repository, 2, str(theirs)) == ours.stdout


def with_horovod(repository: Path, ranks: int, *script: str) -> str:
    """What the ranks print."""
    command = [f"{ENVIRONMENT}/bin/mpiexec", "-n", str(ranks), f"{ENVIRONMENT}/bin/python", *script]
    path = {"PATH": f"{ENVIRONMENT}/bin:{os.defpath}", "PYTHONPATH": str(repository), "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, env=path, cwd=repository, capture_output=True, text=True, timeout=120, check=True)
    return done.stdout


def results(output: str) -> dict[tuple[str, int], object]:
    """By case and rank."""
    lines = (json.loads(line) for line in output.splitlines() if line.startswith('{"case"'))
    return {(line["case"], line["rank"]): line["result"] for line in lines}
