"""A script with plain arrays resumes exactly, without a false warning and without importing torch."""

import json

import pytest

SCRIPT = "tests/support/array_loop.py"


def result_of(done):
    assert done.returncode == 0
    return json.loads(done.stdout.partition("result:")[2].splitlines()[0])


def test_it_resumes_on_other_ranks(launch, tmp_path):
    whole = launch("python", SCRIPT, "numpy", str(tmp_path / "whole"))
    command = "python", SCRIPT, "numpy", str(tmp_path / "parts")
    stopped = launch(*command, "6", ranks=2)
    assert stopped.returncode == 75
    resumed = launch(*command, ranks=3)
    assert result_of(resumed) == {"weights": pytest.approx(result_of(whole)["weights"], rel=1e-12), "torch": []}
    for done in (whole, stopped, resumed):
        assert "restore" not in done.stdout
        assert "warning" not in (done.stdout + done.stderr).lower()


def test_an_untracked_momentum_is_named(launch, tmp_path):
    command = "python", SCRIPT, "numpy", str(tmp_path)
    assert "a resume cannot restore momentum, which" in launch(*command, "6", env={"FORGET": "1"}).stdout
    assert "it differs in momentum and momenta." in launch(*command, env={"FORGET": "1"}).stdout
