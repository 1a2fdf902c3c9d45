"""Kills, power cuts and failing disks at seeded moments: see support/faults/moments.py."""

import json

import pytest


@pytest.fixture
def disturb(launch, repository, tmp_path):
    def disturb(moments, *options):
        command = ("python", "-m", "support.faults.moments", str(tmp_path), str(moments), *options)
        return launch(*command, cwd=repository / "tests", env={"OMP_NUM_THREADS": "1"}, timeout=200 + 3 * moments)

    return disturb


@pytest.mark.parametrize("moments", [10, pytest.param(60, marks=pytest.mark.slow)])
def test_each_restart_finds_its_checkpoint_and_the_run_ends_with_the_same_bits(disturb, moments):
    done = disturb(moments)
    assert done.returncode == 0, done.stderr
    counts = json.loads(done.stdout)
    assert counts["faults"] == moments
    assert min(counts[kind] for kind in ("rank", "launcher", "everything", "ENOSPC", "EIO")) >= moments // 6
    if moments > 10:
        assert all(counts[moment] for moment in ("starts from a snapshot", "snapshot write", "checkpoint unlink"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "complaint"),
    [("no_sync", "CheckpointError"), ("early_pruning", "is lost"), ("forgotten_noise", "the bits differ")],
)
def test_it_finds_a_planted_bug(disturb, bug, complaint):
    done = disturb(120, "--plant", bug)
    assert done.returncode == 1
    assert complaint in done.stderr
