"""A script with plain arrays resumes exactly, without a false warning and without importing torch."""

import json
import sys
from pathlib import Path

import pytest

SCRIPT = "tests/support/array_loop.py"


def result_of(done):
    assert done.returncode == 0
    return json.loads(done.stdout.partition("result:")[2].splitlines()[0])


@pytest.mark.parametrize("has_torch", [True, False])
def test_it_resumes_on_other_ranks(launch, request, tmp_path, has_torch):
    venv = Path(sys.prefix) if has_torch else request.getfixturevalue("mpich_venv")
    whole = launch("python", SCRIPT, "numpy", str(tmp_path / "whole"), venv=venv)
    command = "python", SCRIPT, "numpy", str(tmp_path / "parts")
    stopped = launch(*command, "6", ranks=2, venv=venv)
    assert stopped.returncode == 75
    resumed = launch(*command, ranks=3, venv=venv)
    assert result_of(resumed) == {"weights": pytest.approx(result_of(whole)["weights"], rel=1e-12), "torch": []}
    for done in (whole, stopped, resumed):
        assert "restore" not in done.stdout
        assert "warning" not in (done.stdout + done.stderr).lower()


def test_an_untracked_momentum_is_named(launch, tmp_path):
    command = "python", SCRIPT, "numpy", str(tmp_path)
    assert "a resume cannot restore momentum, which" in launch(*command, "6", env={"FORGET": "1"}).stdout
    assert "it differs in momentum and momenta." in launch(*command, env={"FORGET": "1"}).stdout
