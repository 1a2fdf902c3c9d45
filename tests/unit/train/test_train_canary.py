"""Stored canaries agree with this version and its libraries, and sketches measure distances."""

import json
from pathlib import Path

import numpy as np
import pytest

from hpctrain.train.canary.canary import Canary
from hpctrain.train.canary.probe import NoiseProbe
from hpctrain.train.canary.sketch import relative_errors, sketch_arrays, sketch_patterns, summed
from hpctrain.train.outputs import SampleOutputs

STORED = json.loads(Path(__file__).with_name("canary_1.json").read_text())
FORMAT_2 = json.loads(Path(__file__).with_name("canary_2.json").read_text())
FORMAT_3 = json.loads(Path(__file__).with_name("canary_3.json").read_text())
FORMAT_4 = json.loads(Path(__file__).with_name("canary_4.json").read_text())


def check_noise(case, state, factor=1.0):
    preparation = {name: np.array(case[name]) for name in ("dtype", "shift")}
    probe = NoiseProbe(tuple(case["shape"]), preparation)
    canary = Canary(probe, None, lambda batch: [SampleOutputs(batch.ids, batch.inputs * factor, None)])
    return canary.check(state, has_ema=False)


@pytest.mark.parametrize("case", STORED["noise"], ids=lambda case: str(case["shape"]))
def test_made_up_samples_are_those_of_format_1(case):
    assert check_noise(case, case) is None
    assert "the output differs" in check_noise(case, case, factor=1.01).text


def test_noise_shows_an_edit_that_clips_only_outliers():
    probe = NoiseProbe((6,), {"dtype": np.array("float32"), "shift": np.ones(6)})

    def canary(limit):
        return Canary(probe, None, lambda batch: [SampleOutputs(batch.ids, batch.inputs.clip(-limit, limit), None)])

    assert canary(3).check({"canary": canary(np.inf).record(4, print, has_ema=False)}, has_ema=False).remedy


@pytest.mark.parametrize("state", [STORED["state"], FORMAT_2, FORMAT_3, FORMAT_4], ids=["1", "2", "3", "4"])
def test_a_task_computes_what_another_torch_has_recorded(state):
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
    assert canary.check(state, has_ema=False) is None
    module[1] = torch.nn.SiLU()
    assert canary.check(state, has_ema=False).remedy

    module[1] = torch.nn.ReLU()
    for samples in data.train, data.test:
        samples.reader.dataset.reverse()
    data.train.examples.clear()
    verdict = canary_alone(TrainedTask(module, task, 2, False), data, Task()).check(state, has_ema=False)
    assert ("samples are others" in verdict.text, verdict.remedy) == (True, "")


@pytest.mark.parametrize(("state", "reason"), [({}, "without a canary"), ({"canary": {"format": 5}}, "format 5")])
def test_without_a_readable_canary_there_is_only_a_note(state, reason):
    verdict = check_noise(STORED["noise"][1], state)
    assert reason in verdict.text
    assert not verdict.remedy


def test_the_sketches_of_samples_add_up_and_estimate_distances():
    random = np.random.default_rng(0)
    for shape in [(4,), (4, 3), (4, 2, 90, 90)]:
        array, error = random.normal(size=shape), 0.01 * random.normal(size=shape)
        whole, other = (sketch_arrays(values, [0, 1, 2, 3], 4, 8) for values in (array, array + error))
        parts = summed([sketch_arrays(array[:1], [0], 4, 8), sketch_arrays(array[1:], [1, 2, 3], 4, 8)])
        assert relative_errors(parts, whole)[""] < 1e-12
        assert 0.3 < relative_errors(whole, other)[""] / (np.linalg.norm(error) / np.linalg.norm(array)) < 3


def test_values_that_json_cannot_hold_count_as_zeros():
    sketch = sketch_arrays(np.array([[np.nan, np.inf, -3e38, 1e300, 1j]]), [0], 1, 2)[""]
    assert json.loads(json.dumps(sketch, allow_nan=False))["norm"] == 1


def test_a_pattern_shows_the_same_samples_after_another_preparation():
    def is_recognised(before, after):
        (old, _), (new, distinctive) = sketch_patterns(before, 4), sketch_patterns(after, 4)
        return bool(distinctive) and relative_errors(old, new).get("", 1) < 1e-4

    random = np.random.default_rng(0)
    rows, tokens, times = random.normal(size=(5, 6)), random.integers(6, size=(5, 12)), np.arange(5.0) ** 2
    assert is_recognised(rows[:4], (rows[:4] - rows.mean(0)) / rows.std(0))
    assert is_recognised(tokens[:4], random.permutation(6)[tokens[:4]])
    for samples in rows, tokens:
        assert not is_recognised(samples[:4], samples[1:])
    assert not is_recognised(times[:4], times[:4] / 9)  # the same function on a finer grid
