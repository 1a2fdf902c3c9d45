"""Plain replicas on a torch without some private names, and torch after `hpctrain.close`: in fresh processes."""

import json
import sys
from pathlib import Path

import pytest

from hpctrain.torch_support.internals import NAMES

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).parents[1] / "support" / "programs"
BOUND_AT_IMPORT = ["FrameExecStrategy", "DisableTorchFunctionSubclass", "EnableTorchFunction", "TorchDispatchMode"]


def trained(launch, folder, *lost, **how):
    done = launch(sys.executable, str(PROGRAMS / "lost_names.py"), str(folder), *lost, timeout=300, **how)
    results = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    assert [result["lost"] for result in results] == [*lost], done.stderr[-3000:]
    return results


def test_names_that_are_bound_at_import_may_be_lost(launch, tmp_path):
    usual, *others = trained(launch, tmp_path, "nothing", *BOUND_AT_IMPORT)
    assert usual["notes"] == []
    for result in others:
        assert (result["weights"], len(result["notes"])) == (usual["weights"], 1), result


def test_two_replicas_need_no_other_axis_and_no_private_name(launch, tmp_path):
    (usual,) = trained(launch, tmp_path / "usual", "nothing", ranks=2)
    (without,) = trained(launch, tmp_path / "without", "+".join(NAMES), ranks=2)
    assert without["weights"] == usual["weights"]
    assert len(without["notes"]) == len(set(without["notes"])) > 0
    assert usual["modules"] == {"script and job": [], "task": []}


def test_closing_the_last_model_restores_torch(launch):
    done = launch(sys.executable, str(PROGRAMS / "undone_patches.py"), ranks=2, timeout=200)
    assert done.returncode == 0, done.stderr
