"""A run tells the generators that a script has seeded from the others."""

import random

import numpy as np
import pytest

from hpctrain.run.draws.seeding import RunSeeding


@pytest.mark.parametrize(("of_python", "of_numpy"), [(0, 0), (2**200, 2**31), ("a text", [1, 2, 3])])
def test_seeded_generators_are_left_alone(of_python, of_numpy):
    random.seed(of_python)
    np.random.seed(of_numpy)
    RunSeeding(5)
    assert random.random() == random.Random(of_python).random()
    assert np.random.rand() == np.random.RandomState(of_numpy).rand()


def test_drawing_is_not_taken_for_seeding():
    random.seed()
    np.random.seed()
    seeding = RunSeeding(5)
    np.random.randn(100_001)
    random.seed(5)
    seeding.look()
    assert {*seeding.names} & {"numpy", "python"} == {"numpy"}
    seeding.close()
    assert "numpy" in RunSeeding(6).names
