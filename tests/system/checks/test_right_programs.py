"""A check only looks: programs with state are called as in plain torch, and end with the same weights."""

import json
import runpy

import numpy as np
import pytest
from support.lightning_launches import PROGRAMS, forked_launches

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("right programs")]
SCRIPTS = PROGRAMS / "right_programs"
TRAINERS = "lightning", "transformers"
NUM_PARTS = 3  # each checkpoint of a script holds all its earlier trainings


@pytest.fixture(scope="module")
def forked(tmp_path_factory):
    variables = {"MORE_MODULES": "h5py pandas", "LAUNCH_SECONDS": "400"}
    with forked_launches(tmp_path_factory.mktemp("requests"), **variables) as launches:
        yield launches


def train(forked, folder, way, ranks, checks):
    """Return the lines of each log by its name. `checks` is None for plain torch."""
    output = folder / f"checks-{checks}"
    output.mkdir()
    settings = ["run.curves=false", "checkpoint.every_steps=3", f"run.checks={checks}"]
    requests = []
    if way in TRAINERS:
        for part in range(NUM_PARTS):
            variables = {"HPCTRAIN_SETTINGS": " ".join([f"run.dir={output}/runs/{part}", *settings])}
            words = [SCRIPTS / "trainers.py", way, output, part, NUM_PARTS]
            requests.append((checks is not None, variables, words))
    else:
        requests.append((False, {}, [SCRIPTS / "loops.py", way if checks else f"plain_{way}", output, *settings]))
    for is_adopted, variables, words in requests:
        code, printed = forked(str(folder), ranks, is_adopted, variables, [*map(str, words)])
        assert code == 0, printed
    return {file.name: file.read_text().splitlines() for file in output.glob("*.rank-*")}


@pytest.mark.parametrize(("way", "ranks"), [("loop", 2), ("task", 1), ("lightning", 2), ("transformers", 1)])
def test_calls_batches_and_weights_are_those_of_plain_torch(forked, tmp_path, way, ranks):
    table = runpy.run_path(str(SCRIPTS / "table.py"))
    table["write_files"](tmp_path)

    checked, unchecked, plain = (train(forked, tmp_path, way, ranks, checks) for checks in ("true", "false", None))

    assert len(checked) == len(table["PROGRAMS"]) * ranks * len(["reads", "collates", "batches", "weights"])
    assert checked == unchecked
    for name in [*plain]:
        if table["PROGRAMS"][name.partition(".")[0]].is_seeded_by_run and way not in TRAINERS:
            del checked[name], plain[name]
    for name in [name for name in plain if name.endswith(".weights")]:  # ranks sum their gradients in another order
        weights, expected = json.loads(*checked.pop(name)), json.loads(*plain.pop(name))
        np.testing.assert_allclose(weights, expected, rtol=0, atol=1e-12, err_msg=name)
    assert checked == plain

    # Each has saved, and is warned of nothing but state that a resume would really lose.
    runs = [*tmp_path.glob("checks-true/runs/*/summary.json")]
    assert len(runs) == (NUM_PARTS if way in TRAINERS else len(table["PROGRAMS"]))
    for summary in runs:
        assert any(summary.parent.glob("checkpoints/step-*"))
        warnings = {note["id"] for note in json.loads(summary.read_text())["notes"] if note["level"] == "warning"}
        assert warnings <= {"state-not-saved"}, summary
