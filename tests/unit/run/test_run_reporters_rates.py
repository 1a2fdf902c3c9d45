"""Means over the steps of a line of progress."""

from types import SimpleNamespace

import pytest

from hpctrain.run.reporters.rates import further_means


def test_the_perplexity_of_several_steps_is_that_of_their_mean_loss():
    steps = [SimpleNamespace(more={"perplexity": value, "error": value}, samples=3) for value in (2.0, 8.0)]
    assert further_means(steps) == pytest.approx({"perplexity": 4.0, "error": 5.0})
