"""Canaries of format 1 agree with this version and its libraries, and sketches measure distances."""

import json
from pathlib import Path

import numpy as np
import pytest

from hpctrain.train.canary.canary import Canary
from hpctrain.train.canary.probe import NoiseProbe
from hpctrain.train.canary.sketch import sketch_arrays
from hpctrain.train.outputs import SampleOutputs

STORED = json.loads(Path(__file__).with_name("canary_1.json").read_text())


def check_noise(case, state, factor=1.0):
    preparation = {name: np.array(case[name]) for name in ("dtype", "shift")}
    probe = NoiseProbe(tuple(case["shape"]), preparation, "", None)
    canary = Canary(probe, None, lambda batch: [SampleOutputs(batch.ids, batch.inputs * factor, None)])
    return canary.check(state, has_ema=False)


@pytest.mark.parametrize("case", STORED["noise"], ids=lambda case: str(case["shape"]))
def test_made_up_samples_are_those_of_format_1(case):
    assert check_noise(case, case) is None
    assert "the output differs" in check_noise(case, case, factor=1.01).text


def test_noise_shows_an_edit_that_clips_only_outliers():
    probe = NoiseProbe((6,), {"dtype": np.array("float32"), "shift": np.ones(6)}, "", None)

    def canary(limit):
        return Canary(probe, None, lambda batch: [SampleOutputs(batch.ids, batch.inputs.clip(-limit, limit), None)])

    assert canary(3).check({"canary": canary(np.inf).record(4, has_ema=False)}, has_ema=False).remedy


def test_a_task_computes_what_another_torch_has_recorded():
    import torch
    from support.result_tasks import Centred

    from hpctrain.job.settings import Task
    from hpctrain.train.canary.torch_alone import canary_alone
    from hpctrain.train.tasks.torch_task_data import TaskData
    from hpctrain.train.tasks.torch_trained_task import TrainedTask

    task = Centred()
    data, module = TaskData.of(task, seed=0, rank=0, workers=0, prefetch=0), task.model().eval()
    module.load_state_dict({name: torch.tensor(values) for name, values in STORED["weights"].items()})
    canary = canary_alone(TrainedTask(module, task, 2, False), data, Task())
    assert canary.check(STORED["state"], has_ema=False) is None
    module[1] = torch.nn.SiLU()
    assert canary.check(STORED["state"], has_ema=False).remedy


@pytest.mark.parametrize(("state", "reason"), [({}, "an earlier version"), ({"canary": {"format": 2}}, "format 2")])
def test_without_a_readable_canary_there_is_only_a_note(state, reason):
    verdict = check_noise(STORED["noise"][1], state)
    assert reason in verdict.text
    assert not verdict.remedy


def test_the_sketches_of_samples_add_up_and_estimate_distances():
    random = np.random.default_rng(0)
    for shape in [(4,), (4, 3), (4, 2, 90, 90)]:
        array, error = random.normal(size=shape), 0.01 * random.normal(size=shape)
        whole, other = (sketch_arrays(values, [0, 1, 2, 3], 4, 8)[""] for values in (array, array + error))
        parts = sketch_arrays(array[:1], [0], 4, 8)[""] + sketch_arrays(array[1:], [1, 2, 3], 4, 8)[""]
        assert parts.distance(whole) < 1e-12 * whole.norm
        assert 0.3 < whole.distance(other) / whole.norm / (np.linalg.norm(error) / np.linalg.norm(array)) < 3


def test_values_that_json_cannot_hold_count_as_zeros():
    sketch = sketch_arrays(np.array([[np.nan, np.inf, -3e38, 1e300, 1j]]), [0], 1, 2)[""]
    assert json.loads(json.dumps(sketch.as_json(), allow_nan=False))["norm"] == 1
