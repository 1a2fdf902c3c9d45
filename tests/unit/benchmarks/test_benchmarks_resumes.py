"""`saving --load` saves once, makes a launch for each sample, and compares the weights."""

import json
from pathlib import Path

import pytest

from benchmarks.saving.resumes import resumes

SAVING = ["replicas", "node_shared", "dcp_manual", "dcp_tuned"]


def fake_launch(launched, **weight_changes):
    """Its seconds are the number of the launch, from 1."""

    def launch(arguments):
        _, contender, _, out = arguments
        launched.append(contender)
        changes = weight_changes.get(contender, [-0.95, -0.95])
        Path(out).write_text(json.dumps({"seconds": len(launched), "weight_changes": changes}))

    return launch


def test_each_sample_is_a_launch_and_the_saves_are_none(tmp_path):
    launched = []
    samples = [*resumes(fake_launch(launched, sha256=[0, 0]), tmp_path, layers=2, repeats=2)]
    assert launched == SAVING + 2 * [*SAVING, "sha256"]
    assert samples == [(number // 5, name, 5 + number) for number, name in enumerate(launched[4:])]


@pytest.mark.parametrize("changes", [[0.0, 0.0], [-0.95, 0.0], [float("nan")] * 2])
def test_a_resume_with_other_weights_on_any_rank_ends_the_run(tmp_path, changes):
    with pytest.raises(SystemExit, match=r"changes of the weights differ.*dcp_manual"):
        [*resumes(fake_launch([], dcp_manual=changes), tmp_path, layers=2, repeats=1)]
