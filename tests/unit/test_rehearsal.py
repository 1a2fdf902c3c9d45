"""The parts of `hpctrain rehearse` that need no launch."""

from pathlib import Path

import numpy as np
import pytest

from hpctrain.launch.environment import REHEARSAL
from hpctrain.launch.rehearsal_orders import RehearsalOrders
from hpctrain.rehearsal.compare import compare, varying_names
from hpctrain.rehearsal.experiment import planned_stops
from hpctrain.rehearsal.noise import note_on_equal_seeds, shared_noise
from hpctrain.rehearsal.recording import RecordedDraw, RecordedFacts, RecordedStep, Recording, StepId
from hpctrain.rehearsal.report import RehearsalRow, closing_lines
from hpctrain.rehearse import main
from hpctrain.run.start.load import load_command
from hpctrain.run.start.request import Command


def recording(error=lambda step: 0.0, steps=20, **numbers):
    """A run with epochs of 8 steps, whose updates have this relative error."""
    made = Recording(facts={"run": RecordedFacts(ranks=2)})
    weights = np.linspace(1, 2, 9)
    for step in range(1, steps + 1):
        weights = weights + 0.01 * (1 + error(step))
        arrays = {"model/weight": weights.tolist()}
        made.steps[StepId("run", step)] = RecordedStep((step - 1) // 8, 4, step, False, arrays, numbers, {})
    return made


def test_runs_that_only_ran_are_not_said_to_agree():
    rows = [RehearsalRow("a run", result, "") for result in ("ran", "not compared", "ran")]
    assert [*closing_lines(rows, ())][-1] == "It runs, but nothing could be compared."


def first_difference(comparison):
    return comparison.differences[0].place.step, comparison.differences[0].name


def test_rounding_that_grows_gradually_is_no_difference():
    comparison = compare(recording(), recording(lambda step: 1e-6 * 2**step))
    assert (comparison.differences, comparison.is_identical, comparison.blind_from.step) == ([], False, 16)


def test_a_sudden_error_is_found_at_its_step():
    assert first_difference(compare(recording(), recording(lambda step: 1e-6 + 0.1 * (step == 7)))) == (7, "model")


def test_one_element_counts_only_where_the_same_bits_are_expected():
    other = recording(lambda step: np.eye(9)[0] * (step == 5))
    assert not compare(recording(), other).differences
    assert first_difference(compare(recording(), other, expects_bits=True)) == (5, "model/weight")


def with_arrays(**updates):
    """A run with further arrays, which start at 0 and change by these amounts. "__" stands for "/"."""
    made = recording()
    for place, step in made.steps.items():
        step.arrays |= {name.replace("__", "/"): [update * place.step] * 4 for name, update in updates.items()}
    return made


def test_a_wrong_gradient_of_one_layer_is_found_unless_it_is_only_rounding():
    def moments(first):
        return with_arrays(optimizer__a__exp_avg=first, optimizer__b__exp_avg=1.0, optimizer__c__exp_avg=1.0)

    assert first_difference(compare(moments(0.5), moments(0.25))) == (1, "optimizer/a/exp_avg")
    assert not compare(moments(1e-8), moments(-1e-8)).differences


def test_weights_that_decay_in_only_one_run_are_found():
    decaying, frozen = with_arrays(model__stem=-1e-9), with_arrays(model__stem=0.0)
    assert first_difference(compare(decaying, frozen)) == (2, "model/stem")
    assert first_difference(compare(frozen, decaying)) == (2, "model/stem")


def test_a_shorter_run_and_a_lost_loss_differ():
    assert first_difference(compare(recording(), recording(steps=12))) == (13, "the number of steps")
    assert first_difference(compare(recording(loss=[1.0]), recording(loss=[np.nan]))) == (1, "loss")


def test_a_time_may_vary_between_runs_but_no_loss():
    assert varying_names(recording(time=[1], loss=[1]), recording(time=[2], loss=[2])) == {"time"}


def test_stops_are_early_at_the_end_of_an_epoch_and_late():
    assert [stop.step for stop in planned_stops(recording())] == [3, 8, 12]


def with_draws(*draws):
    made = recording(steps=1)
    made.draws[StepId("run", 1)] = {"rng": [RecordedDraw(*draw) for draw in draws]}
    return made


@pytest.mark.parametrize(
    ("draws", "is_shared"),
    [
        pytest.param([(0, 4, 0, 4), (1, 4, 0, 4)], True, id="for the samples of each replica"),
        pytest.param([(0, 5, 0, 5), (1, 3, 0, 3)], True, id="with uneven batches"),
        pytest.param([(0, 4, 0, 8), (1, 4, 0, 8)], False, id="for the global batch"),
        pytest.param([(0, 4, 0, 4), (0, 4, 0, 4)], False, id="ranks of one replica"),
        pytest.param([(0, 4, 0, 4), (1, 4, 10, 14)], False, id="other seeds"),
    ],
)
def test_equal_draws_are_a_mistake_only_for_different_samples(draws, is_shared):
    assert bool(shared_noise(with_draws(*draws), with_draws((0, 8, 0, 8)))) == is_shared


def test_equal_seeds_of_an_unchanged_script_get_a_note():
    assert "from rng" in note_on_equal_seeds(with_draws((0, 0, 0, 4), (1, 0, 0, 4)))[0]
    assert not note_on_equal_seeds(with_draws((0, 0, 0, 4), (1, 0, 10, 14)))


def test_the_settings_of_a_script_cannot_reach_the_real_run(tmp_path, monkeypatch):
    monkeypatch.setenv(REHEARSAL, str(RehearsalOrders(str(tmp_path), 5, "key").write()))
    real = ["run.dir=real", "run.resume=real/checkpoints/step", "checkpoint.backup=copies", 'run.metrics_to=["wandb"]']
    job = load_command(Command(None, real, real)).job
    assert Path(job.run.dir) == tmp_path / "run"
    assert (job.run.resume, job.run.metrics_to, job.checkpoint.backup, job.training.max_steps) == ("auto", [], "", 0)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("", "say what to rehearse"),
        ("-- missing.py", "missing.py is not found"),
        ("training.epoch=1", "did you mean training.epochs"),
        ("--steps 1 training.epochs=1", "at least 4"),
        ("--launcher no-such-launcher training.epochs=1", "no-such-launcher is not found"),
    ],
)
def test_bad_input_has_exit_code_2(arguments, words, capsys):
    assert main(["--ranks", "2", *arguments.split()]) == 2
    assert words in capsys.readouterr().err
