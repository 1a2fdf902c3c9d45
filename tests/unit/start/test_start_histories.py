"""No history of an operator's commands loses, swaps or overwrites a run: see support/histories."""

import os
import subprocess
import sys

import pytest
from support.histories.machine import check_histories
from support.histories.tables import ComparingOperator


# A move may be several commands, and a command several launches.
@pytest.mark.parametrize(
    ("number", "histories", "moves"),
    [(0, 15, 6), pytest.param(1, 40, 12, marks=pytest.mark.slow), pytest.param(3, 150, 4, marks=pytest.mark.slow)],
)
def test_the_invariants_hold_after_every_move(number, histories, moves):
    assert check_histories(ComparingOperator, number, histories, moves) >= histories


@pytest.mark.slow
@pytest.mark.parametrize(
    ("message", "moves"),
    [
        ("2: .* is deleted", ["branch_or_roll_back"]),
        ("5: the steps of another run", ["restart_or_extend"]),
        ("3: it begins at step 0 unasked", ["unmount_or_mount", "purge"]),
    ],
)
def test_it_finds_the_faults_of_release_161c021c(repository, tmp_path, message, moves):
    archive = subprocess.run(
        ["git", "archive", "161c021c", "hpctrain"], cwd=repository, capture_output=True, check=True
    )
    subprocess.run(["tar", "x"], input=archive.stdout, cwd=tmp_path, check=True)
    command = [sys.executable, "-m", "support.histories", message, *moves]
    environment = {**os.environ, "PYTHONPATH": f"{tmp_path}:{repository}/tests"}
    assert subprocess.run(command, cwd=tmp_path, env=environment, check=False).returncode == 0
