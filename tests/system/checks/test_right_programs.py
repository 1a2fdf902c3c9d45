"""A check only looks: programs with state are called as in plain torch, and end with the same weights."""

import json
import runpy

import numpy as np
import pytest
from support.lightning_launches import PROGRAMS, forked_launches

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("right programs")]
SCRIPTS = PROGRAMS / "right_programs"
SETTINGS = "run.curves=false", "checkpoint.every_steps=3"
LOGS = "reads", "collates", "batches", "weights"
NUM_PARTS = 3  # each checkpoint of a script holds all its earlier trainings


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    variables = {"MORE_MODULES": "h5py pandas", "LAUNCH_SECONDS": "400"}
    with forked_launches(tmp_path_factory.mktemp("requests"), **variables) as launches:
        yield launches


@pytest.fixture
def programs(tmp_path):
    """The table. The files that its programs read are written."""
    table = runpy.run_path(str(SCRIPTS / "table.py"))
    table["write_files"](tmp_path)
    return table["PROGRAMS"]


def train(forked, output, ranks, words, *, is_adopted=False, **variables):
    """Return the lines of each log by its name."""
    output.mkdir()
    code, printed = forked(str(output.parent), ranks, is_adopted, variables, [*map(str, words)])
    assert code == 0, printed
    return {file.name: file.read_text().splitlines() for file in output.glob("*.rank-*")}


def assert_same_logs(checked, plain):
    for name in [name for name in plain if name.endswith(".weights")]:  # ranks sum their gradients in another order
        weights, expected = json.loads(*checked.pop(name)), json.loads(*plain.pop(name))
        np.testing.assert_allclose(weights, expected, rtol=0, atol=1e-12, err_msg=name)
    assert checked == plain


def assert_saved_without_false_warnings(output, num_runs):
    """They may warn only of state that a resume would really lose."""
    runs = [*output.glob("runs/*/summary.json")]
    assert len(runs) == num_runs
    for summary in runs:
        assert any(summary.parent.glob("checkpoints/step-*"))
        warnings = {note["id"] for note in json.loads(summary.read_text())["notes"] if note["level"] == "warning"}
        assert warnings <= {"state-not-saved"}, summary


@pytest.mark.parametrize(("way", "ranks"), [("loop", 2), ("task", 1)])
def test_calls_batches_and_weights_are_those_of_plain_torch(forked, programs, tmp_path, way, ranks):
    """A program that gets other random numbers than in plain torch is compared with a run without checks."""

    def logs(name, way, *settings, **variables):
        words = SCRIPTS / "loops.py", way, tmp_path / name, *SETTINGS, *settings
        return train(forked, tmp_path / name, ranks, words, **variables)

    checked = logs("checked", way, "run.checks=true")
    unchecked = logs("unchecked", way, "run.checks=false", ONLY_SEEDED_BY_RUN="1")
    assert len(checked) == len(programs) * ranks * len(LOGS)
    assert {name: checked[name] for name in unchecked} == unchecked
    assert_same_logs(checked, logs("plain", f"plain_{way}") | unchecked)
    assert_saved_without_false_warnings(tmp_path / "checked", len(programs))


@pytest.mark.parametrize("part", range(NUM_PARTS))
@pytest.mark.parametrize(("library", "ranks"), [("lightning", 2), ("transformers", 1)])
def test_those_of_a_trainer_are_the_same_as_without_hpctrain(forked, programs, tmp_path, library, ranks, part):
    def logs(name, **how):
        words = SCRIPTS / "trainers.py", library, tmp_path / name, part, NUM_PARTS
        return train(forked, tmp_path / name, ranks, words, **how)

    settings = " ".join([f"run.dir={tmp_path}/checked/runs/script", *SETTINGS, "run.checks=true"])
    checked = logs("checked", is_adopted=True, HPCTRAIN_SETTINGS=settings)
    assert len(checked) == len([*programs][part::NUM_PARTS]) * ranks * len(LOGS)
    assert_same_logs(checked, logs("plain"))
    assert_saved_without_false_warnings(tmp_path / "checked", 1)
