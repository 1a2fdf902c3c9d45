"""What is compared after a disturbed run."""

from __future__ import annotations

import ctypes
from hashlib import sha256

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.run_dir.run_dir import RunDir

PR_SET_CHILD_SUBREAPER = 36  # of linux/prctl.h


def adopt_orphans() -> None:
    """So that no process of the run is lost from sight."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)


def whole_checkpoints(run_dir: RunDir) -> dict[int, Checkpoint]:
    """All that are visible, by step. Raises CheckpointError if one is damaged."""
    found = [Checkpoint(run_dir.storage, name).verify() for name in run_dir.storage.names()]
    return {checkpoint.step: checkpoint for checkpoint in found}


def final_bits(run_dir: RunDir) -> tuple[int, dict[str, str]]:
    """The step of the last checkpoint, and a digest of each array. Global generators have no seed here."""
    step, last = max(whole_checkpoints(run_dir).items())
    return step, {
        name: sha256(last.read(name).tobytes()).hexdigest() for name in last.arrays if "generators" not in name
    }
