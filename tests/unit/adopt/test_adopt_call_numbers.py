"""A resumed script gets the stored state of the fold that it trains, and never that of another."""

from unittest.mock import Mock

import pytest

from hpctrain.adopt.call_numbers import call_label, call_number
from hpctrain.errors import SettingsError

FOLDS = {1: "first", 2: "second"}


def run_of(match_by_order=False, has_other_arguments=False):
    run = Mock()
    run.loaded.has_other_arguments = has_other_arguments
    run.settings.run.match_by_order = match_by_order
    return run


@pytest.mark.parametrize(("label", "previous", "number"), [("second", 0, 2), ("first", 2, 3), ("random", 0, 1)])
def test_a_call_is_known_by_its_label_or_else_by_its_turn(label, previous, number):
    assert call_number(run_of(), label, previous, FOLDS, are_finished=False) == number


def test_a_new_fold_does_not_get_the_result_of_a_finished_one():
    with pytest.raises(SettingsError, match="training 1 of this run is finished"):
        call_number(run_of(), "third", 0, FOLDS, are_finished=True)
    assert call_number(run_of(match_by_order=True), "renamed", 0, FOLDS, are_finished=True) == 1


def test_a_new_experiment_does_not_resume_an_unfinished_one():
    changed = run_of(has_other_arguments=True)
    with pytest.raises(SettingsError, match="training 1 of this run was begun with other arguments"):
        call_number(changed, "another rate", 0, FOLDS, are_finished=False)
    assert call_number(changed, "first", 0, FOLDS, are_finished=False) == 1
    assert call_number(run_of(True, has_other_arguments=True), "renamed", 0, FOLDS, are_finished=False) == 1


def test_times_and_versions_in_folders_do_not_count():
    assert call_label("2031-01-02/03-04-05/version_0") == call_label("2031-01-03/10-00-00/version_1")
    assert call_label("fold_0") != call_label("fold_1")
